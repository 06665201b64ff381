/* Storing an entry, and freeing memory for it. Compiled twin of store/eviction.py. */
#ifndef MESHCACHE_EVICTION_H
#define MESHCACHE_EVICTION_H

#include "sizing.h"

enum {
    LARGE_PART = 4,
    SLACK_PART = 128,
    GARBAGE_PART = 16,
    PINNED_PART = 16,
    PINNED_BYTES_MAX = 1 << 20,
    RECOUNTED_PER_MS = 1000,
    MOVE_COST = 4096,
    BUDGET_MIN = 512 * MOVE_COST,
    BUDGET_MAX = 2048 * MOVE_COST,
    BUDGET_PER_BYTE = 128,
    FREE_PART = 10,
    SPARE_PART = 8,
    AHEAD_GARBAGE_PART = 32,
    AHEAD_PACE = 16,
    SURVEY_WRITES = 256,
    SURVEY_PART = 64,
    SURVEY_TICKS = 4,
    VACATE_PACE = 8,
};

#define WORTH_STEP (1ULL << 32) /* More than any score. */

/* An entry that is about to be stored. */
typedef struct {
    const uint8_t *key, *value;
    size_t length, valued;
    uint64_t hashed, wall;
    double expires, now;
    /* NULL, or the value as a tuple of bytes and memoryviews, of which `value` is the
     * first. That one has the whole envelope, and `valued` is the size of all. */
    PyObject *parts;
} request;

static inline unsigned
judge_slot(const entries *self, size_t slot)
{
    return judge_entry(self, meta_at(self, self->index[slot].offset));
}

static inline void
refresh_survey(entries *self, double now)
{
    if (self->words[WORD_SURVEY_CREDIT] >= self->words[MAIN + SIZE] / SURVEY_PART)
        scan_survey(self, now);
}

static void
evict_slot(entries *self, size_t slot)
{
    if ((int64_t)slot == self->replaced) {
        const uint8_t *key = NULL;
        size_t length = entries_key_at(self, self->index[slot].offset, &key);
        store(self->words + WORD_RELOCATING, hash_of(key, length) | 1);
        entries_unlink(self, slot, 0);
        return;
    }
    entries_count(self, UNEXPIRED, 1);
    entries_count(self, RESERVED, has_reservation(self, meta_at(self, self->index[slot].offset)));
    account_at(self, meta_at(self, self->index[slot].offset))[ACCOUNT_EVICTIONS]++;
    account_at(self, meta_at(self, self->index[slot].offset))[ACCOUNT_WRITTEN] |= 1;
    self->words[WORD_EVICTED + (self->index[slot].use > AGE_MAX)] += EVENT_WEIGHT;
    entries_unlink(self, slot, 0);
}

/* Empty one slot of the full set that starts at FIRST; -1 if all are pinned. */
static int64_t
vacate_slot(entries *self, size_t first, double now)
{
    int64_t victim = -1;
    uint64_t highest = 0;
    refresh_survey(self, now);
    for (size_t slot = first; slot < first + WAYS; slot++) {
        if (!is_live_at(self, self->index[slot].offset, now)) {
            entries_count(self, DEAD, 1);
            count_if_expired(self, self->index[slot].offset, now);
            entries_free(self, slot);
            return (int64_t)slot;
        }
        unsigned worth = judge_slot(self, slot);
        uint64_t score = policy_score(self, self->index[slot].use, 0);
        score += (WORTH_LOCK - worth) * WORTH_STEP;
        if (worth < WORTH_LOCK && score > highest) {
            highest = score;
            victim = (int64_t)slot;
        }
    }
    if (victim >= 0) {
        entries_count(self, CONFLICTS, 1);
        evict_slot(self, (size_t)victim);
    }
    return victim;
}

/* A slot for a new key: an unused one, else the oldest ghost's, else an entry's. */
static int64_t
claim_slot(entries *self, uint64_t hashed, double now)
{
    size_t first = first_slot(self, hashed);
    int64_t best = find_free_slot(self, first);
    return best < 0 ? vacate_slot(self, first, now) : best;
}

static inline uint64_t
ring_slack(const entries *self, int ring)
{
    return ring == SMALL ? 0 : self->words[ring + SIZE] / SLACK_PART;
}

static inline int
is_compacting(const entries *self)
{
    const uint64_t *words = self->words;
    return words[WORD_GARBAGE] + words[WORD_HIDDEN] > words[MAIN + SIZE] / GARBAGE_PART;
}

/* Copy the oldest entry of RING, which is in SLOT, to the head of TARGET. */
static void
relocate_entry(entries *self, int ring, int target, size_t slot, uint64_t size)
{
    uint32_t offset = self->index[slot].offset;
    uint64_t meta = meta_at(self, offset) | RELOCATED;
    uint64_t tail = self->words[ring + TAIL] + size;
    uint64_t head = 0;
    int overlaps = ring_room(self, target, size, 0);
    if (overlaps) {
        const uint8_t *key = NULL;
        size_t length = entries_key_at(self, offset, &key);
        meta ^= RELOCATED;
        store(self->words + WORD_RELOCATING, hash_of(key, length) | 1);
        __atomic_store_n(&self->index[slot].offset, 0, __ATOMIC_RELEASE);
        store(self->words + ring + TAIL, tail);
    }
    uint8_t *to = ring_open(self, target, size, &head);
    memmove(to, self->units + UNIT * (size_t)offset, size);
    memcpy(to, &meta, sizeof meta);
    uint32_t placed = ring_close(self, target, size, head, to);
    __atomic_store_n(&self->index[slot].offset, placed, __ATOMIC_RELEASE);
    if (overlaps)
        store(self->words + WORD_RELOCATING, 0);
    store(self->words + ring + TAIL, tail);
    entries_count(self, ring == target ? REINSERTED : PROMOTED, 1);
    self->worked += MOVE_COST + size;
}

/* Return the slot of the live entry at a ring's tail, or drop that record and return -1. */
static int64_t
inspect_tail(entries *self, int number, double now)
{
    uint64_t *ring = self->words + number;
    uint64_t at = ring[TAIL] % ring[SIZE];
    uint64_t offset = ring_first(self, number) + at / UNIT;
    uint64_t meta = meta_at(self, offset);
    uint64_t size = extent(meta);
    if (size < UNIT || size > smaller(ring[SIZE] - at, ring[HEAD] - ring[TAIL]) || size % UNIT) {
        entries_restart(self);
        return -1;
    }
    const uint8_t *key = NULL;
    size_t length = meta & PAD ? 0 : entries_key_at(self, offset, &key);
    uint64_t hashed = length ? hash_of(key, length) : 0;
    uint64_t version = 0;
    int64_t slot = length ? entries_pointing(self, hashed, offset) : -1;
    if (slot >= 0) {
        if (entries_lives(self, (uint32_t)offset, key, length, hashed, now, &version))
            return slot;
        if (number == MAIN && !(meta & RETIRED))
            subtract(self->words + WORD_HIDDEN, size);
        entries_count(self, DEAD, 1);
        count_if_expired(self, offset, now);
        entries_free(self, (size_t)slot);
    }
    if (number == MAIN && length)
        subtract(self->words + WORD_GARBAGE, size);
    store(ring + TAIL, ring[TAIL] + size);
    return -1;
}

/* Evict the oldest entry of RING, which is in SLOT. */
static void
evict_tail(entries *self, int ring, size_t slot, uint64_t size)
{
    evict_slot(self, slot);
    if (ring == MAIN)
        subtract(self->words + WORD_GARBAGE, size);
    store(self->words + ring + TAIL, self->words[ring + TAIL] + size);
}

/* Return 0 if SIZE bytes fit into a ring, FULL if its tail must advance, or an error. */
static int
check_room(entries *self, int number, uint64_t size)
{
    uint64_t *ring = self->words + number;
    uint64_t slack = ring_slack(self, number);
    if (ring_lap_start(self, number) + size + slack > ring[SIZE])
        return TOO_LARGE;
    int code = ring_room(self, number, size, slack);
    if (code == FULL && ring[HEAD] == ring[TAIL]) {
        uint64_t at = ring[HEAD] % ring[SIZE];
        if (at + UNIT > ring[ROOM])
            return RESERVE + number;
        store(ring + HEAD, ring_pad(self, number, ring[HEAD], ring[SIZE] - at));
    }
    return code;
}

/* Relocate the main ring's oldest entry, which is in SLOT; return 0 or a RESERVE code. */
static int
keep_tail(entries *self, size_t slot)
{
    uint64_t size = extent(meta_at(self, self->index[slot].offset));
    if (ring_room(self, MAIN, size, 0 - size) > FULL)
        return RESERVE + MAIN;
    if (self->budget <= 0)
        store(self->words + WORD_TURNS, self->words[WORD_TURNS] + 1);
    self->budget -= (int64_t)(MOVE_COST + size);
    relocate_entry(self, MAIN, MAIN, slot, size);
    return 0;
}

static int
should_compact_ahead(entries *self, uint64_t wanted, double now)
{
    const uint64_t *ring = self->words + MAIN;
    uint64_t unused = ring[SIZE] - (ring[HEAD] - ring[TAIL]);
    if (unused >= smaller(ring[SIZE] / FREE_PART + wanted, ring[SIZE]))
        return 0;
    uint64_t enough = ring[SIZE] / AHEAD_GARBAGE_PART;
    if (enough + unused < ring[SIZE] / SPARE_PART)
        enough = ring[SIZE] / SPARE_PART - unused;
    if (self->words[WORD_GARBAGE] <= enough)
        refresh_survey(self, now);
    return self->words[WORD_GARBAGE] + self->words[WORD_HIDDEN] > enough;
}

static inline int
is_bulky(const entries *self, size_t slot)
{
    return extent(meta_at(self, self->index[slot].offset)) > self->words[MAIN + SIZE] / GARBAGE_PART;
}

static uint64_t
sum_spare(const entries *self)
{
    const uint64_t *ring = self->words + MAIN;
    uint32_t offset = self->replaced < 0 ? 0 : self->index[self->replaced].offset;
    uint64_t replaced = offset ? extent(meta_at(self, offset)) : 0;
    return ring[SIZE] - (ring[HEAD] - ring[TAIL]) + self->words[WORD_GARBAGE] + replaced;
}

/* Do one write's share of compaction; return 0 or a RESERVE code. */
static int
compact_ahead(entries *self, uint64_t wanted, double now)
{
    const uint64_t *ring = self->words + MAIN;
    uint64_t end = smaller(ring[HEAD], ring[TAIL] + AHEAD_PACE * wanted);
    int code = 0;
    while (!code && ring[TAIL] < end && should_compact_ahead(self, wanted, now)) {
        int64_t slot = inspect_tail(self, MAIN, now);
        if (slot >= 0 && slot == self->replaced && is_bulky(self, (size_t)slot))
            break;
        code = slot < 0 ? 0 : keep_tail(self, (size_t)slot);
    }
    return code;
}

/* Whether the entry in SLOT stays after the tail has made so many LAPS in vain for an entry
 * that has META. */
static inline int
outranks(const entries *self, size_t slot, uint64_t meta, uint64_t laps)
{
    unsigned worth = judge_slot(self, slot);
    const uint64_t *account = account_at(self, meta_at(self, self->index[slot].offset));
    if (worth == WORTH_RESERVED && account_of(meta) != ACCOUNT_PINNED &&
        account[ACCOUNT_CACHE] != account_at(self, meta)[ACCOUNT_CACHE])
        return 1;
    return worth == WORTH_LOCK || (worth > WORTH_REST && worth >= laps);
}

static int
make_main_room(entries *self, uint64_t meta, uint64_t wanted, double now)
{
    uint64_t *words = self->words;
    uint64_t start = words[MAIN + TAIL];
    int code = 0;
    while ((code = check_room(self, MAIN, wanted)) == FULL) {
        if (words[MAIN + TAIL] > start + 4 * words[MAIN + SIZE])
            return TOO_LARGE;
        int64_t slot = inspect_tail(self, MAIN, now);
        if (slot < 0)
            continue;
        refresh_survey(self, now);
        uint64_t size = extent(meta_at(self, self->index[slot].offset));
        int affordable = self->budget > 0 && words[MAIN + TAIL] < start + words[MAIN + SIZE];
        int valuable = is_compacting(self) ||
                       policy_score(self, self->index[slot].use, 0) < words[WORD_THRESHOLD];
        if (is_bulky(self, (size_t)slot))
            valuable = (valuable || sum_spare(self) >= wanted) && slot != self->replaced;
        if (!(affordable && valuable) &&
            !outranks(self, (size_t)slot, meta, (words[MAIN + TAIL] - start) / words[MAIN + SIZE])) {
            if (slot == self->replaced && words[MAIN + ROOM] < words[MAIN + SIZE])
                return RESERVE + MAIN;
            evict_tail(self, MAIN, (size_t)slot, size);
            continue;
        }
        code = keep_tail(self, (size_t)slot);
        if (code)
            return code;
    }
    return code;
}

/* Whether the entry in SLOT may move from the small ring to the main one. */
static int
is_admitted(entries *self, size_t slot, uint64_t size, double now)
{
    if (ring_room(self, MAIN, size, ring_slack(self, MAIN)) != FULL)
        return 1;
    refresh_survey(self, now);
    unsigned use = self->index[slot].use;
    uint64_t threshold = self->words[WORD_THRESHOLD];
    return !threshold || is_compacting(self) || judge_slot(self, slot) > WORTH_REST ||
           policy_score(self, use, SURVEY_TICKS) <= threshold;
}

/* Move or evict the small ring's oldest entry; return 0 or a RESERVE code. */
static int
promote_entry(entries *self, size_t slot, double now)
{
    uint64_t size = extent(meta_at(self, self->index[slot].offset));
    int code = TOO_LARGE;
    if (is_admitted(self, slot, size, now))
        code = make_main_room(self, meta_at(self, self->index[slot].offset), size, now);
    if (code >= RESERVE)
        return code;
    if (!self->index[slot].offset)
        return 0; /* The segment was reset. */
    if (code)
        evict_tail(self, SMALL, slot, size);
    else
        relocate_entry(self, SMALL, MAIN, slot, size);
    return 0;
}

static int
make_small_room(entries *self, uint64_t wanted, double now)
{
    int code = 0;
    while ((code = check_room(self, SMALL, wanted)) == FULL) {
        int64_t slot = inspect_tail(self, SMALL, now);
        code = slot < 0 ? 0 : promote_entry(self, (size_t)slot, now);
        if (code)
            return code;
    }
    return code;
}

static inline int
is_wrapped(const uint64_t *ring)
{
    return ring[TAIL] % ring[SIZE] + ring[HEAD] - ring[TAIL] > ring[SIZE];
}

/* Take a step towards a larger index, if one is needed. Return FULL while the small ring
 * has entries in the memory that the index needs; a RESERVE code; or 0. */
static int
grow_index(entries *self, double now)
{
    uint64_t target = plan_growth(self);
    if (!target)
        return 0;
    uint64_t *ring = self->words + SMALL;
    uint64_t end = index_end(target);
    int64_t due = (int64_t)(ring[SIZE] * VACATE_PACE / (target / 2));
    self->budget = BUDGET_MIN;
    while (end > ring_lap_start(self, SMALL)) {
        uint64_t at = ring[TAIL] % ring[SIZE];
        if (ring[HEAD] == ring[TAIL] && at < end)
            store(ring + HEAD, ring_pad(self, SMALL, ring[HEAD], end - at));
        if (at >= end && !is_wrapped(ring)) {
            store(self->words + WORD_INDEX_END, end);
            break;
        }
        if (due <= 0 || self->budget <= 0)
            return FULL;
        int64_t slot = inspect_tail(self, SMALL, now);
        uint64_t size = slot < 0 ? 0 : extent(meta_at(self, self->index[slot].offset));
        due -= (int64_t)size;
        self->budget -= (int64_t)(MOVE_COST + size);
        int code = 0;
        if (slot >= 0 && is_wrapped(ring) && !ring_room(self, SMALL, size, 0))
            relocate_entry(self, SMALL, SMALL, (size_t)slot, size);
        else if (slot >= 0)
            code = promote_entry(self, (size_t)slot, now);
        if (code)
            return code;
    }
    split_sets(self, target);
    return 0;
}

static int
make_room(entries *self, int ring, uint64_t meta, uint64_t size, double now)
{
    uint64_t least = self->words[MAIN + SIZE] / SURVEY_PART / SURVEY_WRITES;
    self->words[WORD_SURVEY_CREDIT] += size > least ? size : least;
    self->budget = (int64_t)smaller(BUDGET_MIN + BUDGET_PER_BYTE * size, BUDGET_MAX);
    int code = compact_ahead(self, size, now);
    if (code)
        return code;
    return ring == SMALL ? make_small_room(self, size, now)
                         : make_main_room(self, meta, size, now);
}

/* Recount and begin a pause, which the caller ends if that has helped; 0 during one. */
static int
recount_unless_paused(entries *self, double now)
{
    uint64_t now_ms = now > 0 ? (uint64_t)((now < 0x1p40 ? now : 0x1p40) * 1000) : 0;
    uint64_t pause = self->words[COUNTERS + ENTRIES] / RECOUNTED_PER_MS + 1;
    uint64_t ahead = self->words[WORD_REFUSING_UNTIL] - now_ms;
    if (ahead && ahead <= pause)
        return 0;
    scan_recount(self, now);
    self->words[WORD_REFUSING_UNTIL] = now_ms + pause;
    return 1;
}

/* Whether a pinned entry of SIZE bytes may replace the one at OFFSET (0 for none). */
static int
fits_pinned(entries *self, uint32_t offset, uint64_t size, int merged, double now)
{
    uint64_t limit = smaller(self->words[MAIN + SIZE] / PINNED_PART, PINNED_BYTES_MAX);
    const uint64_t *used = self->accounts + (size_t)ACCOUNT_PINNED * ACCOUNT_WORDS + ACCOUNT_BYTES;
    if (offset && is_live_at(self, offset, now)) {
        subtract(&size, extent(meta_at(self, offset)));
        merged = 1;
    }
    uint64_t most = merged ? 4 * limit : limit + limit / 4;
    if (size && *used + size > most && recount_unless_paused(self, now) && *used <= limit)
        self->words[WORD_REFUSING_UNTIL] = 0;
    return !size || *used + size <= most;
}

/* Whether a large entry leaves room for those that it may not displace. */
static int
fits_beside_reserved(entries *self, uint64_t meta, uint64_t size, double now)
{
    uint64_t room = self->words[MAIN + SIZE] - ring_slack(self, MAIN);
    if (size > room)
        return 0;
    if (sum_kept_from(self, meta) <= room - size)
        return 1;
    if (!recount_unless_paused(self, now) || sum_kept_from(self, meta) > room - size)
        return 0;
    self->words[WORD_REFUSING_UNTIL] = 0;
    return 1;
}

/* The use of a key that is stored, given its SLOT (-1 for none) and OFFSET. */
static uint16_t
choose_use(entries *self, uint64_t hashed, int64_t slot, uint32_t offset)
{
    unsigned use = slot < 0 ? 0 : self->index[slot].use;
    unsigned rank = use >> RANK_SHIFT;
    if (slot < 0 || (!offset && age_of(self, use) > RANKED_GHOST_AGE))
        return make_use(self, *miss_of(self, hashed) != print_of(hashed), 0);
    if (!offset && age_of(self, use) <= GHOST_AGE) {
        entries_count(self, GHOSTS, 1);
        self->words[WORD_RETURNED + (rank > 0)] += EVENT_WEIGHT;
    }
    return !offset || !rank ? use_after_read(self, use) : make_use(self, rank, 0);
}

static void
copy_value(uint8_t *to, const request *of)
{
    if (!of->parts) {
        memcpy(to, of->value, of->valued);
        return;
    }
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(of->parts); each++) {
        PyObject *part = PyTuple_GET_ITEM(of->parts, each);
        const Py_buffer *view = PyBytes_Check(part) ? NULL : PyMemoryView_GET_BUFFER(part);
        size_t size = (size_t)(view ? view->len : PyBytes_GET_SIZE(part));
        memcpy(to, view ? view->buf : PyBytes_AS_STRING(part), size);
        to += size;
    }
}

static uint32_t
append_record(entries *self, int ring, const request *of, uint64_t version, uint64_t flags)
{
    uint64_t meta = (uint64_t)of->length << 16 | (uint64_t)of->valued << 32;
    uint64_t head = 0;
    uint8_t *at = ring_open(self, ring, extent(meta), &head);
    store((uint64_t *)at, meta | flags);
    memcpy(at + STAMP_AT, &version, sizeof version);
    memcpy(at + STAMP_AT + sizeof version, &of->expires, sizeof of->expires);
    memcpy(at + FIXED, of->key, of->length);
    copy_value(at + FIXED + of->length, of);
    uint32_t checksum = (uint32_t)(meta + xxh3(at + STAMP_AT, STAMP + of->length) +
                                   xxh3(at + FIXED + of->length, of->valued));
    memcpy(at + sizeof meta, &checksum, sizeof checksum);
    return ring_close(self, ring, extent(meta), head, at);
}

enum { FROM_WRITER, FROM_PEER, FROM_BACKLOG, FROM_SNAPSHOT };

static inline int
is_large(const entries *self, uint64_t size)
{
    return size * LARGE_PART > self->words[SMALL + SIZE] - ring_lap_start(self, SMALL);
}

static int
choose_ring(const entries *self, uint64_t size, int origin)
{
    if (is_large(self, size))
        return MAIN;
    if (origin < FROM_BACKLOG)
        return SMALL;
    int only_small_fits = ring_room(self, MAIN, size, ring_slack(self, MAIN)) == FULL &&
                          ring_room(self, SMALL, size, ring_slack(self, SMALL)) != FULL;
    return only_small_fits ? SMALL : MAIN;
}

static int
put_entry(entries *self, const request *of, uint64_t version, int origin)
{
    uint64_t evictions = self->words[COUNTERS + UNEXPIRED];
    self->replaced = -1;
    if (!entries_is_sane(self))
        entries_restart(self);
    int waiting = grow_index(self, of->now);
    if (waiting >= RESERVE)
        return waiting;
    uint64_t size = (FIXED + of->length + of->valued + UNIT - 1) & ~(uint64_t)(UNIT - 1);
    uint64_t row = of->expires > of->now ? open_account(self, of->key, of->length)
                                         : ACCOUNT_INTERNAL;
    uint32_t offset = 0;
    int64_t slot = entries_find(self, of->key, of->length, of->hashed, &offset);
    self->replaced = slot;
    if (row == ACCOUNT_PINNED && !fits_pinned(self, offset, size, origin != FROM_WRITER, of->now))
        return TOO_LARGE;
    uint64_t meta = row << ACCOUNT_SHIFT;
    if (is_large(self, size) && !fits_beside_reserved(self, meta, size, of->now))
        return TOO_LARGE;
    int ring = waiting ? MAIN : choose_ring(self, size, origin);
    if (origin == FROM_SNAPSHOT)
        policy_set_strict(self, 1);
    uint64_t sets = self->words[WORD_USED_SETS];
    int code = make_room(self, ring, meta, size, of->now);
    if (code)
        return code;
    if (sets != self->words[WORD_USED_SETS]) {
        slot = -1; /* The segment was reset. */
        offset = 0;
    }
    if (!offset && origin != FROM_SNAPSHOT)
        advance_clock(self, size);
    uint16_t use = choose_use(self, of->hashed, slot, offset);
    if (slot < 0)
        slot = claim_slot(self, of->hashed, of->now);
    if (slot < 0)
        return TOO_LARGE;
    uint32_t old = self->index[slot].offset;
    count_if_expired(self, old, of->now);
    uint32_t placed = append_record(self, ring, of, version, meta);
    if (ring == MAIN && origin < FROM_BACKLOG)
        store(self->words + WORD_MAIN_LOGGED, self->words[MAIN + HEAD]);
    self->accounts[row * ACCOUNT_WORDS + ACCOUNT_WRITTEN] = 2 * second_of(of->now);
    if (count_tags(of->value, of->valued))
        self->tagged[slot / 8] |= (uint8_t)(1U << slot % 8);
    __atomic_store_n(&self->index[slot].use, use, __ATOMIC_RELEASE);
    __atomic_store_n(&self->index[slot].print, print_of(of->hashed), __ATOMIC_RELEASE);
    __atomic_store_n(&self->index[slot].offset, placed, __ATOMIC_RELEASE);
    if (old)
        entries_discount(self, old);
    else
        entries_count(self, ENTRIES, 1);
    count_entry(self, meta_at(self, placed));
    if (has_reservation(self, meta)) {
        self->words[WORD_RESERVED_ENTRIES] += !offset;
        self->words[WORD_SURVEY_CREDIT] += size;
    }
    if (evictions != self->words[COUNTERS + UNEXPIRED])
        merge_sets(self, size, of->now);
    return 0;
}

/* Store an entry in place of the key's old one; return 0, TOO_LARGE or RESERVE + ring. */
static int
entries_put(entries *self, const request *of, uint64_t version, int origin)
{
    int code = put_entry(self, of, version, origin);
    if (self->words[WORD_RELOCATING])
        store(self->words + WORD_RELOCATING, 0);
    return code;
}

static void
entries_set_rank(entries *self, const request *of, unsigned rank)
{
    uint32_t offset = 0;
    int64_t slot = entries_find(self, of->key, of->length, of->hashed, &offset);
    if (offset)
        self->index[slot].use = make_use(self, rank, 0);
}

/* Give a key the use that another host SENT, if it is new or ranks lower. */
static void
entries_adopt_use(entries *self, const request *of, unsigned sent, int is_new)
{
    uint32_t offset = 0;
    int64_t slot = entries_find(self, of->key, of->length, of->hashed, &offset);
    if (offset && (is_new || sent % RANKS > (unsigned)self->index[slot].use >> RANK_SHIFT))
        self->index[slot].use = make_use(self, sent % RANKS, sent / RANKS * AGE_STEP);
}

#endif
