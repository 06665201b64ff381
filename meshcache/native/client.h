/* The compiled client: what a caller needs to know of its node, and its use of copies.
 * runtime/client.py creates it, and calls.h has its requests.
 *
 * A function that returns an int returns 0 on an error, unless it says otherwise. */
#ifndef MESHCACHE_CLIENT_H
#define MESHCACHE_CLIENT_H

#include <Python.h>

#include "copies.h"
#include "fast.h"
#include "objects.h"
#include "requests.h"

enum { SHARED_OPENED = 4, MAX_CLIENT_KEY = 1024 };

/* The constructor's arguments; runtime/client.py says what they are. */
#define CLIENT_OBJECTS(X)                                                              \
    X(router) X(upstreams) X(dropped) X(counters) X(abandoned) X(note_read)            \
    X(make_stamp) X(allocate) X(add_tags) X(is_closed) X(open_scores) X(draw_number)   \
    X(namespace) X(system_clock) X(host_tier) X(peer_tier) X(statuses) X(peer_request) \
    X(read_result) X(write_result) X(executed_write) X(holders) X(stale_copies)        \
    X(store) X(notify_watchers)
#define CLIENT_BUFFERS(X)                                                              \
    X(shared) X(floors) X(tag_slots) X(tables) X(copies) X(copies_header) X(outbox)  \
    X(cleared_slots)

#define CLIENT_OBJECT_FIELD(name) PyObject *name;
#define CLIENT_BUFFER_FIELD(name) Py_buffer name;

typedef struct {
    PyObject_HEAD
    CLIENT_OBJECTS(CLIENT_OBJECT_FIELD)
    CLIENT_BUFFERS(CLIENT_BUFFER_FIELD)
    PyObject *scores; /* A memoryview, from the first remote read on. */
    const module_state *state;
    coherence coherence;
    copy_ring ring;
    uint64_t max_key_bytes, max_value_bytes, max_batch_keys, max_batch_bytes;
    double clock_rate;
} client;

static inline uint64_t
client_word(const client *self, int number)
{
    return load((const uint64_t *)self->shared.buf + number);
}

static inline uint64_t
client_stamp(const client *self, uint64_t hashed)
{
    return load(self->coherence.stamps + (hashed >> BUCKET_SHIFT));
}

static inline int
client_is_member(const client *self)
{
    return load(self->coherence.header + COHERENCE_IS_MEMBER) != 0;
}

/* Whether the outbox has an invalidation that may cover a value. */
static inline int
client_has_pending(const client *self)
{
    return load(self->outbox.buf) != 0;
}

static inline int
client_is_trusted(const client *self, double now)
{
    uint64_t until = client_word(self, SHARED_TRUSTED_UNTIL);
    return !until || now < (double)until / 1000;
}

static int
client_read_clock(const client *self, double *now)
{
    PyObject *clock = PyObject_GetItem(self->namespace, NAME(self->state, monotonic));
    int is_read = clock && clock_get(clock, self->system_clock, now);
    Py_XDECREF(clock);
    return is_read;
}

/* Add MORE to the engine's counter of that NAME. */
static int
client_count(const client *self, PyObject *name, uint64_t more)
{
    uint64_t count = 0;
    if (!more)
        return 1;
    if (!take_word(PyObject_GetAttr(self->counters, name), &count))
        return 0;
    PyObject *sum = PyLong_FromUnsignedLong(count + more);
    int is_set = sum && !PyObject_SetAttr(self->counters, name, sum);
    Py_XDECREF(sum);
    return is_set;
}

/* Return the table of scores, which is opened at its first use; NULL on an error. */
static uint32_t *
client_scores(client *self)
{
    PyObject *view = __atomic_load_n(&self->scores, __ATOMIC_ACQUIRE);
    if (!view) {
        PyObject *opened = PyObject_CallNoArgs(self->open_scores);
        if (!opened)
            return NULL;
        if (!PyMemoryView_Check(opened) ||
            (size_t)PyMemoryView_GET_BUFFER(opened)->len != sizeof(uint32_t) * (SCORE_SLOTS + 1)) {
            Py_DECREF(opened);
            PyErr_SetString(PyExc_TypeError, "the table of scores has another layout");
            return NULL;
        }
        if (__atomic_compare_exchange_n(&self->scores, &view, opened, 0, __ATOMIC_ACQ_REL,
                                        __ATOMIC_ACQUIRE))
            view = opened;
        else
            Py_DECREF(opened);
    }
    return PyMemoryView_GET_BUFFER(view)->buf;
}

/* --- copies --------------------------------------------------------------------------- */

/* A value with what a `ReadResult` and its `NearStamp` need. */
typedef struct {
    PyObject *value; /* Borrowed. */
    uint64_t hashed, stamp, moves;
    copy_body body;
    double until; /* When a near entry must end; 0 if there may be none. */
} client_value;

/* Return the `ReadResult` for a value. */
static PyObject *
client_make_result(const client *self, const client_value *of, PyObject *tier)
{
    PyObject *stamp =
        of->until == 0
            ? Py_NewRef(Py_None)
            : PyObject_CallFunction(self->make_stamp, "kkkdIk", (unsigned long)of->hashed,
                                    (unsigned long)of->stamp, (unsigned long)of->moves, of->until,
                                    (unsigned int)of->body.row, (unsigned long)of->body.token);
    if (!stamp)
        return NULL;
    PyObject *fields[] = {Py_NewRef(of->value), PyFloat_FromDouble(of->body.expires),
                          PyLong_FromUnsignedLong(of->body.version), Py_NewRef(tier), stamp};
    return record_create(self->read_result, fields, 5);
}

/* Compute the stamp of a value together with its tags. */
static int
client_add_tags(const client *self, const client_value *of, uint64_t *total)
{
    uint64_t mask = (uint64_t)self->tag_slots.len / 8 - 1;
    *total = of->stamp;
    return copy_add_tags(self->tag_slots.buf, mask, PyBytes_AS_STRING(of->value),
                         (size_t)PyBytes_GET_SIZE(of->value), total) ||
           take_word(PyObject_CallFunction(self->add_tags, "kO", (unsigned long)of->stamp,
                                           of->value),
                     total);
}

/* Append a record to the ring, if there is memory for it. */
static int
client_append(const client *self, const copy_record *record)
{
    const copy_ring *ring = &self->ring;
    uint64_t size = (COPY_HEAD + record->size + record->length + COPY_SEAL + 7) & ~7ULL;
    uint64_t at = copy_ring_allocate(ring, size);
    if (!at) {
        PyObject *place = PyObject_CallFunction(self->allocate, "k", (unsigned long)size);
        if (place == Py_None)
            Py_DECREF(place);
        else if (!take_word(place, &at))
            return 0;
    }
    uint64_t room = copy_ring_room(ring);
    if (at >= ring->start && !(at % 8) && at <= room && size <= room - at)
        copy_ring_write(ring, at, record);
    return 1;
}

/* Keep a copy of KEY, as `Copies.put`. */
static int
client_put_copy(const client *self, PyObject *key, const client_value *of)
{
    copy_body fields = of->body;
    size_t length = (size_t)PyBytes_GET_SIZE(of->value), size = (size_t)PyBytes_GET_SIZE(key);
    if (!client_add_tags(self, of, &fields.stamp))
        return 0;
    if (length * COPY_LARGEST_SHARE >= self->ring.end - self->ring.start)
        return 1;
    char body[sizeof fields + MAX_CLIENT_KEY];
    fields.length = (uint32_t)length;
    memcpy(body, &fields, sizeof fields);
    memcpy(body + sizeof fields, PyBytes_AS_STRING(key), size);
    copy_record record = {of->hashed, body, PyBytes_AS_STRING(of->value), sizeof fields + size,
                          length, 0, 0};
    record.checksum = copy_checksum(&record);
    uint64_t seal = copy_make_seal(&record, of->stamp, fields.stamp, self->cleared_slots.buf);
    if (client_word(self, SHARED_TAG_MOVES) == of->moves && !(of->moves & 1))
        record.seal = seal;
    else if (fields.stamp != of->stamp)
        return 1;
    return client_stamp(self, of->hashed) != of->stamp || client_append(self, &record);
}

/* Whether the lease and the stamp of a whole record hold; -1 on an error. Sets `until`. */
static int
client_check_copy(const client *self, const copy_record *record, client_value *of, double now)
{
    uint64_t total = 0;
    if (of->body.row > (HOST_ROWS - 1) * HOST_WORDS)
        return 0;
    const uint64_t *row = self->coherence.hosts + of->body.row;
    of->until = lease_read_end(row, of->body.token);
    if (of->until <= now)
        return 0;
    if (!client_add_tags(self, of, &total))
        return -1;
    if (total != of->body.stamp &&
        ((uint32_t)of->stamp != make_clear_number(self->shared.buf) ||
         record->seal != copy_make_seal(record, of->stamp, total, self->cleared_slots.buf)))
        return 0;
    if (of->until - RENEW_AHEAD_SECONDS <= now)
        return lease_is_renewing(row);
    of->until -= RENEW_AHEAD_SECONDS;
    return 1;
}

/* Read the record AT an offset, as `Copies._read`. Return 1 and a new reference in
 * `to->value` if it is a valid copy of KEY, 0 if it is not, and -1 on an error. */
static int
client_read_record(const client *self, uint64_t at, PyObject *key, double now, client_value *to)
{
    const copy_ring *ring = &self->ring;
    size_t size = (size_t)PyBytes_GET_SIZE(key);
    uint64_t room = copy_ring_room(ring), value_at = at + COPY_FIXED + size;
    char body[sizeof(copy_body) + MAX_CLIENT_KEY];
    if (value_at > room)
        return 0;
    memcpy(body, ring->memory + at + COPY_HEAD, sizeof(copy_body) + size);
    memcpy(&to->body, body, sizeof(copy_body));
    if (to->body.expires <= now || to->body.length > room - value_at ||
        memcmp(body + sizeof(copy_body), PyBytes_AS_STRING(key), size) != 0)
        return 0;
    to->stamp = client_stamp(self, to->hashed);
    to->moves = client_word(self, SHARED_TAG_MOVES);
    int is_plain = !to->body.length || (uint8_t)ring->memory[value_at] != ENVELOPE;
    if (is_plain && (to->body.stamp ^ to->stamp) >> 32)
        return 0;
    to->value = PyBytes_FromStringAndSize(ring->memory + value_at, to->body.length);
    if (!to->value)
        return -1;
    copy_record record = {to->hashed, body, PyBytes_AS_STRING(to->value),
                          sizeof(copy_body) + size, to->body.length, 0, 0};
    record.checksum = copy_checksum(&record);
    if (record.length + COPY_SEAL <= room - value_at)
        memcpy(&record.seal, ring->memory + value_at + record.length, COPY_SEAL);
    int is_whole = load(copy_ring_word(ring, at) + 1) == record.checksum;
    int found = is_whole ? client_check_copy(self, &record, to, now) : 0;
    if (found > 0 && copy_ring_is_old(ring, at, room) && !client_append(self, &record))
        found = -1;
    if (found <= 0)
        Py_CLEAR(to->value);
    return found;
}

/* Return the `ReadResult` of this host's copy of KEY, or None, as `read_copy` in
 * operations/remote/copies.py. This host must be trusted, and its outbox empty. */
static PyObject *
client_find_copy(client *self, PyObject *key, uint64_t hashed, double now)
{
    const copy_ring *ring = &self->ring;
    client_value copy = {.hashed = hashed};
    uint64_t room = copy_ring_room(ring);
    int found = 0;
    for (uint64_t way = 0; room && !found && way < COPY_WAYS; way++) {
        uint64_t at = copy_ring_offset(ring, hashed % ring->sets * COPY_WAYS + way);
        if (at && at + COPY_FIXED <= room && load(copy_ring_word(ring, at)) == hashed)
            found = client_read_record(self, at, key, now, &copy);
    }
    if (found <= 0)
        return found ? NULL : Py_NewRef(Py_None);
    uint32_t *scores = client_scores(self);
    PyObject *number = scores ? PyLong_FromUnsignedLong(hashed) : NULL, *result = NULL;
    if (number && take_truth(PyObject_CallOneArg(self->note_read, number)) >= 0) {
        if (!scores_record_read(scores, hashed, copy.body.version))
            copy.until = 0;
        result = client_make_result(self, &copy, self->host_tier);
    }
    Py_XDECREF(number);
    Py_DECREF(copy.value);
    return result;
}

/* Whether KEY is a full key that the client can handle. */
static inline int
client_accepts_key(const client *self, PyObject *key)
{
    return PyBytes_CheckExact(key) && (uint64_t)PyBytes_GET_SIZE(key) <= self->max_key_bytes;
}

/* (key, hashed) -> ReadResult | None, or False if Python must look */
static PyObject *
client_read_copy(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    client *self = (client *)object;
    uint64_t hashed = 0;
    double now = 0;
    if (count != 2 || !client_accepts_key(self, given[0]) || client_has_pending(self))
        Py_RETURN_FALSE;
    if (!as_word(given[1], &hashed) || !client_read_clock(self, &now))
        return NULL;
    if (!client_is_trusted(self, now))
        Py_RETURN_FALSE;
    return client_find_copy(self, given[0], hashed, now);
}

/* --- construction ----------------------------------------------------------------------- */

/* Return a new reference to the argument of that NAME. */
static PyObject *
client_argument(PyObject *names, const char *name)
{
    return PyMapping_GetItemString(names, name);
}

static int
client_take_buffer(PyObject *names, const char *name, Py_buffer *to)
{
    PyObject *given = client_argument(names, name);
    int is_taken = given && !PyObject_GetBuffer(given, to, PyBUF_WRITABLE);
    Py_XDECREF(given);
    return is_taken;
}

/* Whether the arguments have the types and sizes that the client relies on. */
static int
client_is_valid(const client *self, uint64_t copies_start)
{
    return PyDict_CheckExact(self->upstreams) && PyDict_CheckExact(self->dropped) &&
           PyDict_CheckExact(self->abandoned) && PyTuple_CheckExact(self->statuses) &&
           record_class_is_valid(self->peer_request) && record_class_is_valid(self->read_result) &&
           record_class_is_valid(self->write_result) &&
           record_class_is_valid(self->executed_write) && is_tuple_class(self->holders) &&
           is_tuple_class(self->stale_copies) && self->shared.len >= PAGE &&
           self->floors.len >= 8L * PARTITIONS && self->tag_slots.len >= 8 &&
           self->cleared_slots.len == 8L * MARKS &&
           self->tables.len >= COHERENCE_BYTES && self->outbox.len >= 8 &&
           self->copies_header.len > 8L * COPIES_WRAPPED && copies_start && !(copies_start % 8) &&
           copies_start <= (uint64_t)self->copies.len;
}

#define CLIENT_TAKE_OBJECT(name) &&(self->name = client_argument(names, #name)) != NULL
#define CLIENT_TAKE_BUFFER(name) &&client_take_buffer(names, #name, &self->name)
#define CLIENT_TAKE(take, name) take(client_argument(names, #name), &self->name)

static int
client_initialize(client *self, PyObject *names)
{
    uint64_t copies_start = 0, first_stamp = 0;
    int is_taken = 1 CLIENT_OBJECTS(CLIENT_TAKE_OBJECT) CLIENT_BUFFERS(CLIENT_TAKE_BUFFER);
    if (!is_taken || !CLIENT_TAKE(take_word, max_key_bytes) ||
        !CLIENT_TAKE(take_word, max_value_bytes) || !CLIENT_TAKE(take_word, max_batch_bytes) ||
        !CLIENT_TAKE(take_word, max_batch_keys) || !CLIENT_TAKE(take_double, clock_rate) ||
        !take_word(client_argument(names, "copies_start"), &copies_start) ||
        !take_word(PyObject_CallNoArgs(self->draw_number), &first_stamp))
        return 0;
    if (!client_is_valid(self, copies_start)) {
        PyErr_SetString(PyExc_TypeError, "an argument does not fit client.h");
        return 0;
    }
    self->max_key_bytes = smaller(self->max_key_bytes, MAX_CLIENT_KEY);
    coherence_lay_out(&self->coherence, self->tables.buf, self->shared.buf);
    self->coherence.stamp_number = (uint32_t)first_stamp;
    copy_ring_lay_out(&self->ring, self->copies.buf, copies_start, (uint64_t)self->copies.len,
                      self->copies_header.buf);
    return 1;
}

static PyObject *
client_new(PyTypeObject *type, PyObject *arguments, PyObject *names)
{
    if (PyTuple_GET_SIZE(arguments) || !names) {
        PyErr_SetString(PyExc_TypeError, "a client takes only keyword arguments");
        return NULL;
    }
    client *self = (client *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    self->state = PyType_GetModuleState(type);
    if (!client_initialize(self, names))
        Py_CLEAR(self);
    return (PyObject *)self;
}

#define CLIENT_VISIT(name) Py_VISIT(self->name);
#define CLIENT_CLEAR(name) Py_CLEAR(self->name);
#define CLIENT_RELEASE(name) PyBuffer_Release(&self->name);

static int
client_traverse(client *self, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(self));
    CLIENT_OBJECTS(CLIENT_VISIT)
    return 0;
}

static void
client_dealloc(client *self)
{
    PyTypeObject *type = Py_TYPE(self);
    PyObject_GC_UnTrack(self);
    CLIENT_OBJECTS(CLIENT_CLEAR)
    CLIENT_BUFFERS(CLIENT_RELEASE)
    Py_CLEAR(self->scores);
    type->tp_free(self);
    Py_DECREF(type);
}

#endif
