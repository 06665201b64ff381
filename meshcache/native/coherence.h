/* The owner's side of copies, and the stamps; see store/coherence/. None of it needs the
 * GIL. */
#ifndef MESHCACHE_COHERENCE_H
#define MESHCACHE_COHERENCE_H

#include <stdint.h>
#include <string.h>

#include "entries.h"

enum { BUCKET_SHIFT = 47, BUCKETS = 1 << (64 - BUCKET_SHIFT), LOG_RECORDS = 4096 };
enum { HOST_ROWS = 256, HOST_WORDS = 80, HOST_BITS = 48, BACKUP_TABLE_BYTES = 1 << 19 };
enum { COPY_LEASE_MS = 1020, GRANT_AHEAD_MS = 80 };
enum { COHERENCE_ROWS, COHERENCE_EPOCH, UNSURE_EPOCH, UNSURE_UNTIL, LOG_HEADS = 32 };
enum { HOST_STORE, HOST_SERIAL, HOST_LISTED, HOST_GRANTED, HOST_BARRED, HOST_SEEN = 8 };
enum {
    INTEREST_AT = PAGE + 8 * HOST_WORDS * HOST_ROWS,
    LAST_AT = INTEREST_AT + 8 * BUCKETS,
    STAMPS_AT = LAST_AT + 4 * BUCKETS,
    BACKUPS_AT = STAMPS_AT + 8 * BUCKETS,
    LOGS_AT = BACKUPS_AT + BACKUP_TABLE_BYTES,
    COHERENCE_BYTES = LOGS_AT + 16 * LOG_RECORDS * SEGMENTS_MAX,
};

typedef struct {
    uint64_t *header, *hosts, *interest, *stamps, *backups, *logs; /* NULL if there are none. */
    uint32_t *last;
    uint64_t me, segments;
    uint32_t stamp_number;
} coherence;

/* The hosts that may have a copy of a key; see `Holders`. */
typedef struct {
    uint64_t stores[HOST_ROWS];
    uint32_t count, record;
    double seconds;
} holders;

static void
coherence_lay_out(coherence *self, uint8_t *memory, const uint64_t *shared)
{
    self->header = (uint64_t *)memory;
    self->hosts = (uint64_t *)(memory + PAGE);
    self->interest = (uint64_t *)(memory + INTEREST_AT);
    self->last = (uint32_t *)(memory + LAST_AT);
    self->stamps = (uint64_t *)(memory + STAMPS_AT);
    self->backups = (uint64_t *)(memory + BACKUPS_AT);
    self->logs = (uint64_t *)(memory + LOGS_AT);
    self->me = shared[SHARED_ID];
    self->segments = smaller(shared[SHARED_SEGMENTS], SEGMENTS_MAX);
}

/* The rows in use. No table may be touched while there are none. */
static inline uint64_t
coherence_rows(const coherence *self)
{
    return self->header ? smaller(load(self->header + COHERENCE_ROWS), HOST_ROWS) : 0;
}

static inline uint64_t *
host_words(const coherence *self, uint64_t row)
{
    return self->hosts + row * HOST_WORDS;
}

static inline uint64_t
host_bit(uint64_t row)
{
    return 1ULL << row % HOST_BITS;
}

static inline uint64_t
key_bit(uint64_t hashed)
{
    return 1ULL << (HOST_BITS + (hashed & 15));
}

static inline uint64_t
to_millis(double seconds)
{
    return seconds > 0 && seconds < 1e15 ? (uint64_t)(seconds * 1000) : 0;
}

static inline uint64_t *
log_record(const coherence *self, uint64_t log, uint64_t position)
{
    return self->logs + 2 * (log * LOG_RECORDS + position % LOG_RECORDS);
}

/* The latest record of a bucket. */
typedef struct {
    uint64_t log, head, later, interest;
    uint32_t last;
} latest_record;

static latest_record
readers_read_latest(const coherence *self, uint64_t bucket)
{
    latest_record latest = {.log = bucket * self->segments / BUCKETS};
    latest.last = __atomic_load_n(self->last + bucket, __ATOMIC_ACQUIRE);
    if (!latest.last)
        return latest;
    latest.interest = load(log_record(self, latest.log, latest.last - 1) + 1);
    latest.head = load(self->header + LOG_HEADS + latest.log);
    latest.later = (uint32_t)(latest.head - latest.last);
    if (latest.later >= LOG_RECORDS - 1)
        latest.interest = UINT64_MAX;
    return latest;
}

static int
readers_is_owed(const coherence *self, const latest_record *latest, uint64_t row,
                uint64_t now)
{
    const uint64_t *host = host_words(self, row);
    return latest->interest & host_bit(row) && load(host + HOST_GRANTED) > now &&
           load(host + HOST_SEEN + latest->log) + latest->later < latest->head;
}

/* Log the readers of a key before it changes. Requires the segment's lock. */
static void
readers_record_write(coherence *self, uint64_t hashed, double now)
{
    uint64_t rows = coherence_rows(self), bucket = hashed >> BUCKET_SHIFT;
    if (!rows || !(self->interest[bucket] & key_bit(hashed)))
        return;
    uint64_t interest = self->interest[bucket];
    latest_record latest = readers_read_latest(self, bucket);
    for (uint64_t row = 0; row < rows; row++)
        if (readers_is_owed(self, &latest, row, to_millis(now)))
            interest |= host_bit(row) | latest.interest >> HOST_BITS << HOST_BITS;
    uint64_t *head = self->header + LOG_HEADS + latest.log, position = *head;
    store(log_record(self, latest.log, position), bucket);
    store(log_record(self, latest.log, position) + 1, interest);
    store(head, position + 1);
    __atomic_store_n(self->last + bucket, (uint32_t)(position + 1), __ATOMIC_RELEASE);
    store(self->interest + bucket, 0);
}

static uint64_t
readers_settle(coherence *self, uint64_t now)
{
    uint64_t epoch = load(self->header + COHERENCE_EPOCH);
    if (load(self->header + UNSURE_EPOCH) != epoch) {
        store(self->header + UNSURE_UNTIL, now + COPY_LEASE_MS);
        store(self->header + UNSURE_EPOCH, epoch);
    }
    return load(self->header + UNSURE_UNTIL);
}

/* Find the hosts that the writer of a key must tell. Call it after the write. */
static void
readers_find_holders(coherence *self, uint64_t hashed, double seconds, holders *found)
{
    uint64_t rows = coherence_rows(self), now = to_millis(seconds);
    found->count = found->record = 0;
    found->seconds = 0.0;
    if (!rows)
        return;
    __atomic_thread_fence(__ATOMIC_SEQ_CST); /* The log, and then the leases. */
    uint64_t until = readers_settle(self, now);
    int is_unsure = until > now;
    latest_record latest = readers_read_latest(self, hashed >> BUCKET_SHIFT);
    if (!is_unsure && !(latest.interest & key_bit(hashed)))
        return;
    for (uint64_t row = 0; row < rows; row++) {
        const uint64_t *host = host_words(self, row);
        uint64_t granted = load(host + HOST_GRANTED);
        if (is_unsure ? load(host + HOST_LISTED) || granted > now
                      : readers_is_owed(self, &latest, row, now)) {
            found->stores[found->count++] = load(host + HOST_STORE);
            granted = load(host + HOST_GRANTED);
            until = granted > until ? granted : until;
        }
    }
    if (found->count) {
        found->record = is_unsure ? 0 : (uint32_t)(latest.last ^ self->me);
        found->seconds = (double)smaller(until - now, COPY_LEASE_MS + GRANT_AHEAD_MS) / 1000;
    }
}

/* Extend a host's lease, and return its row; -1 if it gets none. */
static int64_t
readers_grant_lease(coherence *self, uint64_t reader, double seconds)
{
    uint64_t rows = coherence_rows(self), now = to_millis(seconds), row = 0;
    while (row < rows && load(host_words(self, row) + HOST_STORE) != reader)
        row++;
    uint64_t *host = host_words(self, row);
    if (row == rows || !load(host + HOST_LISTED) || load(host + HOST_BARRED) > now)
        return -1;
    uint64_t granted = load(host + HOST_GRANTED), until = now + COPY_LEASE_MS;
    while (granted < until &&
           !__atomic_compare_exchange_n(host + HOST_GRANTED, &granted, until + GRANT_AHEAD_MS,
                                        0, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST)) {
    }
    __atomic_thread_fence(__ATOMIC_SEQ_CST); /* The lease, and then the log. */
    return (int64_t)row;
}

/* Write the current cursor of a host: its epoch, and the head of each log. */
static void
readers_read_cursor(const coherence *self, uint64_t row, uint64_t *cursor)
{
    for (uint64_t log = 0; log < self->segments; log++)
        cursor[1 + log] = load(self->header + LOG_HEADS + log);
    cursor[0] = load(self->header + COHERENCE_EPOCH) ^ load(host_words(self, row) + HOST_SERIAL);
}

/* Copy a host's records from START to HEAD, 8 bytes each, and return their number; -1 if
 * some were overwritten. HEAD is less than a ring after START. */
static int64_t
readers_read_log(coherence *self, uint64_t row, uint64_t log, uint64_t start, uint64_t head,
                 char *to)
{
    int64_t count = 0;
    store(host_words(self, row) + HOST_SEEN + log, start);
    for (uint64_t position = start; position < head; position++) {
        const uint64_t *record = log_record(self, log, position);
        if (load(record + 1) & host_bit(row)) {
            uint32_t pair[] = {(uint32_t)(load(record) % BUCKETS),
                               (uint32_t)((position + 1) ^ self->me)};
            memcpy(to + 8 * count++, pair, sizeof pair);
        }
    }
    return load(self->header + LOG_HEADS + log) - start < LOG_RECORDS ? count : -1;
}

/* Return an unused stamp for a record. */
static inline uint64_t
stamps_draw(coherence *self, uint32_t record)
{
    return (uint64_t)__atomic_add_fetch(&self->stamp_number, 1, __ATOMIC_RELAXED) << 32 | record;
}

/* The lower half that the latest clear has given to all stamps; see seals.py. */
static inline uint32_t
make_clear_number(const uint64_t *shared)
{
    uint64_t newest = load(shared + SHARED_CLEARED);
    return (uint32_t)xxh3((const uint8_t *)&newest, sizeof newest);
}

/* Give every stamp a clear NUMBER. Each store is of that half alone, so it cannot undo
 * the change that a write makes to the other half at the same time. */
static void
stamps_note_clear(coherence *self, uint32_t number)
{
    volatile uint32_t *lower = (uint32_t *)self->stamps + (__BYTE_ORDER__ == __ORDER_BIG_ENDIAN__);
    for (size_t at = 0; at < (size_t)2 * BUCKETS; at += 8) {
        lower[at] = number;
        lower[at + 2] = number;
        lower[at + 4] = number;
        lower[at + 6] = number;
    }
    __atomic_thread_fence(__ATOMIC_SEQ_CST);
}

/* Invalidate buckets, each given with the id of its record. */
static void
stamps_apply(coherence *self, const char *records, size_t size)
{
    for (size_t at = 0; coherence_rows(self) && at + 8 <= size; at += 8) {
        uint32_t pair[2];
        memcpy(pair, records + at, sizeof pair);
        uint64_t *stamp = self->stamps + pair[0] % BUCKETS;
        if (!pair[1] || (uint32_t)load(stamp) != pair[1])
            store(stamp, stamps_draw(self, pair[1]));
    }
}

#endif
