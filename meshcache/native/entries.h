/* The entries of a segment: what store/entries.py does, byte for byte. */
#ifndef MESHCACHE_ENTRIES_H
#define MESHCACHE_ENTRIES_H

#include <Python.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "keys.h"
#include "xxh3.h"

#if SIZE_MAX < UINT64_MAX
#error "the arithmetic here takes a size_t of 64 bits; Python does it on others"
#endif

/* As store/layout.py has them. */
enum {
    PAGE = 4096,
    PARTITIONS = 1 << 14,
    PARTITION_SHIFT = 64 - 14,
    SEGMENTS = 4,
    SEGMENT_SHIFT = 64 - 2,
    UNIT = 8,
    WAYS = 16,
    ROWS = 1024,
    LEASE_WAYS = 8,
    ROW_WORDS = 12,
    PORTS = 3,
    MARKS = 8192,
    TAG_SLOTS = 16384,
    PROCESSES = 512,
    HOSTS = 512,
    WATCHERS = 64,
    PROCESSES_AT = PAGE,
    GENERATIONS_AT = PROCESSES_AT + 32 * PROCESSES + 16 * HOSTS + 8 * WATCHERS,
    FLOORS_AT = GENERATIONS_AT + 8 * PARTITIONS,
    REMOVED_AT = FLOORS_AT + 8 * PARTITIONS,
    MARKS_AT = REMOVED_AT + 8 * PARTITIONS,
    TAGS_AT = MARKS_AT + 8 * MARKS,
    SHARED_BYTES = TAGS_AT + 8 * TAG_SLOTS,
    ROWS_AT = PAGE,
    OFFSETS_AT = ROWS_AT + 8 * ROWS * ROW_WORDS,
};
enum { SHARED_ID = 1, SHARED_VOID = 5, SHARED_CLEARED = 6, SHARED_TAGGED = 9 };
enum { SHARED_TAG_MOVES = 10, SHARED_WATCHED = 13, SHARED_COPIER = 16, SHARED_ASKED = 27 };
enum {
    WORD_SETS = 1,
    WORD_SMALL = 2,
    WORD_MAIN = 3,
    WORD_TURNS = 4,
    WORD_STAMPED = 5,
    WORD_TOKENS = 6,
    WORD_FULL = 7,
    WORD_TICK = 8,
    WORD_PASSED = 9,
    WORD_MOVED = 19,
    SMALL = 10,
    MAIN = 14,
    COUNTERS = 20,
};
enum { HEAD, TAIL, SIZE, ROOM };
enum { ENTRIES, DEAD, UNEXPIRED, CONFLICTS, GHOSTS, PROMOTED, REINSERTED, RESETS };

/* As store/entries.py and store/record.py have them. */
enum {
    FIXED = 28,
    STAMP_AT = 12,
    STAMP = 16,
    PAD = 1,
    UNREAD = 1,
    USE_MAX = 4,
    PROMOTED_AT = UNREAD + 2,
    TICKS = 256 - (USE_MAX + 1),
    TICKS_FRESH = 64,
    CHANCES_MAX = 128,
    LARGE = 4,
    FULL = 1,
    TOO_LARGE = 4,
    RESERVE = 8,
};
enum { ENVELOPE = 0xC1, ERROR = 1, TAGS_MAX = 16, ENVELOPE_HEAD = 15 };
/* The states of a partition, in the bits of its floor: see store/partitions.py. */
#define LEAVING (1ULL << 63)
#define BACKUP (1ULL << 62)
#define ARRIVING 1ULL
#define FLAGS (LEAVING | BACKUP | ARRIVING)
#define MAX_AHEAD ((366ULL * 86400 * 1000) << 16)

/* The least version of a time: see clock.py. */
static uint64_t
version_at(uint64_t wall)
{
    return (wall / 1000000 << 16) + (wall % 1000000 << 16) / 1000000;
}

typedef struct {
    uint8_t *memory;
    size_t total;
    uint64_t *words;
    uint64_t sets, slots, small_bytes, main_bytes, tick_bytes, end;
    uint32_t *offsets;
    uint16_t *prints;
    uint8_t *uses, *units;
    uint64_t *shared, *generations, *floors, *removed, *marks, *tags;
    int chances;
} entries;

static inline uint64_t
load(const uint64_t *word)
{
    return __atomic_load_n(word, __ATOMIC_ACQUIRE);
}

/* What is in place before is seen by who sees this. */
static inline void
store(uint64_t *word, uint64_t value)
{
    __atomic_store_n(word, value, __ATOMIC_RELEASE);
}

static inline void
entries_count(entries *self, int what, int64_t by)
{
    store(self->words + COUNTERS + what, self->words[COUNTERS + what] + (uint64_t)by);
}

static inline uint16_t
print_of(uint64_t hashed)
{
    return (uint16_t)hashed ? (uint16_t)hashed : 1;
}

/* A parcel lies in the partition of the key whose load has left it. */
static uint64_t
hash_of(const uint8_t *key, size_t length)
{
    uint64_t hashed = key_hash(key, length), partition = 0;
    if (!length || key[0])
        return hashed;
    for (size_t at = 5; at < length && at < 7; at++)
        partition = partition << 8 | key[at];
    return partition % PARTITIONS << PARTITION_SHIFT |
           (hashed & ((1ULL << PARTITION_SHIFT) - 1));
}

/* --- what was cleared, as store/tags.py ------------------------------------------- */

/* Whether what bears a name was void at VERSION or later, by a table of COUNT slots. */
static int
written_over(const uint64_t *slots, uint64_t count, uint64_t version, uint64_t name)
{
    return version < load(slots + name % count) &&
           version < load(slots + (name >> 32) % count);
}

/* Whether the cache of a key was cleared at VERSION or later. */
static int
covers_key(const entries *self, uint64_t version, const uint8_t *key, size_t length)
{
    if (version >= load(self->shared + SHARED_CLEARED))
        return 0;
    size_t skipped = variant_of(key, length);
    key += skipped;
    length -= skipped;
    const uint8_t *end = length ? memchr(key, 0, length) : NULL;
    size_t cache = end ? (size_t)(end - key) : length;
    const uint8_t *bar = cache ? memchr(key, '|', cache) : NULL;
    return written_over(self->marks, MARKS, version, xxh3(key, cache)) ||
           (bar &&
            written_over(self->marks, MARKS, version, xxh3(key, (size_t)(bar - key))));
}

static int
covers_tag(const entries *self, uint64_t version, uint64_t tag)
{
    return written_over(self->tags, TAG_SLOTS, version, tag);
}

/* Whether one of the tags that VALUE bears was invalidated at VERSION or later. */
static int
covers_tags(const entries *self, uint64_t version, const uint8_t *value, size_t size)
{
    if (version >= load(self->shared + SHARED_TAGGED) || size < ENVELOPE_HEAD ||
        value[0] != ENVELOPE)
        return 0;
    size_t count = value[ENVELOPE_HEAD - 1];
    if (count > TAGS_MAX || size < ENVELOPE_HEAD + 8 * count)
        return 0;
    for (size_t each = 0; each < count; each++) {
        uint64_t tag;
        memcpy(&tag, value + ENVELOPE_HEAD + 8 * each, 8);
        if (covers_tag(self, version, tag))
            return 1;
    }
    return 0;
}

/* The floor of a key's partition; what is leaving counts only for its new holder. */
static inline uint64_t
floor_of(const entries *self, uint64_t hashed, int leaving)
{
    return load(self->floors + (hashed >> PARTITION_SHIFT)) & (leaving ? ~FLAGS : ~0ULL);
}

/* Whether nothing has ended what was stored with VERSION. */
static int
entries_counts(const entries *self, uint64_t version, const uint8_t *key, size_t length,
               uint64_t floor, const uint8_t *value, size_t size)
{
    if (version < floor)
        return 0;
    if (version >= load(self->shared + SHARED_VOID))
        return 1;
    return !covers_key(self, version, key, length) &&
           !covers_tags(self, version, value, size);
}

/* --- the index ----------------------------------------------------------------- */

static inline uint64_t
meta_at(const entries *self, uint64_t offset)
{
    return load((const uint64_t *)(self->units + UNIT * offset));
}

/* The length of the key at OFFSET, and where it lies; 0 if that cannot be an entry. */
static inline size_t
entries_key_at(const entries *self, uint64_t offset, const uint8_t **key)
{
    if (!offset || offset >= self->end)
        return 0;
    size_t length = (size_t)(meta_at(self, offset) >> 16 & 0xFFFF);
    *key = self->units + UNIT * offset + FIXED;
    return length <= (size_t)(self->memory + self->total - *key) ? length : 0;
}

static int
entries_is_key(const entries *self, uint64_t offset, const uint8_t *key, size_t length)
{
    const uint8_t *at;
    return length && entries_key_at(self, offset, &at) == length && !memcmp(at, key, length);
}

/* The slot and offset of a key: 0 is for a ghost, and -1 for no slot. */
static int64_t
entries_find(const entries *self, const uint8_t *key, size_t length, uint64_t hashed,
             uint32_t *found)
{
    size_t first = hashed % self->sets * WAYS;
    uint16_t print = print_of(hashed);
    int64_t ghost = -1;
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (self->prints[slot] != print)
            continue;
        uint32_t offset = self->offsets[slot];
        if (!offset)
            ghost = (int64_t)slot;
        else if (entries_is_key(self, offset, key, length)) {
            *found = offset;
            return (int64_t)slot;
        }
    }
    *found = 0;
    return ghost;
}

/* Whether the entry at OFFSET counts, as a reader would find. */
static int
entries_lives(const entries *self, uint32_t offset, const uint8_t *key, size_t length,
              uint64_t hashed, double now, uint64_t *version)
{
    const uint8_t *at = self->units + UNIT * (size_t)offset;
    double expires;
    memcpy(version, at + STAMP_AT, 8);
    memcpy(&expires, at + STAMP_AT + 8, 8);
    const uint8_t *value = at + FIXED + length, *end = self->memory + self->total;
    size_t size = value < end ? (size_t)(end - value) : 0;
    if (size > ENVELOPE_HEAD + 8 * TAGS_MAX)
        size = ENVELOPE_HEAD + 8 * TAGS_MAX;
    return expires > now && entries_counts(self, *version, key, length,
                                           floor_of(self, hashed, 1), value, size);
}

/* The version of the living entry of a key; 0 if there is none. */
static uint64_t
entries_present(const entries *self, const uint8_t *key, size_t length, uint64_t hashed,
                double now)
{
    uint32_t offset;
    uint64_t version;
    entries_find(self, key, length, hashed, &offset);
    return offset && entries_lives(self, offset, key, length, hashed, now, &version)
               ? version
               : 0;
}

static int64_t
entries_pointing(const entries *self, uint64_t hashed, uint64_t offset)
{
    size_t first = hashed % self->sets * WAYS;
    for (size_t slot = first; slot < first + WAYS; slot++)
        if (self->offsets[slot] == offset && self->prints[slot] == print_of(hashed))
            return (int64_t)slot;
    return -1;
}

/* How stale a slot is by its use: 0 is living, 255 free. */
static int
entries_age(const entries *self, uint8_t use)
{
    if (!use)
        return 255;
    if (use <= USE_MAX)
        return 0;
    int64_t passed = (int64_t)(self->words[WORD_TICK] % TICKS) - (use - USE_MAX - 1);
    return 1 + (int)((passed % TICKS + TICKS) % TICKS);
}

/* Note that what lies at OFFSET is not there any more: of its partition, no copy that is
 * as old may come back. */
static void
entries_forget(entries *self, uint64_t offset)
{
    const uint8_t *key;
    size_t length = entries_key_at(self, offset, &key);
    uint64_t version;
    if (!length || !key[0])
        return;
    memcpy(&version, key - FIXED + STAMP_AT, 8);
    uint64_t *removed = self->removed + (hash_of(key, length) >> PARTITION_SHIFT);
    if (*removed < version && version < LEAVING)
        store(removed, version);
}

static void
entries_free(entries *self, size_t slot)
{
    if (self->offsets[slot]) {
        entries_forget(self, self->offsets[slot]);
        entries_count(self, ENTRIES, -1);
    }
    __atomic_store_n(self->prints + slot, 0, __ATOMIC_RELEASE);
    __atomic_store_n(self->offsets + slot, 0, __ATOMIC_RELEASE);
    __atomic_store_n(self->uses + slot, 0, __ATOMIC_RELEASE);
}

/* A slot for a newcomer: free, else the stalest ghost's, else the least read entry's. */
static size_t
entries_seat(entries *self, uint64_t hashed)
{
    size_t first = hashed % self->sets * WAYS, stalest = first, least = first;
    int oldest = 0;
    for (size_t slot = first; slot < first + WAYS; slot++) {
        int age = entries_age(self, self->uses[slot]);
        if (age > oldest) {
            oldest = age;
            stalest = slot;
        }
        if (self->uses[slot] < self->uses[least])
            least = slot;
    }
    if (oldest)
        return stalest;
    entries_count(self, CONFLICTS, 1);
    entries_count(self, UNEXPIRED, 1);
    entries_free(self, least);
    return least;
}

static void
entries_bury(entries *self, size_t slot, uint64_t size)
{
    uint64_t *words = self->words;
    entries_forget(self, self->offsets[slot]);
    entries_count(self, ENTRIES, -1);
    entries_count(self, UNEXPIRED, 1);
    __atomic_store_n(self->offsets + slot, 0, __ATOMIC_RELEASE);
    self->uses[slot] = (uint8_t)(words[WORD_TICK] % TICKS + USE_MAX + 1);
    uint64_t passed = words[WORD_PASSED] + size;
    store(words + WORD_TICK, (words[WORD_TICK] + passed / self->tick_bytes) % TICKS);
    store(words + WORD_PASSED, passed % self->tick_bytes);
}

static void
entries_remove(entries *self, const uint8_t *key, size_t length, uint64_t hashed)
{
    uint32_t offset;
    int64_t slot = entries_find(self, key, length, hashed, &offset);
    if (offset)
        entries_free(self, (size_t)slot);
}

/* Forget what is stored of KEY for other code. */
static void
entries_remove_variants(entries *self, const uint8_t *key, size_t length, uint64_t hashed)
{
    size_t variant = variant_of(key, length);
    if (!variant)
        return;
    size_t first = hashed % self->sets * WAYS;
    for (size_t slot = first; slot < first + WAYS; slot++) {
        const uint8_t *at;
        if (self->prints[slot] == print_of(hashed) &&
            entries_key_at(self, self->offsets[slot], &at) == length && at[0] == VARIANT &&
            memcmp(at, key, variant) &&
            !memcmp(at + variant, key + variant, length - variant))
            entries_free(self, slot);
    }
}

/* --- the rings ------------------------------------------------------------------ */

static inline uint64_t
extent(uint64_t meta)
{
    return meta & PAD ? meta >> 32
                      : ((meta >> 32) + (meta >> 16 & 0xFFFF) + FIXED + 7) & ~7ULL;
}

static inline uint64_t
ring_first(const entries *self, int ring)
{
    return ring == SMALL ? 1 : 1 + self->small_bytes / UNIT;
}

static inline uint64_t
ring_most(const entries *self, int ring)
{
    return ring == SMALL ? self->small_bytes : self->main_bytes;
}

/* What is left at a ring's end if SIZE bytes do not fit there. */
static inline uint64_t
ring_gap(const uint64_t *ring, uint64_t size)
{
    uint64_t rest = ring[SIZE] - ring[HEAD] % ring[SIZE];
    return size <= rest ? 0 : rest;
}

static int
ring_room(const entries *self, int number, uint64_t size, uint64_t slack)
{
    const uint64_t *ring = self->words + number;
    uint64_t gap = ring_gap(ring, size), at = ring[HEAD] % ring[SIZE];
    if (ring[HEAD] + gap + size - ring[TAIL] + slack > ring[SIZE])
        return FULL;
    uint64_t touched = gap ? (at + UNIT > size ? at + UNIT : size) : at + size;
    return touched <= ring[ROOM] ? 0 : RESERVE + number;
}

static int
ring_is_sane(const entries *self, int number)
{
    const uint64_t *ring = self->words + number;
    uint64_t head = ring[HEAD], tail = ring[TAIL], size = ring[SIZE], room = ring[ROOM];
    return head < 1ULL << 62 && tail <= head && size && size <= ring_most(self, number) &&
           head - tail <= size && room <= size && !((head | tail | size | room) % UNIT);
}

/* Empty the segment: something in it makes no sense. */
static void
entries_restart(entries *self)
{
    uint64_t *words = self->words;
    entries_count(self, RESETS, 1);
    memset(self->offsets, 0, (size_t)(self->uses + self->slots - (uint8_t *)self->offsets));
    words[COUNTERS + ENTRIES] = 0;
    words[WORD_FULL] = words[WORD_TICK] = words[WORD_PASSED] = 0;
    for (int number = SMALL; number <= MAIN; number += MAIN - SMALL) {
        uint64_t room = ring_is_sane(self, number) ? words[number + ROOM] : 0;
        words[number + HEAD] = words[number + TAIL] = 0;
        words[number + SIZE] = ring_most(self, number);
        words[number + ROOM] = room;
    }
}

/* Advance a ring's head by SIZE bytes, over the gap at its end; return their place. The
 * head itself moves when they are filled: `ring_close`. */
static uint8_t *
ring_open(entries *self, int number, uint64_t size, uint64_t *head)
{
    uint64_t *ring = self->words + number, gap = ring_gap(ring, size);
    uint8_t *start = self->units + UNIT * ring_first(self, number);
    *head = ring[HEAD];
    if (gap) {
        uint64_t meta = PAD | gap << 32;
        memcpy(start + *head % ring[SIZE], &meta, 8);
        *head += gap;
    }
    return start + *head % ring[SIZE];
}

static uint32_t
ring_close(entries *self, int number, uint64_t size, uint64_t head, const uint8_t *at)
{
    store(self->words + number + HEAD, head + size);
    return (uint32_t)((size_t)(at - self->units) / UNIT);
}

/* Copy the entry at FROM, of SIZE bytes, to the head of main; return its offset. */
static uint32_t
entries_move(entries *self, const uint8_t *from, uint64_t size)
{
    uint64_t head;
    uint8_t *to = ring_open(self, MAIN, size, &head);
    memmove(to, from, size);
    return ring_close(self, MAIN, size, head, to);
}

static int entries_make_room(entries *self, int ring, uint64_t size, double now);

static int
entries_leave_small(entries *self, size_t slot, uint64_t offset, uint64_t size, double now)
{
    uint64_t *words = self->words;
    if (self->uses[slot] < PROMOTED_AT &&
        (words[WORD_FULL] || ring_room(self, MAIN, size, 0) == FULL)) {
        store(words + WORD_FULL, 1);
        entries_bury(self, slot, size);
        return 0;
    }
    int code = entries_make_room(self, MAIN, size, now);
    if (code == TOO_LARGE) {
        entries_free(self, slot);
        return 0;
    }
    if (code || !self->offsets[slot])
        return code;
    uint32_t placed = entries_move(self, self->units + UNIT * offset, size);
    self->uses[slot] = UNREAD;
    __atomic_store_n(self->offsets + slot, placed, __ATOMIC_RELEASE);
    entries_count(self, PROMOTED, 1);
    return 0;
}

static void
entries_leave_main(entries *self, size_t slot, uint64_t offset, uint64_t size)
{
    uint64_t *words = self->words;
    uint8_t use = self->uses[slot] < USE_MAX ? self->uses[slot] : USE_MAX;
    store(words + WORD_FULL, 1);
    if (use <= UNREAD || !self->chances || ring_room(self, MAIN, size, 0 - size)) {
        entries_count(self, UNEXPIRED, 1);
        entries_free(self, slot);
        return;
    }
    self->chances--;
    if (ring_room(self, MAIN, size, 0)) {
        /* Its own bytes will be written over, so nobody is to look there. */
        __atomic_store_n(self->offsets + slot, 0, __ATOMIC_RELEASE);
        store(words + MAIN + TAIL, words[MAIN + TAIL] + size);
    }
    uint32_t placed = entries_move(self, self->units + UNIT * offset, size);
    __atomic_store_n(self->offsets + slot, placed, __ATOMIC_RELEASE);
    self->uses[slot] = (uint8_t)(use - 1);
    entries_count(self, REINSERTED, 1);
}

/* Let the ring's oldest go, or on to main's head. The tail moves when no slot points to it
 * any more. */
static int
entries_reclaim(entries *self, int number, double now)
{
    uint64_t *ring = self->words + number, at = ring[TAIL] % ring[SIZE];
    uint64_t offset = ring_first(self, number) + at / UNIT;
    uint64_t meta = meta_at(self, offset), size = extent(meta);
    uint64_t most = ring[SIZE] - at;
    if (most > ring[HEAD] - ring[TAIL])
        most = ring[HEAD] - ring[TAIL];
    if (size < UNIT || size > most || size % UNIT) {
        entries_restart(self);
        return 0;
    }
    const uint8_t *key = self->units + UNIT * offset + FIXED;
    size_t length = meta & PAD || offset >= self->end ? 0 : (size_t)(meta >> 16 & 0xFFFF);
    uint64_t hashed = length ? hash_of(key, length) : 0, version;
    int64_t slot = length ? entries_pointing(self, hashed, offset) : -1;
    if (slot < 0)
        store(ring + TAIL, ring[TAIL] + size);
    else if (!entries_lives(self, (uint32_t)offset, key, length, hashed, now, &version)) {
        entries_count(self, DEAD, 1);
        entries_free(self, (size_t)slot);
    }
    else if (number == SMALL)
        return entries_leave_small(self, (size_t)slot, offset, size, now);
    else
        entries_leave_main(self, (size_t)slot, offset, size);
    return 0;
}

static int
entries_make_room(entries *self, int number, uint64_t size, double now)
{
    /* What leaves small may go on to main. */
    if (!ring_is_sane(self, SMALL) || !ring_is_sane(self, MAIN))
        entries_restart(self);
    uint64_t *ring = self->words + number, whole = ring[SIZE];
    uint64_t slack = whole / 64 < 4096 ? whole / 64 : 4096;
    if (size + slack > whole)
        return TOO_LARGE;
    int code;
    while ((code = ring_room(self, number, size, slack))) {
        if (code != FULL)
            return code;
        if (ring[HEAD] == ring[TAIL]) {
            /* Nothing is here, but the end is near: skip it. */
            uint64_t at = ring[HEAD] % whole, rest = whole - at;
            uint64_t meta = PAD | rest << 32;
            if (at + UNIT > ring[ROOM])
                return RESERVE + number;
            memcpy(self->units + UNIT * ring_first(self, number) + at, &meta, 8);
            store(ring + HEAD, ring[HEAD] + rest);
        }
        code = entries_reclaim(self, number, now);
        if (code)
            return code;
    }
    return 0;
}

/* Store an entry in the place of the key's old one. */
static int
entries_put(entries *self, const uint8_t *key, size_t length, uint64_t hashed,
            const uint8_t *value, size_t valued, uint64_t version, double expires,
            double now)
{
    uint64_t size = (FIXED + length + valued + UNIT - 1) & ~(uint64_t)(UNIT - 1), head;
    uint32_t offset;
    int64_t slot = entries_find(self, key, length, hashed, &offset);
    int ring = SMALL;
    uint8_t use = UNREAD;
    if (offset) {
        use = self->uses[slot] < USE_MAX ? self->uses[slot] : USE_MAX;
        if (offset >= ring_first(self, MAIN) && use <= PROMOTED_AT)
            use = PROMOTED_AT;
    }
    else if (slot >= 0) {
        int age = entries_age(self, self->uses[slot]);
        if (0 < age && age <= TICKS_FRESH) {
            entries_count(self, GHOSTS, 1);
            ring = MAIN;
        }
    }
    if (size * LARGE > self->words[SMALL + SIZE])
        ring = MAIN;
    self->chances = CHANCES_MAX;
    int code = entries_make_room(self, ring, size, now);
    if (code)
        return code;
    /* The old one may have moved meanwhile, or gone: then its slot is still free. */
    if (slot < 0)
        slot = (int64_t)entries_seat(self, hashed);
    if (!self->offsets[slot])
        entries_count(self, ENTRIES, 1);
    uint8_t *at = ring_open(self, ring, size, &head);
    uint64_t meta = (uint64_t)length << 16 | (uint64_t)valued << 32;
    memcpy(at, &meta, 8);
    memcpy(at + STAMP_AT, &version, 8);
    memcpy(at + STAMP_AT + 8, &expires, 8);
    memcpy(at + FIXED, key, length);
    memcpy(at + FIXED + length, value, valued);
    uint32_t checksum = (uint32_t)(meta + xxh3(at + STAMP_AT, STAMP + length) +
                                   xxh3(at + FIXED + length, valued));
    memcpy(at + 8, &checksum, 4);
    uint32_t placed = ring_close(self, ring, size, head, at);
    __atomic_store_n(self->uses + slot, use, __ATOMIC_RELEASE);
    __atomic_store_n(self->offsets + slot, placed, __ATOMIC_RELEASE);
    __atomic_store_n(self->prints + slot, print_of(hashed), __ATOMIC_RELEASE);
    return 0;
}

/* --- reading -------------------------------------------------------------------- */

enum { KEY_STACK = 1024 };

/* An entry, with its value copied to where `place` has made room for it. Nothing here
 * needs the GIL, if that does not. */
typedef struct found {
    uint64_t version;
    double expires;
    uint8_t *value;
    size_t size;
    uint8_t *(*place)(struct found *, size_t);
    void *into;
} found;

enum look { LOOK_NONE, LOOK_FOUND, LOOK_TORN, LOOK_ERROR };

/* Copy the entry at OFFSET, which has the key, and judge it by the copy. */
static enum look
entries_copy(const entries *self, uint64_t offset, const uint8_t *key, size_t length,
             found *to)
{
    const uint8_t *at = self->units + UNIT * offset;
    uint64_t meta = meta_at(self, offset);
    size_t valued = (size_t)(meta >> 32), left = (size_t)(self->memory + self->total - at);
    if (meta & 0xFFFF || FIXED + length + valued > left)
        return LOOK_TORN;
    uint8_t stack[STAMP + KEY_STACK], *head = stack;
    if (length > KEY_STACK && !(head = PyMem_RawMalloc(STAMP + length)))
        return LOOK_ERROR;
    enum look look = LOOK_ERROR;
    to->size = valued;
    to->value = to->place(to, valued);
    if (to->value) {
        uint32_t checksum;
        memcpy(&checksum, at + 8, 4);
        memcpy(head, at + STAMP_AT, STAMP + length);
        memcpy(to->value, at + FIXED + length, valued);
        /* What has ended it is looked at after. */
        __atomic_thread_fence(__ATOMIC_ACQUIRE);
        memcpy(&to->version, head, 8);
        memcpy(&to->expires, head + 8, 8);
        int whole = (uint32_t)(meta + xxh3(head, STAMP + length) +
                               xxh3(to->value, valued)) == checksum &&
                    !memcmp(head + STAMP, key, length);
        look = whole ? LOOK_FOUND : LOOK_TORN;
    }
    if (head != stack)
        PyMem_RawFree(head);
    return look;
}

static enum look
entries_look(const entries *self, const uint8_t *key, size_t length, uint64_t hashed,
             double now, int leaving, found *to)
{
    size_t first = hashed % self->sets * WAYS;
    uint16_t print = print_of(hashed);
    /* A hit needs these next, and so does the write that follows a miss. */
    __builtin_prefetch(self->offsets + first);
    __builtin_prefetch(self->uses + first);
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (__atomic_load_n(self->prints + slot, __ATOMIC_ACQUIRE) != print)
            continue;
        uint32_t offset = __atomic_load_n(self->offsets + slot, __ATOMIC_ACQUIRE);
        for (uintptr_t line = 64; line <= 256; line += 64) /* A prefetch never faults. */
            __builtin_prefetch((void *)((uintptr_t)self->units + UNIT * (size_t)offset + line));
        if (!entries_is_key(self, offset, key, length))
            continue;
        enum look look = entries_copy(self, offset, key, length, to);
        if (look != LOOK_FOUND)
            return look;
        if (!(to->expires > now) ||
            !entries_counts(self, to->version, key, length,
                            floor_of(self, hashed, leaving), to->value, to->size))
            return LOOK_NONE;
        /* Threads and processes may lose each other's counts; none matters. */
        uint8_t use = __atomic_load_n(self->uses + slot, __ATOMIC_RELAXED);
        if (use < USE_MAX)
            __atomic_store_n(self->uses + slot, use + 1, __ATOMIC_RELAXED);
        return LOOK_FOUND;
    }
    return LOOK_NONE;
}

#endif
