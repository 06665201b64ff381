/* One segment of a host's store: what store/segment.py does, each write in one call. */
#ifndef MESHCACHE_SEGMENT_H
#define MESHCACHE_SEGMENT_H

#include <Python.h>
#include <fcntl.h>
#include <math.h>
#include <stddef.h>
#include <structmember.h>
#include <time.h>

#include "coherence.h"
#include "eviction.h"
#include "labels.h"
#include "leases.h"

enum { NOTHING = 0, BUSY = 1, AWAY = 2, CHANGED = 3, TOO_LATE = 5, VERSION = 1 << 16 };
#define ANY UINT64_MAX
#define PARCEL_SECONDS 1.0
#define TRANSIT_NS 3000000000ULL
#define HISTORY_PENDING (1ULL << 63)
#define HISTORY_STEP (1ULL << 40)

typedef struct {
    PyObject_HEAD
    Py_buffer shared, memory, tables;
    coherence coherence;
    entries entries;
    leases leases;
    PyTypeObject *entry, *lease;
    PyObject *wake;
    Py_ssize_t torn;
    int number;  /* Of the byte that is locked. */
    int busy;    /* Whether a thread of this process is in here. */
    int abandoned;
    unsigned long holder;  /* The thread that has the lock from `enter`, or 0. */
    uint64_t max_reserved; /* See reservation.h. */
    uint64_t gauge, gauged, sharers;
} segment;

static inline uint64_t
segment_number(uint64_t hashed, uint64_t segments)
{
    return (hashed >> PARTITION_SHIFT) * segments / PARTITIONS;
}

/* The segment of a hash, from the tuple of all segments. */
static inline segment *
segment_of(PyObject *segments, uint64_t hashed)
{
    uint64_t count = (uint64_t)PyTuple_GET_SIZE(segments);
    return (segment *)PyTuple_GET_ITEM(segments, segment_number(hashed, count));
}

/* --- the lock ------------------------------------------------------------------- */

static int
segment_lock(const segment *self, short type)
{
    struct flock lock = {
        .l_type = type, .l_whence = SEEK_SET, .l_start = self->number, .l_len = 1};
    return self->leases.fd < 0 ? 0 : fcntl(self->leases.fd, F_SETLK, &lock);
}

static void
segment_unlock(segment *self)
{
    segment_lock(self, F_UNLCK);
    __atomic_store_n(&self->busy, 0, __ATOMIC_RELEASE);
}

static int
segment_enter(segment *self)
{
    if (__atomic_exchange_n(&self->busy, 1, __ATOMIC_ACQUIRE))
        return 0;
    if (segment_lock(self, F_WRLCK) < 0) {
        __atomic_store_n(&self->busy, 0, __ATOMIC_RELEASE);
        return 0;
    }
    if (__atomic_load_n(&self->abandoned, __ATOMIC_SEQ_CST)
        || self->entries.words[WORD_MOVED]) {
        segment_unlock(self);
        return 0;
    }
    store(self->entries.words + WORD_TURNS, self->entries.words[WORD_TURNS] + 1);
    self->entries.worked = 0;
    if (self->entries.words[WORD_USED_SETS] & MOVING)
        finish_move(&self->entries);
    if (self->entries.words[WORD_RELOCATING])
        store(self->entries.words + WORD_RELOCATING, 0);
    return 1;
}

/* Free the lock, and wake those who waited for what was done under it. */
static int
segment_leave(segment *self)
{
    woken ended[WOKEN_MAX];
    int count = self->leases.ended;
    if (count)
        memcpy(ended, self->leases.woken, sizeof ended);
    self->leases.ended = 0;
    segment_unlock(self);
    for (int each = 0; each < count; each++) {
        PyObject *ports = PyTuple_New(ended[each].ports);
        for (int at = 0; ports && at < ended[each].ports; at++) {
            PyObject *port = PyLong_FromLong(ended[each].port[at]);
            if (!port)
                Py_CLEAR(ports);
            else
                PyTuple_SET_ITEM(ports, at, port);
        }
        PyObject *done = ports ? PyObject_CallFunction(
                                     self->wake, "LOO", (long long)ended[each].row,
                                     ended[each].threads ? Py_True : Py_False, ports)
                               : NULL;
        Py_XDECREF(ports);
        if (!done)
            return -1;
        Py_DECREF(done);
    }
    return 0;
}

static PyObject *
segment_left(segment *self, uint64_t code)
{
    return segment_leave(self) < 0 ? NULL : PyLong_FromUnsignedLongLong(code);
}

/* --- versions ------------------------------------------------------------------- */

static uint64_t
segment_stamp(segment *self, uint64_t partition, uint64_t wall)
{
    entries *of = &self->entries;
    uint64_t newest = version_at(wall), limit = MAX_VERSION;
    uint64_t last = of->words[WORD_STAMPED];
    if (last >= limit)
        entries_restart(of);
    else if (last >= newest)
        newest = last + 1;
    uint64_t least[] = {load(of->shared + SHARED_VOID),
                        of->floors[partition] | ARRIVING};
    for (int each = 0; each < 2; each++)
        if (newest < least[each] && least[each] < limit)
            newest = least[each];
    store(of->words + WORD_STAMPED, newest);
    return newest;
}

/* Invalidate a key in the near caches; see store/history.py. */
static void
segment_publish(segment *self, uint64_t hashed, uint64_t generation)
{
    uint64_t partition = hashed >> PARTITION_SHIFT, *word = self->entries.histories + partition;
    uint64_t count = (*word + HISTORY_STEP) & (HISTORY_PENDING - HISTORY_STEP);
    uint64_t history = count | (*word << 8 & (HISTORY_STEP - 1)) | (hashed >> 24 & 0xFF);
    store(word, history | HISTORY_PENDING);
    store(self->entries.generations + partition, generation);
    store(word, history);
}

/* Whether nothing has invalidated a value whose load began at BORN. */
static int
segment_accepts(const segment *self, const request *of, uint64_t born, uint64_t floor)
{
    const entries *in = &self->entries;
    return born >= floor && !covers_key(in, born, of->key, of->length) &&
           !covers_tags(in, born, of->value, of->valued, SHARED_FORGOTTEN);
}

static request
tombstone_of(const request *of)
{
    request made = *of;
    made.value = (const uint8_t *)"";
    made.valued = 0;
    made.parts = NULL;
    made.expires = 0.0;
    return made;
}

/* --- arguments ------------------------------------------------------------------ */

static int
as_word(PyObject *from, uint64_t *to)
{
    _Static_assert(sizeof(unsigned long) == 8, "a word is a long");
    *to = PyLong_AsUnsignedLong(from); /* That for long long goes byte by byte. */
    return *to != (uint64_t)-1 || !PyErr_Occurred();
}

static int
as_time(PyObject *from, double *to)
{
    *to = PyFloat_AsDouble(from);
    return *to != -1.0 || !PyErr_Occurred();
}

static int
as_bytes(PyObject *key, request *to)
{
    if (!PyBytes_CheckExact(key) || PyBytes_GET_SIZE(key) > 0xFFFF) {
        PyErr_SetString(PyExc_TypeError, "a key is bytes, at most 65535");
        return 0;
    }
    to->key = (const uint8_t *)PyBytes_AS_STRING(key);
    to->length = (size_t)PyBytes_GET_SIZE(key);
    return 1;
}

static int
as_key(PyObject *key, PyObject *hashed, request *to)
{
    return as_bytes(key, to) && as_word(hashed, &to->hashed);
}

static int
as_value(PyObject *value, request *to)
{
    to->value = NULL;
    to->valued = 0;
    to->parts = NULL;
    if (value == Py_None)
        return 1;
    if (!PyBytes_CheckExact(value) || (size_t)PyBytes_GET_SIZE(value) > UINT32_MAX) {
        PyErr_SetString(PyExc_TypeError, "a value is bytes, below 4 GiB, or None");
        return 0;
    }
    to->value = (const uint8_t *)PyBytes_AS_STRING(value);
    to->valued = (size_t)PyBytes_GET_SIZE(value);
    return 1;
}

/* As `as_value`, but a large value may come in parts; see `request`. */
static int
as_value_or_parts(PyObject *value, request *to)
{
    if (!PyTuple_CheckExact(value) || !PyTuple_GET_SIZE(value))
        return as_value(value, to);
    if (!as_value(PyTuple_GET_ITEM(value, 0), to))
        return 0;
    int valid = to->valued &&
                (to->value[0] != ENVELOPE ||
                 (to->valued >= ENVELOPE_HEAD &&
                  (!to->value[ENVELOPE_HEAD - 1] || count_tags(to->value, to->valued))));
    for (Py_ssize_t each = 1; valid && each < PyTuple_GET_SIZE(value); each++) {
        PyObject *part = PyTuple_GET_ITEM(value, each);
        Py_buffer view;
        valid = PyBytes_CheckExact(part) || PyMemoryView_Check(part);
        if (valid && PyObject_GetBuffer(part, &view, PyBUF_SIMPLE) < 0)
            return 0;
        if (valid) {
            to->valued += (size_t)view.len;
            valid = to->valued <= UINT32_MAX;
            PyBuffer_Release(&view);
        }
    }
    to->parts = value;
    if (!valid)
        PyErr_SetString(PyExc_TypeError, "the parts of a value are bytes and memoryviews, "
                                         "below 4 GiB, and the first has the envelope");
    return valid;
}

static int
has_count(Py_ssize_t count, Py_ssize_t least, Py_ssize_t most)
{
    if (least <= count && count <= most)
        return 1;
    PyErr_SetString(PyExc_TypeError, "as many arguments as store/segment.py takes");
    return 0;
}

/* A named tuple of three, which are this function's now; any of them may be NULL. */
static PyObject *
as_triple(PyTypeObject *type, PyObject *first, PyObject *second, PyObject *third)
{
    PyObject *made = first && second && third ? type->tp_alloc(type, 3) : NULL;
    PyObject *items[] = {first, second, third};
    for (int each = 0; each < 3; each++)
        if (made)
            PyTuple_SET_ITEM(made, each, items[each]);
        else
            Py_XDECREF(items[each]);
#if PY_VERSION_HEX >= 0x030E0000
    if (made)
        ((PyTupleObject *)made)->ob_hash = -1; /* tp_alloc leaves 0, which is a hash. */
#endif
    return made;
}

static PyObject *
as_entry(const segment *self, const found *from, PyObject *value)
{
    return as_triple(self->entry, value, PyLong_FromUnsignedLongLong(from->version),
                     PyFloat_FromDouble(from->expires));
}

/* --- operations ----------------------------------------------------------------- */

static enum look
segment_look(segment *self, const request *of, int leaving, found *to)
{
    for (int tries = 0; tries < 4; tries++) {
        enum look look = entries_look(&self->entries, of->key, of->length, of->hashed,
                                      of->now, leaving, to);
        if (look != LOOK_TORN)
            return look;
    }
    self->torn++;
    return LOOK_NONE;
}

static uint8_t *
place_bytes(found *to, size_t size)
{
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    Py_XSETREF(*(PyObject **)to->into, made);
    return made ? (uint8_t *)PyBytes_AS_STRING(made) : NULL;
}

/* Do the same for Python: VALUE is the bytes of what was found, else NULL. */
static enum look
segment_look_up(segment *self, const request *of, int leaving, found *to, PyObject **value)
{
    *value = NULL;
    to->place = place_bytes;
    to->into = value;
    enum look look = segment_look(self, of, leaving, to);
    if (look != LOOK_FOUND)
        Py_CLEAR(*value);
    if (look == LOOK_ERROR && !PyErr_Occurred())
        PyErr_NoMemory();
    return look;
}

static PyObject *
segment_find(segment *self, PyObject *const *given, Py_ssize_t count, int leaving)
{
    request of;
    found to;
    PyObject *value;
    if (!has_count(count, 3, 3) || !as_key(given[0], given[1], &of) ||
        !as_time(given[2], &of.now))
        return NULL;
    switch (segment_look_up(self, &of, leaving, &to, &value)) {
    case LOOK_FOUND:
        return as_entry(self, &to, value);
    case LOOK_ERROR:
        return NULL;
    default:
        Py_RETURN_NONE;
    }
}

/* (key, hashed, now) -> Entry | None */
static PyObject *
segment_get(PyObject *self, PyObject *const *given, Py_ssize_t count)
{
    return segment_find((segment *)self, given, count, 0);
}

static PyObject *
segment_get_left(PyObject *self, PyObject *const *given, Py_ssize_t count)
{
    return segment_find((segment *)self, given, count, 1);
}

/* Forget a key. Where another host keeps a copy, that one finds it in the rings: an entry
 * that has expired. */
static int
segment_remove(segment *self, const request *of, uint64_t version)
{
    entries *in = &self->entries;
    if (load(in->shared + SHARED_COPIER)) {
        request tombstone = tombstone_of(of);
        int code = entries_put(in, &tombstone, version, 0);
        if (code != TOO_LARGE)
            return code;
        store(in->words + WORD_UNLOGGED, in->words[WORD_UNLOGGED] + 1);
    }
    entries_remove(in, of->key, of->length, of->hashed);
    return 0;
}

/* A key's bits in its partition's filter of written keys. */
static uint64_t
written_bits(uint64_t hashed)
{
    return 1ULL << (hashed & 63) | 1ULL << (hashed >> 6 & 63) | 1ULL << (hashed >> 12 & 63);
}

static double
read_clock(void)
{
    struct timespec now;
#ifdef __APPLE__
    clock_gettime(CLOCK_MONOTONIC_RAW, &now);
#elif defined(CLOCK_BOOTTIME)
    clock_gettime(CLOCK_BOOTTIME, &now);
#else
    clock_gettime(CLOCK_MONOTONIC, &now);
#endif
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static uint64_t
segment_change(segment *self, const request *of, double deadline)
{
    entries *in = &self->entries;
    uint64_t partition = of->hashed >> PARTITION_SHIFT;
    uint64_t version = segment_stamp(self, partition, of->wall);
    /* If this process pauses after the check, a later write invalidates the version. */
    if (deadline < INFINITY && read_clock() > deadline)
        return TOO_LATE;
    int kept = of->value && of->expires > of->now;
    in->written[partition] |= written_bits(of->hashed);
    readers_record_write(&self->coherence, of->hashed, of->now);
    int code = kept ? entries_put(in, of, version, 0) : segment_remove(self, of, version);
    if (code)
        return (uint64_t)code;
    store(in->removed + partition, version);
    entries_remove_variants(in, of->key, of->length, of->hashed);
    int64_t row = leases_find(&self->leases, of->hashed);
    if (row >= 0) {
        if (kept)
            leases_end(&self->leases, row);
        else
            store(row_at(&self->leases, row) + ROW_KEY, 0);
    }
    segment_publish(self, of->hashed, version);
    return version;
}

/* (key, hashed, value, expires, now, wall_ns, expected=ANY, deadline=inf) -> version or code */
static PyObject *
segment_write(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    segment *self = (segment *)object;
    request of;
    uint64_t expected = ANY, code;
    double deadline = INFINITY;
    if (!has_count(count, 6, 8) || !as_key(given[0], given[1], &of) ||
        !as_value_or_parts(given[2], &of) || !as_time(given[3], &of.expires) ||
        !as_time(given[4], &of.now) || !as_word(given[5], &of.wall) ||
        (count > 6 && !as_word(given[6], &expected)) ||
        (count > 7 && !as_time(given[7], &deadline)))
        return NULL;
    if (!segment_enter(self))
        return PyLong_FromLong(BUSY);
    if (self->entries.floors[of.hashed >> PARTITION_SHIFT] >= LEAVING)
        code = AWAY;
    else if (expected != ANY && expected != entries_present(&self->entries, of.key,
                                                            of.length, of.hashed, of.now))
        code = CHANGED;
    else
        code = segment_change(self, &of, deadline);
    if (code >= VERSION && expected != ANY && of.value)
        entries_set_rank(&self->entries, &of, RANKS - 1);
    return segment_left(self, code);
}

/* What came of one of many writes. A removed value counts; what has an envelope is left
 * to be removed alone, as it takes decoding to know whether it is a value. */
enum { LEFT = 0, DONE = 1, REMOVED = 2 };

/* Writes that are done under one lock, while a host's other writers wait. */
enum { LOCKED_WRITES = 256 };

static int
segment_one_of_many(segment *self, const request *of, double deadline)
{
    entries *in = &self->entries;
    uint32_t offset = 0;
    uint64_t version;
    if (in->floors[of->hashed >> PARTITION_SHIFT] >= LEAVING)
        return LEFT;
    if (!of->value) {
        entries_find(in, of->key, of->length, of->hashed, &offset);
        if (offset && !entries_lives(in, offset, of->key, of->length, of->hashed, of->now,
                                     &version))
            offset = 0;
        if (offset && in->units[UNIT * (size_t)offset + FIXED + of->length] == ENVELOPE)
            return LEFT;
    }
    return segment_change(self, of, deadline) < VERSION ? LEFT : offset ? REMOVED : DONE;
}

/* (number, first, [key, ...], [value, ...], [expires, ...], outcomes, now, wall_ns,
 * deadline=inf) -> where it stopped */
static PyObject *
segment_write_many(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    segment *self = (segment *)object;
    request of;
    uint64_t number, first;
    double deadline = INFINITY;
    if (!has_count(count, 8, 9) || !as_word(given[0], &number) ||
        !as_word(given[1], &first) || !as_time(given[6], &of.now) ||
        !as_word(given[7], &of.wall) || (count > 8 && !as_time(given[8], &deadline)))
        return NULL;
    PyObject *keys = given[2], *values = given[3], *ends = given[4], *came = given[5];
    if (!PyList_CheckExact(keys) || !PyList_CheckExact(values) ||
        !PyList_CheckExact(ends) || !PyByteArray_CheckExact(came) ||
        PyList_GET_SIZE(values) != PyList_GET_SIZE(keys) ||
        PyList_GET_SIZE(ends) != PyList_GET_SIZE(keys) ||
        PyByteArray_GET_SIZE(came) != PyList_GET_SIZE(keys)) {
        PyErr_SetString(PyExc_TypeError, "many writes are lists, with a byte for each");
        return NULL;
    }
    Py_ssize_t at = (Py_ssize_t)first;
    int done = 0;
    /* Nothing in here calls Python, so the lists stay as they are. */
    for (; at < PyList_GET_SIZE(keys); at++) {
        if (!as_bytes(PyList_GET_ITEM(keys, at), &of) ||
            !as_value(PyList_GET_ITEM(values, at), &of) ||
            !PyFloat_CheckExact(PyList_GET_ITEM(ends, at))) {
            PyErr_Clear();
            continue; /* Written alone, it gets its error. */
        }
        of.hashed = key_hash(of.key, of.length);
        if (segment_number(of.hashed, self->entries.shared[SHARED_SEGMENTS]) != number)
            continue;
        if (!done && !segment_enter(self))
            return PyLong_FromUnsignedLongLong(first);
        if (done == LOCKED_WRITES || self->leases.ended == WOKEN_MAX ||
            self->entries.worked > BUDGET_MIN)
            break;
        done++;
        of.expires = PyFloat_AS_DOUBLE(PyList_GET_ITEM(ends, at));
        PyByteArray_AS_STRING(came)[at] = (char)segment_one_of_many(self, &of, deadline);
    }
    return done ? segment_left(self, (uint64_t)at) : PyLong_FromSsize_t(at);
}

static uint64_t
sum_of(const uint64_t *tags, Py_ssize_t tagged)
{
    uint64_t sum = 0;
    for (Py_ssize_t each = 0; each < tagged; each++)
        sum += tags[each];
    return sum;
}

/* Whether a load goes on, and nothing was invalidated since it began. */
static int
segment_stands(const segment *self, int64_t row, const request *of, uint64_t now,
               const uint64_t *tags, Py_ssize_t tagged)
{
    const uint64_t *words = row_at(&self->leases, row);
    const entries *in = &self->entries;
    uint64_t born = words[ROW_BORN];
    if (words[ROW_UNTIL] < now || born < in->floors[of->hashed >> PARTITION_SHIFT] ||
        covers_key(in, born, of->key, of->length))
        return 0;
    if (born < load(in->shared + SHARED_TAGGED)) {
        if (words[ROW_TAGS] != label_make(of->key, of->length, sum_of(tags, tagged)))
            return 0;
        for (Py_ssize_t each = 0; each < tagged; each++)
            if (covers_tag(in, born, tags[each], SHARED_FORGOTTEN))
                return 0;
    }
    return leases_alive(&self->leases, words[ROW_HOLDER]);
}

/* Grant the lease of a key, which is to lie in ROW; its token. */
static uint64_t
segment_begin(segment *self, int64_t row, const request *of, double until, uint64_t holder,
              uint64_t born, uint64_t tags)
{
    uint64_t *words = row_at(&self->leases, row), *last = self->entries.words + WORD_TOKENS;
    uint64_t token = *last % UINT32_MAX + 1;
    store(last, token);
    words[ROW_HOLDER] = holder;
    words[ROW_UNTIL] = (uint64_t)(until * 1e9);
    words[ROW_BORN] = born;
    words[ROW_TAGS] = label_make(of->key, of->length, tags);
    words[ROW_CALLER] = words[ROW_REQUEST] = 0;
    self->leases.prints[row] = lease_print_of(of->hashed);
    store(words + ROW_KEY, of->hashed ? of->hashed : 1);
    store(words + ROW_TOKEN, token);
    return token;
}

/* (key, hashed, now, wall_ns, until, holder, newer_than=0, tags=(), port=0)
 * -> Entry | Lease | code */
static PyObject *
segment_take(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    segment *self = (segment *)object;
    request of;
    found to;
    PyObject *value;
    double until;
    uint64_t holder, newer = 0, port = 0, tags[TAGS_MAX];
    Py_ssize_t tagged = 0;
    if (!has_count(count, 6, 9) || !as_key(given[0], given[1], &of) ||
        !as_time(given[2], &of.now) || !as_word(given[3], &of.wall) ||
        !as_time(given[4], &until) || !as_word(given[5], &holder) ||
        (count > 6 && !as_word(given[6], &newer)) ||
        (count > 8 && !as_word(given[8], &port)))
        return NULL;
    if (count > 7) {
        if (!PyTuple_Check(given[7])) {
            PyErr_SetString(PyExc_TypeError, "tags are a tuple");
            return NULL;
        }
        for (; tagged < PyTuple_GET_SIZE(given[7]) && tagged < TAGS_MAX; tagged++)
            if (!as_word(PyTuple_GET_ITEM(given[7], tagged), tags + tagged))
                return NULL;
    }
    if (!segment_enter(self))
        return PyLong_FromLong(BUSY);
    uint64_t partition = of.hashed >> PARTITION_SHIFT;
    if (self->entries.floors[partition] >= LEAVING)
        return segment_left(self, AWAY);
    enum look look = segment_look_up(self, &of, 0, &to, &value);
    if (look == LOOK_ERROR || (look == LOOK_FOUND && to.version > newer)) {
        segment_unlock(self); /* No lease has ended, so nobody is to be woken. */
        return value ? as_entry(self, &to, value) : NULL;
    }
    Py_XDECREF(value);
    leases *all = &self->leases;
    uint64_t now = (uint64_t)(of.now * 1e9), token, born = 0;
    int64_t row = leases_find(all, of.hashed);
    if (row >= 0 && segment_stands(self, row, &of, now, tags, tagged)) {
        leases_join(all, row, port);
        token = row_at(all, row)[ROW_TOKEN];
    }
    else {
        if (row >= 0) {
            if (segment_stands(self, row, &of, 0, tags, tagged))
                born = row_at(all, row)[ROW_BORN]; /* Only overdue: see Leases.successor. */
            uint64_t *words = row_at(all, row);
            if (is_waited_for(words) && words[ROW_UNTIL] >= now &&
                leases_alive(all, words[ROW_HOLDER]))
                store(words + ROW_KEY, 0); /* Its result may be new enough for its waiters. */
            else
                leases_end(all, row);
        }
        if (!born)
            born = segment_stamp(self, partition, of.wall);
        row = leases_free_row(all, of.hashed, now);
        token = row < 0 ? self->entries.generations[partition]
                        : segment_begin(self, row, &of, until, holder, born,
                                        sum_of(tags, tagged));
    }
    if (segment_leave(self) < 0)
        return NULL;
    return as_triple(self->lease, PyLong_FromLongLong(row),
                     PyLong_FromUnsignedLongLong(token), PyLong_FromUnsignedLongLong(born));
}

static uint64_t
segment_fill(segment *self, const request *of, uint64_t born)
{
    entries *in = &self->entries;
    uint64_t partition = of->hashed >> PARTITION_SHIFT;
    if (in->floors[partition] >= LEAVING)
        return AWAY;
    if (!segment_accepts(self, of, born, load(in->floors + partition)))
        return NOTHING;
    uint64_t before = entries_present(in, of->key, of->length, of->hashed, of->now);
    int error = of->valued > 1 && of->value[0] == ENVELOPE && of->value[1] == ERROR;
    if (before > born || (before && error))
        return NOTHING;
    readers_record_write(&self->coherence, of->hashed, of->now);
    int code = entries_put(in, of, born, 0);
    if (code)
        return (uint64_t)code;
    if (before)
        segment_publish(self, of->hashed, segment_stamp(self, partition, of->wall));
    return born;
}

static int
segment_leave_parcel(segment *self, const request *of, uint64_t token,
                     const uint8_t *parcel, size_t size)
{
    uint64_t partition = of->hashed >> PARTITION_SHIFT;
    uint8_t name[7] = {0,
                       (uint8_t)(token >> 24),
                       (uint8_t)(token >> 16),
                       (uint8_t)(token >> 8),
                       (uint8_t)token,
                       (uint8_t)(partition >> 8),
                       (uint8_t)partition};
    uint64_t version = segment_stamp(self, partition, of->wall);
    request left = {name, parcel, sizeof name, size, hash_of(name, sizeof name),
                    of->wall, of->now + PARCEL_SECONDS, of->now, NULL};
    int code = entries_put(&self->entries, &left, version, 0);
    if (code == TOO_LARGE) {
        left.value = (const uint8_t *)"?";
        left.valued = 1;
        code = entries_put(&self->entries, &left, version, 0);
    }
    return code;
}

/* (lease, key, hashed, value, expires, now, wall_ns, parcel) -> version or code */
static PyObject *
segment_finish(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    segment *self = (segment *)object;
    request of, left;
    uint64_t token, born, code = NOTHING;
    if (!has_count(count, 8, 8) || !as_key(given[1], given[2], &of) ||
        !as_value(given[3], &of) || !as_time(given[4], &of.expires) ||
        !as_time(given[5], &of.now) || !as_word(given[6], &of.wall) ||
        !as_value(given[7], &left))
        return NULL;
    if (!PyTuple_Check(given[0]) || PyTuple_GET_SIZE(given[0]) != 3) {
        PyErr_SetString(PyExc_TypeError, "a lease has a row, a token and a version");
        return NULL;
    }
    long long row = PyLong_AsLongLong(PyTuple_GET_ITEM(given[0], 0));
    if ((row == -1 && PyErr_Occurred()) ||
        !as_word(PyTuple_GET_ITEM(given[0], 1), &token) ||
        !as_word(PyTuple_GET_ITEM(given[0], 2), &born))
        return NULL;
    if (row < -1 || row >= ROWS) {
        PyErr_SetString(PyExc_ValueError, "no such row");
        return NULL;
    }
    if (!segment_enter(self))
        return PyLong_FromLong(BUSY);
    int is_beyond = row >= self->leases.count;
    const uint64_t *words = row < 0 || is_beyond ? NULL : row_at(&self->leases, row);
    int overdue = is_beyond || (words && words[ROW_TOKEN] != token);
    if (overdue) {
        row = leases_find(&self->leases, of.hashed);
        words = row < 0 ? NULL : row_at(&self->leases, row);
        if (!words || words[ROW_BORN] != born)
            return segment_left(self, NOTHING);
    }
    int wanted = words ? words[ROW_KEY] == (of.hashed ? of.hashed : 1)
                       : self->entries.generations[of.hashed >> PARTITION_SHIFT] == token;
    if (of.value && of.expires > of.now && wanted) {
        code = segment_fill(self, &of, born);
        if (RESERVE <= code && code < VERSION)
            return segment_left(self, code);
    }
    if (words && (code >= VERSION || !overdue)) {
        if (code < VERSION && is_waited_for(words) && left.value &&
            (!of.value || segment_accepts(self, &of, born, 0))) {
            int put = segment_leave_parcel(self, &of, token, left.value, left.valued);
            if (put >= RESERVE)
                return segment_left(self, (uint64_t)put);
        }
        leases_end(&self->leases, row);
    }
    return segment_left(self, code);
}

/* --- between hosts -------------------------------------------------------------- */

static uint64_t
segment_merged(segment *self, const request *of, uint64_t version, int origin,
               uint64_t read_at)
{
    entries *in = &self->entries;
    uint64_t partition = of->hashed >> PARTITION_SHIFT, there = 0;
    uint64_t floor = load(in->floors + partition);
    uint32_t offset;
    int copied = floor >= LEAVING;
    if (floor == UINT64_MAX)
        return AWAY;
    if (copied && origin != FROM_SNAPSHOT)
        entries_remove_variants(in, of->key, of->length, of->hashed);
    entries_find(in, of->key, of->length, of->hashed, &offset);
    if (offset)
        memcpy(&there, in->units + UNIT * (size_t)offset + STAMP_AT, 8);
    uint64_t least = there;
    if (there)
        least = there - 1;
    else if (floor < LEAVING && !(written_bits(of->hashed) & ~load(in->written + partition)))
        least = load(in->removed + partition);
    if (version <= least || version >= MAX_VERSION)
        return NOTHING;
    uint64_t sent = of->wall > TRANSIT_NS ? version_at(of->wall - TRANSIT_NS) : 0;
    int live = of->expires > of->now &&
               entries_counts(in, version, of->key, of->length, floor & ~FLAGS, of->value,
                              of->valued) &&
               !covers_arrival(in, version, version > sent ? version : sent, of->key,
                               of->length) &&
               !covers_tags(in, version > sent ? version : sent, of->value, of->valued,
                            SHARED_FORGOTTEN);
    if (!live && !copied)
        return NOTHING;
    if (copied && version == there &&
        live == (entries_present(in, of->key, of->length, of->hashed, of->now) != 0))
        return NOTHING;
    if (live && !there && (floor & FLAGS) == (LEAVING | BACKUP) &&
        load(in->removed + partition) > (version > read_at ? version : read_at))
        return TOO_LATE;
    request tombstone = tombstone_of(of);
    int code = entries_put(in, live ? of : &tombstone, version, origin);
    if (code)
        return (uint64_t)code;
    if (self->entries.words[WORD_STAMPED] < version)
        store(self->entries.words + WORD_STAMPED, version);
    if (!copied && offset)
        segment_publish(self, of->hashed, segment_stamp(self, partition, of->wall));
    return version;
}

/* (key, hashed, value, version, expires, now, wall_ns) -> version or code */
static PyObject *
segment_merge(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    segment *self = (segment *)object;
    request of;
    uint64_t version;
    if (!has_count(count, 7, 7) || !as_key(given[0], given[1], &of) ||
        !as_value(given[2], &of) || !as_word(given[3], &version) ||
        !as_time(given[4], &of.expires) || !as_time(given[5], &of.now) ||
        !as_word(given[6], &of.wall))
        return NULL;
    if (!of.value) {
        PyErr_SetString(PyExc_TypeError, "what is merged has a value");
        return NULL;
    }
    if (!segment_enter(self))
        return PyLong_FromLong(BUSY);
    return segment_left(self, segment_merged(self, &of, version, FROM_PEER, 0));
}

/* Defined in mirror.h and ranks.h. */
static PyObject *segment_mirror(PyObject *object, PyObject *arguments);
static PyObject *segment_rank_slots(PyObject *object, PyObject *given);

/* Defined in blocks.h. */
static PyObject *segment_read_snapshot(PyObject *object, PyObject *arguments);
static PyObject *segment_read_log(PyObject *object, PyObject *arguments);
static PyObject *segment_apply_block(PyObject *object, PyObject *arguments);

/* (slot) -> the slot to continue at */
static PyObject *
segment_sweep(PyObject *object, PyObject *given)
{
    segment *self = (segment *)object;
    uint64_t slot;
    if (!as_word(given, &slot))
        return NULL;
    if (!segment_enter(self))
        return PyLong_FromUnsignedLongLong(slot);
    return segment_left(self, scan_sweep(&self->entries, slot));
}

/* (now) -> the number of dead entries found */
static PyObject *
segment_survey(PyObject *object, PyObject *given)
{
    segment *self = (segment *)object;
    double now;
    if (!as_time(given, &now))
        return NULL;
    if (!segment_enter(self))
        return PyLong_FromLong(0);
    return segment_left(self, scan_survey(&self->entries, now));
}

/* () -> NOTHING or BUSY */
static PyObject *
segment_scrub(PyObject *object, PyObject *ignored)
{
    segment *self = (segment *)object;
    if (!segment_enter(self))
        return PyLong_FromLong(BUSY);
    scan_scrub(&self->entries);
    return segment_left(self, NOTHING);
}

static PyObject *
segment_take_lock(PyObject *self, PyObject *ignored)
{
    if (!segment_enter((segment *)self))
        Py_RETURN_FALSE;
    ((segment *)self)->holder = PyThread_get_thread_ident();
    Py_RETURN_TRUE;
}

static PyObject *
segment_free_lock(PyObject *self, PyObject *ignored)
{
    if (((segment *)self)->holder != PyThread_get_thread_ident())
        Py_RETURN_NONE;
    ((segment *)self)->holder = 0;
    if (segment_leave((segment *)self) < 0)
        return NULL;
    Py_RETURN_NONE;
}

static PyObject *
segment_abandon(PyObject *object, PyObject *ignored)
{
    segment *self = (segment *)object;
    __atomic_store_n(&self->abandoned, 1, __ATOMIC_SEQ_CST);
    self->leases.fd = -1;
    Py_RETURN_NONE;
}

/* --- the type ------------------------------------------------------------------- */

static int
segment_lay_out(segment *self)
{
    entries *of = &self->entries;
    of->memory = self->memory.buf;
    of->total = (size_t)self->memory.len;
    if (self->shared.len < KNOWN_BYTES || self->shared.len % UNIT || of->total < PAGE ||
        ((size_t)of->memory | (size_t)self->shared.buf) % UNIT)
        return 0;
    of->words = (uint64_t *)of->memory;
    of->sets = of->words[WORD_SETS];
    of->small_bytes = of->words[WORD_SMALL];
    of->main_bytes = of->words[WORD_MAIN];
    if (!of->sets || of->sets > of->total / WAYS || of->small_bytes % UNIT ||
        of->main_bytes % UNIT || of->small_bytes > of->total ||
        of->main_bytes > of->total || !of->small_bytes || !of->main_bytes)
        return 0;
    uint64_t levels = of->words[WORD_LEVELS];
    if (levels > 16 || of->sets % (1ULL << levels) || index_end(of->sets) >= of->small_bytes)
        return 0;
    uint64_t rows = of->words[WORD_LEASE_ROWS];
    if (!rows || rows > ROWS || rows % LEASE_WAYS)
        return 0;
    size_t prints_at = ROWS_AT + 8 * ROW_WORDS * rows, tagged_at = prints_at + rows;
    of->least_sets = of->sets >> levels;
    of->group_mask = (1ULL << levels) - 1;
    of->slots = of->sets * WAYS;
    of->account_rows = smaller(ACCOUNTS_MIN + of->sets / SETS_PER_ACCOUNT, ACCOUNTS_MAX);
    size_t accounts_at = (tagged_at + of->slots / 8 + UNIT - 1) & ~(size_t)(UNIT - 1);
    size_t accounts_end = accounts_at + 8 * ACCOUNT_WORDS * of->account_rows;
    size_t logs_at = ((accounts_end + UNIT + SET_BYTES - 1) & ~(size_t)(SET_BYTES - 1)) - UNIT;
    if (logs_at + of->small_bytes + of->main_bytes != of->total)
        return 0;
    of->index = (index_slot *)(of->memory + logs_at + UNIT);
    of->units = of->memory + logs_at - UNIT;
    of->end = (of->total - logs_at + UNIT) / UNIT - FIXED / UNIT;
    of->tagged = of->memory + tagged_at;
    of->accounts = (uint64_t *)(of->memory + accounts_at);
    uint8_t *shared = self->shared.buf;
    of->shared = (uint64_t *)shared;
    of->generations = (uint64_t *)(shared + GENERATIONS_AT);
    of->floors = (uint64_t *)(shared + FLOORS_AT);
    of->removed = (uint64_t *)(shared + REMOVED_AT);
    of->marks = (uint64_t *)(shared + MARKS_AT);
    of->histories = (uint64_t *)(shared + HISTORIES_AT);
    of->written = (uint64_t *)(shared + WRITTEN_AT);
    of->tag_rows = of->shared[SHARED_TAG_ROWS];
    of->tag_slots = of->shared[SHARED_TAG_SLOTS];
    size_t spare = (size_t)(self->shared.len - KNOWN_BYTES) / 8;
    if (of->tag_rows > spare / 4 || !of->tag_slots || of->tag_slots > spare - 4 * of->tag_rows)
        return 0;
    of->recent = (uint64_t *)(shared + self->shared.len) - 4 * of->tag_rows;
    of->tags = of->recent - of->tag_slots;
    self->leases.rows = (uint64_t *)(of->memory + ROWS_AT);
    self->leases.prints = of->memory + prints_at;
    self->leases.count = (int64_t)rows;
    self->leases.processes = (const uint64_t *)(shared + PROCESSES_AT);
    return 1;
}

static PyObject *
segment_new(PyTypeObject *type, PyObject *arguments, PyObject *names)
{
    static char *known[] = {"shared", "memory", "number", "fd",   "me",
                            "wake",   "entry",  "lease",  "coherence",
                            "stamp",  NULL};
    Py_buffer shared, memory, tables;
    unsigned int stamp;
    int number, fd;
    unsigned long long me;
    PyObject *wake, *entry, *lease;
    if (!PyArg_ParseTupleAndKeywords(arguments, names, "w*w*$iiKOO!O!w*I:Segment", known,
                                     &shared, &memory, &number, &fd, &me, &wake,
                                     &PyType_Type, &entry, &PyType_Type, &lease,
                                     &tables, &stamp))
        return NULL;
    segment *self = (segment *)type->tp_alloc(type, 0);
    if (!self) {
        PyBuffer_Release(&shared);
        PyBuffer_Release(&memory);
        PyBuffer_Release(&tables);
        return NULL;
    }
    self->shared = shared;
    self->memory = memory;
    self->tables = tables;
    self->coherence.stamp_number = stamp;
    self->number = number;
    self->leases.fd = fd;
    self->leases.me = me;
    self->wake = Py_NewRef(wake);
    self->entry = (PyTypeObject *)Py_NewRef(entry);
    self->lease = (PyTypeObject *)Py_NewRef(lease);
    if (!PyType_IsSubtype(self->entry, &PyTuple_Type) ||
        !PyType_IsSubtype(self->lease, &PyTuple_Type) || !segment_lay_out(self)) {
        PyErr_SetString(PyExc_ValueError, "no segment could lie in this memory");
        Py_CLEAR(self);
    }
    else if (tables.len >= COHERENCE_BYTES && !((size_t)tables.buf % UNIT))
        coherence_lay_out(&self->coherence, tables.buf, self->entries.shared);
    return (PyObject *)self;
}

static int
segment_traverse(segment *self, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(self));
    Py_VISIT(self->shared.obj);
    Py_VISIT(self->memory.obj);
    Py_VISIT(self->tables.obj);
    Py_VISIT(self->wake);
    Py_VISIT(self->entry);
    Py_VISIT(self->lease);
    return 0;
}

static void
segment_dealloc(segment *self)
{
    PyTypeObject *type = Py_TYPE(self);
    PyObject_GC_UnTrack(self);
    Py_CLEAR(self->wake);
    Py_CLEAR(self->entry);
    Py_CLEAR(self->lease);
    PyBuffer_Release(&self->shared);
    PyBuffer_Release(&self->memory);
    PyBuffer_Release(&self->tables);
    type->tp_free(self);
    Py_DECREF(type);
}

#define FAST(function) ((PyCFunction)(void (*)(void))(function))

static PyMethodDef segment_methods[] = {
    {"get", FAST(segment_get), METH_FASTCALL, "Return the living entry of a key."},
    {"get_left", FAST(segment_get_left), METH_FASTCALL, "Return what is leaving, too."},
    {"merge", FAST(segment_merge), METH_FASTCALL, "Store what another host had."},
    {"read_snapshot", segment_read_snapshot, METH_VARARGS, "Return a block of entries."},
    {"read_log", segment_read_log, METH_VARARGS, "Return a block of recent writes."},
    {"apply_block", segment_apply_block, METH_VARARGS, "Merge the records of a block."},
    {"rank_slots", segment_rank_slots, METH_O, "Return what each entry is worth."},
    {"mirror", segment_mirror, METH_VARARGS, "Copy entries from another segment."},
    {"sweep", segment_sweep, METH_O, "Remove some entries of closed partitions."},
    {"survey", segment_survey, METH_O, "Sample the index for dead entries."},
    {"scrub", segment_scrub, METH_NOARGS, "Apply tag invalidations to some entries."},
    {"write", FAST(segment_write), METH_FASTCALL, "Store or remove a key."},
    {"write_many", FAST(segment_write_many), METH_FASTCALL, "Store or remove keys."},
    {"take", FAST(segment_take), METH_FASTCALL, "Return an entry, or a lease."},
    {"finish", FAST(segment_finish), METH_FASTCALL, "End a lease."},
    {"enter", segment_take_lock, METH_NOARGS, "Take the lock, if it is free."},
    {"leave", segment_free_lock, METH_NOARGS, "Free the lock."},
    {"abandon", segment_abandon, METH_NOARGS, "Let nobody take the lock any more."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef segment_members[] = {
    {"torn", T_PYSSIZET, offsetof(segment, torn), READONLY, NULL},
    {"max_reserved", T_ULONGLONG, offsetof(segment, max_reserved), 0, NULL},
    {"gauge", T_ULONGLONG, offsetof(segment, gauge), 0, NULL},
    {"gauged", T_ULONGLONG, offsetof(segment, gauged), 0, NULL},
    {"sharers", T_ULONGLONG, offsetof(segment, sharers), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyObject *
segment_has_moved(PyObject *self, void *ignored)
{
    (void)ignored;
    return PyBool_FromLong(load(((segment *)self)->entries.words + WORD_MOVED) != 0);
}

static PyGetSetDef segment_values[] = {
    {"moved", segment_has_moved, NULL, "Whether a resize has replaced it.", NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyType_Slot segment_slots[] = {
    {Py_tp_doc, "One segment of a host's store, as store/segment.py has it."},
    {Py_tp_new, segment_new},
    {Py_tp_traverse, segment_traverse},
    {Py_tp_dealloc, segment_dealloc},
    {Py_tp_members, segment_members},
    {Py_tp_getset, segment_values},
    {Py_tp_methods, segment_methods},
    {0, NULL},
};

static PyType_Spec segment_spec = {
    .name = "meshcache.native._native.Segment",
    .basicsize = sizeof(segment),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = segment_slots,
};

#endif
