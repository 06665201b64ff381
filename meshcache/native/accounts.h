/* Usage by cache. Compiled twin of store/accounts.py. */
#ifndef MESHCACHE_ACCOUNTS_H
#define MESHCACHE_ACCOUNTS_H

#include "entries.h"

enum { ACCOUNT_PROBES = 32, NAME_BYTES = 8 * (ACCOUNT_WORDS - ACCOUNT_NAME) };
#define PINNED_CACHE "meshcache.locks"
#define HAS_RESERVATION (1ULL << 62)
#define KEEPS_ALL (1ULL << 61)

static inline uint32_t *
expiries_at(const entries *self, uint64_t row)
{
    return (uint32_t *)(self->words + WORD_EXPIRIES) + (row < self->account_rows ? row : ACCOUNT_OTHER);
}

#define SESSIONS "(sessions)"
#define STARTS_WITH(text, length, start) \
    ((length) >= sizeof(start) - 1 && memcmp(text, start, sizeof(start) - 1) == 0)

static int
is_reserved(const entries *self, uint64_t cache)
{
    int is_found = 0;
    for (size_t each = 0; each < RESERVATIONS; each++)
        is_found |= self->shared[SHARED_RESERVATIONS + 3 * each] == cache;
    return is_found;
}

/* Whether a key matches `_SESSION_KEY` in store/accounts.py. */
static int
is_session_key(const uint8_t *key, size_t length)
{
    static const char mark[] = "django.contrib.sessions.cache";
    const uint8_t *end = key + length;
    for (const uint8_t *at = key; (at = memchr(at, 'd', (size_t)(end - at))) != NULL; at++)
        if (STARTS_WITH(at, (size_t)(end - at), mark) &&
            !STARTS_WITH(at + sizeof mark - 1, (size_t)(end - at) - (sizeof mark - 1), "d_db"))
            return 1;
    return STARTS_WITH(key, length, "litestar\0(\tssessions") ||
           STARTS_WITH(key, length, "litestar\0(\vsrate_limit");
}

/* The account row of a key's cache, which is opened if needed. */
static uint64_t
open_account(entries *self, const uint8_t *key, size_t length)
{
    size_t skipped = variant_of(key, length);
    const uint8_t *name = key + skipped;
    size_t size = strnlen((const char *)name, length - skipped);
    if (!size)
        return ACCOUNT_INTERNAL;
    if (size == sizeof PINNED_CACHE - 1 && memcmp(name, PINNED_CACHE, size) == 0)
        return ACCOUNT_PINNED;
    int is_session = is_session_key(key, length) &&
                     is_reserved(self, xxh3((const uint8_t *)SESSIONS, sizeof SESSIONS - 1) | 1);
    if (is_session) {
        name = (const uint8_t *)SESSIONS;
        size = sizeof SESSIONS - 1;
    }
    uint64_t hashed = xxh3(name, size) | 1;
    uint32_t rows = (uint32_t)(self->account_rows - ACCOUNT_FIRST);
    uint64_t vacant = 0;
    uint64_t smallest = 0;
    uint64_t least = UINT64_MAX;
    for (uint32_t step = 0; step < ACCOUNT_PROBES; step++) {
        uint64_t row = ACCOUNT_FIRST + ((uint32_t)(hashed >> 48) + step) % rows;
        const uint64_t *account = self->accounts + row * ACCOUNT_WORDS;
        if (account[ACCOUNT_HASH] == hashed)
            return row;
        if (!account[ACCOUNT_HASH]) {
            vacant = row;
            break;
        }
        if (vacant || account[ACCOUNT_KEPT] & HAS_RESERVATION)
            continue;
        if (!account[ACCOUNT_ENTRIES])
            vacant = row;
        else if (account[ACCOUNT_BYTES] < least) {
            smallest = row;
            least = account[ACCOUNT_BYTES];
        }
    }
    const uint8_t *bar = memchr(name, '|', size);
    uint64_t cache = bar ? xxh3(name, (size_t)(bar - name)) | 1 : hashed;
    int is_reserving = is_reserved(self, cache);
    uint64_t row = vacant || !is_reserving ? vacant : smallest;
    if (!row)
        return ACCOUNT_OTHER;
    uint64_t *account = self->accounts + row * ACCOUNT_WORDS;
    uint64_t *other = self->accounts + (size_t)ACCOUNT_OTHER * ACCOUNT_WORDS;
    other[ACCOUNT_EVICTIONS] += account[ACCOUNT_EVICTIONS];
    *expiries_at(self, ACCOUNT_OTHER) += *expiries_at(self, row);
    *expiries_at(self, row) = 0;
    size_t first = vacant ? ACCOUNT_HASH : ACCOUNT_EVICTIONS;
    memset(account + first, 0, (ACCOUNT_WORDS - first) * sizeof *account);
    memcpy(account + ACCOUNT_NAME, name, smaller(size, NAME_BYTES));
    account[ACCOUNT_CACHE] = cache;
    if (is_reserving) {
        account[ACCOUNT_KEPT] = HAS_RESERVATION | KEEPS_ALL;
        if (is_session || !vacant || other[ACCOUNT_ENTRIES])
            self->words[WORD_RECOUNT_AT] = 0;
    }
    store(account + ACCOUNT_HASH, hashed);
    return row;
}

static inline uint64_t
account_of(uint64_t meta)
{
    return (meta & FLAG_BITS) >> ACCOUNT_SHIFT;
}

static inline uint64_t
second_of(double now)
{
    const uint64_t limit = 1ULL << 62;
    if (now >= (double)limit)
        return limit;
    return now > 0 ? (uint64_t)now : 0;
}

/* Add the entry that has META to its account. */
static inline void
count_entry(entries *self, uint64_t meta)
{
    account_at(self, meta)[ACCOUNT_ENTRIES]++;
    account_at(self, meta)[ACCOUNT_BYTES] += extent(meta);
}

/* Count an expiry if the entry that is about to go has passed its time. */
static inline void
count_if_expired(entries *self, uint64_t offset, double now)
{
    uint64_t meta = offset && offset < self->end ? meta_at(self, offset) : RETIRED;
    if (meta & RETIRED)
        return;
    double expires = 0;
    memcpy(&expires, self->units + UNIT * offset + STAMP_AT + sizeof(uint64_t), sizeof expires);
    if (expires <= now)
        ++*expiries_at(self, account_of(meta));
}

#endif
