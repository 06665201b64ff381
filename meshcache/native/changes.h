/* Set, touch, delete and incr with their conditions, as store/changes.py has them, under
 * one lock and without the GIL. Anything unusual is left to Python, unexecuted: programs,
 * compressed or malformed values, and numbers beyond 64 bits. */
#ifndef MESHCACHE_CHANGES_H
#define MESHCACHE_CHANGES_H

#include <Python.h>
#include <math.h>
#include <stdint.h>
#include <string.h>

#include "quiet.h"

/* As wire/messages.py has them. */
enum { VERB_SET, VERB_TOUCH, VERB_DELETE, VERB_INCR };
#define WHEN_NOTHING 0
#define WHEN_PROGRAM (UINT64_MAX - 3)
#define WHEN_SAME (UINT64_MAX - 2)
#define WHEN_SOMETHING (UINT64_MAX - 1)
#define WHEN_ANYTHING UINT64_MAX

/* As codec/envelope.py and codec/counters.py have them. */
enum { KIND_FLAGGED = 2, FLAGS_BYTES = 4, COMPRESSIONS = 3, COUNTER_MARK = 0xC0 };
enum { NUMBER_BYTES = 9, STACK_VALUE_BYTES = 256, STORED_BYTES = 4096 };

/* One write, and its result. */
typedef struct {
    request of;
    int verb;
    int64_t ttl_ms, delta;
    uint64_t when;
    double deadline; /* 0 for none. */
    int is_hit;
    uint8_t number[NUMBER_BYTES]; /* The counter after an incr. */
    size_t number_size;
    uint64_t version; /* 0 if nothing was changed. */
    int has_stored; /* Whether it has stored a value, and not removed its key. */
    uint8_t *stored; /* Gets a value that the request lacks, if it fits; or NULL. */
} change;

/* The entry that a change finds. Its copy has room to become any counter. */
typedef struct {
    found entry;
    uint8_t stack[STACK_VALUE_BYTES], *heap;
    int exists, is_fresh, is_compressed;
    size_t body_at;
    double keep_seconds;
} old_value;

enum plan { PLAN_PYTHON, PLAN_SKIP, PLAN_WRITE };

/* --- counters ----------------------------------------------------------------------- */

/* Decode SIZE bytes that are exactly one msgpack integer; 0 for anything else. */
static int
counter_decode(const uint8_t *from, size_t size, int64_t *number)
{
    if (size == 1) {
        *number = from[0] < 0x80 ? from[0] : from[0] - 0x100;
        return from[0] < 0x80 || from[0] >= 0xE0;
    }
    if (!size || from[0] < 0xCC || from[0] > 0xD3 || size != 1 + (1U << (from[0] & 3)))
        return 0;
    int is_signed = from[0] >= 0xD0;
    uint64_t bits = is_signed && from[1] >= 0x80 ? UINT64_MAX : 0;
    for (size_t at = 1; at < size; at++)
        bits = bits << 8 | from[at];
    *number = (int64_t)bits;
    return is_signed || *number >= 0;
}

/* Encode an integer in its shortest msgpack form, and return the size. */
static size_t
counter_encode(int64_t number, uint8_t *to)
{
    if (-32 <= number && number < 128) {
        to[0] = (uint8_t)number;
        return 1;
    }
    uint64_t magnitude = number < 0 ? ~(uint64_t)number << 1 : (uint64_t)number;
    unsigned width = (magnitude > UINT8_MAX) + (magnitude > UINT16_MAX) + (magnitude > UINT32_MAX);
    size_t size = (size_t)1 << width;
    to[0] = (uint8_t)((number < 0 ? 0xD0 : 0xCC) + width);
    for (size_t at = 0; at < size; at++)
        to[size - at] = (uint8_t)((uint64_t)number >> 8 * at);
    return 1 + size;
}

/* --- the old value ------------------------------------------------------------------ */

static uint8_t *
old_value_place(found *entry, size_t size)
{
    old_value *self = entry->into;
    size += 1 + NUMBER_BYTES;
    PyMem_RawFree(self->heap);
    self->heap = size > sizeof self->stack ? PyMem_RawMalloc(size) : NULL;
    return size > sizeof self->stack ? self->heap : self->stack;
}

/* Parse the envelope, if there is one; 0 if it is malformed. */
static int
old_value_unwrap(old_value *self, double now)
{
    const uint8_t *value = self->entry.value;
    size_t size = self->entry.size;
    self->is_fresh = 1;
    if (!size || value[0] != ENVELOPE)
        return 1;
    size_t tags = count_tags(value, size);
    if (size < ENVELOPE_HEAD || (!tags && value[ENVELOPE_HEAD - 1]))
        return 0;
    int kind = value[1] & 0x0F, compression = value[1] >> 4;
    uint64_t keep_ms;
    memcpy(&keep_ms, value + 2, sizeof keep_ms);
    self->keep_seconds = (double)keep_ms / 1000;
    self->is_fresh = kind != ERROR && now < self->entry.expires - self->keep_seconds;
    self->is_compressed = compression != 0;
    self->body_at = (tags > TAGS_MAX ? WIDE_HEAD : ENVELOPE_HEAD) + 8 * tags +
                    (kind == KIND_FLAGGED ? FLAGS_BYTES : 0);
    return kind <= KIND_FLAGGED && compression < COMPRESSIONS && self->body_at <= size;
}

/* Read a key's entry under the lock; 0 if it cannot be read or understood. */
static int
old_value_read(old_value *self, segment *in, const request *of)
{
    self->entry = (found){.place = old_value_place, .into = self};
    enum look look = entries_look(&in->entries, of->key, of->length, of->hashed, of->now, 0,
                                  &self->entry);
    self->exists = look == LOOK_FOUND;
    return look == LOOK_NONE || (self->exists && old_value_unwrap(self, of->now));
}

/* --- changes ------------------------------------------------------------------------ */

static int
change_is_allowed(const change *self, const old_value *old)
{
    switch (self->when) {
    case WHEN_ANYTHING:
        return 1;
    case WHEN_SOMETHING:
        return old->is_fresh;
    case WHEN_NOTHING:
        return !old->is_fresh;
    case WHEN_SAME:
        return old->is_fresh && old->entry.size - old->body_at == self->of.valued &&
               !memcmp(old->entry.value + old->body_at, self->of.value, self->of.valued);
    default:
        return old->exists && old->entry.version == self->when;
    }
}

/* Add to the old counter, or else to the initial one, in the memory of OLD. */
static enum plan
change_plan_incr(change *self, old_value *old)
{
    request *of = &self->of;
    size_t marked = of->valued && of->value[0] == COUNTER_MARK;
    size_t at = old->is_fresh ? old->body_at : 0;
    const uint8_t *body = old->is_fresh ? old->entry.value + at : of->value;
    size_t size = old->is_fresh ? old->entry.size - at : of->valued;
    int64_t number;
    if (!size || (marked && body[0] != COUNTER_MARK) ||
        !counter_decode(body + marked, size - marked, &number) ||
        __builtin_add_overflow(number, self->delta, &number))
        return PLAN_PYTHON;
    uint8_t *value = old->is_fresh ? old->entry.value : old->stack;
    self->number_size = counter_encode(number, self->number);
    value[at] = COUNTER_MARK;
    memcpy(value + at + marked, self->number, self->number_size);
    of->value = old->is_fresh || self->ttl_ms ? value : NULL;
    of->valued = at + marked + self->number_size;
    if (old->is_fresh)
        of->expires = old->entry.expires;
    return PLAN_WRITE;
}

/* Decide the result, and turn the request into the write that it takes. */
static enum plan
change_plan(change *self, old_value *old)
{
    request *of = &self->of;
    if (old->is_compressed && (self->when == WHEN_SAME || self->verb == VERB_INCR))
        return PLAN_PYTHON;
    if (!change_is_allowed(self, old) || (self->verb == VERB_TOUCH && !old->is_fresh)) {
        of->value = NULL; /* An absent key is removed, for those who may still have it. */
        return old->exists ? PLAN_SKIP : PLAN_WRITE;
    }
    self->is_hit = self->verb != VERB_DELETE || old->is_fresh;
    of->expires = self->ttl_ms < 0 ? INFINITY : of->now + (double)self->ttl_ms / 1000;
    if (self->verb == VERB_INCR)
        return change_plan_incr(self, old);
    if (self->verb == VERB_DELETE || !self->ttl_ms)
        of->value = NULL;
    else if (self->verb == VERB_TOUCH) {
        of->value = old->entry.value;
        of->valued = old->entry.size;
        of->expires += old->keep_seconds;
    }
    return PLAN_WRITE;
}

/* Execute a change; 0 if nothing was done. Afterwards its request has no value. The caller
 * releases the LOCK. */
static int
change_apply(change *self, segment *in, held_lock *lock)
{
    request *of = &self->of;
    if (self->when == WHEN_PROGRAM || !held_acquire(lock, in) ||
        in->entries.floors[of->hashed >> PARTITION_SHIFT] & (LEAVING | ARRIVING))
        return 0;
    if (!of->wall)
        of->wall = wall_time();
    old_value old = {0};
    int is_blind = self->verb == VERB_SET && self->when == WHEN_ANYTHING;
    enum plan plan =
        is_blind || old_value_read(&old, in, of) ? change_plan(self, &old) : PLAN_PYTHON;
    if (plan == PLAN_WRITE) {
        do
            self->version = segment_change(in, of, self->deadline != 0 ? self->deadline : INFINITY);
        while (segment_grow(in, self->version));
        if (self->version < VERSION)
            plan = PLAN_PYTHON;
        else if (!is_blind && of->value)
            entries_set_rank(&in->entries, of, RANKS - 1);
    }
    self->has_stored = plan == PLAN_WRITE && of->value;
    if (!self->has_stored || self->verb == VERB_SET || of->valued > STORED_BYTES)
        self->stored = NULL;
    if (self->stored)
        memcpy(self->stored, of->value, of->valued);
    PyMem_RawFree(old.heap);
    of->value = NULL;
    return plan != PLAN_PYTHON;
}

#endif
