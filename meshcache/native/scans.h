/* Incremental scans for dead entries. Compiled twin of store/scans.py. */
#ifndef MESHCACHE_SCANS_H
#define MESHCACHE_SCANS_H

#include "accounts.h"
#include "policy.h"
#include "shares.h"

enum { SURVEY_ENTRIES = 64, SURVEY_SETS = 2048, EVICTABLE_PART = 12 };
enum { SCAN_ENTRIES = 256, SCAN_SLOTS = 65536, RECOUNT_PART = 8, SLOTS_AHEAD = 128 };
#define SURVEY_STRIDE 2654435761ULL

typedef struct {
    uint64_t score, size;
} sample;

/* Flag the entry at OFFSET as dead for good. It keeps its slot and its version. */
static void
retire_entry(entries *self, uint64_t offset)
{
    entries_discount(self, offset);
    store((uint64_t *)(self->units + UNIT * offset), meta_at(self, offset) | RETIRED);
}

static int
is_live_at(const entries *self, uint32_t offset, double now)
{
    const uint8_t *key = NULL;
    uint64_t version = 0;
    size_t length = entries_key_at(self, offset, &key);
    return length && entries_lives(self, offset, key, length, hash_of(key, length), now, &version);
}

/* Start loading the record that a walk over USED slots will reach soon after SLOT. */
static inline void
prefetch_ahead(const entries *self, uint64_t slot, uint64_t used)
{
    uint32_t ahead = self->index[smaller(slot + SLOTS_AHEAD, used - 1)].offset;
    const uint8_t *record = self->units + UNIT * (ahead < self->end ? (size_t)ahead : 0);
    __builtin_prefetch(record);
    __builtin_prefetch(record + FIXED - UNIT);
}

static inline uint64_t
sum_heads(const entries *self)
{
    return self->words[SMALL + HEAD] + self->words[MAIN + HEAD];
}

/* Retire all dead locks and reserved entries, so that their accounts are exact. */
static void
scan_recount(entries *self, double now)
{
    uint64_t *words = self->words;
    int is_sorting = !words[WORD_RECOUNT_AT];
    words[WORD_RECOUNT_AT] = sum_heads(self) + words[MAIN + SIZE] / RECOUNT_PART;
    uint64_t used = count_sets(self) * WAYS;
    for (uint64_t slot = 0; slot < used; slot++) {
        if (slot % SCAN_SLOTS == 0)
            store(words + WORD_TURNS, words[WORD_TURNS] + 1);
        prefetch_ahead(self, slot, used);
        uint32_t offset = self->index[slot].offset;
        uint64_t meta = offset && offset < self->end ? meta_at(self, offset) : RETIRED;
        uint64_t row = account_of(meta);
        if (meta & RETIRED || !(row == ACCOUNT_PINNED || has_reservation(self, meta) || is_sorting))
            continue;
        if (!is_live_at(self, offset, now)) {
            count_if_expired(self, offset, now);
            retire_entry(self, offset);
            continue;
        }
        const uint8_t *key = NULL;
        size_t length = is_sorting ? entries_key_at(self, offset, &key) : 0;
        uint64_t proper = length ? open_account(self, key, length) : row;
        if (proper != row) {
            subtract(account_at(self, meta) + ACCOUNT_ENTRIES, 1);
            subtract(account_at(self, meta) + ACCOUNT_BYTES, extent(meta));
            meta ^= (row ^ proper) << ACCOUNT_SHIFT;
            store((uint64_t *)(self->units + UNIT * (size_t)offset), meta);
            count_entry(self, meta);
        }
    }
    divide_memory(self, now, 1);
}

/* Insert ONE into the COUNT samples, which are sorted by falling score. */
static void
insert_sample(sample *samples, size_t count, sample one)
{
    for (; count && samples[count - 1].score < one.score; count--)
        samples[count] = samples[count - 1];
    samples[count] = one;
}

/* Collect the occupied slots of the next sets in SLOTS; return their number. */
static size_t
pick_slots(entries *self, uint64_t *slots)
{
    size_t count = 0;
    uint64_t sets = count_sets(self);
    uint64_t set = self->words[WORD_SURVEY_SET] % sets;
    uint64_t stride = SURVEY_STRIDE % sets;
    for (uint64_t left = smaller(sets, SURVEY_SETS); left && count < SURVEY_ENTRIES; left--) {
        set += stride;
        set -= set < sets ? 0 : sets;
        uint32_t any = 0;
        for (int way = 0; way < WAYS; way++)
            any |= self->index[set * WAYS + way].offset;
        for (uint64_t slot = set * WAYS; any && slot < (set + 1) * WAYS; slot++)
            if (self->index[slot].offset && self->index[slot].offset < self->end) {
                __builtin_prefetch(self->units + UNIT * (size_t)self->index[slot].offset);
                slots[count++] = slot;
            }
    }
    self->words[WORD_SURVEY_SET] = set;
    return count;
}

/* Estimate the main ring's dead bytes that are not counted as garbage yet. */
static uint64_t
sample_dead_bytes(const entries *self, double now)
{
    uint64_t spacing = sample_spacing(self);
    uint64_t dead = 0;
    for (uint64_t point = 0; point < SAMPLE_POINTS; point++)
        if (ring_samples(self)[point] < self->end)
            __builtin_prefetch(self->units + UNIT * (size_t)ring_samples(self)[point]);
    for (uint64_t point = 0; point < SAMPLE_POINTS; point++) {
        uint32_t offset = ring_samples(self)[point];
        const uint8_t *key = NULL;
        size_t length = entries_key_at(self, offset, &key);
        uint64_t meta = length ? meta_at(self, offset) : RETIRED;
        uint64_t start = (offset - ring_first(self, MAIN)) * UNIT;
        if (meta & (RETIRED | PAD) || point * spacing - start >= extent(meta) ||
            start + extent(meta) > self->words[MAIN + ROOM])
            continue;
        uint64_t hashed = hash_of(key, length);
        uint64_t version = 0;
        dead += !entries_lives(self, offset, key, length, hashed, now, &version) &&
                entries_pointing(self, hashed, offset) >= 0;
    }
    return dead * spacing;
}

/* Sample the index, retire the dead entries found, and return their number. */
static uint64_t
scan_survey(entries *self, double now)
{
    uint64_t *words = self->words;
    uint64_t slots[SURVEY_ENTRIES + WAYS];
    sample samples[SURVEY_ENTRIES + WAYS];
    uint64_t ahead = words[WORD_RECOUNT_AT] - sum_heads(self);
    if (divide_memory(self, now, 0) && (!ahead || ahead > words[MAIN + SIZE] / RECOUNT_PART))
        scan_recount(self, now);
    size_t picked = pick_slots(self, slots);
    size_t count = 0;
    uint64_t retired = 0;
    uint64_t live = 0;
    uint64_t dead = 0;
    uint64_t kept = 0;
    for (size_t each = 0; each < picked; each++) {
        uint32_t offset = self->index[slots[each]].offset;
        uint64_t meta = meta_at(self, offset);
        uint64_t size = offset < ring_first(self, MAIN) ? 0 : extent(meta);
        if (meta & RETIRED)
            continue;
        if (!is_live_at(self, offset, now)) {
            count_if_expired(self, offset, now);
            retire_entry(self, offset);
            retired++;
            dead += size;
        }
        else if (judge_entry(self, meta) > WORTH_REST)
            kept += account_of(meta) == ACCOUNT_PINNED ? 0 : size;
        else if (size) {
            sample one = {policy_score(self, self->index[slots[each]].use, 0), size};
            insert_sample(samples, count++, one);
            live += size;
        }
    }
    uint64_t used = words[MAIN + HEAD] - words[MAIN + TAIL];
    if (words[WORD_GARBAGE] > used)
        words[WORD_GARBAGE] = 0;
    uint64_t hidden = dead ? (used - words[WORD_GARBAGE]) / (dead + live + kept) * dead : 0;
    uint64_t sampled = sample_dead_bytes(self, now);
    words[WORD_HIDDEN] = hidden > sampled ? hidden : sampled;
    words[WORD_THRESHOLD] = 0;
    for (uint64_t each = 0, sum = 0; each < count && sum * EVICTABLE_PART < live; each++) {
        words[WORD_THRESHOLD] = samples[each].score;
        sum += samples[each].size;
    }
    words[WORD_SURVEY_CREDIT] = 0;
    return retired;
}

/* Retire the entry in SLOT if a tag invalidated it; return whether to keep watching it. */
static int
scrub_slot(entries *self, uint64_t slot)
{
    uint32_t offset = self->index[slot].offset;
    const uint8_t *key = NULL;
    size_t length = entries_key_at(self, offset, &key);
    if (!length || meta_at(self, offset) & RETIRED)
        return 0;
    if (account_of(meta_at(self, offset)) == ACCOUNT_UNASSIGNED) {
        uint64_t meta = meta_at(self, offset) | open_account(self, key, length) << ACCOUNT_SHIFT;
        store((uint64_t *)(self->units + UNIT * (size_t)offset), meta);
        count_entry(self, meta);
        if (offset >= ring_first(self, MAIN))
            subtract(self->words + WORD_GARBAGE, extent(meta));
    }
    const uint8_t *value = key + length;
    size_t left = (size_t)(self->memory + self->total - value);
    size_t size = smaller(meta_at(self, offset) >> 32, left);
    uint64_t version = 0;
    memcpy(&version, key - FIXED + STAMP_AT, sizeof version);
    if (!covers_tags(self, version, value, size, SHARED_UNSCRUBBED))
        return count_tags(value, size) != 0;
    retire_entry(self, offset);
    return 0;
}

/* Check the next tagged entries against the recent tag invalidations. */
static void
scan_scrub(entries *self)
{
    uint64_t *words = self->words;
    uint64_t epoch = load(self->shared + SHARED_TAG_EPOCH);
    if (words[WORD_SCRUB_EPOCH] != epoch) {
        store(words + WORD_SCRUB_SLOT, 0);
        store(words + WORD_SCRUB_EPOCH, epoch);
    }
    uint64_t used = count_sets(self) * WAYS;
    uint64_t byte = smaller(words[WORD_SCRUB_SLOT], used) / 8;
    uint64_t end = smaller(byte + SCAN_SLOTS / 8, used / 8);
    for (int checked = 0; byte < end && checked < SCAN_ENTRIES; byte++)
        for (unsigned bits = self->tagged[byte]; bits; bits &= bits - 1, checked++) {
            unsigned bit = (unsigned)__builtin_ctz(bits);
            if (!scrub_slot(self, byte * 8 + bit))
                self->tagged[byte] &= (uint8_t)~(1U << bit);
        }
    store(words + WORD_SCRUB_SLOT, byte * 8 < used ? byte * 8 : self->slots);
}

/* Remove the entry in SLOT if its partition has left this host; return whether it has. */
static int
sweep_slot(entries *self, uint64_t slot)
{
    const uint8_t *key = NULL;
    size_t length = entries_key_at(self, self->index[slot].offset, &key);
    if (!length)
        return 0;
    if (self->floors[hash_of(key, length) >> PARTITION_SHIFT] == UINT64_MAX) {
        entries_free(self, slot);
        return 1;
    }
    uint64_t version = 0;
    memcpy(&version, key - FIXED + STAMP_AT, sizeof version);
    if (covers_cache(self, version, key, length, 1))
        retire_entry(self, self->index[slot].offset);
    return 0;
}

/* Remove entries of closed partitions from SLOT on; return the slot to continue at. */
static uint64_t
scan_sweep(entries *self, uint64_t slot)
{
    uint64_t used = count_sets(self) * WAYS;
    uint64_t end = smaller(slot + SCAN_SLOTS, used);
    for (int checked = 0; slot < end; slot++) {
        prefetch_ahead(self, slot, used);
        if (!self->index[slot].offset)
            continue;
        if (checked++ == SCAN_ENTRIES)
            return slot;
        sweep_slot(self, slot);
    }
    return end < used ? end : self->slots;
}

#endif
