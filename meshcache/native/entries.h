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
    LEASE_WAYS = 128,
    ROW_WORDS = 12,
    PORTS = 3,
    MARKS = 8192,
    PROCESSES = 512,
    HOSTS = 512,
    WATCHERS = 64,
    PROCESSES_AT = PAGE,
    GENERATIONS_AT = PROCESSES_AT + 32 * PROCESSES + 16 * HOSTS + 8 * WATCHERS,
    FLOORS_AT = GENERATIONS_AT + 8 * PARTITIONS,
    REMOVED_AT = FLOORS_AT + 8 * PARTITIONS,
    MARKS_AT = REMOVED_AT + 8 * PARTITIONS,
    HISTORIES_AT = MARKS_AT + 8 * MARKS,
    WRITTEN_AT = HISTORIES_AT + 8 * PARTITIONS,
    KNOWN_BYTES = WRITTEN_AT + 8 * PARTITIONS, /* The tags end the file. */
    ROWS_AT = PAGE,
    SET_BYTES = WAYS * UNIT,
    SLOT_BYTES = 80,
};
enum { SHARED_ID = 1, SHARED_VOID = 5, SHARED_CLEARED = 6, SHARED_TAGGED = 9 };
enum { SHARED_TAG_MOVES = 10, SHARED_WATCHED = 13, SHARED_COPIER = 16 };
enum { SHARED_UNSENT = 32, UNSENT_COUNTS = 256 };
enum { SHARED_SEGMENTS = 112, SHARED_TAG_ROWS, SHARED_TAG_SLOTS = 115 };
enum { SHARED_TAG_EPOCH = 120, SHARED_FORGOTTEN, SHARED_UNSCRUBBED };
enum { SHARED_TAG_COUNT = 124, SHARED_CLEAR_MOVES = 7 };
enum { SHARED_OWN_MOVES = 460, SHARED_FOREIGN_BOUND, SHARED_EXACT_UNTIL };
enum { SHARED_RESERVATIONS = 256, RESERVATIONS = 64 };
enum {
    WORD_SETS = 1,
    WORD_SMALL = 2,
    WORD_MAIN = 3,
    WORD_TURNS = 4,
    WORD_STAMPED = 5,
    WORD_TOKENS = 6,
    WORD_UNLOGGED = 7,
    WORD_LEVELS = 8,
    WORD_LEASE_ROWS = 9,
    WORD_MOVED = 19,
    SMALL = 10,
    MAIN = 14,
    COUNTERS = 20,
    WORD_GARBAGE = 32,
    WORD_HIDDEN,
    WORD_THRESHOLD,
    WORD_SURVEY_SET,
    WORD_SURVEY_CREDIT,
    WORD_TICK_BYTES = 38,
    WORD_SCRUB_EPOCH,
    WORD_SCRUB_SLOT,
    WORD_MAIN_LOGGED,
    WORD_PUSH_AT,
    WORD_BONUS = 44,
    WORD_EVICTED = 45,
    WORD_RETURNED = 47,
    WORD_RECOUNT_AT = 49,
    WORD_REFUSING_UNTIL,
    WORD_RESERVED_ENTRIES,
    WORD_USED_SETS = 56,
    WORD_TICK,
    WORD_INDEX_END,
    WORD_SCAN_UNTIL,
    WORD_SCAN_EXPIRED,
    WORD_SHRINKS,
    WORD_RELOCATING,
    WORD_EXPIRIES = 64,
    WORD_SAMPLES = 192,
    WORD_MISSES = 256,
};
enum { HEAD, TAIL, SIZE, ROOM };
enum { ENTRIES, DEAD, UNEXPIRED, CONFLICTS, GHOSTS, PROMOTED, REINSERTED, RESETS, RESERVED };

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
    RANK_SHIFT = 14,
    AGE_MAX = (1 << RANK_SHIFT) - 1,
    TICKS_PER_TURNOVER = 128,
    GHOST_AGE = TICKS_PER_TURNOVER * 3 / 8,
    MISS_SLOTS = 1024,
    FULL = 1,
    TOO_LARGE = 4,
    RESERVE = 8,
};
/* As store/accounts.py has them. */
enum { ACCOUNT_HASH, ACCOUNT_ENTRIES, ACCOUNT_BYTES, ACCOUNT_EVICTIONS };
enum { ACCOUNT_CACHE = 4, ACCOUNT_WRITTEN, ACCOUNT_KEPT, ACCOUNT_NAME };
enum { ACCOUNT_WORDS = 23, ACCOUNTS_MIN = 16, ACCOUNTS_MAX = 256, SETS_PER_ACCOUNT = 40 };
enum { ACCOUNT_UNASSIGNED, ACCOUNT_OTHER, ACCOUNT_PINNED, ACCOUNT_INTERNAL, ACCOUNT_FIRST };
enum { ENVELOPE = 0xC1, ERROR = 1, TAGS_MAX = 16, ENVELOPE_HEAD = 15 };
/* A value with over TAGS_MAX tags: see codec/envelope.py. */
enum { WIDE = 0xFF, WIDE_TAGS_MAX = 1024, WIDE_HEAD = ENVELOPE_HEAD + 2 };
/* The states of a partition, in the bits of its floor: see store/partitions.py. */
#define LEAVING (1ULL << 63)
#define BACKUP (1ULL << 62)
#define ARRIVING 1ULL
#define FLAGS (LEAVING | BACKUP | ARRIVING)
#define MOVING (1ULL << 63) /* See store/index.py. */
#define MAX_VERSION (1ULL << 59)

/* The least version of a time: see clock.py. */
static uint64_t
version_at(uint64_t wall)
{
    return (wall / 1000000 << 16) + (wall % 1000000 << 16) / 1000000;
}

typedef union {
    struct {
        uint32_t offset;
        uint16_t print, use;
    };
    uint64_t word;
} index_slot;

typedef struct {
    uint8_t *memory;
    size_t total;
    uint64_t *words;
    uint64_t sets, slots, small_bytes, main_bytes, end, account_rows, tag_rows, tag_slots;
    uint64_t least_sets, group_mask;
    index_slot *index;
    uint8_t *tagged, *units;
    uint64_t *shared, *generations, *floors, *removed, *marks, *tags;
    uint64_t *histories, *written, *recent, *accounts;
    int64_t budget;  /* Work left for the current write. */
    int64_t replaced; /* The slot of the key that is being written, or -1. */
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
    return version < load(slots + (name & (count - 1))) &&
           version < load(slots + (name >> 32 & (count - 1)));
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

#define CLEAR_SALT 0x9E3779B97F4A7C15ULL

/* Whether the exact table has every clear that is not settled, and will until so many
 * QUARTERS of its current half are used; see store/clears.py. */
static int
clears_are_exact(const entries *self, uint64_t quarters)
{
    if ((load(self->shared + SHARED_CLEAR_MOVES) & ~1ULL) > load(self->shared + SHARED_OWN_MOVES))
        return 0;
    uint64_t until = load(self->shared + SHARED_EXACT_UNTIL);
    int is_ending = 4 * load(self->shared + SHARED_TAG_COUNT) >= quarters * (self->tag_rows / 2);
    return !until || load(self->shared + SHARED_TAG_EPOCH) + 1 + is_ending < until;
}

static int
covers_name(const entries *self, uint64_t version, uint64_t name, int is_stored)
{
    return written_over(self->marks, MARKS, version, name) &&
           (!is_stored || recently_marked(self, version, name ^ CLEAR_SALT) ||
            !clears_are_exact(self, 4));
}

static int
covers_cache(const entries *self, uint64_t version, const uint8_t *key, size_t length,
             int is_stored)
{
    if (version >= load(self->shared + SHARED_CLEARED))
        return 0;
    size_t skipped = variant_of(key, length);
    key += skipped;
    length -= skipped;
    const uint8_t *end = length ? memchr(key, 0, length) : NULL;
    size_t cache = end ? (size_t)(end - key) : length;
    const uint8_t *bar = cache ? memchr(key, '|', cache) : NULL;
    return covers_name(self, version, xxh3(key, cache), is_stored) ||
           (bar && covers_name(self, version, xxh3(key, (size_t)(bar - key)), is_stored));
}

/* Whether the cache of a key was cleared at VERSION or later. */
static int
covers_key(const entries *self, uint64_t version, const uint8_t *key, size_t length)
{
    return covers_cache(self, version, key, length, 0);
}

/* Whether a settled clear may cover an entry whose sender knew those before SENT. */
static int
covers_arrival(const entries *self, uint64_t version, uint64_t sent, const uint8_t *key,
               size_t length)
{
    if (version < load(self->shared + SHARED_FOREIGN_BOUND))
        return covers_key(self, version, key, length);
    return sent < load(self->shared + SHARED_FORGOTTEN) && covers_key(self, sent, key, length);
}

/* Below the version in the shared word HORIZON, the sketch alone decides. */
static int
covers_tag(const entries *self, uint64_t version, uint64_t tag, int horizon)
{
    return written_over(self->tags, self->tag_slots, version, tag) &&
           (recently_marked(self, version, tag) || version < load(self->shared + horizon));
}

static inline size_t
count_tags(const uint8_t *value, size_t size)
{
    if (size < ENVELOPE_HEAD || value[0] != ENVELOPE)
        return 0;
    size_t count = value[ENVELOPE_HEAD - 1];
    if (count == WIDE && size >= WIDE_HEAD) {
        count = value[ENVELOPE_HEAD] | (size_t)value[ENVELOPE_HEAD + 1] << 8;
        int fits = count <= WIDE_TAGS_MAX && size >= WIDE_HEAD + 8 * count;
        return fits && count > TAGS_MAX ? count : 0;
    }
    return count > TAGS_MAX || size < ENVELOPE_HEAD + 8 * count ? 0 : count;
}

/* Whether one of the tags that VALUE bears was invalidated at VERSION or later. */
static int
covers_tags(const entries *self, uint64_t version, const uint8_t *value, size_t size,
            int horizon)
{
    if (version >= load(self->shared + SHARED_TAGGED))
        return 0;
    size_t count = count_tags(value, size);
    const uint8_t *first = value + (count > TAGS_MAX ? WIDE_HEAD : count ? ENVELOPE_HEAD : 0);
    for (size_t each = count; each--;) {
        uint64_t tag;
        memcpy(&tag, first + 8 * each, 8);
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
    return !covers_cache(self, version, key, length, 1) &&
           !covers_tags(self, version, value, size, SHARED_UNSCRUBBED);
}

/* --- the index ----------------------------------------------------------------- */

static inline uint64_t
index_end(uint64_t sets)
{
    return UNIT + SET_BYTES * sets;
}

/* The number of sets in use. The memory of the others holds entries. */
static inline uint64_t
count_sets(const entries *self)
{
    uint64_t used = load(self->words + WORD_USED_SETS) & ~MOVING;
    return self->least_sets <= used && used <= self->sets ? used : self->sets;
}

/* The least size, at or above SETS, at which a doubling ends. */
static inline uint64_t
round_up_sets(const entries *self, uint64_t sets)
{
    uint64_t size = self->least_sets;
    while (size < sets)
        size *= 2;
    return size;
}

/* The set of a key's hash while USED sets are in use. */
static inline uint64_t
find_set(const entries *self, uint64_t hashed, uint64_t used)
{
    uint64_t least = self->least_sets, mask = self->group_mask, size = self->sets;
    for (; size / 2 >= used; size /= 2)
        mask /= 2;
    uint64_t set = hashed % least + least * (hashed >> 16 & mask);
    return set < used ? set : set - size / 2;
}

static inline size_t
first_slot(const entries *self, uint64_t hashed)
{
    return find_set(self, hashed, count_sets(self)) * WAYS;
}

/* The use of a slot that was last used AGE ticks ago; see store/policy.py. */
static inline uint16_t
make_use(const entries *self, unsigned rank, unsigned age)
{
    return (uint16_t)(rank << RANK_SHIFT | ((load(self->words + WORD_TICK) - age) & AGE_MAX));
}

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
    size_t first = first_slot(self, hashed);
    uint16_t print = print_of(hashed);
    int64_t ghost = -1;
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (self->index[slot].print != print)
            continue;
        uint32_t offset = self->index[slot].offset;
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
    size_t first = first_slot(self, hashed);
    for (size_t slot = first; slot < first + WAYS; slot++)
        if (self->index[slot].offset == offset && self->index[slot].print == print_of(hashed))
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
    uint32_t offset = self->index[slot].offset;
    entries_forget(self, offset);
    __atomic_store_n(&self->index[slot].offset, 0, __ATOMIC_RELEASE);
    self->index[slot].use = make_use(self, self->index[slot].use >> RANK_SHIFT, (unsigned)age);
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
    size_t first = first_slot(self, hashed);
    for (size_t slot = first; slot < first + WAYS; slot++) {
        const uint8_t *at = NULL;
        if (self->index[slot].print == print_of(hashed) &&
            entries_key_at(self, self->index[slot].offset, &at) == length && at &&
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

/* Bytes at a ring's start that entries cannot use. */
static inline uint64_t
ring_lap_start(const entries *self, int ring)
{
    return ring == SMALL ? self->words[WORD_INDEX_END] : 0;
}

/* The most that this can be. */
static inline uint64_t
ring_index_max(const entries *self, int ring)
{
    return ring == SMALL ? index_end(self->sets) : 0;
}

/* Write SIZE bytes of padding at the position HEAD, and return the position after it. */
static inline uint64_t
ring_pad(entries *self, int number, uint64_t head, uint64_t size)
{
    uint64_t meta = PAD | size << 32, at = head % self->words[number + SIZE];
    __atomic_thread_fence(__ATOMIC_RELEASE); /* As in ring_open. */
    if (size)
        memcpy(self->units + UNIT * ring_first(self, number) + at, &meta, 8);
    return head + size;
}

static int
ring_room(const entries *self, int number, uint64_t size, uint64_t slack)
{
    const uint64_t *ring = self->words + number;
    uint64_t at = ring[HEAD] % ring[SIZE], rest = at ? ring[SIZE] - at : 0;
    uint64_t gap = 0, touched = at + size;
    if (size > rest) {
        uint64_t start = ring_lap_start(self, number);
        gap = rest + start;
        touched = at + UNIT > start + size ? at + UNIT : start + size;
    }
    if (ring[HEAD] + gap + size - ring[TAIL] + slack > ring[SIZE])
        return FULL;
    return touched <= ring[ROOM] ? 0 : RESERVE + number;
}

static int
ring_is_sane(const entries *self, int number)
{
    const uint64_t *ring = self->words + number;
    uint64_t head = ring[HEAD], tail = ring[TAIL], size = ring[SIZE], room = ring[ROOM];
    uint64_t start = ring_lap_start(self, number), index = ring_index_max(self, number);
    return head < 1ULL << 62 && tail <= head && index < size &&
           size <= ring_most(self, number) && head - tail <= size && start <= index &&
           index <= room && room <= size && !((head | tail | size | room | start) % UNIT);
}

/* Whether the words of the rings and the index are consistent. */
static int
entries_is_sane(const entries *self)
{
    uint64_t sets = self->words[WORD_USED_SETS];
    return sets == count_sets(self) && index_end(sets) <= self->words[WORD_INDEX_END] &&
           ring_is_sane(self, SMALL) && ring_is_sane(self, MAIN);
}

/* Empty the segment: something in it makes no sense. */
static void
entries_restart(entries *self)
{
    uint64_t *words = self->words;
    entries_count(self, RESETS, 1);
    memset(self->tagged, 0, (size_t)((uint8_t *)(self->index + self->slots) - self->tagged));
    words[WORD_INDEX_END] = index_end(self->sets);
    store(words + WORD_USED_SETS, self->sets);
    words[COUNTERS + ENTRIES] = 0;
    words[WORD_GARBAGE] = words[WORD_HIDDEN] = 0;
    for (int number = SMALL; number <= MAIN; number += MAIN - SMALL) {
        uint64_t room =
            ring_is_sane(self, number) ? words[number + ROOM] : ring_index_max(self, number);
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
    uint64_t *ring = self->words + number, at = ring[HEAD] % ring[SIZE];
    uint64_t rest = at ? ring[SIZE] - at : 0;
    /* A reader that sees these bytes overwritten also sees that the tail has passed them. */
    __atomic_thread_fence(__ATOMIC_RELEASE);
    *head = ring[HEAD];
    if (size > rest) {
        at = ring_lap_start(self, number);
        *head = ring_pad(self, number, ring_pad(self, number, *head, rest), at);
    }
    return self->units + UNIT * ring_first(self, number) + at;
}

enum { SAMPLE_POINTS = 128 };

static inline uint32_t *
ring_samples(const entries *self)
{
    return (uint32_t *)(self->words + WORD_SAMPLES);
}

static inline uint64_t
sample_spacing(const entries *self)
{
    return self->words[MAIN + SIZE] / SAMPLE_POINTS + 1;
}

static uint32_t
ring_close(entries *self, int number, uint64_t size, uint64_t head, const uint8_t *at)
{
    store(self->words + number + HEAD, head + size);
    uint32_t offset = (uint32_t)((size_t)(at - self->units) / UNIT);
    if (number == MAIN) {
        uint64_t start = (offset - ring_first(self, MAIN)) * UNIT;
        uint64_t spacing = sample_spacing(self);
        uint64_t point = (start + spacing - 1) / spacing;
        for (; point < SAMPLE_POINTS && point * spacing < start + size; point++)
            ring_samples(self)[point] = offset;
    }
    return offset;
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

/* The use of a slot after a read; see store/policy.py. */
static inline uint16_t
use_after_read(const entries *self, unsigned use)
{
    unsigned rank = use >> RANK_SHIFT;
    return make_use(self, rank + (rank < RANKS - 1), 0);
}

static enum look
entries_look(const entries *self, const uint8_t *key, size_t length, uint64_t hashed,
             double now, int leaving, found *to)
{
    uint64_t sets = count_sets(self);
    size_t first = find_set(self, hashed, sets) * WAYS;
    uint16_t print = print_of(hashed);
    uint64_t forgotten = load(self->shared + SHARED_FORGOTTEN);
    __builtin_prefetch(self->index + first + WAYS / 2);
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (__atomic_load_n(&self->index[slot].print, __ATOMIC_ACQUIRE) != print)
            continue;
        uint32_t offset = __atomic_load_n(&self->index[slot].offset, __ATOMIC_ACQUIRE);
        for (uintptr_t line = 64; line <= 256; line += 64) /* A prefetch never faults. */
            __builtin_prefetch((void *)((uintptr_t)self->units + UNIT * (size_t)offset + line));
        if (sets != count_sets(self) && first != first_slot(self, hashed))
            return LOOK_TORN; /* The key has moved to another set. */
        if (!entries_is_key(self, offset, key, length)) {
            __atomic_thread_fence(__ATOMIC_ACQUIRE);
            if (!offset && load(self->words + WORD_RELOCATING) == (hashed | 1))
                return LOOK_TORN;
            if (offset != __atomic_load_n(&self->index[slot].offset, __ATOMIC_ACQUIRE))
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
        uint16_t use = __atomic_load_n(&self->index[slot].use, __ATOMIC_RELAXED);
        uint16_t after = use_after_read(self, use);
        /* If the index has shrunk, the slot's memory may belong to the ring by now. */
        if (use != after && sets == count_sets(self))
            __atomic_store_n(&self->index[slot].use, after, __ATOMIC_RELAXED);
        return LOOK_FOUND;
    }
    if (sets != count_sets(self) && first != first_slot(self, hashed))
        return LOOK_TORN;
    if (floor_of(self, hashed, 0) < LEAVING)
        __atomic_store_n(miss_of(self, hashed), print, __ATOMIC_RELAXED);
    return LOOK_NONE;
}

#endif
