/* The reader's side of copies: their ring, their leases and their scores. It is
 * store/coherence/copies.py, which explains the rules. None of it touches a Python object. */
#ifndef MESHCACHE_COPIES_H
#define MESHCACHE_COPIES_H

#include <stdint.h>
#include <string.h>

#include "coherence.h"
#include "xxh3.h"

#define COPY_LEASE_SECONDS 1.0
#define RENEW_AHEAD_SECONDS 0.2

/* Words of the coherence file's header, and of a host's row in it. */
enum { COHERENCE_IS_MEMBER = 4, COPIES_HEAD, COPIES_ROOM, COPIES_WRAPPED };
enum { HOST_RENEWING = 5, LEASE_TOKEN = 40, LEASE_UNTIL, LEASE_CHECK, LEASE_CURSOR_CHECK };
enum { LEASE_CURSOR_BYTES = LEASE_CURSOR_CHECK + 1, LEASE_CURSOR };
enum { MAX_CURSOR_WORDS = HOST_WORDS - LEASE_CURSOR, MAX_CURSOR_BYTES = 8 * MAX_CURSOR_WORDS };

/* --- leases: ROW points to the owner's row ------------------------------------------- */

/* Return the row of the host with the store id OWNER, or NULL. */
static uint64_t *
lease_find_row(const coherence *tables, uint64_t owner)
{
    for (uint64_t row = coherence_rows(tables); row--;)
        if (load(host_words(tables, row) + HOST_STORE) == owner)
            return host_words(tables, row);
    return NULL;
}

/* Return the time until which copies with TOKEN are valid. */
static double
lease_read_end(const uint64_t *row, uint64_t token)
{
    uint64_t until = load(row + LEASE_UNTIL);
    return load(row + LEASE_CHECK) == (token ^ until) ? (double)until / 1000 : 0.0;
}

static int
lease_is_renewing(const uint64_t *row)
{
    return load(row + HOST_RENEWING) == load(row + LEASE_UNTIL);
}

/* Read the lease for a request that renews it; return the bytes in CURSOR. */
static size_t
lease_start_renewal(uint64_t *row, uint64_t *token, uint64_t *cursor)
{
    store(row + HOST_RENEWING, load(row + LEASE_UNTIL));
    *token = load(row + LEASE_TOKEN);
    size_t words = smaller(load(row + LEASE_CURSOR_BYTES) / 8, MAX_CURSOR_WORDS);
    for (size_t each = 0; each < words; each++)
        cursor[each] = load(row + LEASE_CURSOR + each);
    uint64_t check = xxh3_seeded((const uint8_t *)cursor, 8 * words, *token);
    return load(row + LEASE_CURSOR_CHECK) == check ? 8 * words : 0;
}

/* Record a renewed lease, unless a later one has been recorded. */
static void
lease_write(uint64_t *row, uint64_t token, const char *cursor, size_t size, double until)
{
    uint64_t millis = to_millis(until);
    if (size > MAX_CURSOR_BYTES || size % 8 || millis < load(row + LEASE_UNTIL))
        return;
    store(row + LEASE_TOKEN, token);
    store(row + LEASE_UNTIL, millis);
    store(row + LEASE_CHECK, token ^ millis);
    store(row + LEASE_CURSOR_CHECK, xxh3_seeded((const uint8_t *)cursor, size, token));
    store(row + LEASE_CURSOR_BYTES, size);
    for (size_t each = 0; each < size / 8; each++)
        store(row + LEASE_CURSOR + each, xxh_u64((const uint8_t *)cursor + 8 * each));
}

/* --- scores --------------------------------------------------------------------------- */

enum { SCORE_SLOTS = 1 << 17, SCORE_REREAD = 2, SCORE_CHANGE = 3 };
enum { SCORE_FULL = 15, SCORE_COPIED_FROM = 8, MAX_CHURN = 255, HIGH_CHURN = 64 };
enum { SCORE_NEW = SCORE_COPIED_FROM + 1, SCORE_NEW_IN_CHURN = SCORE_COPIED_FROM - SCORE_REREAD };
#define SCORE_KEY_BITS 0xFFFC0000U
#define SCORE_VERSION_BITS 0x3FFF0U

static inline uint32_t
score_load(const uint32_t *slot)
{
    return __atomic_load_n(slot, __ATOMIC_RELAXED);
}

static inline void
score_store(uint32_t *slot, uint32_t word)
{
    __atomic_store_n(slot, word, __ATOMIC_RELAXED);
}

static int
scores_is_worth_copying(const uint32_t *slots, uint64_t hashed)
{
    uint32_t word = score_load(slots + hashed % SCORE_SLOTS);
    if ((word ^ hashed) & SCORE_KEY_BITS || !word)
        return score_load(slots + SCORE_SLOTS) < HIGH_CHURN;
    return (word & SCORE_FULL) >= SCORE_COPIED_FROM;
}

/* Score a read from the owner or a copy; return whether to cache it near. */
static int
scores_record_read(uint32_t *slots, uint64_t hashed, uint64_t version)
{
    uint32_t *slot = slots + hashed % SCORE_SLOTS, word = score_load(slot);
    uint32_t seen = (uint32_t)((hashed & SCORE_KEY_BITS) | version % 16381 << 4);
    if (word == (seen | SCORE_FULL))
        return 1;
    int64_t score = word & SCORE_FULL, churn = score_load(slots + SCORE_SLOTS);
    if ((word ^ hashed) & SCORE_KEY_BITS || !word) {
        score_store(slot, seen | (churn < HIGH_CHURN ? SCORE_NEW : SCORE_NEW_IN_CHURN));
        return 0;
    }
    if ((word ^ seen) & SCORE_VERSION_BITS) {
        score = Py_MAX(score - SCORE_CHANGE, 0);
        churn = Py_MIN(churn + SCORE_CHANGE, MAX_CHURN);
    }
    else {
        score = Py_MIN(score + SCORE_REREAD, SCORE_FULL);
        churn = Py_MAX(churn - SCORE_REREAD, 0);
    }
    score_store(slot, seen | (uint32_t)score);
    score_store(slots + SCORE_SLOTS, (uint32_t)churn);
    return score == SCORE_FULL || word == (seen | SCORE_NEW);
}

/* --- the ring ------------------------------------------------------------------------- */

enum { COPY_WAYS = 4, COPY_SLOT_SHARE = 128, COPY_LARGEST_SHARE = 4, COPY_OLD_SHARE = 4 };

/* A record is the key's hash, a checksum of the rest, this body, the key, the value and
 * the seal. */
typedef struct {
    uint64_t stamp, token, version;
    double expires;
    uint32_t row, length;
} copy_body;

enum { COPY_HEAD = 16, COPY_FIXED = COPY_HEAD + sizeof(copy_body), COPY_SEAL = 8 };

typedef struct {
    char *memory;
    uint64_t *header;
    uint32_t *index;
    uint64_t sets, start, end; /* The records lie between these two offsets. */
} copy_ring;

/* The index begins at the offset START of MEMORY, which has SIZE bytes. */
static void
copy_ring_lay_out(copy_ring *self, char *memory, uint64_t start, uint64_t size, uint64_t *header)
{
    self->memory = memory;
    self->header = header;
    self->index = (uint32_t *)(memory + start);
    self->end = size & ~7ULL;
    self->sets = (self->end - start) / COPY_SLOT_SHARE / COPY_WAYS;
    self->start = start + sizeof(uint32_t) * COPY_WAYS * self->sets;
}

/* Return the offset up to which the memory is reserved. */
static inline uint64_t
copy_ring_room(const copy_ring *self)
{
    return self->sets ? smaller(load(self->header + COPIES_ROOM), self->end) : 0;
}

/* Return the offset of the record in a slot of the index. */
static inline uint64_t
copy_ring_offset(const copy_ring *self, uint64_t slot)
{
    return 8ULL * __atomic_load_n(self->index + slot, __ATOMIC_ACQUIRE);
}

static inline uint64_t *
copy_ring_word(const copy_ring *self, uint64_t offset)
{
    return (uint64_t *)(self->memory + offset);
}

/* Return how far AT lies after HEAD in a circle of SIZE. */
static inline uint64_t
copy_ring_distance(uint64_t at, uint64_t head, uint64_t size)
{
    return (at % size + size - head % size) % size;
}

/* Whether the record AT an offset will soon be overwritten. */
static int
copy_ring_is_old(const copy_ring *self, uint64_t at, uint64_t room)
{
    if (room <= self->start || !(room == self->end || load(self->header + COPIES_WRAPPED)))
        return 0;
    uint64_t size = room - self->start;
    return copy_ring_distance(at, load(self->header + COPIES_HEAD), size) < size / COPY_OLD_SHARE;
}

/* Return the offset for a record of SIZE; 0 if the ring must first grow or wrap. */
static uint64_t
copy_ring_allocate(const copy_ring *self, uint64_t size)
{
    uint64_t at = load(self->header + COPIES_HEAD), room = copy_ring_room(self);
    at = at > self->start ? at : self->start;
    if (at % 8 || at > room || size > room - at)
        return 0;
    store(self->header + COPIES_HEAD, at + size);
    return at;
}

/* Return the key's slot, or one whose record is gone, or the oldest one's. */
static uint64_t
copy_ring_choose_slot(const copy_ring *self, uint64_t hashed, uint64_t head)
{
    uint64_t number = hashed % self->sets, room = copy_ring_room(self), best = 0;
    int64_t shortest = INT64_MAX;
    for (uint64_t slot = number * COPY_WAYS; slot < (number + 1) * COPY_WAYS; slot++) {
        uint64_t at = copy_ring_offset(self, slot);
        uint64_t other = at && at + 8 <= room ? load(copy_ring_word(self, at)) : 0;
        if (other == hashed)
            return slot;
        int is_used = other && other % self->sets == number;
        int64_t life = is_used ? (int64_t)copy_ring_distance(at, head, room) : -1;
        if (life < shortest) {
            best = slot;
            shortest = life;
        }
    }
    return best;
}

/* A record outside the ring. `body` has `size` bytes: a `copy_body` and the key. */
typedef struct {
    uint64_t hashed;
    const char *body, *value;
    size_t size, length;
    uint64_t checksum, seal;
} copy_record;

static uint64_t
copy_checksum(const copy_record *of)
{
    return xxh3_seeded((const uint8_t *)of->value, of->length,
                       xxh3((const uint8_t *)of->body, of->size));
}

/* Return the seal of a record with a checksum, as `make_seal` in seals.py. CLEARED are
 * the slots of the sketch of clears. */
static uint64_t
copy_make_seal(const copy_record *of, uint64_t stamp, uint64_t total, const uint64_t *cleared)
{
    const uint8_t *key = (const uint8_t *)of->body + sizeof(copy_body);
    size_t length = of->size - sizeof(copy_body), skipped = variant_of(key, length);
    key += skipped;
    length -= skipped;
    const uint8_t *end = memchr(key, 0, length);
    size_t cache = end ? (size_t)(end - key) : length;
    const uint8_t *bar = memchr(key, '|', cache);
    size_t parent = bar ? (size_t)(bar - key) : cache, start = cache + 1;
    size_t sizes[] = {cache, parent, start, start + 8, start + 16, start + 32};
    uint64_t words[2 + sizeof sizes / sizeof *sizes] = {stamp >> 32, total - stamp};
    for (size_t each = 0; each < sizeof sizes / sizeof *sizes; each++) {
        uint64_t name = xxh3(key, smaller(sizes[each], length));
        uint64_t first = load(cleared + name % MARKS);
        words[2 + each] = smaller(first, load(cleared + (name >> 32) % MARKS));
    }
    return xxh3_seeded((const uint8_t *)words, sizeof words, of->checksum);
}

/* Write a record AT an offset that was allocated for it. */
static void
copy_ring_write(const copy_ring *self, uint64_t at, const copy_record *record)
{
    uint64_t slot = copy_ring_choose_slot(self, record->hashed, at);
    char *value = self->memory + at + COPY_HEAD + record->size;
    memcpy(value, record->value, record->length);
    memcpy(value + record->length, &record->seal, COPY_SEAL);
    memcpy(self->memory + at + COPY_HEAD, record->body, record->size);
    store(copy_ring_word(self, at), record->hashed);
    store(copy_ring_word(self, at) + 1, record->checksum);
    __atomic_store_n(self->index + slot, (uint32_t)(at / 8), __ATOMIC_RELEASE);
}

/* Add the sketch's distinct SLOTS for the tags of a VALUE to *SUM, as `Summed`. MASK is
 * their number less one. Return 0 for a wide value, which is left to Python. */
static int
copy_add_tags(const uint64_t *slots, uint64_t mask, const char *value, size_t size, uint64_t *sum)
{
    if (size < ENVELOPE_HEAD || (uint8_t)*value != ENVELOPE)
        return 1;
    size_t count = (uint8_t)value[ENVELOPE_HEAD - 1];
    if (count > TAGS_MAX || size < ENVELOPE_HEAD + 8 * count)
        return count != WIDE;
    uint64_t places[2 * TAGS_MAX];
    for (size_t each = 0; each < 2 * count; each++) {
        uint64_t tag = xxh_u64((const uint8_t *)value + ENVELOPE_HEAD + each / 2 * 8);
        size_t first = 0;
        places[each] = (each % 2 ? tag >> 32 : tag) & mask;
        while (places[first] != places[each])
            first++;
        if (first == each)
            *sum += load(slots + places[each]);
    }
    return 1;
}

#endif
