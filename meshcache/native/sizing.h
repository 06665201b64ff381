/* Splitting and merging the sets of an index. Compiled twin of store/sizing.py. */
#ifndef MESHCACHE_SIZING_H
#define MESHCACHE_SIZING_H

#include "scans.h"

enum { CROWDED = 22, CROWDED_WITH_MEMORY = 10, SPARSE = 8, RESERVED_WEIGHT = 3 };
enum { SPLITS = 8, MERGES_MIN = 16, MERGES_MAX = 128, BYTES_PER_MERGE = 128 };

static inline uint64_t
measure_load(const entries *self)
{
    uint64_t stored = self->words[COUNTERS + ENTRIES];
    return stored + (RESERVED_WEIGHT - 1) * smaller(self->words[WORD_RESERVED_ENTRIES], stored);
}

static inline uint64_t
find_parent(const entries *self, uint64_t set)
{
    return set - round_up_sets(self, set + 1) / 2;
}

static inline void
store_slot(entries *self, size_t slot, uint64_t word)
{
    store(&self->index[slot].word, word);
}

static void
copy_slot(entries *self, size_t source, size_t target)
{
    if (self->tagged[source / 8] >> source % 8 & 1)
        self->tagged[target / 8] |= (uint8_t)(1U << target % 8);
    store_slot(self, target, load(&self->index[source].word));
}

/* An unused slot of the set at FIRST, else its oldest ghost, or -1. */
static int64_t
find_free_slot(const entries *self, size_t first)
{
    int64_t best = -1;
    int oldest = -1;
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (self->index[slot].offset)
            continue;
        if (!self->index[slot].print)
            return (int64_t)slot;
        int age = (int)age_of(self, self->index[slot].use);
        if (age > oldest) {
            oldest = age;
            best = (int64_t)slot;
        }
    }
    return best;
}

/* Remove the last set's entries from its parent, and clear MOVING. */
static void
finish_move(entries *self)
{
    uint64_t used = count_sets(self);
    if (used > self->least_sets) {
        size_t first = find_parent(self, used - 1) * WAYS;
        for (size_t moved = (used - 1) * WAYS; moved < used * WAYS; moved++) {
            uint32_t offset = self->index[moved].offset;
            for (size_t slot = first; offset && slot < first + WAYS; slot++)
                if (self->index[slot].offset == offset)
                    store_slot(self, slot, 0);
        }
    }
    store(self->words + WORD_USED_SETS, used);
}

/* The number of sets to which the index must grow, or 0. */
static inline uint64_t
plan_growth(const entries *self)
{
    uint64_t used = count_sets(self);
    if (used == self->sets)
        return 0;
    uint64_t target = round_up_sets(self, used + 1);
    int has_memory = index_end(target) <= self->words[WORD_INDEX_END];
    uint64_t limit = has_memory ? CROWDED_WITH_MEMORY : CROWDED;
    return measure_load(self) > limit * (target / 2) / 4 ? target : 0;
}

/* Add a few sets, up to TARGET. The ring must have vacated their memory. */
static void
split_sets(entries *self, uint64_t target)
{
    uint64_t used = count_sets(self);
    for (uint64_t set = used; set < smaller(used + SPLITS, target); set++) {
        size_t first = set * WAYS;
        size_t distance = (set - find_parent(self, set)) * WAYS;
        memset(self->tagged + first / 8, 0, WAYS / 8);
        for (size_t slot = first; slot < first + WAYS; slot++) {
            const uint8_t *key = NULL;
            size_t length = entries_key_at(self, self->index[slot - distance].offset, &key);
            store_slot(self, slot, 0);
            if (length && find_set(self, hash_of(key, length), set + 1) == set)
                copy_slot(self, slot - distance, slot);
        }
        store(self->words + WORD_USED_SETS, (set + 1) | MOVING);
        finish_move(self);
    }
}

/* Move the entries of the last SET to its parent; return 0 if they do not fit. */
static int
merge_last_set(entries *self, uint64_t set, double now)
{
    uint64_t *words = self->words;
    size_t first = set * WAYS;
    for (size_t slot = first; slot < first + WAYS; slot++)
        if (self->index[slot].offset && !sweep_slot(self, slot))
            scrub_slot(self, slot);
    store(words + WORD_USED_SETS, (set + 1) | MOVING);
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (!self->index[slot].offset)
            continue;
        int64_t target = find_free_slot(self, find_parent(self, set) * WAYS);
        if (target < 0) {
            finish_move(self);
            return 0;
        }
        copy_slot(self, slot, (size_t)target);
    }
    __atomic_thread_fence(__ATOMIC_SEQ_CST); /* A scan that starts later sees the copies. */
    uint64_t until = load(words + WORD_SCAN_UNTIL);
    if (until != words[WORD_SCAN_EXPIRED]) {
        store(words + WORD_SHRINKS, words[WORD_SHRINKS] + 1);
        if ((double)until <= now)
            words[WORD_SCAN_EXPIRED] = until;
    }
    store(words + WORD_USED_SETS, set);
    store(words + WORD_INDEX_END, index_end(set));
    return 1;
}

/* Give the ring unused memory, and a few sparse sets, for a write of SIZE bytes. */
static void
merge_sets(entries *self, uint64_t size, double now)
{
    uint64_t needed = index_end(round_up_sets(self, count_sets(self)));
    if (needed < self->words[WORD_INDEX_END])
        store(self->words + WORD_INDEX_END, needed);
    for (uint64_t left = smaller(MERGES_MIN + size / BYTES_PER_MERGE, MERGES_MAX); left; left--) {
        uint64_t used = count_sets(self);
        if (used == self->least_sets ||
            measure_load(self) >= SPARSE * round_up_sets(self, used) / 4 ||
            now < (double)load(self->words + WORD_SCAN_UNTIL) ||
            !merge_last_set(self, used - 1, now))
            return;
    }
}

#endif
