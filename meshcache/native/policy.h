/* The eviction order of a segment. Compiled twin of store/policy.py, which explains it. */
#ifndef MESHCACHE_POLICY_H
#define MESHCACHE_POLICY_H

#include "entries.h"

enum {
    TICKS_PER_TURNOVER = 32,
    AGE_LINEAR = 32,
    SLOW_TICKS = 8,
    AGING_SLOTS_MIN = 64,
    AGING_SLOTS_MAX = 1 << 20,
    BONUS_UNIT = 16,
    BONUS_MAX = 240,
    SCORE_SCALE = 4096,
    EVENT_WEIGHT = 16,
};

/* The eviction score of a use byte. The highest score is evicted first. */
static inline uint64_t
policy_score(const entries *self, unsigned use)
{
    uint64_t age = use & AGE_MAX;
    uint64_t rank = use >> RANK_SHIFT;
    if (age > AGE_LINEAR)
        age = AGE_LINEAR + (age - AGE_LINEAR) * SLOW_TICKS;
    uint64_t bonus = smaller(self->words[WORD_BONUS], BONUS_MAX);
    return age * SCORE_SCALE / (BONUS_UNIT + (rank ? bonus * (rank + 1) / 2 : 0));
}

/* Move the bonus one step, and let the evidence decay. */
static void
policy_adapt(entries *self)
{
    uint64_t *evicted = self->words + WORD_EVICTED;
    uint64_t *returned = self->words + WORD_RETURNED;
    uint64_t bonus = smaller(self->words[WORD_BONUS], BONUS_MAX);
    uint64_t step = (BONUS_UNIT + bonus) / 8;
    if (returned[1] < evicted[0] + evicted[1] &&
        returned[1] * (evicted[0] + EVENT_WEIGHT) > returned[0] * (evicted[1] + EVENT_WEIGHT))
        bonus += step;
    else
        subtract(&bonus, step);
    self->words[WORD_BONUS] = bonus;
    for (int group = 0; group < 2; group++) {
        evicted[group] = evicted[group] * 3 / 4;
        returned[group] = returned[group] * 3 / 4;
    }
}

/* Age as many slots as a new key of SIZE bytes pays for. */
static void
policy_age(entries *self, uint64_t size)
{
    uint64_t *words = self->words;
    uint64_t per_slot = (words[SMALL + SIZE] + words[MAIN + SIZE]) / self->slots + 1;
    words[WORD_AGING_BYTES] += (size > per_slot ? size : per_slot) * TICKS_PER_TURNOVER;
    if (words[WORD_AGING_BYTES] < AGING_SLOTS_MIN * per_slot)
        return;
    uint64_t first = words[WORD_AGING_SLOT] % self->slots;
    uint64_t count = smaller(words[WORD_AGING_BYTES] / per_slot, self->slots - first);
    count = smaller(count, AGING_SLOTS_MAX);
    uint8_t limit = words[WORD_AGING_SLOT] / self->slots % SLOW_TICKS ? AGE_LINEAR : AGE_MAX;
    uint8_t *uses = self->uses + first;
    for (uint64_t each = 0; each < count; each++)
        uses[each] += (uses[each] != 0) & ((uint8_t)(uses[each] & AGE_MAX) < limit);
    words[WORD_AGING_BYTES] =
        smaller(words[WORD_AGING_BYTES] - count * per_slot, self->slots * per_slot);
    words[WORD_AGING_SLOT] += count;
    if (first + count == self->slots)
        policy_adapt(self);
}

#endif
