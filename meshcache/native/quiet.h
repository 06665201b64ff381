/* Changes of a segment that need no GIL. For a key whose partition is not wholly here,
 * nothing is done, and Python is to do it. */
#ifndef MESHCACHE_QUIET_H
#define MESHCACHE_QUIET_H

#include <sched.h>
#include <time.h>

#include "reservation.h"
#include "segment.h"
#include "wakeups.h"

enum { QUIET_LOCK_TRIES = 20, HELD_CHANGES = 16 };

/* A lease as its row has it, and who of another host is to have it. */
typedef struct {
    int64_t row;
    uint64_t token, born;
} lease;

typedef struct {
    uint64_t caller, request, tags;
    double seconds;
} borrower;

static uint64_t
wall_time(void)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_nsec;
}

/* Take the lock, waiting for about as long as a sibling's write takes. */
static int
quiet_lock(segment *self)
{
    for (int tried = 1; !segment_enter(self); tried++) {
        if (tried == QUIET_LOCK_TRIES)
            return 0;
        sched_yield();
    }
    return 1;
}

/* Free the lock, and wake the waiters of the one lease that a change can end. */
static void
quiet_leave(segment *self)
{
    woken ended = self->leases.ended ? self->leases.woken[0] : (woken){0};
    self->leases.ended = 0;
    segment_unlock(self);
    if (ended.threads)
        wake_threads(row_at(&self->leases, ended.row));
    for (int each = 0; each < ended.ports; each++)
        wake_port(ended.port[each]);
}

/* The lock that consecutive changes of one segment share, since it costs more than each. */
typedef struct {
    segment *in; /* Or NULL. */
    int changes;
    int has_gil; /* If so, Python wakes the waiters of a load, and that may raise. */
} held_lock;

static void
held_release(held_lock *self)
{
    if (self->in && self->has_gil)
        segment_leave(self->in);
    else if (self->in)
        quiet_leave(self->in);
    self->in = NULL;
}

/* Have the lock of a segment for one more change; 0 if it is taken, or on an error. */
static int
held_acquire(held_lock *self, segment *in)
{
    if (self->in == in && ++self->changes < HELD_CHANGES && !in->leases.ended &&
        in->entries.worked <= BUDGET_MIN)
        return 1;
    held_release(self);
    if ((self->has_gil && PyErr_Occurred()) || !quiet_lock(in))
        return 0;
    self->in = in;
    self->changes = 0;
    return 1;
}

static int
quiet_enter(segment *self, request *of)
{
    if (!quiet_lock(self))
        return 0;
    of->wall = wall_time();
    if (!(self->entries.floors[of->hashed >> PARTITION_SHIFT] & (LEAVING | ARRIVING)))
        return 1;
    segment_unlock(self);
    return 0;
}

/* Lend the lease of a key that nobody loads, if nothing is stored that is NEWER. */
static int
quiet_lend(segment *self, request *of, uint64_t newer, const borrower *to, lease *lent)
{
    if (!quiet_enter(self, of))
        return 0;
    const leases *all = &self->leases;
    lent->row = leases_vacant(all, of->hashed);
    int lends = lent->row >= 0 && leases_find(all, of->hashed) < 0 &&
                entries_present(&self->entries, of->key, of->length, of->hashed,
                                of->now) <= newer;
    if (lends) {
        lent->born = segment_stamp(self, of->hashed >> PARTITION_SHIFT, of->wall);
        lent->token = segment_begin(self, lent->row, of, of->now + to->seconds, all->me,
                                    lent->born, to->tags);
        row_at(all, lent->row)[ROW_CALLER] = to->caller;
        row_at(all, lent->row)[ROW_REQUEST] = to->request;
    }
    segment_unlock(self);
    return lends;
}

/* Store what a lease has brought. */
static uint64_t
quiet_store(segment *self, request *of, const lease *by)
{
    if (by->row >= self->leases.count || !quiet_enter(self, of))
        return 0;
    const uint64_t *words = row_at(&self->leases, by->row);
    int stands = words[ROW_TOKEN] == by->token && words[ROW_BORN] == by->born &&
                 words[ROW_KEY] == (of->hashed ? of->hashed : 1);
    uint64_t code;
    do
        code = stands ? segment_fill(self, of, by->born) : NOTHING;
    while (segment_grow(self, code));
    if (code >= VERSION)
        leases_end(&self->leases, by->row);
    quiet_leave(self);
    return code >= VERSION ? code : 0;
}

#endif
