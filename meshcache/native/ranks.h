/* What the entry in each slot is worth. Compiled twin of `rank_slots` in store/worth.py. */
#ifndef MESHCACHE_RANKS_H
#define MESHCACHE_RANKS_H

#include "segment.h"

static int
is_copy_at(const entries *self, uint32_t offset)
{
    const uint8_t *key = (const uint8_t *)"";
    size_t length = entries_key_at(self, offset, &key);
    uint64_t floor = load(self->floors + (hash_of(key, length) >> PARTITION_SHIFT));
    return floor >= (LEAVING | BACKUP) && floor != UINT64_MAX;
}

static void
rank_slots(const entries *self, double now, uint8_t *ranks)
{
    reservations unspent;
    cache_uses uses;
    read_reservations(self, &unspent);
    sum_caches(self, &uses);
    uint8_t worths[ACCOUNTS_MAX];
    uint64_t *budgets[ACCOUNTS_MAX] = {NULL}; /* Of the rows whose cache does not fit. */
    for (uint64_t row = 0; row < ACCOUNTS_MAX; row++) {
        uint64_t cache = account_at(self, row << ACCOUNT_SHIFT)[ACCOUNT_CACHE];
        size_t place = find_reservation(&unspent, cache);
        size_t use = find_cache(&uses, cache);
        unsigned worth = judge_entry(self, row << ACCOUNT_SHIFT);
        worth = worth == WORTH_RESERVED ? WORTH_SHARE : worth;
        if (place < unspent.count && use < uses.count &&
            uses.caches[use].bytes > unspent.parts[place])
            budgets[row] = unspent.parts + place;
        else if (place < unspent.count)
            worth = WORTH_RESERVED;
        worths[row] = (uint8_t)worth;
    }
    memset(ranks, 0, self->slots);
    uint64_t used = count_sets(self) * WAYS;
    for (uint64_t slot = 0; slot < used; slot++) {
        prefetch_ahead(self, slot, used);
        index_slot seen = {.word = load(&self->index[slot].word)};
        if (!seen.offset || seen.offset >= self->end)
            continue;
        uint64_t meta = meta_at(self, seen.offset);
        unsigned worth = worths[account_of(meta)];
        uint64_t *budget = budgets[account_of(meta)];
        if (budget && *budget && is_live_at(self, seen.offset, now)) {
            worth = WORTH_RESERVED;
            subtract(budget, extent(meta));
        }
        unsigned rank = is_copy_at(self, seen.offset) ? 0 : seen.use >> RANK_SHIFT;
        ranks[slot] = (uint8_t)(RANKS * worth + rank);
    }
}

/* (now) -> a byte for each slot */
static PyObject *
segment_rank_slots(PyObject *object, PyObject *given)
{
    const entries *self = &((segment *)object)->entries;
    double now = 0;
    if (!as_time(given, &now))
        return NULL;
    PyObject *ranks = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)self->slots);
    if (ranks) {
        PyThreadState *thread = PyEval_SaveThread();
        rank_slots(self, now, (uint8_t *)PyBytes_AS_STRING(ranks));
        PyEval_RestoreThread(thread);
    }
    return ranks;
}

#endif
