/* What the entry in each slot is worth. Compiled twin of `rank_slots` in store/worth.py. */
#ifndef MESHCACHE_RANKS_H
#define MESHCACHE_RANKS_H

#include "segment.h"

static void
rank_slots(const entries *self, double now, uint8_t *ranks)
{
    reservations unspent;
    read_reservations(self, &unspent);
    memset(ranks, 0, self->slots);
    uint64_t used = count_sets(self) * WAYS;
    for (uint64_t slot = 0; slot < used; slot++) {
        prefetch_ahead(self, slot, used);
        index_slot seen = {.word = load(&self->index[slot].word)};
        if (!seen.offset || seen.offset >= self->end)
            continue;
        uint64_t meta = meta_at(self, seen.offset);
        unsigned worth = judge_entry(self, meta);
        size_t place = find_reservation(&unspent, account_at(self, meta)[ACCOUNT_CACHE]);
        if (place < unspent.count && unspent.parts[place] && is_live_at(self, seen.offset, now)) {
            worth = WORTH_RESERVED;
            subtract(unspent.parts + place, extent(meta));
        }
        else if (worth == WORTH_RESERVED)
            worth = WORTH_SHARE;
        ranks[slot] = (uint8_t)(RANKS * worth + (seen.use >> RANK_SHIFT));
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
