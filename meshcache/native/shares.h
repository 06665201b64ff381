/* The share of a segment that each cache keeps. Compiled twin of store/worth.py. */
#ifndef MESHCACHE_SHARES_H
#define MESHCACHE_SHARES_H

#include "accounts.h"

enum {
    DEFAULT_PART = 16,
    UNEVEN_PART = 8,
    UNRESERVED_PART = 4,
    ABANDONED_SECONDS = 1800,
    SHARE_SCALE = 1024,
    LOWERING_STEPS = 8,
};

/* What the accounts of one cache add up to. */
typedef struct {
    uint64_t cache, bytes, written_at, reserved;
    int lost, is_reserved, is_active, is_excessive;
} cache_use;

typedef struct {
    cache_use caches[ACCOUNTS_MAX];
    uint8_t of_row[ACCOUNTS_MAX]; /* Each row's place in `caches`. */
    size_t count;
} cache_uses;

enum { WORTH_REST, WORTH_SHARE, WORTH_RESERVED, WORTH_LOCK };

/* The worth of the live entry that has META. */
static inline unsigned
judge_entry(const entries *self, uint64_t meta)
{
    if (account_of(meta) == ACCOUNT_PINNED)
        return WORTH_LOCK;
    const uint64_t *account = account_at(self, meta);
    uint64_t kept = account[ACCOUNT_KEPT];
    if (!kept || account[ACCOUNT_BYTES] > (kept & ~HAS_RESERVATION))
        return WORTH_REST;
    return kept & HAS_RESERVATION ? WORTH_RESERVED : WORTH_SHARE;
}

static inline int
has_reservation(const entries *self, uint64_t meta)
{
    return (account_at(self, meta)[ACCOUNT_KEPT] & HAS_RESERVATION) != 0;
}

static inline int
has_share(const entries *self, uint64_t row)
{
    return (row == ACCOUNT_OTHER || row >= ACCOUNT_FIRST) &&
           self->accounts[row * ACCOUNT_WORDS + ACCOUNT_BYTES];
}

static size_t
find_cache(const cache_uses *uses, uint64_t cache)
{
    size_t place = 0;
    while (place < uses->count && uses->caches[place].cache != cache)
        place++;
    return place;
}

static void
sum_caches(const entries *self, cache_uses *uses)
{
    uses->count = 0;
    for (uint64_t row = 0; row < self->account_rows; row++) {
        if (!has_share(self, row))
            continue;
        const uint64_t *account = self->accounts + row * ACCOUNT_WORDS;
        size_t place = find_cache(uses, account[ACCOUNT_CACHE]);
        if (place == uses->count)
            uses->caches[uses->count++] = (cache_use){.cache = account[ACCOUNT_CACHE]};
        cache_use *use = uses->caches + place;
        use->bytes += smaller(account[ACCOUNT_BYTES], self->total);
        use->is_excessive |=
            (account[ACCOUNT_KEPT] & (HAS_RESERVATION | KEEPS_ALL)) == HAS_RESERVATION;
        use->lost |= (int)(account[ACCOUNT_WRITTEN] & 1);
        if (use->written_at < account[ACCOUNT_WRITTEN] / 2)
            use->written_at = account[ACCOUNT_WRITTEN] / 2;
        uses->of_row[row] = (uint8_t)place;
    }
}

/* This segment's part of each reservation. */
typedef struct {
    uint64_t caches[RESERVATIONS], parts[RESERVATIONS];
    size_t count;
} reservations;

/* The place of a cache in TABLE; its count if the cache has no reservation. */
static size_t
find_reservation(const reservations *table, uint64_t cache)
{
    size_t place = 0;
    while (place < table->count && table->caches[place] != cache)
        place++;
    return place;
}

static void
read_reservations(const entries *self, reservations *table)
{
    uint64_t segments = self->shared[SHARED_SEGMENTS] ? self->shared[SHARED_SEGMENTS] : 1;
    table->count = 0;
    for (size_t row = 0; row < RESERVATIONS; row++) {
        const uint64_t *words = self->shared + SHARED_RESERVATIONS + 3 * row;
        uint64_t cache = load(words);
        uint64_t part = cache ? smaller(load(words + 1) / segments, self->total) : 0;
        if (part) {
            size_t place = find_reservation(table, cache);
            table->count += place == table->count;
            table->caches[place] = cache;
            table->parts[place] = part + part / UNEVEN_PART;
        }
    }
}

/* The bytes that an entry with META may not displace. */
static uint64_t
sum_kept_from(const entries *self, uint64_t meta)
{
    uint64_t kept = self->accounts[ACCOUNT_PINNED * ACCOUNT_WORDS + ACCOUNT_BYTES];
    for (uint64_t row = 0; row < self->account_rows; row++) {
        const uint64_t *account = self->accounts + row * ACCOUNT_WORDS;
        if (has_share(self, row) && judge_entry(self, row << ACCOUNT_SHIFT) == WORTH_RESERVED &&
            account[ACCOUNT_CACHE] != account_at(self, meta)[ACCOUNT_CACHE])
            kept += smaller(account[ACCOUNT_BYTES], self->total);
    }
    return kept;
}

/* The share of a cache, if those without a larger reservation get LEVEL. */
static inline uint64_t
share_of(const cache_use *use, uint64_t level)
{
    if (!use->is_active)
        return 0;
    return use->reserved > level ? use->reserved : level;
}

static uint64_t
sum_kept(const cache_uses *uses, uint64_t level)
{
    uint64_t kept = 0;
    for (size_t each = 0; each < uses->count; each++)
        kept += smaller(uses->caches[each].bytes, share_of(uses->caches + each, level));
    return kept;
}

/* Decide how many bytes each account keeps; return whether a recount could change that. */
static int
divide_memory(entries *self, double now, int is_recounted)
{
    cache_uses uses;
    reservations table;
    sum_caches(self, &uses);
    read_reservations(self, &table);
    for (cache_use *use = uses.caches; use < uses.caches + uses.count; use++) {
        size_t place = find_reservation(&table, use->cache);
        use->is_reserved = place < table.count;
        use->reserved = use->is_reserved ? table.parts[place] : 0;
        use->is_active = use->is_reserved || !use->lost ||
                         use->written_at + ABANDONED_SECONDS >= second_of(now);
    }
    uint64_t capacity = self->words[SMALL + SIZE] + self->words[MAIN + SIZE];
    uint64_t half = (self->small_bytes + self->main_bytes) / 2;
    uint64_t most = smaller(half + half / UNEVEN_PART, self->words[MAIN + SIZE] * 3 / 4);
    uint64_t kept = 0;
    while ((kept = sum_kept(&uses, 0)) > most)
        for (cache_use *use = uses.caches; use < uses.caches + uses.count; use++)
            use->reserved = use->reserved * (LOWERING_STEPS - 1) / LOWERING_STEPS;
    uint64_t level = capacity / DEFAULT_PART;
    while (sum_kept(&uses, level) > kept + (capacity - kept) / UNRESERVED_PART)
        level /= 2;
    int is_doubtful = table.count && !self->words[WORD_RECOUNT_AT];
    for (cache_use *use = uses.caches; use < uses.caches + uses.count; use++) {
        int is_over = use->is_reserved && use->bytes > share_of(use, level);
        use->is_excessive = is_over && (is_recounted || use->is_excessive);
        is_doubtful |= is_over;
    }
    self->words[WORD_RESERVED_ENTRIES] = 0;
    for (uint64_t row = 0; row < self->account_rows; row++) {
        uint64_t *account = self->accounts + row * ACCOUNT_WORDS;
        uint64_t bytes = 0;
        if (has_share(self, row)) {
            const cache_use *use = uses.caches + uses.of_row[row];
            uint64_t ratio = smaller(share_of(use, level), self->total) * SHARE_SCALE / use->bytes;
            bytes = smaller(account[ACCOUNT_BYTES], self->total) * ratio / SHARE_SCALE;
        }
        if (find_reservation(&table, account[ACCOUNT_CACHE]) < table.count) {
            size_t place = find_cache(&uses, account[ACCOUNT_CACHE]);
            int is_excessive = place < uses.count && uses.caches[place].is_excessive;
            bytes |= HAS_RESERVATION | (is_excessive ? 0 : KEEPS_ALL);
            self->words[WORD_RESERVED_ENTRIES] += smaller(account[ACCOUNT_ENTRIES], self->total);
        }
        account[ACCOUNT_KEPT] = bytes;
    }
    return is_doubtful;
}

#endif
