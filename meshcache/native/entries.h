/* The entries of a segment: what store/entries.py does, byte for byte. */
#ifndef MESHCACHE_ENTRIES_H
#define MESHCACHE_ENTRIES_H

#include <Python.h>
#include <math.h>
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
    SEGMENTS_MAX = 32,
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
    HISTORIES_AT = TAGS_AT + 8 * TAG_SLOTS,
    WRITTEN_AT = HISTORIES_AT + 8 * PARTITIONS,
    KNOWN_BYTES = WRITTEN_AT + 8 * PARTITIONS, /* The recent tags end the file. */
    ROWS_AT = PAGE,
    OFFSETS_AT = ROWS_AT + 8 * ROWS * ROW_WORDS,
};
enum { SHARED_ID = 1, SHARED_VOID = 5, SHARED_CLEARED = 6, SHARED_TAGGED = 9 };
enum { SHARED_TAG_MOVES = 10, SHARED_WATCHED = 13, SHARED_COPIER = 16 };
enum { SHARED_SEGMENTS = 112, SHARED_TAG_ROWS };
enum { SHARED_TAG_EPOCH = 120, SHARED_FORGOTTEN, SHARED_UNSCRUBBED };
enum {
    WORD_SETS = 1,
    WORD_SMALL = 2,
    WORD_MAIN = 3,
    WORD_TURNS = 4,
    WORD_STAMPED = 5,
    WORD_TOKENS = 6,
    WORD_UNLOGGED = 7,
    WORD_MOVED = 19,
    SMALL = 10,
    MAIN = 14,
    COUNTERS = 20,
    WORD_GARBAGE = 32,
    WORD_HIDDEN,
    WORD_THRESHOLD,
    WORD_SURVEY_SET,
    WORD_SURVEY_CREDIT,
    WORD_AGING_SLOT,
    WORD_AGING_BYTES,
    WORD_SCRUB_EPOCH,
    WORD_SCRUB_SLOT,
    WORD_BONUS = 44,
    WORD_EVICTED = 45,
    WORD_RETURNED = 47,
    WORD_MISSES = 256,
};
enum { HEAD, TAIL, SIZE, ROOM };
enum { ENTRIES, DEAD, UNEXPIRED, CONFLICTS, GHOSTS, PROMOTED, REINSERTED, RESETS };

/* As store/entries.py and store/record.py have them. */
enum {
    FIXED = 28,
    STAMP_AT = 12,
    STAMP = 16,
    PAD = 1,
    RETIRED = 2,
    RELOCATED = 4,
    FLAG_BITS = 0xFFFF,
    ACCOUNT_SHIFT = 8,
    RANKS = 4,
    RANK_SHIFT = 6,
    AGE_MAX = 63,
    GHOST_AGE = 16,
    MISS_SLOTS = 1024,
    FULL = 1,
    TOO_LARGE = 4,
    RESERVE = 8,
};
/* As store/accounts.py has them. */
enum { ACCOUNT_HASH, ACCOUNT_ENTRIES, ACCOUNT_BYTES, ACCOUNT_EVICTIONS, ACCOUNT_NAME };
enum { ACCOUNT_WORDS = 20, ACCOUNTS_MIN = 16, ACCOUNTS_MAX = 256, SETS_PER_ACCOUNT = 16 };
enum { ACCOUNT_UNASSIGNED, ACCOUNT_OTHER, ACCOUNT_PINNED, ACCOUNT_INTERNAL, ACCOUNT_FIRST };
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
    uint64_t sets, slots, small_bytes, main_bytes, end, account_rows, tag_rows;
    uint32_t *offsets;
    uint16_t *prints;
    uint8_t *uses, *tagged, *units;
    uint64_t *shared, *generations, *floors, *removed, *marks, *tags;
    uint64_t *histories, *written, *recent, *accounts;
    int64_t budget;  /* Work left for the current write. */
    uint64_t worked; /* Work done since the lock was taken. */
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

/* Whether one of the two exact tables has TAG with a bound above VERSION. */
static int
recently_marked(const entries *self, uint64_t version, uint64_t tag)
{
    tag = tag ? tag : 1;
    for (uint64_t table = 0; table < 2; table++)
        for (uint64_t step = 0; step < self->tag_rows; step++) {
            uint64_t number = table * self->tag_rows + ((tag + step) & (self->tag_rows - 1));
            uint64_t known = load(self->recent + 2 * number);
            if (known == tag && version < load(self->recent + 2 * number + 1))
                return 1;
            if (known == tag || !known)
                break;
        }
    return 0;
}

/* Below the version in the shared word HORIZON, the sketch alone decides. */
static int
covers_tag(const entries *self, uint64_t version, uint64_t tag, int horizon)
{
    return written_over(self->tags, TAG_SLOTS, version, tag) &&
           (recently_marked(self, version, tag) || version < load(self->shared + horizon));
}

static inline size_t
count_tags(const uint8_t *value, size_t size)
{
    if (size < ENVELOPE_HEAD || value[0] != ENVELOPE)
        return 0;
    size_t count = value[ENVELOPE_HEAD - 1];
    return count > TAGS_MAX || size < ENVELOPE_HEAD + 8 * count ? 0 : count;
}

/* Whether one of the tags that VALUE bears was invalidated at VERSION or later. */
static int
covers_tags(const entries *self, uint64_t version, const uint8_t *value, size_t size,
            int horizon)
{
    if (version >= load(self->shared + SHARED_TAGGED))
        return 0;
    for (size_t each = count_tags(value, size); each--;) {
        uint64_t tag;
        memcpy(&tag, value + ENVELOPE_HEAD + 8 * each, 8);
        if (covers_tag(self, version, tag, horizon))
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
           !covers_tags(self, version, value, size, SHARED_UNSCRUBBED);
}

/* --- the index ----------------------------------------------------------------- */

static inline uint64_t
meta_at(const entries *self, uint64_t offset)
{
    return load((const uint64_t *)(self->units + UNIT * offset));
}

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
    uint64_t meta = meta_at(self, offset);
    if (size > meta >> 32)
        size = meta >> 32;
    return expires > now && !(meta & RETIRED) &&
           entries_counts(self, *version, key, length, floor_of(self, hashed, 1), value, size);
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

static inline uint64_t *
account_at(const entries *self, uint64_t meta)
{
    uint64_t row = (meta & FLAG_BITS) >> ACCOUNT_SHIFT;
    return self->accounts + ACCOUNT_WORDS * (row < self->account_rows ? row : ACCOUNT_OTHER);
}

static inline uint64_t
smaller(uint64_t one, uint64_t other)
{
    return one < other ? one : other;
}

static inline void
subtract(uint64_t *word, uint64_t amount)
{
    *word = *word > amount ? *word - amount : 0;
}

/* Count the record at OFFSET as garbage instead of an entry, unless that was done. */
static void
entries_discount(entries *self, uint64_t offset)
{
    uint64_t meta = offset < self->end ? meta_at(self, offset) : RETIRED;
    if (meta & RETIRED)
        return;
    uint64_t *account = account_at(self, meta);
    subtract(account + ACCOUNT_ENTRIES, 1);
    subtract(account + ACCOUNT_BYTES, extent(meta));
    if (offset >= ring_first(self, MAIN))
        self->words[WORD_GARBAGE] += extent(meta);
}

/* Remove the entry in SLOT. The slot keeps its fingerprint and rank, as a ghost. */
static void
entries_unlink(entries *self, size_t slot, int age)
{
    uint32_t offset = self->offsets[slot];
    entries_forget(self, offset);
    __atomic_store_n(self->offsets + slot, 0, __ATOMIC_RELEASE);
    self->uses[slot] = (uint8_t)((self->uses[slot] & ~AGE_MAX) | age);
    subtract(self->words + COUNTERS + ENTRIES, 1);
    entries_discount(self, offset);
}

static void
entries_free(entries *self, size_t slot)
{
    entries_unlink(self, slot, GHOST_AGE + 1);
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
        const uint8_t *at = NULL;
        if (self->prints[slot] == print_of(hashed) &&
            entries_key_at(self, self->offsets[slot], &at) == length && at &&
            at[0] == VARIANT && memcmp(at, key, variant) &&
            !memcmp(at + variant, key + variant, length - variant))
            entries_free(self, slot);
    }
}

/* --- the rings ------------------------------------------------------------------ */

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
    memset(self->offsets, 0, (size_t)(self->units + UNIT - (uint8_t *)self->offsets));
    words[COUNTERS + ENTRIES] = 0;
    words[WORD_GARBAGE] = words[WORD_HIDDEN] = 0;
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
    if (meta & PAD || FIXED + length + valued > left)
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
        int whole = (uint32_t)((meta & ~(uint64_t)FLAG_BITS) + xxh3(head, STAMP + length) +
                               xxh3(to->value, valued)) == checksum &&
                    !memcmp(head + STAMP, key, length);
        if (meta & RETIRED)
            to->expires = -INFINITY;
        look = whole ? LOOK_FOUND : LOOK_TORN;
    }
    if (head != stack)
        PyMem_RawFree(head);
    return look;
}

/* Where the fingerprint of a key is noted when a read misses it. */
static inline uint16_t *
miss_of(const entries *self, uint64_t hashed)
{
    return (uint16_t *)(self->words + WORD_MISSES) + (hashed >> 32) % MISS_SLOTS;
}

/* The use byte of a slot after a read; see store/policy.py. */
static inline uint8_t
use_after_read(uint8_t use)
{
    int rank = use >> RANK_SHIFT;
    rank += rank < RANKS - 1;
    return (uint8_t)(rank << RANK_SHIFT | 1);
}

static enum look
entries_look(const entries *self, const uint8_t *key, size_t length, uint64_t hashed,
             double now, int leaving, found *to)
{
    size_t first = hashed % self->sets * WAYS;
    uint16_t print = print_of(hashed);
    uint64_t forgotten = load(self->shared + SHARED_FORGOTTEN);
    /* A hit needs these next, and so does the write that follows a miss. */
    __builtin_prefetch(self->offsets + first);
    __builtin_prefetch(self->uses + first);
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (__atomic_load_n(self->prints + slot, __ATOMIC_ACQUIRE) != print)
            continue;
        uint32_t offset = __atomic_load_n(self->offsets + slot, __ATOMIC_ACQUIRE);
        for (uintptr_t line = 64; line <= 256; line += 64) /* A prefetch never faults. */
            __builtin_prefetch((void *)((uintptr_t)self->units + UNIT * (size_t)offset + line));
        if (!entries_is_key(self, offset, key, length)) {
            __atomic_thread_fence(__ATOMIC_ACQUIRE);
            if (offset != __atomic_load_n(self->offsets + slot, __ATOMIC_ACQUIRE))
                return LOOK_TORN; /* Relocated, and its old bytes are in use again. */
            continue;
        }
        enum look look = entries_copy(self, offset, key, length, to);
        if (look != LOOK_FOUND)
            return look;
        if (!(to->expires > now) ||
            !entries_counts(self, to->version, key, length,
                            floor_of(self, hashed, leaving), to->value, to->size))
            return LOOK_NONE;
        if (forgotten != load(self->shared + SHARED_FORGOTTEN))
            return LOOK_TORN;
        /* Threads and processes may lose each other's counts; none matters. */
        uint8_t use = __atomic_load_n(self->uses + slot, __ATOMIC_RELAXED);
        if (use != use_after_read(use))
            __atomic_store_n(self->uses + slot, use_after_read(use), __ATOMIC_RELAXED);
        return LOOK_FOUND;
    }
    if (floor_of(self, hashed, 0) < LEAVING)
        __atomic_store_n(miss_of(self, hashed), print, __ATOMIC_RELAXED);
    return LOOK_NONE;
}

#endif
