/* Reserve more of a ring without the GIL, as store/growth.py and host/memory.py do.
 * Python tells each segment how much the container can spare. Beyond that, or if the system
 * has no memory, the write is left to Python, which may cap the ring. */
#ifndef MESHCACHE_RESERVATION_H
#define MESHCACHE_RESERVATION_H

#include <errno.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include "pressure.h"
#include "segment.h"

enum { RING_STEPS = 16, RING_STEP_MIN = 65536, RING_STEP_MAX = 2 << 20 };
enum { POPULATE_WRITE = 23 }; /* Of Linux 5.14, which older headers lack. */

/* Have the kernel allocate unused memory; 0 where touching it would raise SIGBUS. */
static int
memory_populate(uint8_t *start, size_t size)
{
#ifdef __linux__
    size_t before = (uintptr_t)start % (size_t)sysconf(_SC_PAGESIZE);
    if (!madvise(start - before, before + size, POPULATE_WRITE))
        return 1;
    if (errno != EINVAL)
        return 0;
#endif
    int zeros = open("/dev/zero", O_RDONLY | O_CLOEXEC);
    if (zeros < 0)
        return 0;
    ssize_t filled = read(zeros, start, size);
    close(zeros);
    return filled == (ssize_t)size;
}

/* A segment's share of the memory that its container has taken since the allowance. */
static uint64_t
segment_count_taken(const segment *self)
{
    uint64_t held = gauge_read(load(&self->gauge)), before = load(&self->gauged);
    uint64_t sharers = load(&self->sharers);
    return held > before && sharers ? (held - before) / sharers : 0;
}

/* The bytes that the main ring lacks to match a small ring of so many; see host/room.py. */
static uint64_t
segment_count_due(const entries *in, uint64_t small)
{
    uint64_t index = index_end(in->sets), main = in->words[MAIN + ROOM];
    if (small <= index)
        return 0;
    double part = (double)(small - index) / (double)(in->small_bytes - index);
    uint64_t due = (uint64_t)(part * (double)in->main_bytes);
    return due > main ? due - main : 0;
}

/* Grow the ring that the CODE of a write names, if any; return whether to repeat the write.
 * Requires the segment's lock. */
static int
segment_grow(segment *self, uint64_t code)
{
    if (code != RESERVE + SMALL && code != RESERVE + MAIN)
        return 0;
    entries *in = &self->entries;
    int number = (int)code - RESERVE;
    uint64_t *ring = in->words + number, reserved = ring[ROOM];
    uint64_t size = smaller(ring[SIZE], number == MAIN ? in->main_bytes : in->small_bytes);
    if (reserved >= size)
        return 0;
    uint64_t step = smaller(size / RING_STEPS, RING_STEP_MAX) / UNIT * UNIT;
    if (step < RING_STEP_MIN || reserved == (number == MAIN ? 0 : index_end(in->sets)))
        step = RING_STEP_MIN;
    step = smaller(step, size - reserved);
    uint64_t wanted = in->words[SMALL + ROOM] + in->words[MAIN + ROOM] + step;
    if (number == SMALL)
        wanted += segment_count_due(in, reserved + step);
    if (wanted + segment_count_taken(self) > load(&self->max_reserved) ||
        !memory_populate(in->units + UNIT * ring_first(in, number) + reserved, step))
        return 0;
    store(ring + ROOM, reserved + step);
    return 1;
}

#endif
