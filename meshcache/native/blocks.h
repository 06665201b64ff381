/* Replication blocks, copied from and to a segment without the GIL. Compiled twin of
 * store/blocks.py and of Segment.apply_block; wire/blocks.py describes the format. */
#ifndef MESHCACHE_BLOCKS_H
#define MESHCACHE_BLOCKS_H

#include "segment.h"

enum { BLOCK_LOGGED = 1, BLOCK_OVERSIZED = 2, BLOCK_MALFORMED = -1, LOG_LOST = -1 };
enum { SLOTS_PER_READ = 1 << 18, PREFETCH_SLOTS = 64, CACHE_LINE = 64 };
/* The most that is applied under one acquisition of the lock. */
enum { APPLY_RECORDS = 64, APPLY_BYTES = 1 << 16, BLOCK_BYTES_MIN = 1 << 16 };

typedef struct {
    uint8_t flags, rank;
    uint16_t key_size;
    uint32_t value_size;
    uint64_t version;
    double ttl;
} block_header;

_Static_assert(sizeof(block_header) == 3 * sizeof(uint64_t), "the header has no padding");

/* --- reading ---------------------------------------------------------------------- */

typedef struct {
    const entries *source;
    const uint8_t *partitions, *ranks;
    Py_ssize_t partitions_size, max_bytes, max_value;
    double now;
    int flags, ring, rank, lost, failed;
    unsigned long long start, position, end;
    uint8_t *buffer;
    size_t capacity, used, key_size;
    size_t needed; /* The size of the record that did not fit; 0 while all do. */
    Py_ssize_t records, oversized;
} block_writer;

/* Return the place for the next value, or NULL if the block is full. */
static uint8_t *
block_place_value(found *entry, size_t size)
{
    block_writer *block = entry->into;
    size_t prefix = sizeof(block_header) + block->key_size;
    size_t limit = block->used ? smaller(block->capacity, (size_t)block->max_bytes)
                               : block->capacity;
    if (block->used + prefix + size <= limit)
        return block->buffer + block->used + prefix;
    block->needed = prefix + size;
    return NULL;
}

static int
is_superseded(const entries *source, const uint8_t *key, size_t length, uint64_t hashed,
              uint32_t *current)
{
    entries_find(source, key, length, hashed, current);
    return *current && memcmp(key - FIXED + STAMP_AT,
                              source->units + UNIT * (size_t)*current + STAMP_AT, UNIT) != 0;
}

/* Append the record at OFFSET if it is selected and fits; return whether it was. */
static int
block_add(block_writer *block, uint64_t offset)
{
    const entries *source = block->source;
    const uint8_t *stored = NULL;
    size_t length = entries_key_at(source, offset, &stored);
    if (!length || !stored[0])
        return 0;
    uint64_t hashed = key_hash(stored, length);
    uint64_t partition = hashed >> PARTITION_SHIFT;
    if (!(block->partitions[partition / CHAR_BIT] >> partition % CHAR_BIT & 1))
        return 0;
    uint64_t forgotten = load(source->shared + SHARED_FORGOTTEN);
    int64_t slot = entries_pointing(source, hashed, offset);
    uint32_t current = 0;
    /* A snapshot may have read the offset from memory that the index has given up. */
    if (slot < 0 && (!block->flags || is_superseded(source, stored, length, hashed, &current)))
        return 0;
    found entry = {.place = block_place_value, .into = block};
    block->key_size = length;
    if (!block_place_value(&entry, 0))
        return 0;
    uint8_t *key = block->buffer + block->used + sizeof(block_header);
    memcpy(key, stored, length);
    /* Between equal versions, the index decides: see store/blocks.py. */
    enum look look = current ? entries_copy(source, current, key, length, &entry) : LOOK_TORN;
    if (look == LOOK_FOUND)
        slot = entries_pointing(source, hashed, current);
    else if (look != LOOK_ERROR)
        look = entries_copy(source, offset, key, length, &entry);
    block->failed |= look == LOOK_ERROR && !block->needed;
    uint64_t floor = floor_of(source, hashed, 1);
    /* Another record may have taken this place since the key was hashed. */
    if (look != LOOK_FOUND || entry.version < floor || key_hash(key, length) != hashed)
        return 0;
    int live =
        entry.expires > block->now &&
        entries_counts(source, entry.version, key, length, floor, entry.value, entry.size) &&
        !(slot < 0 && key[0] == VARIANT) &&
        !((slot < 0 || forgotten != load(source->shared + SHARED_FORGOTTEN)) &&
          (count_tags(entry.value, entry.size) || covers_key(source, entry.version, key, length)));
    if (!live && !block->flags)
        return 0;
    block_header header = {(uint8_t)block->flags, 0, (uint16_t)length, 0, entry.version, 0.0};
    if (live && entry.size <= (size_t)block->max_value) {
        header.rank = slot < 0 ? 0 : encode_use(source, source->index[slot].use);
        header.value_size = (uint32_t)entry.size;
        header.ttl = entry.expires - block->now;
    } else if (live) {
        header.flags |= BLOCK_OVERSIZED;
        block->oversized++;
    }
    memcpy(block->buffer + block->used, &header, sizeof header);
    block->used += sizeof header + length + header.value_size;
    block->records++;
    return 1;
}

static void
block_scan_index(block_writer *block)
{
    const entries *source = block->source;
    uint64_t slot = block->position;
    for (; slot < block->end; slot++) {
        if (block->ranks && block->ranks[slot] != block->rank)
            continue;
        uint32_t ahead = source->index[smaller(slot + PREFETCH_SLOTS, block->end - 1)].offset;
        if (ahead && (uint64_t)ahead + CACHE_LINE < source->end)
            for (size_t line = 0; line < 3; line++)
                __builtin_prefetch(source->units + UNIT * (size_t)ahead + line * CACHE_LINE);
        uint32_t offset = __atomic_load_n(&source->index[slot].offset, __ATOMIC_ACQUIRE);
        if (!offset || block_add(block, offset))
            continue;
        uint32_t relocated = __atomic_load_n(&source->index[slot].offset, __ATOMIC_ACQUIRE);
        if (relocated != offset && !block->needed)
            block_add(block, relocated);
        if (block->needed)
            break;
    }
    /* The sets are counted again, as a split may have moved entries past the end. */
    int is_done = !block->needed && block->end >= count_sets(source) * WAYS;
    block->position = is_done ? source->slots : slot;
}

static void
block_scan_log(block_writer *block)
{
    const entries *source = block->source;
    const uint64_t *ring = source->words + block->ring;
    uint64_t size = load(ring + SIZE);
    block->lost = 1;
    if (!size || size > ring_most(source, block->ring) || block->start % UNIT ||
        block->end > load(ring + HEAD) || load(ring + TAIL) > block->start)
        return;
    while (block->position < block->end) {
        uint64_t place = block->position % size;
        uint64_t offset = ring_first(source, block->ring) + place / UNIT;
        uint64_t meta = meta_at(source, offset);
        uint64_t length = extent(meta);
        if (length < UNIT || length > size - place || length % UNIT ||
            block->position - block->start > size)
            return;
        if (!(meta & (RELOCATED | PAD)))
            block_add(block, offset);
        if (block->needed)
            break;
        block->position += length;
    }
    __atomic_thread_fence(__ATOMIC_ACQUIRE); /* The tail is read after the records. */
    block->lost = load(ring + TAIL) > block->start || load(ring + HEAD) < block->position;
}

/* Run SCAN, and return (position, block, records, oversized). */
static PyObject *
block_read(block_writer *block, void (*scan)(block_writer *), size_t capacity)
{
    if (block->partitions_size != PARTITIONS / CHAR_BIT || block->max_bytes < 0) {
        PyErr_SetString(PyExc_ValueError, "expected a bit for each partition, and a size");
        return NULL;
    }
    PyObject *bytes = NULL;
    block->needed = capacity;
    do { /* Again if the block needs a larger buffer. */
        block->capacity = block->needed;
        block->needed = 0;
        Py_XDECREF(bytes);
        bytes = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)block->capacity);
        if (!bytes)
            return NULL;
        block->buffer = (uint8_t *)PyBytes_AS_STRING(bytes);
        PyThreadState *thread = PyEval_SaveThread();
        scan(block);
        PyEval_RestoreThread(thread);
        /* A record from the index may be larger than the logged one. */
        size_t wanted = block->used + block->needed;
        if (block->flags && block->needed && block->used && wanted <= (size_t)block->max_bytes) {
            block->needed = smaller(2 * wanted, (size_t)block->max_bytes);
            block->position = block->start;
            block->used = 0;
            block->records = block->oversized = 0;
        }
    } while (block->needed && !block->used && !block->lost);
    if (block->lost || block->failed) {
        Py_DECREF(bytes);
        return block->failed ? PyErr_NoMemory() : Py_BuildValue("(iyii)", LOG_LOST, "", 0, 0);
    }
    if (_PyBytes_Resize(&bytes, (Py_ssize_t)block->used) < 0)
        return NULL;
    return Py_BuildValue("(KNnn)", block->position, bytes, block->records, block->oversized);
}

/* (selection, first, ranks, rank) */
static PyObject *
segment_read_snapshot(PyObject *object, PyObject *arguments)
{
    block_writer block = {.source = &((segment *)object)->entries};
    Py_ssize_t ranks_size = 0;
    if (!PyArg_ParseTuple(arguments, "(y#dnn)Ky#i", &block.partitions, &block.partitions_size,
                          &block.now, &block.max_bytes, &block.max_value,
                          &block.start, &block.ranks, &ranks_size, &block.rank))
        return NULL;
    if ((uint64_t)ranks_size != block.source->slots)
        block.ranks = NULL;
    block.position = smaller(block.start, block.source->slots);
    block.end = smaller(block.position + SLOTS_PER_READ, count_sets(block.source) * WAYS);
    return block_read(&block, block_scan_index,
                      smaller((size_t)block.max_bytes, block.source->total));
}

/* (selection, ring, start, end) */
static PyObject *
segment_read_log(PyObject *object, PyObject *arguments)
{
    block_writer block = {.source = &((segment *)object)->entries, .flags = BLOCK_LOGGED};
    if (!PyArg_ParseTuple(arguments, "(y#dnn)iKK", &block.partitions, &block.partitions_size,
                          &block.now, &block.max_bytes, &block.max_value,
                          &block.ring, &block.start, &block.end))
        return NULL;
    block.ring = block.ring == SMALL ? SMALL : MAIN;
    block.position = block.start;
    return block_read(&block, block_scan_log,
                      smaller((size_t)block.max_bytes, block.end - block.start));
}

/* --- applying --------------------------------------------------------------------- */

typedef struct {
    const uint8_t *bytes;
    Py_ssize_t size, position, stored, skipped;
    unsigned long long number, state, wall, others, read_at;
    double now;
    int refused;
} block_reader;

typedef struct {
    block_header header;
    request entry;
    Py_ssize_t position;
} block_record;

/* Parse the next record and move past it; return 0 if it is malformed. */
static int
block_parse(block_reader *block, block_record *record)
{
    size_t left = (size_t)(block->size - block->position);
    const block_header *header = &record->header;
    if (left < sizeof *header)
        return 0;
    memcpy(&record->header, block->bytes + block->position, sizeof *header);
    const uint8_t *key = block->bytes + block->position + sizeof *header;
    size_t size = sizeof *header + header->key_size + header->value_size;
    if (size > left || !header->key_size || !key[0])
        return 0;
    record->entry = (request){.key = key,
                              .length = header->key_size,
                              .value = key + header->key_size,
                              .valued = header->value_size,
                              .hashed = key_hash(key, header->key_size),
                              .wall = block->wall,
                              .now = block->now,
                              .expires = block->now + header->ttl};
    record->position = block->position;
    block->position += (Py_ssize_t)size;
    return 1;
}

/* Apply one record under the lock; return 0, TOO_LATE, or RESERVE plus a ring. */
static int
block_apply_record(segment *self, block_reader *block, const block_record *record)
{
    entries *target = &self->entries;
    const request *entry = &record->entry;
    const block_header *header = &record->header;
    if ((load(target->floors + (entry->hashed >> PARTITION_SHIFT)) & FLAGS) != block->state ||
        header->version < VERSION) /* It would be mistaken for a code. */
        return 0;
    uint64_t size = block->size > BLOCK_BYTES_MIN ? (uint64_t)block->size : BLOCK_BYTES_MIN;
    int logged = is_large(target, size) ? FROM_BACKLOG : FROM_PEER;
    uint64_t code = segment_merged(self, entry, header->version,
                                   header->flags & BLOCK_LOGGED ? logged : FROM_SNAPSHOT,
                                   block->read_at);
    if (code >= TOO_LATE && code < VERSION && !(block->refused >> code & 1))
        return (int)code;
    int failed = code >= TOO_LARGE && code < VERSION;
    if (failed && block->state & LEAVING)
        entries_remove(target, entry->key, entry->length, entry->hashed);
    if (failed || header->flags & BLOCK_OVERSIZED) {
        block->skipped++;
    } else {
        int is_stored = code >= VERSION;
        block->stored += is_stored;
        entries_adopt_use(target, entry, header->rank,
                          is_stored && !(header->flags & BLOCK_LOGGED));
    }
    return 0;
}

/* Parse some records without the lock, which lets other writers in, and apply them. */
static int
block_apply_batch(segment *self, block_reader *block)
{
    const entries *target = &self->entries;
    block_record batch[APPLY_RECORDS];
    Py_ssize_t start = block->position;
    int count = 0;
    int outcome = NOTHING;
    while (count < APPLY_RECORDS && block->position < block->size &&
           block->position - start < APPLY_BYTES) {
        if (!block_parse(block, batch + count)) {
            outcome = BLOCK_MALFORMED;
            break;
        }
        uint64_t hashed = batch[count].entry.hashed;
        uint64_t number = segment_number(hashed, target->shared[SHARED_SEGMENTS]);
        if (number != block->number) {
            block->others |= 1ULL << number % SEGMENTS_MAX;
            continue;
        }
        size_t first = first_slot(target, hashed);
        __builtin_prefetch(target->index + first);
        __builtin_prefetch(target->index + first + WAYS / 2);
        count++;
    }
    if (!segment_enter(self)) {
        block->position = start;
        return BUSY;
    }
    for (int each = 0; each < count; each++) {
        int spent = target->worked > BUDGET_MIN;
        int code = spent ? NOTHING : block_apply_record(self, block, batch + each);
        if (code || spent) {
            block->position = batch[each].position;
            outcome = code;
            break;
        }
    }
    segment_unlock(self);
    return outcome;
}

/* (block, position, number, state, refused, now, wall_ns[, read_at])
 * -> (code, position, stored, skipped, others) */
static PyObject *
segment_apply_block(PyObject *object, PyObject *arguments)
{
    block_reader block = {.read_at = MAX_VERSION};
    if (!PyArg_ParseTuple(arguments, "y#nKKidK|K", &block.bytes, &block.size, &block.position,
                          &block.number, &block.state, &block.refused, &block.now, &block.wall,
                          &block.read_at))
        return NULL;
    int code = block.position < 0 ? BLOCK_MALFORMED : NOTHING;
    PyThreadState *thread = PyEval_SaveThread();
    while (!code && block.position < block.size)
        code = block_apply_batch((segment *)object, &block);
    PyEval_RestoreThread(thread);
    if (code == BLOCK_MALFORMED) {
        PyErr_SetString(PyExc_ValueError, "malformed replication block");
        return NULL;
    }
    return Py_BuildValue("(innnK)", code, block.position, block.stored, block.skipped,
                         block.others);
}

#endif
