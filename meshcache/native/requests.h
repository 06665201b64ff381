/* The answer to another host's request, as requests/immediate.py makes it, where that
 * takes no more than a look at the store or a quiet change. The bytes are those of
 * wire/requests.py. */
#ifndef MESHCACHE_REQUESTS_H
#define MESHCACHE_REQUESTS_H

#include <Python.h>
#include <math.h>
#include <stdint.h>
#include <string.h>

#include "backups.h"
#include "changes.h"
#include "fast.h"
#include "invalidator.h"
#include "quiet.h"

enum { REQUEST_READ = 1, REQUEST_TAKE, REQUEST_FILL, REQUEST_WRITE };
enum { REQUEST_READ_COPY = 10, REQUEST_TAKE_COPY, REQUEST_DROP, REQUEST_INVALIDATE = 14 };
enum { REQUEST_REPLICATE = 15, VERB_BACKED_UP = 0x80, BACKUP_HEAD = 16 };
enum { STORED_NOTHING, STORED_OMITTED, STORED_INCLUDED };
enum { STATUS_RENEWED = 12, STATUS_RESTARTED, STATUS_LATE };
enum { REQUEST_HEAD = 16, REQUEST_LENGTH = 4, ANSWER_ITEM = 32, WANT_HEAD = 8 };
enum { TERMS_HEAD = 24, LEASE_BYTES = 24, FILL_BYTES = 32, CHANGE_HEAD = 26 };
enum { INVALIDATION_HEAD = 9, SHARED_HOST_COUNT = 14 };
enum { KEY_MOST = 0xFFFF, LEASE_SECONDS = 86400 };
enum { STATUS_MISS = 0, STATUS_HIT = 1, STATUS_AWAY = 4, STATUS_LEASED = 6, STATUSES = 8 };

/* All machines that compile this have the wire's order of bytes: see entries.h. */
#define GET(type, from) (*(type *)memcpy(&(type){0}, (from), sizeof(type)))
#define PUT(type, to, value) memcpy((to), &(type){(value)}, sizeof(type))

/* What is answered from, and the most bytes of an answer and of a value. */
typedef struct {
    PyObject *segments;
    uint64_t epoch;
    long long most, most_value;
    const invalidator *invalidator; /* Or NULL. */
    uint64_t wall; /* The time of the changes, or 0 to read the clock for each. */
} shelf;

/* Whether other files have taken the place of some that are answered from. */
static int
shelf_has_moved(const shelf *from)
{
    for (int each = 0; each < PyTuple_GET_SIZE(from->segments); each++) {
        segment *one = (segment *)PyTuple_GET_ITEM(from->segments, each);
        if (load(one->entries.words + WORD_MOVED))
            return 1;
    }
    return 0;
}

/* An answer in the making. It outlives requests, and needs no GIL. */
typedef struct {
    char *start;
    size_t used, room, item; /* The last item's place. */
    uint64_t counts[STATUSES]; /* Keys that were read, by what came of them. */
    int64_t reader; /* The row of the host that may copy the values, or -1. */
    int copies; /* Whether the request asks for these. */
    int tells; /* Whether somebody wants to hear of what was written. */
} reply;

/* Make room for SIZE bytes more, and return where they go; NULL without memory. */
static char *
reply_room(reply *to, size_t size)
{
    if (to->room - to->used < size) {
        size_t room = 2 * to->room + size;
        char *start = PyMem_RawRealloc(to->start, room);
        if (!start)
            return NULL;
        to->start = start;
        to->room = room;
    }
    to->used += size;
    return to->start + to->used - size;
}

/* Begin as the request does, but for the kind and the count. */
static char *
reply_begin(reply *to, const char *start, uint16_t count)
{
    to->used = 0;
    to->tells = 0;
    memset(to->counts, 0, sizeof to->counts);
    char *head = reply_room(to, REQUEST_HEAD);
    if (head) {
        memcpy(head, start, REQUEST_HEAD);
        PUT(uint16_t, head, 0);
        PUT(uint16_t, head + 2, count);
    }
    return head;
}

static void
reply_item(char *item, uint8_t status, size_t size, uint64_t version, uint64_t generation,
           double seconds)
{
    PUT(uint32_t, item, status);
    PUT(uint32_t, item + 4, (uint32_t)size);
    PUT(uint64_t, item + 8, version);
    PUT(uint64_t, item + 16, generation);
    PUT(double, item + 24, seconds);
}

/* --- reading ---------------------------------------------------------------------- */

/* Have a value copied to where it belongs in the answer. */
static uint8_t *
place_reply(found *one, size_t size)
{
    reply *to = one->into;
    to->used = to->item;
    char *item = reply_room(to, ANSWER_ITEM + size);
    return item ? (uint8_t *)item + ANSWER_ITEM : NULL;
}

/* Let the reader copy a key, if it still has this VERSION and its lock is free. */
static int
reply_grant(const reply *to, segment *in, const request *of, uint64_t version)
{
    if (to->reader < 0 || !segment_enter(in))
        return 0;
    int granted =
        !(in->entries.floors[of->hashed >> PARTITION_SHIFT] & (LEAVING | ARRIVING)) &&
        entries_present(&in->entries, of->key, of->length, of->hashed, of->now) == version;
    if (granted)
        in->coherence.interest[of->hashed >> BUCKET_SHIFT] |=
            host_bit((uint64_t)to->reader) | key_bit(of->hashed);
    segment_unlock(in);
    return granted;
}

/* Whether a key that was not found does not exist, as `look_in_segment`. FLOOR and TORN
 * date from before the look. */
static int
absence_is_known(segment *in, uint64_t partition, uint64_t floor, uint64_t torn)
{
    return !((floor | load(in->entries.floors + partition)) & (LEAVING | ARRIVING)) &&
           !load(in->entries.words + WORD_MOVED) && torn == (uint64_t)in->torn;
}

/* Append what is stored of a key; its size, or -1 without memory. */
static Py_ssize_t
reply_key(reply *to, segment *in, const request *of)
{
    uint64_t partition = of->hashed >> PARTITION_SHIFT;
    /* Before the value: a write in between shows by another generation. */
    uint64_t generation = to->copies ? 0 : load(in->entries.generations + partition);
    uint64_t floor = load(in->entries.floors + partition), torn = (uint64_t)in->torn;
    to->item = to->used;
    found one = {.place = place_reply, .into = to};
    enum look look = segment_look(in, of, 0, &one);
    if (look != LOOK_FOUND) {
        to->used = to->item;
        if (look == LOOK_ERROR || !reply_room(to, ANSWER_ITEM))
            return -1;
    }
    char *item = to->start + to->item;
    if (look == LOOK_FOUND) {
        if (to->copies)
            generation = (uint64_t)reply_grant(to, in, of, one.version);
        reply_item(item, STATUS_HIT, one.size, one.version, generation,
                   one.expires - of->now);
        return (Py_ssize_t)one.size;
    }
    if (!absence_is_known(in, partition, floor, torn))
        reply_item(item, STATUS_AWAY, 0, 0, 0, 0.0);
    else
        reply_item(item, STATUS_MISS, 0, 0, generation, 0.0);
    return 0;
}

/* Have the last item be the lease of its key; 0 if Python has to see to that. */
static int
reply_lease(reply *to, segment *in, request *of, uint64_t newer, const borrower *by)
{
    lease lent;
    uint64_t generation = to->copies ? 0 : GET(uint64_t, to->start + to->item + 16);
    to->used = to->item;
    char *item = reply_room(to, ANSWER_ITEM + LEASE_BYTES);
    if (!item || !quiet_lend(in, of, newer, by, &lent))
        return 0;
    reply_item(item, STATUS_LEASED, LEASE_BYTES, load(in->entries.shared + SHARED_ID),
               generation, 0.0);
    PUT(int64_t, item + ANSWER_ITEM, lent.row);
    PUT(uint64_t, item + ANSWER_ITEM + 8, lent.token);
    PUT(uint64_t, item + ANSWER_ITEM + 16, lent.born);
    return 1;
}

/* Whether this is a whole request of an EPOCH for what is stored, whose strings may all
 * be keys, after the terms and versions of one that would also take leases. */
static int
request_reads(const char *start, size_t size, uint64_t epoch)
{
    const char *at = start + REQUEST_HEAD, *end = start + size;
    if (size < REQUEST_HEAD || GET(uint64_t, start + 8) != epoch ||
        (*start != REQUEST_READ && *start != REQUEST_TAKE))
        return 0;
    size_t before = *start == REQUEST_TAKE ? WANT_HEAD : 0;
    for (uint16_t left = GET(uint16_t, start + 2); left; left--) {
        if (end - at < REQUEST_LENGTH)
            return 0;
        size_t length = GET(uint32_t, at);
        if (length < before || length > KEY_MOST + before ||
            length > (size_t)(end - at - REQUEST_LENGTH))
            return 0;
        at += REQUEST_LENGTH + length;
    }
    return at == end;
}

/* Whether the first string of such a request are terms on which leases are taken. */
static int
request_terms(const char *start, uint64_t route, borrower *by)
{
    const char *terms = start + REQUEST_HEAD + REQUEST_LENGTH;
    size_t size = GET(uint16_t, start + 2) ? GET(uint32_t, start + REQUEST_HEAD) : 0;
    if (*start != REQUEST_TAKE || size < TERMS_HEAD || size > TERMS_HEAD + 8 * TAGS_MAX ||
        size % 8)
        return 0;
    by->caller = GET(uint64_t, terms);
    by->request = route + GET(uint32_t, start + 4);
    by->seconds = GET(double, terms + 16);
    by->tags = 0;
    for (size_t at = TERMS_HEAD; at < size; at += 8)
        by->tags += GET(uint64_t, terms + at);
    return 0 <= by->seconds && by->seconds <= LEASE_SECONDS;
}

/* Answer a whole request, up to the value by which the most bytes are passed; 0 if that
 * is for Python. What is not stored is lent to BY, if anybody. */
static int
reply_all(reply *to, const shelf *from, const char *start, double now, const borrower *by)
{
    const char *at = start + REQUEST_HEAD;
    uint16_t count = GET(uint16_t, start + 2), answered = 0;
    size_t before = *start == REQUEST_TAKE ? WANT_HEAD : 0;
    long long most = from->most;
    if (!reply_begin(to, start, 0))
        return 0;
    if (before && count) {
        at += REQUEST_LENGTH + GET(uint32_t, at); /* The terms. */
        count--;
    }
    for (; answered < count && most >= 0; answered++) {
        const char *string = at + REQUEST_LENGTH;
        size_t length = GET(uint32_t, at);
        request of = {.key = (const uint8_t *)string + before,
                      .length = length - before,
                      .now = now};
        of.hashed = key_hash(of.key, of.length);
        segment *in = segment_of(from->segments, of.hashed);
        Py_ssize_t size = reply_key(to, in, &of);
        if (size < 0)
            return 0;
        const char *item = to->start + to->item;
        if (before && (*item != STATUS_HIT ||
                       GET(uint64_t, item + 8) <= GET(uint64_t, string))) {
            if (!by || !reply_lease(to, in, &of, GET(uint64_t, string), by)) {
                /* Leases are lent once. So the rest is asked for again, and alone. */
                to->used = to->item;
                if (!by || !answered)
                    return 0;
                break;
            }
            size = 0;
        }
        to->counts[(uint8_t)to->start[to->item]]++;
        most -= size;
        at = string + length;
    }
    PUT(uint16_t, to->start + 2, answered);
    return 1;
}

/* --- writing ---------------------------------------------------------------------- */

typedef struct {
    const char *at;
    size_t size;
} string;

/* Whether a request has as many strings, and nothing else. */
static int
request_split(const char *start, size_t size, string *to, uint16_t count)
{
    const char *at = start + REQUEST_HEAD, *end = start + size;
    if (GET(uint16_t, start + 2) != count)
        return 0;
    for (; count; count--, to++) {
        if (end - at < REQUEST_LENGTH)
            return 0;
        to->size = GET(uint32_t, at);
        to->at = at + REQUEST_LENGTH;
        if (to->size > (size_t)(end - to->at))
            return 0;
        at = to->at + to->size;
    }
    return at == end;
}

/* Name the hosts that have copies of a written key in the last item, which is at ITEM.
 * The reply must have room for HOST_ROWS more words. */
static void
reply_holders(reply *to, segment *in, const request *of, size_t item)
{
    holders found;
    readers_find_holders(&in->coherence, of->hashed, of->now, &found);
    if (!found.count)
        return;
    char *at = to->start + item;
    memcpy(to->start + to->used, found.stores, 8 * (size_t)found.count);
    to->used += 8 * (size_t)found.count;
    PUT(uint32_t, at + 4, GET(uint32_t, at + 4) + 8 * found.count);
    PUT(uint64_t, at + 8, (uint64_t)found.record << 16 | found.count);
    PUT(double, at + 24, found.seconds);
}

/* Count a change that no writer sends to its backups, as `Store.request_push`. */
static void
reply_request_push(reply *to, const segment *in, uint64_t hashed)
{
    uint64_t stores[BACKUP_SLOTS], *shared = in->entries.shared;
    if (!load(shared + SHARED_COPIER))
        return;
    for (size_t left = backups_list_awaited(&in->coherence, hashed, stores); left--;) {
        uint8_t *count = (uint8_t *)(shared + SHARED_UNSENT) + stores[left] % UNSENT_COUNTS;
        uint8_t before = __atomic_load_n(count, __ATOMIC_RELAXED);
        __atomic_store_n(count, (uint8_t)smaller(before + 1U, UINT8_MAX), __ATOMIC_SEQ_CST);
    }
    to->tells |= load(shared + SHARED_WATCHED) != 0;
}

/* As `Store.check_log`. */
static void
reply_check_log(reply *to, const segment *in)
{
    const uint64_t *words = in->entries.words;
    to->tells |= load(in->entries.shared + SHARED_WATCHED) &&
                 load(words + SMALL + HEAD) + load(words + MAIN + HEAD) / 8 >=
                     load(words + WORD_PUSH_AT);
}

/* Store what a lease has brought, and say so; 0 if that is for Python. */
static int
reply_stored(reply *to, const shelf *from, request *of, const lease *by)
{
    of->hashed = key_hash(of->key, of->length);
    segment *in = segment_of(from->segments, of->hashed);
    if (!of->length || of->length > KEY_MOST || (long long)of->valued > from->most_value)
        return 0;
    size_t used = to->used;
    uint64_t stores[BACKUP_SLOTS];
    char *item = reply_room(to, ANSWER_ITEM + sizeof stores);
    uint64_t version = item ? quiet_store(in, of, by) : 0;
    if (!version)
        return 0;
    int is_posted = backups_is_calm(&in->coherence, of->now);
    size_t size = is_posted ? 8 * backups_list_awaited(&in->coherence, of->hashed, stores) : 0;
    reply_item(item, STATUS_HIT, size, is_posted ? version : 0, 0, INFINITY);
    memcpy(item + ANSWER_ITEM, stores, size);
    to->used = used + ANSWER_ITEM + size;
    if (is_posted)
        reply_check_log(to, in);
    else
        reply_request_push(to, in, of->hashed);
    return 1;
}

static int
reply_filled(reply *to, const shelf *from, const string *of, double now)
{
    lease by = {GET(int64_t, of[0].at), GET(uint64_t, of[0].at + 8),
                GET(uint64_t, of[0].at + 16)};
    double seconds = GET(double, of[0].at + LEASE_BYTES);
    uint64_t closed_until = load(segment_at(from->segments, 0)->entries.shared + SHARED_CLOSED_UNTIL);
    uint64_t version = closed_until ? version_at(wall_time()) : 0;
    uint64_t age_ms = version > by.born ? ((version - by.born) >> 16) + 1 : 0;
    if (closed_until + age_ms > to_millis(now))
        return 0; /* The load may have begun in a closure. */
    request load = {.key = (const uint8_t *)of[1].at,
                    .length = of[1].size,
                    .value = (const uint8_t *)of[2].at,
                    .valued = of[2].size,
                    .now = now,
                    .expires = now + seconds};
    return 0 <= by.row && by.row < ROWS && seconds > 0 && reply_stored(to, from, &load, &by);
}

/* Parse the string at *AT and move past it; 0 if it is not whole. */
static int
request_next(const char **at, const char *end, string *next)
{
    if (end - *at < REQUEST_LENGTH)
        return 0;
    *next = (string){*at + REQUEST_LENGTH, GET(uint32_t, *at)};
    if (next->size > (size_t)(end - next->at))
        return 0;
    *at = next->at + next->size;
    return 1;
}

/* Store a request's values, up to the first that is for Python; 0 if none was stored. */
static int
reply_fill(reply *to, const shelf *from, const char *start, size_t size, double now)
{
    const char *at = start + REQUEST_HEAD, *end = start + size;
    int count = GET(uint16_t, start + 2), done = 0;
    string of[3] = {{0}};
    for (int each = 0; each < count; each++)
        if (!request_next(&at, end, of) || (each % 3 == 0 && of->size != FILL_BYTES))
            return 0;
    if (at != end || count % 3 || !reply_begin(to, start, 0))
        return 0;
    for (at = start + REQUEST_HEAD; done < count / 3; done++) {
        size_t used = to->used;
        for (int each = 0; each < 3; each++)
            request_next(&at, end, of + each);
        if (!reply_filled(to, from, of, now)) {
            to->used = used;
            break;
        }
    }
    PUT(uint16_t, to->start + 2, (uint16_t)done);
    return done > 0;
}

/* Parse the change at *AT and move past it; 0 if it is malformed. */
static int
request_next_change(const char **at, const char *end, double now, change *next)
{
    string from;
    if (!request_next(at, end, &from) || from.size < CHANGE_HEAD)
        return 0;
    size_t length = GET(uint16_t, from.at + 24);
    if (!length || from.size < CHANGE_HEAD + length)
        return 0;
    const uint8_t *key = (const uint8_t *)from.at + CHANGE_HEAD;
    *next = (change){.of = {.key = key,
                            .length = length,
                            .value = key + length,
                            .valued = from.size - CHANGE_HEAD - length,
                            .now = now},
                     .ttl_ms = GET(int64_t, from.at),
                     .delta = GET(int64_t, from.at + 8),
                     .when = GET(uint64_t, from.at + 16)};
    return 1;
}

/* Write what the caller needs to back up an executed change, and return its size. */
static size_t
reply_backups(char *at, const segment *in, const change *one)
{
    uint64_t stores[BACKUP_SLOTS];
    size_t count = backups_list_awaited(&in->coherence, one->of.hashed, stores);
    size_t size = one->stored ? one->of.valued : 0;
    PUT(uint16_t, at, (uint16_t)count);
    PUT(uint16_t, at + 2,
        one->stored ? STORED_INCLUDED : one->has_stored ? STORED_OMITTED : STORED_NOTHING);
    PUT(uint32_t, at + 4, (uint32_t)size);
    PUT(double, at + 8, one->has_stored ? one->of.expires - one->of.now : 0.0);
    memcpy(at + BACKUP_HEAD, stores, 8 * count);
    if (size)
        memcpy(at + BACKUP_HEAD + 8 * count, one->stored, size);
    return BACKUP_HEAD + 8 * count + size;
}

/* Execute a change, and append its item; 0 if that is for Python. */
static int
reply_change(reply *to, const shelf *from, change *one, int is_backed_up, held_lock *lock)
{
    uint8_t stored[STORED_BYTES];
    size_t spare = is_backed_up ? BACKUP_HEAD + 8 * BACKUP_SLOTS + STORED_BYTES : 0;
    one->stored = is_backed_up ? stored : NULL;
    request *of = &one->of;
    of->hashed = key_hash(of->key, of->length);
    of->wall = from->wall;
    segment *in = segment_of(from->segments, of->hashed);
    size_t used = to->used;
    /* Nothing may fail once it is executed. */
    char *item = reply_room(to, ANSWER_ITEM + spare + NUMBER_BYTES + 8 * HOST_ROWS);
    to->used = used;
    if (!item || (long long)of->valued > from->most_value || !change_apply(one, in, lock))
        return 0;
    size_t size = is_backed_up ? reply_backups(item + ANSWER_ITEM, in, one) : 0;
    one->stored = NULL;
    reply_item(item, one->is_hit ? STATUS_HIT : STATUS_MISS, size + one->number_size, 0,
               one->version, 0.0);
    memcpy(item + ANSWER_ITEM + size, one->number, one->number_size);
    to->used += ANSWER_ITEM + size + one->number_size;
    reply_holders(to, in, of, used);
    if (is_backed_up)
        reply_check_log(to, in);
    else
        reply_request_push(to, in, of->hashed);
    return 1;
}

/* Execute a batch of changes; 0 if none was executed. The reply ends before the first
 * change that needs Python, and the caller sends the rest again. */
static int
reply_write(reply *to, const shelf *from, const char *start, size_t size, double now)
{
    const char *at = start + REQUEST_HEAD, *end = start + size;
    string verb;
    if (!request_next(&at, end, &verb) || verb.size != 1 + sizeof(double) ||
        ((uint8_t)verb.at[0] & ~VERB_BACKED_UP) > VERB_INCR)
        return 0;
    double deadline = GET(double, verb.at + 1);
    int count = GET(uint16_t, start + 2) - 1, done = 0;
    change one;
    for (int each = 0; each < count; each++)
        if (!request_next_change(&at, end, now, &one))
            return 0;
    if (at != end || !reply_begin(to, start, 0))
        return 0;
    if (now > deadline) {
        char *item = reply_room(to, ANSWER_ITEM);
        if (!item)
            return 0;
        reply_item(item, STATUS_LATE, 0, 0, 0, now);
        PUT(uint16_t, to->start + 2, 1);
        return 1;
    }
    held_lock lock = {0};
    for (at = verb.at + verb.size; request_next_change(&at, end, now, &one); done++) {
        one.verb = (uint8_t)verb.at[0] & ~VERB_BACKED_UP;
        one.deadline = deadline;
        if (!reply_change(to, from, &one, (uint8_t)verb.at[0] & VERB_BACKED_UP, &lock))
            break;
    }
    held_release(&lock);
    PUT(uint16_t, to->start + 2, (uint16_t)done);
    return done > 0;
}

/* Apply one change of a REPLICATE to its backup; 0 if that is for Python. */
static int
reply_replica(const shelf *from, change *one, held_lock *lock)
{
    request *of = &one->of;
    of->hashed = key_hash(of->key, of->length);
    of->wall = from->wall ? from->wall : wall_time();
    of->expires = one->ttl_ms < 0 ? INFINITY
                  : one->ttl_ms   ? of->now + (double)one->ttl_ms / 1000
                                  : 0.0;
    segment *in = segment_of(from->segments, of->hashed);
    if (one->when < VERSION || (long long)of->valued > from->most_value || !held_acquire(lock, in))
        return 0;
    uint64_t floor = load(in->entries.floors + (of->hashed >> PARTITION_SHIFT));
    uint64_t code;
    do
        code = (floor & FLAGS) == (LEAVING | BACKUP)
                   ? segment_merged(in, of, one->when, FROM_PEER, 0)
                   : AWAY;
    while (segment_grow(in, code));
    return code == NOTHING || code >= VERSION;
}

/* Update backups in time, for an owner that is alive; 0 if that is for Python, which can
 * repeat what was done. */
static int
reply_replicate(reply *to, const shelf *from, const char *start, size_t size, double now)
{
    const char *at = start + REQUEST_HEAD, *end = start + size;
    const coherence *tables = &segment_at(from->segments, 0)->coherence;
    string head;
    if (!request_next(&at, end, &head) || head.size != 1 + sizeof(double) + 8 ||
        head.at[0] != VERB_SET || !(now <= GET(double, head.at + 1)))
        return 0;
    int count = GET(uint16_t, start + 2) - 1;
    change one;
    for (int each = 0; each < count; each++)
        if (!request_next_change(&at, end, now, &one))
            return 0;
    if (at != end || !reply_begin(to, start, 1))
        return 0;
    const segment *changed = NULL;
    held_lock lock = {0};
    int is_done = 1;
    for (at = head.at + head.size; is_done && request_next_change(&at, end, now, &one);) {
        is_done = reply_replica(from, &one, &lock);
        if (changed) /* The last segment is checked below. */
            reply_check_log(to, changed);
        changed = segment_of(from->segments, one.of.hashed);
    }
    held_release(&lock);
    if (!is_done)
        return 0;
    /* Afterwards: a backup that is handed on must have had these changes by then. */
    if (backups_is_dead(tables, GET(uint64_t, head.at + 1 + sizeof(double))))
        return 0;
    char *item = reply_room(to, ANSWER_ITEM);
    if (item)
        reply_item(item, STATUS_HIT, 0, 0, changed && backups_is_calm(tables, now), now);
    if (changed)
        reply_check_log(to, changed);
    return item != NULL;
}

/* --- tags and clears -------------------------------------------------------------- */

/* Parse the invalidation at *AT and move past it; 0 if it is malformed. */
static int
request_next_invalidation(const char **at, const char *end, invalidation *next)
{
    string from;
    if (!request_next(at, end, &from) || from.size < INVALIDATION_HEAD)
        return 0;
    next->id = GET(uint64_t, from.at);
    next->progress = next->id ? PROGRESS_RECEIVED : PROGRESS_NONE;
    next->scope = (uint8_t)from.at[8];
    next->body = (const uint8_t *)from.at + INVALIDATION_HEAD;
    next->size = from.size - INVALIDATION_HEAD;
    return invalidation_is_plain(next);
}

/* Apply a request's invalidations, up to the first that cannot be; 0 if none was. */
static int
reply_invalidate(reply *to, const shelf *from, const char *start, size_t size, double now)
{
    const char *at = start + REQUEST_HEAD, *end = start + size;
    string version;
    if (!from->invalidator || !request_next(&at, end, &version) || version.size != 8)
        return 0;
    invalidation one = {.version = GET(uint64_t, version.at), .now = now, .wall = wall_time()};
    int count = GET(uint16_t, start + 2) - 1, done = 0;
    for (int each = 0; each < count; each++)
        if (!request_next_invalidation(&at, end, &one))
            return 0;
    if (at != end || count < 1 || !reply_begin(to, start, 0))
        return 0;
    char *items = reply_room(to, (size_t)count * ANSWER_ITEM + 16 * HOSTS);
    at = version.at + version.size;
    while (items && request_next_invalidation(&at, end, &one) &&
           invalidator_apply(from->invalidator, from->segments, &one, SERVER_LOCK_TRIES))
        reply_item(items + (size_t)done++ * ANSWER_ITEM, STATUS_HIT, 0,
                   marks_new_version(from->segments, version_at(one.wall)), 0, 0.0);
    to->used = REQUEST_HEAD + (size_t)done * ANSWER_ITEM;
    PUT(uint16_t, to->start + 2, (uint16_t)done);
    const entries *in = &segment_at(from->segments, 0)->entries;
    if (done == count) {
        size_t listed = 16 * smaller(load(in->shared + SHARED_HOST_COUNT), HOSTS);
        memcpy(to->start + to->used, in->generations - WATCHERS - 2 * HOSTS, listed);
        PUT(uint32_t, to->start + to->used - ANSWER_ITEM + 4, (uint32_t)listed);
        to->used += listed;
    }
    return done > 0;
}

/* --- copies ----------------------------------------------------------------------- */

/* Write the item of a renewed lease, given the reader's CURSOR; 0 without memory. */
static int
reply_renewal(reply *to, coherence *of, string cursor)
{
    uint64_t current[1 + SEGMENTS_MAX], seen[1 + SEGMENTS_MAX], behind = 0;
    size_t size = to->reader < 0 ? 0 : 8 * (1 + of->segments), records = 0;
    uint8_t status = to->reader < 0 ? STATUS_MISS : STATUS_RESTARTED;
    if (size) {
        readers_read_cursor(of, (uint64_t)to->reader, current);
        if (cursor.size == size && GET(uint64_t, cursor.at) == current[0]) {
            memcpy(seen, cursor.at, size);
            status = STATUS_RENEWED;
        }
    }
    for (uint64_t log = 1; status == STATUS_RENEWED && log <= of->segments; log++) {
        if (seen[log] > current[log] || current[log] - seen[log] >= LOG_RECORDS)
            status = STATUS_RESTARTED;
        else
            behind += current[log] - seen[log];
    }
    char *item = reply_room(to, ANSWER_ITEM + size + 8 * behind);
    if (!item)
        return 0;
    memcpy(item + ANSWER_ITEM, current, size);
    for (uint64_t log = 1; status == STATUS_RENEWED && log <= of->segments; log++) {
        int64_t count = readers_read_log(of, (uint64_t)to->reader, log - 1, seen[log],
                                         current[log], item + ANSWER_ITEM + size + records);
        status = count < 0 ? STATUS_RESTARTED : status;
        records = count < 0 ? 0 : records + 8 * (size_t)count;
    }
    to->used -= 8 * behind - records;
    reply_item(item, status, size + records, size, 0, 0.0);
    return 1;
}

/* Answer a request for copies as the READ or TAKE that it is without its last string. */
static int
reply_copies(reply *to, const shelf *from, const char *start, size_t size, uint64_t route)
{
    const char *at = start + REQUEST_HEAD, *end = start + size;
    uint16_t count = GET(uint16_t, start + 2);
    string last = {0};
    for (uint16_t left = count; left; left--) {
        if (end - at < REQUEST_LENGTH || GET(uint32_t, at) > (size_t)(end - at - REQUEST_LENGTH))
            return 0;
        last = (string){at + REQUEST_LENGTH, GET(uint32_t, at)};
        at = last.at + last.size;
    }
    if (at != end || last.size < 8)
        return 0;
    size = (size_t)(last.at - REQUEST_LENGTH - start);
    char *plain = PyMem_RawMalloc(size);
    if (!plain)
        return 0;
    memcpy(plain, start, size);
    *plain = *start == REQUEST_READ_COPY ? REQUEST_READ : REQUEST_TAKE;
    PUT(uint16_t, plain + 2, (uint16_t)(count - 1));

    coherence *of = &segment_of(from->segments, 0)->coherence;
    double now = read_clock(); /* A lease must not start before its request arrived. */
    borrower by;
    reply lease = {.reader = -1};
    int lends = *plain == REQUEST_TAKE;
    int done = request_reads(plain, size, from->epoch) &&
               (!lends || request_terms(plain, route, &by));
    if (done) {
        to->reader = lease.reader = readers_grant_lease(of, GET(uint64_t, last.at), now);
        to->copies = 1;
        done = reply_renewal(&lease, of, (string){last.at + 8, last.size - 8}) &&
               reply_all(to, from, plain, now, lends ? &by : NULL) &&
               !to->counts[STATUS_AWAY];
        to->copies = 0;
    }
    char *item = done ? reply_room(to, lease.used) : NULL;
    if (item) {
        memcpy(item, lease.start, lease.used);
        PUT(uint16_t, to->start + 2, (uint16_t)(GET(uint16_t, to->start + 2) + 1));
    }
    PyMem_RawFree(lease.start);
    PyMem_RawFree(plain);
    return item != NULL;
}

static int
reply_drop(reply *to, const shelf *from, const char *start, size_t size)
{
    string records;
    if (!request_split(start, size, &records, 1) || records.size % 8 ||
        !reply_begin(to, start, 1))
        return 0;
    char *item = reply_room(to, ANSWER_ITEM);
    if (item) {
        stamps_apply(&segment_of(from->segments, 0)->coherence, records.at, records.size);
        reply_item(item, STATUS_HIT, 0, 0, 0, 0.0);
    }
    return item != NULL;
}

/* Answer what came by a ROUTE, if that can be done without Python. */
static int
reply_to(reply *to, const shelf *from, const char *start, size_t size, uint64_t route,
         double now)
{
    borrower by;
    if (request_reads(start, size, from->epoch))
        return reply_all(to, from, start, now,
                         request_terms(start, route, &by) ? &by : NULL) &&
               !to->counts[STATUS_AWAY];
    if (size < REQUEST_HEAD || GET(uint64_t, start + 8) != from->epoch)
        return 0;
    if (*start == REQUEST_READ_COPY || *start == REQUEST_TAKE_COPY)
        return reply_copies(to, from, start, size, route);
    if (*start == REQUEST_INVALIDATE)
        return reply_invalidate(to, from, start, size, now);
    if (*start == REQUEST_REPLICATE)
        return reply_replicate(to, from, start, size, now);
    if (*start == REQUEST_DROP)
        return reply_drop(to, from, start, size);
    return *start == REQUEST_FILL    ? reply_fill(to, from, start, size, now)
           : *start == REQUEST_WRITE ? reply_write(to, from, start, size, now)
                                     : 0;
}

/* (segments, shared, frame, epoch, now, most) -> (answer, hits, misses, away), as
 * requests/immediate.py */
static PyObject *
fast_answer(PyObject *self, PyObject *const *given, size_t nargs, PyObject *names)
{
    module_state *state = PyType_GetModuleState(Py_TYPE(self));
    if (PyVectorcall_NARGS(nargs) != 6 || names || !are_segments(state, given[0]) ||
        !PyBytes_CheckExact(given[2]))
        return fast_otherwise(self, given, nargs, names);
    shelf from = {given[0], PyLong_AsUnsignedLongLong(given[3]),
                  PyLong_AsLongLong(given[5]), 0, NULL, 0};
    double now = PyFloat_AsDouble(given[4]);
    if (PyErr_Occurred())
        return NULL;
    const char *frame = PyBytes_AS_STRING(given[2]);
    if (!request_reads(frame, (size_t)PyBytes_GET_SIZE(given[2]), from.epoch))
        Py_RETURN_NONE;
    reply to = {0};
    PyObject *answer = Py_None;
    if (reply_all(&to, &from, frame, now, NULL))
        answer = Py_BuildValue("(y#KKK)", to.start, (Py_ssize_t)to.used,
                               (unsigned long long)to.counts[STATUS_HIT],
                               (unsigned long long)to.counts[STATUS_MISS],
                               (unsigned long long)to.counts[STATUS_AWAY]);
    else
        Py_INCREF(answer);
    PyMem_RawFree(to.start);
    return answer;
}

enum { SHARED_TRUSTED_UNTIL = 24 };
enum { CHEAP = 256, SOONER = 16 };

/* Whether a value is to be kept near, as store/near.py. Without a DOOR none is. */
static int
door_admits(const Py_buffer *door, uint64_t asked, size_t size)
{
    size_t all = (size_t)door->len / 8;
    if (!all)
        return door->obj != NULL;
    uint64_t *slot = (uint64_t *)door->buf + asked % (size < CHEAP ? all / SOONER + 1 : all);
    if (load(slot) == asked)
        return 1;
    store(slot, asked);
    return 0;
}

/* What this host knows of a key, as `find_one` in operations/lookups.py. NULL without an
 * error: Python knows. */
static PyObject *
find_one(PyObject *segments, PyObject *prefix, PyObject *key, double now, long long most,
         const Py_buffer *door)
{
    key_writer writer;
    PyObject *answer = NULL;
    if (key_begin(&writer, PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix), key) &&
        writer.at - writer.start <= most) {
        request of = {.key = writer.start,
                      .length = (size_t)(writer.at - writer.start),
                      .now = now};
        of.hashed = key_hash(of.key, of.length);
        segment *in = segment_of(segments, of.hashed);
        unsigned long long hashed = of.hashed, partition = hashed >> PARTITION_SHIFT;
        unsigned long long generation = load(in->entries.generations + partition);
        unsigned long long moves = load(in->entries.shared + SHARED_TAG_MOVES);
        uint64_t floor = load(in->entries.floors + partition), torn = (uint64_t)in->torn;
        found one;
        /* Of a closed partition nothing is here, so what is cold is left alone. */
        int closed = floor == UINT64_MAX;
        uint64_t trusted = load(in->entries.shared + SHARED_TRUSTED_UNTIL);
        closed |= trusted && now >= (double)trusted / 1000;
        enum look look = closed ? LOOK_NONE : segment_look_up(in, &of, 0, &one, &answer);
        if (look == LOOK_NONE)
            answer = closed || !absence_is_known(in, partition, floor, torn)
                         ? Py_BuildValue("(NK)", key_written(&writer), hashed)
                         : Py_NewRef(Py_None);
        else if (answer && ((one.size && *one.value == ENVELOPE) ||
                            door_admits(door, hashed ^ generation, one.size)))
            answer = Py_BuildValue("(NKKK)", as_entry(in, &one, answer), hashed, generation,
                                   moves);
    }
    key_end(&writer);
    return answer;
}

/* (segments, shared, prefix, key, now, most, door) -> the same */
static PyObject *
fast_find_one(PyObject *self, PyObject *const *given, size_t nargs, PyObject *named)
{
    if (PyVectorcall_NARGS(nargs) != 7 || named || !PyBytes_CheckExact(given[2]) ||
        !are_segments(PyType_GetModuleState(Py_TYPE(self)), given[0]))
        return fast_otherwise(self, given, nargs, named);
    double now;
    uint64_t most;
    Py_buffer door = {0};
    if (!as_time(given[4], &now) || !as_word(given[5], &most) ||
        (given[6] != Py_None && PyObject_GetBuffer(given[6], &door, PyBUF_WRITABLE) < 0))
        return NULL;
    PyObject *key = given[3] == Py_None ? NULL : given[3];
    PyObject *one = find_one(given[0], given[2], key, now, (long long)most, &door);
    PyBuffer_Release(&door);
    return one || PyErr_Occurred() ? one : fast_otherwise(self, given, nargs, named);
}

/* Put a key and what this host KNOWS of it where it belongs; 0 if there was an error. */
static int
find_sort(PyObject *key, PyObject *knows, PyObject *decode, PyObject *values, PyObject *names,
          PyObject *elsewhere, PyObject *rest, Py_ssize_t *count)
{
    if (knows == Py_None)
        return 1;
    if (PyTuple_CheckExact(knows) && PyTuple_GET_SIZE(knows) == 2)
        return !PyList_Append(names, key) && !PyList_Append(elsewhere, knows);
    if (PyBytes_CheckExact(knows)) {
        PyObject *value = PyObject_CallOneArg(decode, knows);
        int put = value && !PyDict_SetItem(values, key, value);
        Py_XDECREF(value);
        *count += put;
        if (put || !PyErr_ExceptionMatches(PyExc_Exception))
            return put;
        /* Who decodes it again knows what an error means. */
        PyErr_Clear();
    }
    return !PyList_Append(rest, key);
}

/* (values, segments, shared, prefix, keys, now, most, door, decode)
 * -> ([key, ...], [(full key, hash), ...], [key, ...], count), as operations/lookups.py */
static PyObject *
fast_find(PyObject *self, PyObject *const *given, size_t nargs, PyObject *named)
{
    module_state *state = PyType_GetModuleState(Py_TYPE(self));
    if (PyVectorcall_NARGS(nargs) != 9 || named || !PyDict_CheckExact(given[0]) ||
        !are_segments(state, given[1]) || !PyBytes_CheckExact(given[3]) ||
        !PyList_CheckExact(given[4]))
        return fast_otherwise(self, given, nargs, named);
    Py_buffer door = {0};
    if (given[7] != Py_None && PyObject_GetBuffer(given[7], &door, PyBUF_WRITABLE) < 0)
        return NULL;
    double now = PyFloat_AsDouble(given[5]);
    long long most = PyLong_AsLongLong(given[6]);
    PyObject *names = PyList_New(0), *elsewhere = PyList_New(0), *rest = PyList_New(0);
    Py_ssize_t count = 0;
    int done = names && elsewhere && rest && !PyErr_Occurred();
    /* By its size of the moment: what decodes may run anything. */
    for (Py_ssize_t at = 0; done && at < PyList_GET_SIZE(given[4]); at++) {
        PyObject *key = Py_NewRef(PyList_GET_ITEM(given[4], at));
        PyObject *one = find_one(given[1], given[3], key, now, most, &door);
        done = one && find_sort(key, one, given[8], given[0], names, elsewhere, rest, &count);
        Py_DECREF(key);
        Py_XDECREF(one);
    }
    PyBuffer_Release(&door);
    if (done)
        return Py_BuildValue("(NNNn)", names, elsewhere, rest, count);
    Py_XDECREF(names);
    Py_XDECREF(elsewhere);
    Py_XDECREF(rest);
    return PyErr_Occurred() ? NULL : fast_otherwise(self, given, nargs, named);
}

#endif
