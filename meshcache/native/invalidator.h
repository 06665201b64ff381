/* Apply a tag invalidation or a clear to a host's store, and log it in the outbox, as
 * store/recovery/invalidator.py does. It needs no GIL. If a lock is taken or the log is
 * corrupt, nothing is marked or logged, and Python is to do it. */
#ifndef MESHCACHE_INVALIDATOR_H
#define MESHCACHE_INVALIDATOR_H

#include <Python.h>
#include <fcntl.h>
#include <sched.h>
#include <stdint.h>
#include <string.h>

#include "fast.h"
#include "mutex.h"
#include "segment.h"

/* As wire/recovery.py and store/recovery/ have them. */
enum { SCOPE_TAGS = 1, SCOPE_CACHE, SCOPES = 6, RECORD_TAGS_MAX = 4096 };
enum { PROGRESS_NONE = -1, PROGRESS_SENDING, PROGRESS_CONFIRMED = 2, PROGRESS_RECEIVED };
enum { OUTBOX_SCANNED = 3, OUTBOX_TAGS_LOST_AT = 5, OUTBOX_OTHERS_LOST_AT };
enum { OUTBOX_LAST_ID = 12, OUTBOX_HEADER_BYTES = 128 };
enum { OUTBOX_HEAD, OUTBOX_TAIL, OUTBOX_RING_AT = 16 };

/* As store/tags.py, store/maintenance.py and host/locks.py have them. */
enum { SHARED_SEALED = SHARED_UNSCRUBBED + 1, SHARED_SCRUBBED = SHARED_TAG_COUNT + 1 };
enum { EPOCHS_KEPT = 3, IN_DOUBT = 1 };
enum { TAG_BATCH = 64, SHARED_LOCK_BYTE = 4 };

/* A caller that has the GIL may be what the lock's holder waits for. */
enum { SERVER_LOCK_TRIES = 20, CALLER_LOCK_TRIES = 2 };
enum { SCRUB_STEPS_MAX = 256, CACHE_NAME_MAX = 0xFFFF };

/* The generations of a clear are its version with one of these bits. No version has them,
 * and the generations of `Store._number` have the highest. */
#define CLEARED_GENERATION (1ULL << 62)
#define CLEARING_GENERATION (1ULL << 61)

typedef struct {
    PyObject_HEAD
    mutex *mutex; /* That of the shared part's lock. */
    Py_buffer header, log;
    uint64_t capacity;
} invalidator;

typedef struct {
    uint64_t id;
    double at;
    uint32_t name_size;
    uint16_t count;
    uint8_t scope, progress;
} outbox_record;

/* A record to apply. BODY has the tags, 8 bytes each, or the name of the cache. */
typedef struct {
    uint64_t id, position; /* Set when it is logged. */
    int scope, progress;
    const uint8_t *body;
    size_t size;
    uint64_t version, wall; /* Incoming entries up to the version are covered too. */
    double now;
} invalidation;

static inline segment *
segment_at(PyObject *segments, Py_ssize_t number)
{
    return (segment *)PyTuple_GET_ITEM(segments, number);
}

/* Whether GIVEN are all segments of a store, compiled ones. */
static int
are_segments(const module_state *state, PyObject *given)
{
    if (!PyTuple_CheckExact(given) || !PyTuple_GET_SIZE(given) ||
        PyTuple_GET_SIZE(given) > SEGMENTS_MAX)
        return 0;
    for (int each = 0; each < PyTuple_GET_SIZE(given); each++)
        if ((PyObject *)Py_TYPE(PyTuple_GET_ITEM(given, each)) != state->segment)
            return 0;
    return 1;
}

static inline void
raise_word(uint64_t *word, uint64_t value)
{
    if (*word < value)
        store(word, value);
}

/* --- marks, as store/tags.py and store/shared.py -------------------------------------- */

/* Return a version from NEWEST on, above everything that was stored or marked here. */
static uint64_t
marks_new_version(PyObject *segments, uint64_t newest)
{
    Py_ssize_t count = PyTuple_GET_SIZE(segments);
    for (Py_ssize_t each = 0; each <= count; each++) {
        const entries *in = &segment_at(segments, each % count)->entries;
        uint64_t version = load(each < count ? in->words + WORD_STAMPED : in->shared + SHARED_VOID);
        if (newest <= version && version < MAX_VERSION)
            newest = version + 1;
    }
    return newest;
}

/* WORDS are a sketch's greatest bound and its `moves`, which is odd during a change. */
static void
sketch_begin(uint64_t *words)
{
    __atomic_store_n(words + 1, (words[1] + 1) | 1, __ATOMIC_SEQ_CST);
}

static void
sketch_record(uint64_t *slots, uint64_t count, uint64_t name, uint64_t bound)
{
    raise_word(slots + (name & (count - 1)), bound);
    raise_word(slots + (name >> 32 & (count - 1)), bound);
}

static void
sketch_end(uint64_t *words, uint64_t *shared, uint64_t bound)
{
    raise_word(words, bound);
    store(words + 1, words[1] + 1);
    raise_word(shared + SHARED_VOID, shared[SHARED_CLEARED]);
    raise_word(shared + SHARED_VOID, shared[SHARED_TAGGED]);
    __atomic_thread_fence(__ATOMIC_SEQ_CST);
}

/* Empty the older half of the exact table, and fill it next. */
static void
tags_start_epoch(entries *self, uint64_t bound)
{
    uint64_t *shared = self->shared, size = 2 * self->tag_rows;
    uint64_t epoch = shared[SHARED_TAG_EPOCH], sealed = shared[SHARED_SEALED];
    uint64_t forgotten = shared[SHARED_FORGOTTEN] + 1;
    if (load(shared + SHARED_SCRUBBED) != epoch)
        store(shared + SHARED_UNSCRUBBED, sealed);
    store(shared + SHARED_FORGOTTEN, sealed > forgotten ? sealed : forgotten);
    for (uint64_t at = 0; at < size; at++)
        store(self->recent + ((epoch + 1) & 1) * size + at, 0);
    store(shared + SHARED_SEALED, shared[SHARED_TAGGED] > bound ? shared[SHARED_TAGGED] : bound);
    store(shared + SHARED_TAG_EPOCH, epoch + 1);
    store(shared + SHARED_TAG_COUNT, 0);
}

static void
tags_record(entries *self, uint64_t tag, uint64_t bound)
{
    uint64_t *shared = self->shared, rows = self->tag_rows, name = tag ? tag : 1;
    if (shared[SHARED_TAG_COUNT] >= rows / 2)
        tags_start_epoch(self, bound);
    uint64_t *half = self->recent + (shared[SHARED_TAG_EPOCH] & 1) * 2 * rows, *row = half;
    for (uint64_t step = 0; step < rows; step++) {
        row = half + 2 * ((name + step) & (rows - 1));
        if (*row == name || !*row)
            break;
    }
    store(shared + SHARED_TAG_COUNT, shared[SHARED_TAG_COUNT] + (*row != name));
    raise_word(row + 1, bound);
    store(row, name);
    sketch_record(self->tags, self->tag_slots, tag, bound);
}

static double
tags_measure_scrub(const entries *self, uint64_t epoch)
{
    if (load(self->words + WORD_SCRUB_EPOCH) != epoch)
        return 0.0;
    return (double)load(self->words + WORD_SCRUB_SLOT) / (double)self->slots;
}

/* Advance the scrub before COUNT tags are marked; 0 if that has to wait or takes long. */
static int
tags_scrub(PyObject *segments, uint64_t count)
{
    const entries *first = &segment_at(segments, 0)->entries;
    uint64_t *shared = first->shared, epoch = load(shared + SHARED_TAG_EPOCH);
    uint64_t used = load(shared + SHARED_TAG_COUNT), capacity = first->tag_rows / 2;
    if (!clears_are_exact(first, 3) && clears_are_exact(first, 4))
        return 0; /* Python settles the clears first. */
    double share = (double)(used + count) / (double)capacity * 4 / 3;
    share = share < 1 ? share : 1.0;
    if ((share < 1 && used % TAG_BATCH + count < TAG_BATCH) ||
        load(shared + SHARED_SCRUBBED) == epoch)
        return 1;
    int steps = 0, is_complete = 1;
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(segments); each++) {
        segment *in = segment_at(segments, each);
        while (tags_measure_scrub(&in->entries, epoch) < share) {
            if (++steps > SCRUB_STEPS_MAX || !segment_enter(in))
                return 0;
            scan_scrub(&in->entries);
            segment_unlock(in);
        }
        is_complete &= tags_measure_scrub(&in->entries, epoch) >= 1;
    }
    if (is_complete)
        store(shared + SHARED_SCRUBBED, epoch);
    return 1;
}

static void
marks_invalidate_tags(entries *self, const invalidation *of, uint64_t version)
{
    sketch_begin(self->shared + SHARED_TAGGED);
    for (size_t at = 0; at < of->size; at += 8) {
        uint64_t tag;
        memcpy(&tag, of->body + at, sizeof tag);
        tags_record(self, tag, version + 1);
    }
    sketch_end(self->shared + SHARED_TAGGED, self->shared, version + 1);
}

/* Set COUNT words, a multiple of 4, after all earlier stores and before all later ones. */
static void
fill_words(uint64_t *words, size_t count, uint64_t value)
{
    for (size_t at = 0; at < count; at += 4)
        words[at] = words[at + 1] = words[at + 2] = words[at + 3] = value;
    __atomic_thread_fence(__ATOMIC_SEQ_CST);
}

/* Clear a cache, and end its copies and all near entries, as `Store.mark_cleared`. */
static void
marks_clear(segment *any, const invalidation *of, uint64_t version)
{
    entries *self = &any->entries;
    uint64_t *shared = self->shared, name = xxh3(of->body, of->size);
    int is_newest = version >= shared[SHARED_CLEARED];
    if (shared[SHARED_CLEAR_MOVES] != shared[SHARED_OWN_MOVES]) {
        uint64_t bound = shared[SHARED_FOREIGN_BOUND] + 1;
        store(shared + SHARED_EXACT_UNTIL, IN_DOUBT);
        store(shared + SHARED_FOREIGN_BOUND,
              shared[SHARED_CLEARED] > bound ? shared[SHARED_CLEARED] : bound);
        store(shared + SHARED_OWN_MOVES, shared[SHARED_CLEAR_MOVES]);
    }
    if (!shared[SHARED_EXACT_UNTIL])
        store(shared + SHARED_EXACT_UNTIL, shared[SHARED_TAG_EPOCH] + EPOCHS_KEPT);
    sketch_begin(shared + SHARED_TAGGED);
    tags_record(self, name ^ CLEAR_SALT, version + 1);
    sketch_end(shared + SHARED_TAGGED, shared, version + 1);
    sketch_begin(self->shared + SHARED_CLEARED);
    store(shared + SHARED_OWN_MOVES, shared[SHARED_CLEAR_MOVES] + 1);
    sketch_record(self->marks, MARKS, name, version + 1);
    sketch_end(self->shared + SHARED_CLEARED, self->shared, version + 1);
    uint64_t reset = (uint32_t)xxh3((const uint8_t *)&version, sizeof version);
    fill_words(self->generations, PARTITIONS, version | CLEARING_GENERATION);
    fill_words(self->written + PARTITIONS, PARTITIONS / 2, reset << 32 | reset);
    fill_words(self->generations, PARTITIONS, version | CLEARED_GENERATION);
    if (!coherence_rows(&any->coherence))
        return;
    if (is_newest)
        stamps_note_clear(&any->coherence, make_clear_number(shared));
    else
        fill_words(any->coherence.stamps, BUCKETS, stamps_draw(&any->coherence, 0));
}

/* --- the log of broadcasts, as store/recovery/log.py and outbox.py -------------------- */

static inline uint64_t
outbox_record_size(size_t body_size)
{
    return (sizeof(outbox_record) + body_size + 7) & ~(uint64_t)7;
}

static void
outbox_write(const invalidator *self, uint64_t position, const void *from, size_t size)
{
    uint8_t *ring = (uint8_t *)self->log.buf + OUTBOX_RING_AT;
    size_t start = position % self->capacity, first = smaller(size, self->capacity - start);
    memcpy(ring + start, from, first);
    memcpy(ring, (const uint8_t *)from + first, size - first);
}

static outbox_record
outbox_read(const invalidator *self, uint64_t position)
{
    const uint8_t *ring = (const uint8_t *)self->log.buf + OUTBOX_RING_AT;
    outbox_record record;
    size_t start = position % self->capacity;
    size_t first = smaller(sizeof record, self->capacity - start);
    memcpy(&record, ring + start, first);
    memcpy((uint8_t *)&record + first, ring, sizeof record - first);
    return record;
}

/* Overwrite the oldest records until SIZE bytes are free; 0 if the log is corrupt. */
static int
outbox_make_room(const invalidator *self, uint64_t size)
{
    uint64_t *ends = self->log.buf, used;
    double *times = self->header.buf;
    while ((used = ends[OUTBOX_HEAD] - ends[OUTBOX_TAIL]) <= self->capacity &&
           used + size > self->capacity) {
        outbox_record oldest = outbox_read(self, ends[OUTBOX_TAIL]);
        uint64_t taken = outbox_record_size(8 * (size_t)oldest.count + oldest.name_size);
        if (taken > used || oldest.scope >= SCOPES || oldest.progress > PROGRESS_RECEIVED ||
            oldest.count > RECORD_TAGS_MAX)
            return 0;
        double *lost_at =
            times + (oldest.scope == SCOPE_TAGS ? OUTBOX_TAGS_LOST_AT : OUTBOX_OTHERS_LOST_AT);
        *lost_at = *lost_at < oldest.at ? oldest.at : *lost_at;
        __atomic_store_n(ends + OUTBOX_TAIL, ends[OUTBOX_TAIL] + taken, __ATOMIC_SEQ_CST);
    }
    __atomic_thread_fence(__ATOMIC_SEQ_CST); /* The tail, and then its old bytes. */
    return used <= self->capacity;
}

static uint64_t
outbox_draw_id(const invalidator *self, uint64_t host, uint64_t wall)
{
    uint64_t *words = self->header.buf, seed[] = {words[OUTBOX_LAST_ID], host, wall};
    return words[OUTBOX_LAST_ID] = xxh3((const uint8_t *)seed, sizeof seed);
}

static void
outbox_append(const invalidator *self, invalidation *of)
{
    uint64_t *words = self->header.buf, *ends = self->log.buf;
    int has_tags = of->scope == SCOPE_TAGS;
    outbox_record record = {.id = of->id,
                            .at = of->now,
                            .name_size = has_tags ? 0 : (uint32_t)of->size,
                            .count = has_tags ? (uint16_t)(of->size / 8) : 0,
                            .scope = (uint8_t)of->scope,
                            .progress = (uint8_t)of->progress};
    of->position = ends[OUTBOX_HEAD];
    outbox_write(self, of->position, &record, sizeof record);
    outbox_write(self, of->position + sizeof record, of->body, of->size);
    store(ends + OUTBOX_HEAD, of->position + outbox_record_size(of->size));
    if (of->progress != PROGRESS_SENDING && load(words + OUTBOX_SCANNED) == of->position)
        store(words + OUTBOX_SCANNED, ends[OUTBOX_HEAD]);
}

/* --- both, under the lock of the shared part ------------------------------------------ */

static int
lock_shared_byte(const segment *any, short type)
{
    struct flock lock = {
        .l_type = type, .l_whence = SEEK_SET, .l_start = SHARED_LOCK_BYTE, .l_len = 1};
    return any->leases.fd < 0 || fcntl(any->leases.fd, F_SETLK, &lock) == 0;
}

static int
invalidator_lock(const invalidator *self, const segment *any, int tries)
{
    for (int tried = 0; tried < tries; tried++) {
        if (tried)
            sched_yield();
        if (mutex_try_lock(self->mutex)) {
            if (lock_shared_byte(any, F_WRLCK))
                return 1;
            mutex_unlock(self->mutex);
        }
    }
    return 0;
}

/* Whether this process still uses the store, and has its current segments. */
static int
segments_are_current(PyObject *segments)
{
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(segments); each++) {
        segment *one = segment_at(segments, each);
        if (__atomic_load_n(&one->abandoned, __ATOMIC_SEQ_CST) ||
            load(one->entries.words + WORD_MOVED))
            return 0;
    }
    return 1;
}

/* Whether a record is a clear, or has few enough tags for one turn of the lock. */
static int
invalidation_is_plain(const invalidation *self)
{
    if (self->scope == SCOPE_TAGS)
        return self->size % 8 == 0 && self->size / 8 <= TAG_BATCH;
    return self->scope == SCOPE_CACHE && self->size <= CACHE_NAME_MAX;
}

static int
invalidator_accepts(const invalidator *self, const entries *in, const invalidation *of)
{
    /* The resets of the partitions lie between their filters and the tags. */
    return invalidation_is_plain(of) && outbox_record_size(of->size) <= self->capacity &&
           in->tag_rows >= 2 && in->written + PARTITIONS + PARTITIONS / 2 <= in->tags;
}

/* --- closures, as store/closures.py has them ------------------------------------------- */

enum { SHARED_CLOSED_UNTIL = 128, CLOSURE_ROWS = 40, CLOSURE_MS = 3100 };
enum { CLOSURE_IDS = 1, CLOSURE_FILTERS = 41, CLOSURE_ENDS = 81 };

static inline uint64_t
closure_bits(uint64_t hashed)
{
    return 1ULL << hashed % 63 | 1ULL << (hashed >> 32) % 63;
}

static uint64_t
closure_filter(const invalidation *of)
{
    if (of->scope != SCOPE_TAGS)
        return closure_bits(xxh3(of->body, of->size)) | 1ULL << 63;
    uint64_t filter = 0, tag;
    for (size_t at = 0; at < of->size; at += sizeof tag) {
        memcpy(&tag, of->body + at, sizeof tag);
        filter |= closure_bits(tag);
    }
    return filter;
}

static void
closures_close(uint64_t *words, const invalidation *of)
{
    uint64_t *ends = words + CLOSURE_ENDS;
    size_t row = 0;
    for (size_t each = 0; each < CLOSURE_ROWS; each++) {
        if (words[CLOSURE_IDS + each] == of->id) {
            row = each;
            break;
        }
        row = ends[each] < ends[row] ? each : row;
    }
    store(words + CLOSURE_IDS + row, of->id);
    store(words + CLOSURE_FILTERS + row, closure_filter(of));
    store(ends + row, to_millis(of->now) + CLOSURE_MS);
    store(words, ends[row]);
}

static void
closures_open(uint64_t *words, const invalidation *of)
{
    uint64_t *ends = words + CLOSURE_ENDS, filter = closure_filter(of), latest = 0;
    uint64_t now = to_millis(of->now), newest = now;
    size_t row = CLOSURE_ROWS;
    for (size_t each = 0; each < CLOSURE_ROWS; each++)
        if (words[CLOSURE_FILTERS + each] == filter && ends[each] > newest &&
            ends[each] - now <= 2ULL * CLOSURE_MS)
            newest = ends[row = each];
    if (row < CLOSURE_ROWS) {
        store(words + CLOSURE_IDS + row, 0);
        store(ends + row, 0);
    }
    for (size_t each = 0; each < CLOSURE_ROWS; each++)
        latest = ends[each] > latest ? ends[each] : latest;
    store(words, latest);
}

/* Apply a record, and log it unless it has no progress; 0 if neither was done. */
static int
invalidator_apply(const invalidator *self, PyObject *segments, invalidation *of, int tries)
{
    segment *any = segment_at(segments, 0);
    int is_logged = of->progress != PROGRESS_NONE;
    if (!invalidator_accepts(self, &any->entries, of) ||
        !tags_scrub(segments, of->scope == SCOPE_TAGS ? of->size / 8 : 1) ||
        !invalidator_lock(self, any, tries))
        return 0;
    int is_done = segments_are_current(segments) &&
                  (!is_logged || outbox_make_room(self, outbox_record_size(of->size)));
    if (is_done) {
        uint64_t least = version_at(of->wall);
        if (least < of->version && of->version < MAX_VERSION)
            least = of->version;
        uint64_t *closures = any->entries.shared + SHARED_CLOSED_UNTIL;
        if (is_logged && !of->id)
            of->id = outbox_draw_id(self, any->entries.shared[SHARED_ID], of->wall);
        if (is_logged && of->progress != PROGRESS_CONFIRMED)
            closures_close(closures, of);
        __atomic_thread_fence(__ATOMIC_SEQ_CST); /* Later loads must see the closure. */
        uint64_t version = marks_new_version(segments, least);
        if (of->scope == SCOPE_TAGS)
            marks_invalidate_tags(&any->entries, of, version);
        else
            marks_clear(any, of, version);
        if (is_logged)
            outbox_append(self, of);
        else
            closures_open(closures, of);
    }
    lock_shared_byte(any, F_UNLCK);
    mutex_unlock(self->mutex);
    return is_done;
}

/* --- the type ------------------------------------------------------------------------- */

/* Parse an `Invalidation`, with room for its TAGS; 0 if it is for Python, or an error. */
static int
invalidation_parse(PyObject *record, uint64_t *tags, invalidation *to)
{
    uint64_t scope;
    if (!PyTuple_Check(record) || PyTuple_GET_SIZE(record) != 4 ||
        !as_word(PyTuple_GET_ITEM(record, 0), &to->id) ||
        !as_word(PyTuple_GET_ITEM(record, 1), &scope))
        return 0;
    PyObject *name = PyTuple_GET_ITEM(record, 2), *numbers = PyTuple_GET_ITEM(record, 3);
    if (!PyBytes_CheckExact(name) || !PyTuple_CheckExact(numbers) ||
        PyTuple_GET_SIZE(numbers) > TAG_BATCH)
        return 0;
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(numbers); each++)
        if (!as_word(PyTuple_GET_ITEM(numbers, each), tags + each))
            return 0;
    int has_tags = scope == SCOPE_TAGS;
    to->scope = (int)smaller(scope, SCOPES);
    to->body = has_tags ? (const uint8_t *)tags : (const uint8_t *)PyBytes_AS_STRING(name);
    to->size = (size_t)(has_tags ? 8 * PyTuple_GET_SIZE(numbers) : PyBytes_GET_SIZE(name));
    return 1;
}

/* (segments, record, progress or None, version, now, wall_ns) -> (id, position) | None */
static PyObject *
invalidator_call(PyObject *self, PyObject *const *given, Py_ssize_t count)
{
    invalidation of = {0};
    uint64_t tags[TAG_BATCH], progress = PROGRESS_SENDING;
    if (!has_count(count, 6, 6) || (given[2] != Py_None && !as_word(given[2], &progress)) ||
        !as_word(given[3], &of.version) || !as_time(given[4], &of.now) ||
        !as_word(given[5], &of.wall))
        return NULL;
    of.progress = given[2] == Py_None ? PROGRESS_NONE : (int)(progress & 0xFF);
    if ((progress == PROGRESS_SENDING || progress == PROGRESS_CONFIRMED ||
         progress == PROGRESS_RECEIVED) &&
        are_segments(PyType_GetModuleState(Py_TYPE(self)), given[0]) &&
        invalidation_parse(given[1], tags, &of) &&
        invalidator_apply((invalidator *)self, given[0], &of, CALLER_LOCK_TRIES))
        return Py_BuildValue("(KK)", (unsigned long long)of.id, (unsigned long long)of.position);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

/* (mutex, the outbox's header, its log of broadcasts) */
static PyObject *
invalidator_new(PyTypeObject *type, PyObject *arguments, PyObject *names)
{
    static char *known[] = {"", "", "", NULL};
    module_state *state = PyType_GetModuleState(type);
    invalidator *self = (invalidator *)type->tp_alloc(type, 0);
    PyObject *lock = NULL;
    if (!self)
        return NULL;
    int is_valid = PyArg_ParseTupleAndKeywords(arguments, names, "O!w*w*:Invalidator", known,
                                               state->mutex, &lock, &self->header, &self->log);
    if (is_valid && (self->header.len < OUTBOX_HEADER_BYTES || self->log.len < PAGE ||
                     ((size_t)self->header.buf | (size_t)self->log.buf) % UNIT)) {
        PyErr_SetString(PyExc_ValueError, "no outbox could lie in this memory");
        is_valid = 0;
    }
    if (!is_valid) {
        Py_DECREF(self);
        return NULL;
    }
    self->mutex = (mutex *)Py_NewRef(lock);
    self->capacity = (uint64_t)self->log.len - OUTBOX_RING_AT;
    return (PyObject *)self;
}

static void
invalidator_dealloc(invalidator *self)
{
    PyTypeObject *type = Py_TYPE(self);
    Py_XDECREF(self->mutex);
    PyBuffer_Release(&self->header);
    PyBuffer_Release(&self->log);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyMethodDef invalidator_methods[] = {
    {"apply", FAST(invalidator_call), METH_FASTCALL, "Apply and log a record at once."},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot invalidator_slots[] = {
    {Py_tp_doc, "Applies and logs tag invalidations and clears."},
    {Py_tp_new, invalidator_new},
    {Py_tp_dealloc, invalidator_dealloc},
    {Py_tp_methods, invalidator_methods},
    {0, NULL},
};

static PyType_Spec invalidator_spec = {
    .name = "meshcache.native._native.Invalidator",
    .basicsize = sizeof(invalidator),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = invalidator_slots,
};

#endif
