/* Copy a segment to one of another size. Compiled twin of store/mirror.py. */
#ifndef MESHCACHE_MIRROR_H
#define MESHCACHE_MIRROR_H

#include "segment.h"

enum { MIRROR_SLOTS = 1 << 18, MIRROR_SPARE_PART = 64 };

typedef struct {
    entries *source, *target;
    uint32_t *placed;
    const uint8_t *wanted; /* NULL to visit all slots. */
    unsigned long long since, slot, lost;
    double now;
    int is_last;
    uint8_t *value; /* A buffer for the entry that is being copied. */
    size_t capacity;
} mirror_round;

static uint8_t *
mirror_place_value(found *entry, size_t size)
{
    mirror_round *round = entry->into;
    if (size >= round->capacity) {
        PyMem_RawFree(round->value);
        round->value = PyMem_RawMalloc(size + 1);
        round->capacity = round->value ? size + 1 : 0;
    }
    return round->value;
}

static int
mirror_is_current(const mirror_round *round, uint32_t offset, uint32_t copy)
{
    uint64_t changes = meta_at(round->source, offset) ^ meta_at(round->target, copy);
    return !(changes & (~(uint64_t)FLAG_BITS | RETIRED)) &&
           memcmp(round->source->units + UNIT * (size_t)offset + UNIT,
                  round->target->units + UNIT * (size_t)copy + UNIT, FIXED - UNIT) == 0;
}

/* Remove an entry without `entries_unlink`, which needs the source's lock. */
static void
mirror_remove(entries *target, uint32_t offset)
{
    const uint8_t *key = NULL;
    size_t length = entries_key_at(target, offset, &key);
    int64_t slot = length ? entries_pointing(target, hash_of(key, length), offset) : -1;
    if (slot >= 0) {
        target->index[slot].word = 0;
        subtract(target->words + COUNTERS + ENTRIES, 1);
        entries_discount(target, offset);
    }
    memset(target->units + UNIT * ((size_t)offset + 1), 0, (size_t)2 * UNIT);
}

/* A slot for ENTRY, or -1. It may displace the last one of less than that WORTH. */
static int64_t
mirror_claim_slot(entries *target, const request *entry, unsigned worth)
{
    uint32_t old = 0;
    entries_find(target, entry->key, entry->length, entry->hashed, &old);
    if (old)
        mirror_remove(target, old);
    size_t first = first_slot(target, entry->hashed);
    int64_t vacant = find_free_slot(target, first);
    for (size_t slot = first + WAYS; vacant < 0 && slot-- > first;)
        if (judge_slot(target, slot) < worth) {
            entries_free(target, slot);
            vacant = (int64_t)slot;
        }
    return vacant;
}

/* Copy the entry in SEEN if it fits; return 0, TOO_LARGE for a lock that is lost, a RESERVE
 * code, or -1 for lack of memory. */
static int
mirror_copy(mirror_round *round, index_slot seen)
{
    entries *target = round->target;
    const uint8_t *stored = NULL;
    size_t length = entries_key_at(round->source, seen.offset, &stored);
    uint8_t stack[KEY_STACK];
    uint8_t *key = length > KEY_STACK ? PyMem_RawMalloc(length) : stack;
    if (!length || !key)
        return key ? 0 : -1;
    memcpy(key, stored, length); /* A writer may overwrite the original. */
    found copy = {.place = mirror_place_value, .into = round};
    enum look look = entries_copy(round->source, seen.offset, key, length, &copy);
    int code = look == LOOK_ERROR ? -1 : 0;
    if (look == LOOK_FOUND && copy.expires > round->now) {
        request entry = {.key = key,
                         .length = length,
                         .value = copy.value,
                         .valued = copy.size,
                         .hashed = hash_of(key, length),
                         .expires = copy.expires};
        uint64_t meta = open_account(target, key, length) << ACCOUNT_SHIFT;
        uint64_t size = (FIXED + length + copy.size + UNIT - 1) & ~(uint64_t)(UNIT - 1);
        unsigned worth = judge_entry(round->source, meta_at(round->source, seen.offset));
        int ring = ring_room(target, SMALL, size, 0) == FULL ? MAIN : SMALL;
        uint64_t parts = 4 - 2 * (copy.version > round->since) - (worth == WORTH_RESERVED);
        uint64_t spare = ring == SMALL || worth == WORTH_LOCK
                             ? ring_slack(target, ring)
                             : target->words[MAIN + SIZE] / MIRROR_SPARE_PART * parts;
        code = ring_room(target, ring, size, spare);
        unsigned above = round->is_last && worth >= WORTH_RESERVED ? worth : WORTH_REST;
        int64_t slot = code ? -1 : mirror_claim_slot(target, &entry, above);
        if (slot < 0 && code < RESERVE && above == WORTH_LOCK)
            code = TOO_LARGE;
        if (slot >= 0) {
            uint32_t placed = append_record(target, ring, &entry, copy.version, meta);
            account_at(target, meta)[ACCOUNT_WRITTEN] = 2 * second_of(round->now);
            if (count_tags(copy.value, copy.size))
                target->tagged[slot / 8] |= (uint8_t)(1U << slot % 8);
            target->index[slot] =
                (index_slot){.offset = placed, .print = print_of(entry.hashed), .use = seen.use};
            entries_count(target, ENTRIES, 1);
            count_entry(target, meta_at(target, placed));
            round->placed[round->slot] = placed;
        }
    }
    if (key != stack)
        PyMem_RawFree(key);
    return code == FULL ? 0 : code;
}

/* Bring the copy of one slot up to date; return as `mirror_copy` does. */
static int
mirror_slot(mirror_round *round, uint64_t used)
{
    entries *source = round->source;
    uint32_t *placed = round->placed + round->slot;
    index_slot seen = {.word = round->slot < used ? load(&source->index[round->slot].word) : 0};
    uint32_t offset = seen.offset < source->end ? seen.offset : 0;
    if (*placed) {
        if (offset && mirror_is_current(round, offset, *placed))
            return 0;
        mirror_remove(round->target, *placed);
        *placed = 0;
    }
    if (!offset)
        return 0;
    uint64_t stored = round->target->words[COUNTERS + ENTRIES];
    if (is_live_at(source, offset, round->now)) {
        int code = mirror_copy(round, seen);
        if (code)
            return code;
        round->lost += round->is_last && stored == round->target->words[COUNTERS + ENTRIES];
    }
    if (round->is_last && !*placed)
        entries_forget(source, offset);
    return 0;
}

static int
mirror_step(mirror_round *round)
{
    uint64_t slots = round->source->slots;
    uint64_t end = smaller(round->slot + MIRROR_SLOTS, slots);
    uint64_t used = count_sets(round->source) * WAYS;
    for (; round->slot < end; round->slot++) {
        uint64_t ahead = smaller(round->slot + SLOTS_AHEAD, slots - 1);
        if (!round->wanted || round->wanted[ahead]) {
            prefetch_ahead(round->source, round->slot, used);
            __builtin_prefetch(round->target->units + UNIT * (size_t)round->placed[ahead]);
        }
        int code = !round->wanted || round->wanted[round->slot] ? mirror_slot(round, used) : 0;
        if (code)
            return code;
    }
    return 0;
}

/* (source, placed, round, first) -> (slot, code, lost) */
static PyObject *
segment_mirror(PyObject *object, PyObject *arguments)
{
    mirror_round round = {.target = &((segment *)object)->entries};
    PyObject *source = NULL;
    Py_buffer placed;
    Py_ssize_t wanted = 0;
    if (!PyArg_ParseTuple(arguments, "O!w*(y#Kdp)K", Py_TYPE(object), &source, &placed,
                          &round.wanted, &wanted, &round.since, &round.now, &round.is_last,
                          &round.slot))
        return NULL;
    round.source = &((segment *)source)->entries;
    round.placed = placed.buf;
    round.wanted = wanted ? round.wanted : NULL;
    uint64_t slots = round.source->slots;
    int is_valid = (uint64_t)placed.len == sizeof(uint32_t) * slots && round.slot <= slots &&
                   (!wanted || (uint64_t)wanted == slots);
    int code = 0;
    if (is_valid) {
        PyThreadState *thread = PyEval_SaveThread();
        uint64_t *turns = round.source->words + WORD_TURNS;
        do {
            if (round.is_last)
                store(turns, *turns + 1);
            code = mirror_step(&round);
        } while (!code && round.slot < slots && round.is_last);
        PyEval_RestoreThread(thread);
    }
    PyMem_RawFree(round.value);
    PyBuffer_Release(&placed);
    if (!is_valid) {
        PyErr_SetString(PyExc_ValueError, "expected an item for each slot of the source");
        return NULL;
    }
    return code < 0 ? PyErr_NoMemory() : Py_BuildValue("(KiK)", round.slot, code, round.lost);
}

#endif
