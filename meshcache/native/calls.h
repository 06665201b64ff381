/* The first attempt of a read, a write or a drop of copies, in two halves.
 *
 * A method of the client builds the requests, and returns them in a `Call`; it returns None
 * if the operation needs more than one request to each of some connected hosts. The caller
 * sends them and waits in its own way. `Call.take` then uses the replies, and says whether
 * every key has its result. If not, Python goes on from the same replies.
 *
 * A function that returns an int returns 0 if Python must do the work, or on an error. */
#ifndef MESHCACHE_CALLS_H
#define MESHCACHE_CALLS_H

#include <Python.h>
#include <structmember.h>

#include "asking.h"
#include "client.h"
#include "exchange.h"

enum { MAX_DROPS = 4096, VERB_BYTES = 9, NO_PART = -1, NO_STATUS = -1 };

typedef struct {
    int status;
    const char *data;
    size_t size;
    uint64_t version, generation;
    double seconds;
} call_item;

typedef struct {
    PyObject *key;
    uint64_t hashed, stamp;
    Py_ssize_t part; /* Its request, or NO_PART if a copy has answered. */
    call_item item;
    int is_executed; /* By this host. */
} call_key;

/* The request to one host. */
typedef struct {
    PyObject *upstream, *strings, *reply;
    uint64_t owner; /* The host's store id. */
    Py_ssize_t keys, worth_copying, taken;
    size_t bytes;
    uint64_t *row; /* Of the lease, if the request asks for copies. */
    uint64_t token;
    int has_cursor;
    queue records; /* Of a drop. */
} call_part;

typedef struct {
    PyObject_HEAD
    client *client;
    PyObject *requests, *results, *outdated, *executed;
    PyObject *changes; /* Of a write, with its `verb`. */
    uint64_t verb;
    int kind, uses_copies, is_taken;
    double started, seconds;
    uint64_t moves;
    call_key *keys;
    call_part *parts;
    Py_ssize_t key_count, part_count, max_parts;
} call;

static call *
call_create(client *owner, int kind, Py_ssize_t keys, Py_ssize_t parts)
{
    PyTypeObject *type = (PyTypeObject *)owner->state->call;
    call *self = (call *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    self->client = (client *)Py_NewRef(owner);
    self->kind = kind;
    self->max_parts = Py_MIN(parts, MAX_PARTS);
    self->keys = PyMem_Calloc(1, (size_t)keys * sizeof(call_key) +
                                     (size_t)self->max_parts * sizeof(call_part));
    if (!self->keys)
        PyErr_NoMemory();
    else {
        self->key_count = keys;
        self->parts = (call_part *)(self->keys + keys);
        self->results = PyList_New(keys);
    }
    for (Py_ssize_t each = 0; self->results && each < keys; each++)
        PyList_SET_ITEM(self->results, each, Py_NewRef(Py_None));
    if (!self->results || !client_read_clock(owner, &self->started))
        Py_CLEAR(self);
    return self;
}

static void
call_dealloc(call *self)
{
    PyTypeObject *type = Py_TYPE(self);
    for (Py_ssize_t each = 0; each < self->key_count; each++)
        Py_XDECREF(self->keys[each].key);
    for (Py_ssize_t each = 0; each < self->part_count; each++) {
        call_part *part = self->parts + each;
        Py_XDECREF(part->upstream);
        Py_XDECREF(part->strings);
        Py_XDECREF(part->reply);
        free(part->records.start);
    }
    PyMem_Free(self->keys);
    Py_XDECREF(self->client);
    Py_XDECREF(self->requests);
    Py_XDECREF(self->results);
    Py_XDECREF(self->outdated);
    Py_XDECREF(self->executed);
    Py_XDECREF(self->changes);
    type->tp_free(self);
    Py_DECREF(type);
}

/* Return SELF if it IS_BUILT; otherwise None, or NULL on an error. */
static PyObject *
call_return(call *self, int is_built)
{
    if (is_built)
        return (PyObject *)self;
    Py_XDECREF(self);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

/* --- routing ---------------------------------------------------------------------------- */

/* Return the request to a host, as `find_upstream` does; NULL if it has no upstream. */
static call_part *
call_find_part(call *self, PyObject *host_id)
{
    const client *node = self->client;
    if (!PyBytes_CheckExact(host_id) || PyBytes_GET_SIZE(host_id) != sizeof(uint64_t))
        return NULL;
    uint64_t owner = __builtin_bswap64(GET(uint64_t, PyBytes_AS_STRING(host_id)));
    for (Py_ssize_t each = 0; each < self->part_count; each++)
        if (self->parts[each].owner == owner)
            return self->parts + each;
    if (self->part_count == self->max_parts)
        return NULL;
    call_part *part = self->parts + self->part_count++;
    part->owner = owner;
    part->upstream = dict_get(node->upstreams, host_id);
    if (!part->upstream || take_truth(PyObject_GetAttr(part->upstream, NAME(node->state, gone))))
        return NULL;
    part->strings = PyList_New(0);
    return part->strings ? part : NULL;
}

/* Assign each key to its owner's request. This changes nothing outside the call. */
static int
call_route(call *self)
{
    const client *node = self->client;
    if (client_has_pending(node) || !client_is_trusted(node, self->started) ||
        backups_has_slow_hosts(&node->coherence) ||
        !client_word(node, SHARED_OPENED) || (uint64_t)self->key_count > node->max_batch_keys)
        return 0;
    PyObject *routes = PyObject_GetAttr(node->router, NAME(node->state, routes));
    PyObject *host_ids = routes ? PyObject_GetAttr(routes, NAME(node->state, host_ids)) : NULL;
    int is_routed = host_ids != NULL;
    for (Py_ssize_t each = 0; is_routed && each < self->key_count; each++) {
        call_key *key = self->keys + each;
        uint64_t partition = key->hashed >> PARTITION_SHIFT;
        int is_here = !(load((uint64_t *)node->floors.buf + partition) & (LEAVING | ARRIVING));
        PyObject *host_id = is_here ? NULL : PySequence_GetItem(host_ids, (Py_ssize_t)partition);
        call_part *part = host_id ? call_find_part(self, host_id) : NULL;
        Py_XDECREF(host_id);
        is_routed = part != NULL;
        if (part) {
            key->part = part - self->parts;
            part->bytes += (size_t)PyBytes_GET_SIZE(key->key);
            is_routed = part->bytes <= node->max_batch_bytes;
        }
    }
    Py_XDECREF(routes);
    Py_XDECREF(host_ids);
    return is_routed;
}

/* Append STRING, which is consumed and may be NULL after an error, to a request. */
static int
part_append(const call_part *part, PyObject *string)
{
    int is_added = string && !PyList_Append(part->strings, string);
    Py_XDECREF(string);
    return is_added;
}

/* Add the `PeerRequest` for PART to the call. A write has the time when it EXPIRES. */
static int
call_add_request(call *self, const call_part *part, int kind, double expires)
{
    const client *node = self->client;
    PyObject *fields[] = {Py_NewRef(part->upstream), PyLong_FromLong(kind),
                          Py_NewRef(part->strings), PyFloat_FromDouble(0.0),
                          PyFloat_FromDouble(expires),
                          PyFloat_FromDouble(kind == REQUEST_WRITE ? self->started : 0.0)};
    PyObject *request = record_create(node->peer_request, fields, 6);
    int is_added = request && !PyList_Append(self->requests, request) &&
                   !PyObject_SetAttr(part->upstream, NAME(node->state, used), Py_True);
    Py_XDECREF(request);
    return is_added;
}

/* --- building reads ---------------------------------------------------------------------- */

/* Take the keys from the tuple PAIRS of full keys and hashes. */
static int
call_parse_keys(call *self, PyObject *pairs)
{
    for (Py_ssize_t each = 0; each < self->key_count; each++) {
        if (!hash_at(pairs, each, &self->keys[each].hashed))
            return 0;
        PyObject *key = PyTuple_GET_ITEM(PyTuple_GET_ITEM(pairs, each), 0);
        if (!client_accepts_key(self->client, key))
            return 0;
        self->keys[each].key = Py_NewRef(key);
    }
    return 1;
}

/* Answer keys from this host's copies. */
static int
call_use_copies(call *self)
{
    for (Py_ssize_t each = 0; each < self->key_count; each++) {
        call_key *key = self->keys + each;
        PyObject *copy = client_find_copy(self->client, key->key, key->hashed, self->started);
        if (!copy)
            return 0;
        if (copy != Py_None)
            key->part = NO_PART;
        if (PyList_SetItem(self->results, each, copy) < 0)
            return 0;
    }
    return 1;
}

/* Make PART ask for copies if most of its keys are worth one, as `CopyRequest`. */
static int
call_ask_for_copies(const call *self, call_part *part)
{
    const client *node = self->client;
    if (2 * part->worth_copying >= part->keys && client_is_member(node))
        part->row = lease_find_row(&node->coherence, part->owner);
    if (!part->row)
        return 1;
    uint64_t reader[1 + MAX_CURSOR_WORDS] = {client_word(node, SHARED_ID)};
    size_t size = lease_start_renewal(part->row, &part->token, reader + 1);
    part->has_cursor = size != 0;
    return part_append(part, PyBytes_FromStringAndSize((char *)reader, 8 + (Py_ssize_t)size));
}

/* Build the requests for the keys that have no result. A TAKE has its strings already. */
static int
call_build_reads(call *self)
{
    client *node = self->client;
    const uint32_t *scores = self->uses_copies ? client_scores(node) : NULL;
    if ((self->uses_copies && !scores) || !(self->requests = PyList_New(0)))
        return 0;
    for (call_key *key = self->keys; key < self->keys + self->key_count; key++) {
        if (key->part == NO_PART)
            continue;
        call_part *part = self->parts + key->part;
        part->keys++;
        part->worth_copying += scores && scores_is_worth_copying(scores, key->hashed);
        if (self->kind == REQUEST_READ && PyList_Append(part->strings, key->key) < 0)
            return 0;
    }
    int copying = self->kind == REQUEST_READ ? REQUEST_READ_COPY : REQUEST_TAKE_COPY;
    for (call_part *part = self->parts; part < self->parts + self->part_count; part++)
        if (part->keys && !(call_ask_for_copies(self, part) &&
                            call_add_request(self, part, part->row ? copying : self->kind, 0.0)))
            return 0;
    /* Before the requests are sent, so that an invalidation that overtakes a reply wins. */
    for (call_key *key = self->keys; key < self->keys + self->key_count; key++)
        if (key->part != NO_PART && self->parts[key->part].row)
            key->stamp = client_stamp(node, key->hashed);
    self->moves = client_word(node, SHARED_TAG_MOVES);
    return 1;
}

/* Return a routed call of a KIND for the keys in GIVEN[0]; GIVEN[1] allows copies. */
static call *
call_begin_read(client *node, int kind, PyObject *const *given)
{
    PyObject *pairs = PySequence_Tuple(given[0]);
    if (!pairs)
        return NULL;
    call *self = call_create(node, kind, PyTuple_GET_SIZE(pairs), PyTuple_GET_SIZE(pairs));
    if (self) {
        self->uses_copies = given[1] == Py_True;
        if (!call_parse_keys(self, pairs) || !call_route(self))
            Py_CLEAR(self);
    }
    Py_DECREF(pairs);
    return self;
}

/* (keys, uses_copies) -> Call | None */
static PyObject *
client_read(PyObject *node, PyObject *const *given, Py_ssize_t count)
{
    call *self = count == 2 ? call_begin_read((client *)node, REQUEST_READ, given) : NULL;
    return call_return(self, self && (!self->uses_copies || call_use_copies(self)) &&
                                 call_build_reads(self));
}

/* ([key], uses_copies, terms, want) -> Call | None */
static PyObject *
client_acquire(PyObject *node, PyObject *const *given, Py_ssize_t count)
{
    call *self = count == 4 ? call_begin_read((client *)node, REQUEST_TAKE, given) : NULL;
    return call_return(self, self && self->key_count == 1 &&
                                 part_append(self->parts, Py_NewRef(given[2])) &&
                                 part_append(self->parts, Py_NewRef(given[3])) &&
                                 call_build_reads(self));
}

/* --- building writes ---------------------------------------------------------------------- */

/* The fields of `wire.messages.Item`. */
enum { CHANGE_KEY, CHANGE_VALUE, CHANGE_TTL, CHANGE_DELTA, CHANGE_WHEN, CHANGE_FIELDS };

/* A request may be executed for `lifetime` seconds after its transfer at the `rate`. */
typedef struct {
    uint64_t verb;
    double lifetime, rate;
} write_terms;

/* Take the keys from the tuple CHANGES. */
static int
call_parse_changes(call *self, PyObject *changes)
{
    for (Py_ssize_t each = 0; each < self->key_count; each++) {
        PyObject *one = PyTuple_GET_ITEM(changes, each);
        if (!PyTuple_Check(one) || PyTuple_GET_SIZE(one) != CHANGE_FIELDS)
            return 0;
        PyObject *key = PyTuple_GET_ITEM(one, CHANGE_KEY);
        PyObject *value = PyTuple_GET_ITEM(one, CHANGE_VALUE);
        if (!client_accepts_key(self->client, key) || !PyBytes_CheckExact(value))
            return 0;
        self->keys[each].key = Py_NewRef(key);
        self->keys[each].hashed =
            key_hash((const uint8_t *)PyBytes_AS_STRING(key), (size_t)PyBytes_GET_SIZE(key));
    }
    return 1;
}

/* Encode a change whose key and value are bytes, as `encode_change`. */
static PyObject *
encode_change(PyObject *const *fields)
{
    size_t length = (size_t)PyBytes_GET_SIZE(fields[CHANGE_KEY]);
    size_t size = (size_t)PyBytes_GET_SIZE(fields[CHANGE_VALUE]);
    int64_t numbers[2];
    uint64_t when = 0;
    for (int each = 0; each < 2; each++) {
        numbers[each] = PyLong_AsLong(fields[CHANGE_TTL + each]);
        if (numbers[each] == -1 && PyErr_Occurred())
            return NULL;
    }
    if (!as_word(fields[CHANGE_WHEN], &when))
        return NULL;
    PyObject *string = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(CHANGE_HEAD + length + size));
    if (!string)
        return NULL;
    char *at = PyBytes_AS_STRING(string);
    memcpy(at, numbers, sizeof numbers);
    PUT(uint64_t, at + 16, when);
    PUT(uint16_t, at + 24, (uint16_t)length);
    memcpy(at + CHANGE_HEAD, PyBytes_AS_STRING(fields[CHANGE_KEY]), length);
    memcpy(at + CHANGE_HEAD + length, PyBytes_AS_STRING(fields[CHANGE_VALUE]), size);
    return string;
}

/* Convert *TIME to the clock of PART's node, as `translate_time`, if that is known. */
static int
call_translate_time(const call *self, const call_part *part, double *time)
{
    const client *node = self->client;
    PyObject *peer = PyObject_GetAttr(part->upstream, NAME(node->state, peer));
    PyObject *clock = peer ? PyObject_GetAttr(peer, NAME(node->state, clock)) : NULL;
    double theirs = 0, ours = 0;
    int is_known = clock && PyTuple_CheckExact(clock) && PyTuple_GET_SIZE(clock) == 2 &&
                   as_time(PyTuple_GET_ITEM(clock, 0), &theirs) &&
                   as_time(PyTuple_GET_ITEM(clock, 1), &ours);
    *time = theirs + node->clock_rate * (*time - ours);
    Py_XDECREF(peer);
    Py_XDECREF(clock);
    return is_known;
}

/* Put the verb and the deadline before the changes of PART, and add its request. */
static int
call_finish_write(call *self, const call_part *part, const write_terms *terms)
{
    double expires = self->started + terms->lifetime + (double)part->bytes / terms->rate;
    double deadline = expires;
    if (!call_translate_time(self, part, &deadline))
        return 0;
    char head[VERB_BYTES] = {(char)terms->verb};
    PUT(double, head + 1, deadline);
    PyObject *string = PyBytes_FromStringAndSize(head, VERB_BYTES);
    int is_added = string && !PyList_Insert(part->strings, 0, string);
    Py_XDECREF(string);
    return is_added && call_add_request(self, part, REQUEST_WRITE, expires);
}

static int
call_create_lists(call *self)
{
    return (self->requests = PyList_New(0)) && (self->outdated = PyList_New(0)) &&
           (self->executed = PyList_New(0));
}

static int
call_build_writes(call *self, const write_terms *terms, PyObject *changes)
{
    for (Py_ssize_t each = 0; each < self->key_count; each++) {
        call_part *part = self->parts + self->keys[each].part;
        PyObject *const *fields = PySequence_Fast_ITEMS(PyTuple_GET_ITEM(changes, each));
        part->keys++;
        part->bytes += CHANGE_HEAD + (size_t)PyBytes_GET_SIZE(fields[CHANGE_VALUE]);
        if (part->bytes > self->client->max_batch_bytes ||
            !part_append(part, encode_change(fields)))
            return 0;
    }
    if (!call_create_lists(self))
        return 0;
    self->changes = Py_NewRef(changes);
    self->verb = terms->verb;
    for (call_part *part = self->parts; part < self->parts + self->part_count; part++)
        if (!call_finish_write(self, part, terms))
            return 0;
    return 1;
}

/* (verb, changes, lifetime, rate) -> Call | None */
static PyObject *
client_write(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    client *node = (client *)object;
    write_terms terms;
    /* A write must wait for an abandoned one of the same key. */
    if (count != 4 || PyDict_Size(node->abandoned) || !as_word(given[0], &terms.verb) ||
        !as_time(given[2], &terms.lifetime) || !as_time(given[3], &terms.rate))
        return call_return(NULL, 0);
    PyObject *changes = PySequence_Tuple(given[1]);
    if (!changes)
        return NULL;
    Py_ssize_t size = PyTuple_GET_SIZE(changes);
    call *self = call_create(node, REQUEST_WRITE, size, size);
    int is_built = self && call_parse_changes(self, changes) && call_route(self) &&
                   call_build_writes(self, &terms, changes);
    Py_DECREF(changes);
    return call_return(self, is_built);
}

/* --- building drops ----------------------------------------------------------------------- */

/* A `StaleCopies`. */
typedef struct {
    PyObject *owner, *stores, *record; /* Borrowed. */
    uint32_t pair[2]; /* The bucket and the record, as in a DROP. */
    double seconds;
} stale_copies;

static int
stale_copies_parse(PyObject *given, stale_copies *to)
{
    uint64_t hashed = 0, record = 0;
    if (!PyTuple_Check(given) || PyTuple_GET_SIZE(given) != 3)
        return 0;
    PyObject *found = PyTuple_GET_ITEM(given, 2);
    if (!PyTuple_Check(found) || PyTuple_GET_SIZE(found) != 3)
        return 0;
    to->owner = PyTuple_GET_ITEM(given, 1);
    to->stores = PyTuple_GET_ITEM(found, 0);
    to->record = PyTuple_GET_ITEM(found, 1);
    if (!PyTuple_CheckExact(to->stores) || !as_word(PyTuple_GET_ITEM(given, 0), &hashed) ||
        !as_word(to->record, &record) || !as_time(PyTuple_GET_ITEM(found, 2), &to->seconds))
        return 0;
    to->pair[0] = (uint32_t)(hashed >> BUCKET_SHIFT);
    to->pair[1] = (uint32_t)record;
    return 1;
}

/* Return the key for these copies in `Upstreams.dropped`. */
static PyObject *
stale_copies_name(const stale_copies *of)
{
    return Py_BuildValue("(OI)", of->owner, (unsigned int)of->pair[0]);
}

/* Whether all holders have confirmed this record before; -1 on an error. */
static int
call_was_dropped(const call *self, const stale_copies *stale)
{
    if (!stale->pair[1])
        return 0;
    PyObject *name = stale_copies_name(stale);
    PyObject *known = name ? dict_get(self->client->dropped, name) : NULL;
    int is_same = known ? PyObject_RichCompareBool(known, stale->record, Py_EQ) : 0;
    Py_XDECREF(name);
    Py_XDECREF(known);
    return PyErr_Occurred() ? -1 : is_same;
}

/* Drop this host's copy, and add a record for each other holder, as `_group_by_holder`. */
static int
call_add_drop(call *self, const stale_copies *stale)
{
    client *node = self->client;
    int was_dropped = call_was_dropped(self, stale);
    for (Py_ssize_t each = 0; was_dropped >= 0 && each < PyTuple_GET_SIZE(stale->stores); each++) {
        uint64_t holder = 0;
        if (!as_word(PyTuple_GET_ITEM(stale->stores, each), &holder))
            return 0;
        if (holder == client_word(node, SHARED_ID))
            stamps_apply(&node->coherence, (const char *)stale->pair, sizeof stale->pair);
        else if (!was_dropped) {
            holder = __builtin_bswap64(holder);
            PyObject *host_id = PyBytes_FromStringAndSize((char *)&holder, sizeof holder);
            call_part *part = host_id ? call_find_part(self, host_id) : NULL;
            char *to = part ? queue_room(&part->records, sizeof stale->pair) : NULL;
            Py_XDECREF(host_id);
            if (!to || ++part->keys > MAX_DROPS)
                return 0;
            memcpy(to, stale->pair, sizeof stale->pair);
            part->records.end += sizeof stale->pair;
        }
    }
    return was_dropped >= 0;
}

static int
call_build_drops(call *self)
{
    const client *node = self->client;
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(self->outdated); each++) {
        stale_copies stale;
        if (!stale_copies_parse(PyTuple_GET_ITEM(self->outdated, each), &stale) ||
            !call_add_drop(self, &stale))
            return 0;
        self->seconds = stale.seconds > self->seconds ? stale.seconds : self->seconds;
    }
    if (self->seconds <= 0 || !(self->requests = PyList_New(0)))
        return 0;
    for (call_part *part = self->parts; part < self->parts + self->part_count; part++) {
        const queue *records = &part->records;
        if (!part_append(part, PyBytes_FromStringAndSize(records->start, (Py_ssize_t)records->end)) ||
            !call_add_request(self, part, REQUEST_DROP, 0.0))
            return 0;
    }
    return client_count(node, NAME(node->state, invalidations_sent), (uint64_t)self->part_count);
}

/* (outdated) -> Call | None */
static PyObject *
client_drop(PyObject *node, PyObject *given)
{
    PyObject *outdated = PySequence_Tuple(given);
    if (!outdated)
        return NULL;
    Py_ssize_t holders = 0;
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(outdated); each++) {
        stale_copies stale;
        if (each == MAX_DROPS || !stale_copies_parse(PyTuple_GET_ITEM(outdated, each), &stale)) {
            Py_DECREF(outdated);
            return call_return(NULL, 0);
        }
        holders += PyTuple_GET_SIZE(stale.stores);
    }
    call *self = call_create((client *)node, REQUEST_DROP, 0, holders);
    if (self)
        self->outdated = Py_NewRef(outdated);
    Py_DECREF(outdated);
    return call_return(self, self && call_build_drops(self));
}

/* --- reading the replies ------------------------------------------------------------------- */

/* Keep the REPLY for PART, if it is `Items` or a list of tuples. */
static void
part_hold_reply(call_part *part, const module_state *state, PyObject *reply)
{
    if ((PyObject *)Py_TYPE(reply) == state->items)
        part->reply = Py_NewRef(reply);
    else if (PyList_CheckExact(reply))
        part->reply = PyList_AsTuple(reply);
}

/* Return the number of items in PART's reply. */
static inline Py_ssize_t
part_count_items(const call_part *part)
{
    return part->reply ? Py_SIZE(part->reply) : 0;
}

static inline call_item
item_at(const char *at)
{
    return (call_item){GET(uint8_t, at),      at + ANSWER_ITEM,       GET(uint32_t, at + 4),
                       GET(uint64_t, at + 8), GET(uint64_t, at + 16), GET(double, at + 24)};
}

/* Read an item of PART's reply. Its data last as long as the call. */
static int
part_read_item(const call_part *part, Py_ssize_t index, call_item *to)
{
    if (!PyTuple_CheckExact(part->reply)) {
        *to = item_at(((items *)part->reply)->at[index]);
        return 1;
    }
    PyObject *item = PyTuple_GET_ITEM(part->reply, index);
    uint64_t status = 0;
    if (!PyTuple_CheckExact(item) || PyTuple_GET_SIZE(item) != 5)
        return 0;
    PyObject *const *fields = PySequence_Fast_ITEMS(item);
    if (!PyBytes_CheckExact(fields[1]) || !as_word(fields[0], &status) || status > UINT8_MAX)
        return 0;
    to->status = (int)status;
    to->data = PyBytes_AS_STRING(fields[1]);
    to->size = (size_t)PyBytes_GET_SIZE(fields[1]);
    return as_word(fields[2], &to->version) && as_word(fields[3], &to->generation) &&
           as_time(fields[4], &to->seconds);
}

/* Whether a STATUS is a key's result, and not a reason to ask again. */
static int
call_is_final(const call *self, int status)
{
    if (self->kind == REQUEST_WRITE)
        return status != NO_STATUS && status < PyTuple_GET_SIZE(self->client->statuses);
    return status == STATUS_HIT ||
           status == (self->kind == REQUEST_TAKE ? STATUS_LEASED : STATUS_MISS);
}

/* Give each key its item from the tuple REPLIES; return whether all of those are results. */
static int
call_parse_replies(call *self, PyObject *replies)
{
    Py_ssize_t next = 0;
    int is_complete = 1;
    for (call_part *part = self->parts; part < self->parts + self->part_count; part++)
        if (part->keys && next < PyTuple_GET_SIZE(replies))
            part_hold_reply(part, self->client->state, PyTuple_GET_ITEM(replies, next++));
    for (call_key *key = self->keys; key < self->keys + self->key_count; key++) {
        if (key->part == NO_PART)
            continue;
        call_part *part = self->parts + key->part;
        /* A reply may end early, and a lease is its last item. */
        if (PyErr_Occurred() || part->taken >= part_count_items(part) - (part->row != NULL) ||
            !part_read_item(part, part->taken++, &key->item))
            key->item.status = NO_STATUS;
        is_complete &= call_is_final(self, key->item.status);
    }
    return is_complete;
}

/* Apply the lease in the reply to a request for copies, as `CopyRequest.unwrap`. */
static int
call_renew_lease(const call *self, call_part *part)
{
    client *node = self->client;
    call_item lease;
    if (!part_read_item(part, part_count_items(part) - 1, &lease))
        return 0;
    size_t cursor = smaller(lease.version, lease.size), records = lease.size - cursor;
    if (lease.status == STATUS_RENEWED && !(records % 8)) {
        stamps_apply(&node->coherence, lease.data + cursor, records);
        if (!client_count(node, NAME(node->state, invalidations_received), records / 8))
            return 0;
    }
    else if (lease.status != STATUS_RESTARTED)
        part->token = 0;
    else if (!take_word(PyObject_CallNoArgs(node->draw_number), &part->token) ||
             !client_count(node, NAME(node->state, invalidation_gaps), part->has_cursor))
        return 0;
    if (part->token && client_is_member(node))
        lease_write(part->row, part->token, lease.data, cursor, self->started + COPY_LEASE_SECONDS);
    return 1;
}

/* Whether a copy of the VALUE of KEY may be kept; -1 on an error. */
static int
call_may_keep(const call *self, const call_key *key, PyObject *value, double now)
{
    const client *node = self->client;
    const call_part *part = self->parts + key->part;
    if (!part->row || !key->item.generation || !part->token || !client_is_member(node))
        return 0;
    if ((double)client_word(node, SHARED_CLOSED_UNTIL) <= now * 1000)
        return 1;
    int is_closed = take_truth(PyObject_CallFunction(node->is_closed, "OOd", key->key, value, now));
    return is_closed < 0 ? -1 : !is_closed;
}

/* Return the `ReadResult` of a hit, and keep a copy if it may, as `CopyRequest.keep`. */
static PyObject *
call_take_hit(const call *self, const call_key *key, uint32_t *scores, double now)
{
    const client *node = self->client;
    const call_part *part = self->parts + key->part;
    const call_item *item = &key->item;
    client_value hit = {.value = PyBytes_FromStringAndSize(item->data, (Py_ssize_t)item->size),
                        .hashed = key->hashed,
                        .stamp = key->stamp,
                        .moves = self->moves,
                        .body = {.version = item->version, .expires = now + item->seconds}};
    if (!hit.value)
        return NULL;
    int is_settled = scores && scores_record_read(scores, key->hashed, item->version);
    int may_keep = call_may_keep(self, key, hit.value, now);
    if (may_keep > 0) {
        /* The TTL counts from the request, so that no copy outlives its entry. */
        hit.body.expires = self->started + item->seconds;
        hit.body.token = part->token;
        hit.body.row = (uint32_t)(part->row - node->coherence.hosts);
        hit.until = is_settled ? self->started + COPY_LEASE_SECONDS - RENEW_AHEAD_SECONDS : 0;
        may_keep = client_put_copy(node, key->key, &hit) ? 1 : -1;
    }
    PyObject *result = may_keep < 0 ? NULL : client_make_result(node, &hit, node->peer_tier);
    Py_DECREF(hit.value);
    return result;
}

static int
call_take_reads(call *self)
{
    double now = 0;
    uint32_t *scores = self->uses_copies ? client_scores(self->client) : NULL;
    if ((self->uses_copies && !scores) || !client_read_clock(self->client, &now))
        return 0;
    /* Host by host, as in Python, because a key's score depends on those before it. */
    for (Py_ssize_t number = 0; number < self->part_count; number++) {
        call_part *part = self->parts + number;
        if (part->row && part_count_items(part) && !call_renew_lease(self, part))
            return 0;
        for (Py_ssize_t each = 0; each < self->key_count; each++) {
            const call_key *key = self->keys + each;
            if (key->part != number || key->item.status != STATUS_HIT)
                continue;
            PyObject *result = call_take_hit(self, key, scores, now);
            if (!result || PyList_SetItem(self->results, each, result) < 0)
                return 0;
        }
    }
    return 1;
}

/* Return a tuple of the COUNT store ids AT a place in a reply. */
static PyObject *
decode_stores(const char *at, size_t count)
{
    PyObject *stores = PyTuple_New((Py_ssize_t)count);
    for (size_t each = 0; stores && each < count; each++) {
        PyObject *store_id = PyLong_FromUnsignedLong(GET(uint64_t, at + 8 * each));
        if (store_id)
            PyTuple_SET_ITEM(stores, (Py_ssize_t)each, store_id);
        else
            Py_CLEAR(stores);
    }
    return stores;
}

/* Add the `StaleCopies` of a written KEY, whose item ends with COUNT store ids. */
static int
call_note_holders(const call *self, const call_key *key, size_t count)
{
    const client *node = self->client;
    const call_item *item = &key->item;
    PyObject *stores = decode_stores(item->data + item->size - 8 * count, count);
    if (!stores)
        return 0;
    PyObject *found = tuple_convert(
        node->holders,
        Py_BuildValue("(NId)", stores, (unsigned int)(item->version >> 16), item->seconds));
    if (!found)
        return 0;
    PyObject *stale = tuple_convert(
        node->stale_copies, Py_BuildValue("(kkN)", (unsigned long)key->hashed,
                                          (unsigned long)self->parts[key->part].owner, found));
    int is_added = stale && !PyList_Append(self->outdated, stale);
    Py_XDECREF(stale);
    return is_added;
}

/* Add the `ExecutedWrite` of the key at a POSITION, as `_add_value`. Its backup note is taken
 * from the start of REST. */
static int
call_note_backups(const call *self, Py_ssize_t position, string *rest)
{
    const call_key *key = self->keys + position;
    if (rest->size < BACKUP_HEAD)
        return 0;
    size_t hosts = GET(uint16_t, rest->at), stored = GET(uint16_t, rest->at + 2);
    size_t value_at = BACKUP_HEAD + 8 * hosts, size = GET(uint32_t, rest->at + 4);
    PyObject *const *change = PySequence_Fast_ITEMS(PyTuple_GET_ITEM(self->changes, position));
    uint64_t when = 0, version = key->item.generation;
    if (value_at + size > rest->size || !as_word(change[CHANGE_WHEN], &when))
        return 0;
    int is_plain = self->verb == (VERB_SET | VERB_BACKED_UP) && when != WHEN_PROGRAM;
    int is_omitted = stored == STORED_OMITTED;
    PyObject *fields[] = {
        Py_NewRef(key->key),
        PyLong_FromUnsignedLong(key->hashed),
        PyLong_FromUnsignedLong(self->parts[key->part].owner),
        decode_stores(rest->at + BACKUP_HEAD, hosts),
        PyLong_FromUnsignedLong(version < MAX_VERSION ? version : 0),
        stored == STORED_INCLUDED
            ? PyBytes_FromStringAndSize(rest->at + value_at, (Py_ssize_t)size)
            : Py_NewRef(is_omitted && is_plain ? change[CHANGE_VALUE] : Py_None),
        PyFloat_FromDouble(self->started + GET(double, rest->at + 8)),
        PyBool_FromLong(is_omitted && !is_plain),
        PyFloat_FromDouble(self->started)};
    PyObject *executed = record_create(self->client->executed_write, fields, 9);
    int is_added = executed && !PyList_Append(self->executed, executed);
    Py_XDECREF(executed);
    *rest = (string){rest->at + value_at + size, rest->size - value_at - size};
    return is_added;
}

/* Make the `WriteResult` of the key at a POSITION, as `_read_result`. */
static int
call_take_write(call *self, Py_ssize_t position)
{
    const client *node = self->client;
    const call_item *item = &self->keys[position].item;
    size_t holders = smaller(item->version & 0xFFFF, item->size / 8);
    if (item->version && !call_note_holders(self, self->keys + position, holders))
        return 0;
    string number = {item->data, item->size - 8 * holders};
    int has_note = self->verb & VERB_BACKED_UP && item->status <= STATUS_HIT;
    if (has_note && !call_note_backups(self, position, &number))
        return 0;
    PyObject *fields[] = {Py_NewRef(PyTuple_GET_ITEM(node->statuses, item->status)),
                          PyBytes_FromStringAndSize(number.at, (Py_ssize_t)number.size),
                          PyLong_FromUnsignedLong(item->generation)};
    PyObject *result = record_create(node->write_result, fields, 3);
    return result && !PyList_SetItem(self->results, position, result);
}

/* Remember the records that all holders have confirmed, unless one of them was slow. */
static int
call_take_drops(const call *self)
{
    const client *node = self->client;
    for (Py_ssize_t each = 0; each < self->part_count; each++) {
        call_item item;
        if (!part_count_items(self->parts + each) || !part_read_item(self->parts + each, 0, &item) ||
            item.status != STATUS_HIT)
            return 0;
        PyObject *request = PySequence_GetItem(self->requests, each);
        int was_silent =
            !request || take_truth(PyObject_GetAttr(request, NAME(node->state, silent_since)));
        Py_XDECREF(request);
        if (was_silent)
            return 0;
    }
    if (self->part_count && PyDict_Size(node->dropped) > MAX_DROPS)
        PyDict_Clear(node->dropped);
    for (Py_ssize_t each = 0; self->part_count && each < PyTuple_GET_SIZE(self->outdated); each++) {
        stale_copies stale;
        if (!stale_copies_parse(PyTuple_GET_ITEM(self->outdated, each), &stale))
            return 0;
        PyObject *name = stale_copies_name(&stale);
        int is_set = name && !PyDict_SetItem(node->dropped, name, stale.record);
        Py_XDECREF(name);
        if (!is_set)
            return 0;
    }
    return 1;
}

/* (replies) -> whether the call is complete */
static PyObject *
call_take(PyObject *object, PyObject *given)
{
    call *self = (call *)object;
    if (__atomic_exchange_n(&self->is_taken, 1, __ATOMIC_ACQ_REL)) {
        PyErr_SetString(PyExc_RuntimeError, "this call has had its replies");
        return NULL;
    }
    PyObject *replies = PySequence_Tuple(given);
    if (!replies)
        return NULL;
    int is_complete = call_parse_replies(self, replies);
    Py_DECREF(replies);
    if (PyErr_Occurred())
        return NULL;
    if (self->kind == REQUEST_WRITE)
        for (Py_ssize_t each = 0; is_complete && each < self->key_count; each++)
            is_complete = call_take_write(self, each);
    else if (self->kind == REQUEST_DROP)
        is_complete = call_take_drops(self);
    else /* Leases and copies are kept also if some key must be asked for again. */
        is_complete &= call_take_reads(self);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(is_complete);
}

/* () -> for each request, the positions of its keys */
static PyObject *
call_list_positions(PyObject *object, PyObject *ignored)
{
    const call *self = (call *)object;
    PyObject *all = PyList_New(0);
    for (Py_ssize_t part = 0; all && part < self->part_count; part++) {
        if (!self->parts[part].keys)
            continue;
        PyObject *positions = PyList_New(0);
        int is_listed = positions && !PyList_Append(all, positions);
        for (Py_ssize_t each = 0; is_listed && each < self->key_count; each++) {
            if (self->keys[each].part != part)
                continue;
            PyObject *position = PyLong_FromSsize_t(each);
            is_listed = position && !PyList_Append(positions, position);
            Py_XDECREF(position);
        }
        Py_XDECREF(positions);
        if (!is_listed)
            Py_CLEAR(all);
    }
    return all;
}

static PyObject *
call_list_hashes(PyObject *object, PyObject *ignored)
{
    const call *self = (call *)object;
    PyObject *hashes = PyList_New(self->key_count);
    for (Py_ssize_t each = 0; hashes && each < self->key_count; each++) {
        PyObject *hashed = PyLong_FromUnsignedLong(self->keys[each].hashed);
        if (hashed)
            PyList_SET_ITEM(hashes, each, hashed);
        else
            Py_CLEAR(hashes);
    }
    return hashes;
}

/* --- this host's part, by the code that serves the others ---------------------------------- */

/* Fill in what this host answers from. */
static int
client_open_shelf(const client *node, shelf *from)
{
    PyObject *clock = PyObject_GetItem(node->namespace, NAME(node->state, time_ns));
    int has_time = clock && take_word(PyObject_CallNoArgs(clock), &from->wall);
    Py_XDECREF(clock);
    from->segments = has_time ? PyObject_GetAttr(node->store, NAME(node->state, segments)) : NULL;
    from->most_value = (long long)node->max_value_bytes;
    return from->segments && are_segments(node->state, from->segments) && !shelf_has_moved(from);
}

/* Wake the engines that watch for the changes of a reply, and free it; 0 on an error. */
static int
client_close_shelf(const client *node, const shelf *from, const reply *to)
{
    if (to->tells && !PyErr_Occurred())
        take_truth(PyObject_CallNoArgs(node->notify_watchers));
    Py_XDECREF(from->segments);
    PyMem_RawFree(to->start);
    return !PyErr_Occurred();
}

/* Execute the change at a POSITION, and append its item. */
static int
call_write_here(const call *self, Py_ssize_t position, const shelf *from, reply *to,
                held_lock *lock)
{
    PyObject *const *fields = PySequence_Fast_ITEMS(PyTuple_GET_ITEM(self->changes, position));
    change one = {.of.now = self->started, .verb = (int)(self->verb & ~VERB_BACKED_UP)};
    one.ttl_ms = PyLong_AsLong(fields[CHANGE_TTL]);
    one.delta = PyErr_Occurred() ? 0 : PyLong_AsLong(fields[CHANGE_DELTA]);
    return !PyErr_Occurred() && as_word(fields[CHANGE_WHEN], &one.when) &&
           as_bytes(fields[CHANGE_KEY], &one.of) && as_value(fields[CHANGE_VALUE], &one.of) &&
           reply_change(to, from, &one, (int)(self->verb & VERB_BACKED_UP), lock);
}

/* Execute the changes of this host's keys. The first that is for Python gets the result False,
 * and so do the later ones, which may have the same key. */
static void
call_write_all_here(call *self, const shelf *from, reply *to)
{
    const uint64_t *floors = self->client->floors.buf;
    held_lock lock = {.has_gil = 1};
    int is_done = 1;
    for (Py_ssize_t each = 0; each < self->key_count && !PyErr_Occurred(); each++) {
        call_key *key = self->keys + each;
        if (load(floors + (key->hashed >> PARTITION_SHIFT)) & (LEAVING | ARRIVING))
            continue;
        key->is_executed = is_done = is_done && call_write_here(self, each, from, to, &lock);
        if (!is_done && !PyErr_Occurred())
            PyList_SetItem(self->results, each, Py_NewRef(Py_False));
    }
    /* Before objects are made, since a garbage collection can run any code. */
    held_release(&lock);
    const char *at = to->start;
    for (Py_ssize_t each = 0; each < self->key_count && !PyErr_Occurred(); each++) {
        call_key *key = self->keys + each;
        if (!key->is_executed)
            continue;
        key->item = item_at(at);
        at += ANSWER_ITEM + key->item.size;
        call_take_write(self, each);
    }
}

/* (verb, changes) -> Call | None */
static PyObject *
client_write_here(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    client *node = (client *)object;
    PyObject *changes = count == 2 ? PySequence_Tuple(given[1]) : NULL;
    call *self = changes ? call_create(node, REQUEST_WRITE, PyTuple_GET_SIZE(changes), 1) : NULL;
    if (!self) {
        Py_XDECREF(changes);
        return call_return(NULL, 0);
    }
    self->changes = changes;
    self->parts->owner = client_word(node, SHARED_ID);
    shelf from = {0};
    reply to = {0};
    int is_ready = !PyDict_Size(node->abandoned) && !client_has_pending(node) &&
                   client_is_trusted(node, self->started) && as_word(given[0], &self->verb) &&
                   call_parse_changes(self, changes) && call_create_lists(self) &&
                   client_open_shelf(node, &from);
    if (is_ready)
        call_write_all_here(self, &from, &to);
    return call_return(self, client_close_shelf(node, &from, &to) && is_ready);
}

/* (the frame of a REPLICATE) -> whether this host's backups have its changes */
static PyObject *
client_back_up_here(PyObject *object, PyObject *frame)
{
    const client *node = (client *)object;
    shelf from = {0};
    reply to = {0};
    double now = 0;
    int is_done = PyBytes_CheckExact(frame) && PyBytes_GET_SIZE(frame) >= REQUEST_HEAD &&
                  client_read_clock(node, &now) && client_open_shelf(node, &from) &&
                  reply_replicate(&to, &from, PyBytes_AS_STRING(frame),
                                  (size_t)PyBytes_GET_SIZE(frame), now);
    return client_close_shelf(node, &from, &to) ? PyBool_FromLong(is_done) : NULL;
}

/* --- the types ------------------------------------------------------------------------------ */

static PyMethodDef call_methods[] = {
    {"take", call_take, METH_O, "Use the replies, and return whether the call is complete."},
    {"list_hashes", call_list_hashes, METH_NOARGS, "Return the hash of each key."},
    {"list_positions", call_list_positions, METH_NOARGS, "Return each request's keys."},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef call_members[] = {
    {"parts", T_OBJECT_EX, offsetof(call, requests), READONLY, NULL},
    {"results", T_OBJECT_EX, offsetof(call, results), READONLY, NULL},
    {"outdated", T_OBJECT_EX, offsetof(call, outdated), READONLY, NULL},
    {"executed", T_OBJECT_EX, offsetof(call, executed), READONLY, NULL},
    {"started", T_DOUBLE, offsetof(call, started), READONLY, NULL},
    {"seconds", T_DOUBLE, offsetof(call, seconds), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyType_Slot call_slots[] = {
    {Py_tp_doc, "The requests of an operation's first attempt."},
    {Py_tp_dealloc, call_dealloc},
    {Py_tp_methods, call_methods},
    {Py_tp_members, call_members},
    {0, NULL},
};

static PyType_Spec call_spec = {
    .name = "meshcache.native._native.Call",
    .basicsize = sizeof(call),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = call_slots,
};

#define CLIENT_METHOD(function) (PyCFunction)(void (*)(void))(function), METH_FASTCALL

static PyMethodDef client_methods[] = {
    {"read_copy", CLIENT_METHOD(client_read_copy), "Return this host's copy of a key."},
    {"read", CLIENT_METHOD(client_read), "Use copies, and build requests for the other keys."},
    {"acquire", CLIENT_METHOD(client_acquire), "Build the request for a value or its lease."},
    {"write", CLIENT_METHOD(client_write), "Build the requests for some changes."},
    {"write_here", CLIENT_METHOD(client_write_here), "Execute the changes of this host's keys."},
    {"back_up_here", client_back_up_here, METH_O, "Apply a REPLICATE to this host's backups."},
    {"drop", client_drop, METH_O, "Drop this host's copies, and build requests for the others."},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot client_slots[] = {
    {Py_tp_doc, "Builds the requests of ordinary calls to other hosts."},
    {Py_tp_new, client_new},
    {Py_tp_dealloc, client_dealloc},
    {Py_tp_traverse, client_traverse},
    {Py_tp_methods, client_methods},
    {0, NULL},
};

static PyType_Spec client_spec = {
    .name = "meshcache.native._native.Client",
    .basicsize = sizeof(client),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = client_slots,
};

#endif
