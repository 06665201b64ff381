/* Send requests on idle connections and read their replies, with one release of the GIL.
 *
 * This is the start of `Connections.exchange` in transport/connections.py, which finishes
 * whatever does not go as usual. A request that was sent has its connection in `in_flight`
 * until all replies have been read. So after a silence, a signal or an unexpected frame,
 * Python finds each connection as if it had sent the request itself. */
#ifndef MESHCACHE_EXCHANGE_H
#define MESHCACHE_EXCHANGE_H

#include <Python.h>

#include "channel.h"
#include "fast.h"
#include "objects.h"
#include "requests.h"

enum { MAX_PARTS = 64 };

/* The items of the support tuple. */
enum { EXCHANGE_ENCODE, EXCHANGE_PARSE, EXCHANGE_SUPPORT_SIZE };

typedef enum { LEG_BROKEN, LEG_SENT, LEG_SILENT, LEG_ANSWERED } leg_state;

/* One request, and the connection that it has borrowed. */
typedef struct {
    PyObject *part; /* Borrowed. */
    PyObject *number, *epoch, *frame, *idle, *socket, *channel;
    leg_state state;
    const char *reply;
    size_t size;
} leg;

static void
leg_clear(leg *self)
{
    Py_XDECREF(self->number);
    Py_XDECREF(self->epoch);
    Py_XDECREF(self->frame);
    Py_XDECREF(self->idle);
    Py_XDECREF(self->socket);
    Py_XDECREF(self->channel);
}

/* The next two return 0 if Python must do the work, or on an error. */

/* Number and encode the request, and find the idle connections to its node in POOL. */
static int
leg_prepare(leg *self, const module_state *state, PyObject *encode, PyObject *pool,
            PyObject *numbers)
{
    PyObject *upstream = PyObject_GetAttr(self->part, NAME(state, upstream));
    PyObject *address = upstream ? PyObject_GetAttr(upstream, NAME(state, address)) : NULL;
    self->idle = address ? dict_get(pool, address) : NULL;
    if (self->idle && PyList_CheckExact(self->idle))
        self->epoch = PyObject_GetAttr(upstream, NAME(state, epoch));
    PyObject *kind = self->epoch ? PyObject_GetAttr(self->part, NAME(state, kind)) : NULL;
    PyObject *strings = kind ? PyObject_GetAttr(self->part, NAME(state, strings)) : NULL;
    uint64_t number = 0;
    if (strings && take_word(PyIter_Next(numbers), &number))
        self->number = PyLong_FromUnsignedLong((uint32_t)number);
    if (self->number) {
        PyObject *arguments[] = {kind, self->number, self->epoch, strings};
        self->frame = PyObject_Vectorcall(encode, arguments, 4, NULL);
    }
    Py_XDECREF(upstream);
    Py_XDECREF(address);
    Py_XDECREF(kind);
    Py_XDECREF(strings);
    return self->frame && PyBytes_CheckExact(self->frame);
}

static int
leg_borrow(leg *self, const module_state *state)
{
    self->socket = PyObject_CallMethodNoArgs(self->idle, NAME(state, pop));
    if (!self->socket && PyErr_ExceptionMatches(PyExc_IndexError))
        PyErr_Clear();
    self->channel = self->socket ? PyObject_GetAttr(self->socket, NAME(state, channel)) : NULL;
    return self->channel && (PyObject *)Py_TYPE(self->channel) == state->channel;
}

/* Record in the request that it is about to be sent; 0 on an error. */
static int
leg_announce(const leg *self, const module_state *state)
{
    PyObject *pair = PyTuple_Pack(2, self->socket, self->number);
    int is_set = pair && !PyObject_SetAttr(self->part, NAME(state, in_flight), pair) &&
                 !PyObject_SetAttr(self->part, NAME(state, is_idle), Py_False);
    Py_XDECREF(pair);
    return is_set;
}

/* Wait for a whole frame, for one timeout of the socket at most. Needs no GIL. */
static leg_state
leg_receive(leg *self)
{
    channel *by = (channel *)self->channel;
    int found;
    while (!(found = channel_next(by, &self->reply, &self->size)) && self->size < LARGE_FRAME) {
        if (channel_pull_chunk(by, 0) < 0) {
            if (errno != EAGAIN && errno != EINTR)
                by->broken = errno; /* Python's next read raises this error. */
            return errno == EAGAIN ? LEG_SILENT : LEG_SENT;
        }
    }
    return found > 0 ? LEG_ANSWERED : LEG_SENT;
}

/* Send all requests, and return whether each has a frame in reply. Python sends what does
 * not fit a socket's buffer. Needs no GIL. */
static int
legs_run(leg *legs, Py_ssize_t count)
{
    int is_usual = 1;
    for (leg *one = legs; one < legs + count; one++) {
        int code = channel_tell((channel *)one->channel, MSG_DONTWAIT,
                                PyBytes_AS_STRING(one->frame),
                                (size_t)PyBytes_GET_SIZE(one->frame));
        one->state = !code || errno == EINTR || errno == EAGAIN ? LEG_SENT : LEG_BROKEN;
        is_usual &= !code;
    }
    for (leg *one = legs; is_usual && one < legs + count; one++) {
        one->state = leg_receive(one);
        is_usual = one->state == LEG_ANSWERED;
    }
    return is_usual;
}

/* Tell Python of a request that was not sent, or whose node was silent; 0 on an error. */
static int
leg_hand_over(const leg *self, const module_state *state)
{
    if (self->state == LEG_SILENT)
        return !PyObject_SetAttr(self->part, NAME(state, was_silent), Py_True);
    if (self->state != LEG_BROKEN)
        return 1;
    return !PyObject_SetAttr(self->part, NAME(state, in_flight), Py_None) &&
           take_truth(PyObject_CallMethodNoArgs(self->socket, NAME(state, close))) >= 0;
}

/* Return the items of the frame; NULL if it is not this request's reply, or on an error. */
static PyObject *
leg_parse(const leg *self, PyObject *parse)
{
    PyObject *frame = PyBytes_FromStringAndSize(self->reply, (Py_ssize_t)self->size);
    PyObject *reply = frame ? PyObject_CallOneArg(parse, frame) : NULL, *found = NULL;
    if (reply && PyTuple_CheckExact(reply) && PyTuple_GET_SIZE(reply) == 3 &&
        PyObject_RichCompareBool(PyTuple_GET_ITEM(reply, 0), self->number, Py_EQ) == 1 &&
        PyObject_RichCompareBool(PyTuple_GET_ITEM(reply, 1), self->epoch, Py_EQ) == 1 &&
        PyObject_IsTrue(self->epoch) == 1) /* Epoch 0 is a goodbye. */
        found = Py_NewRef(PyTuple_GET_ITEM(reply, 2));
    Py_XDECREF(frame);
    Py_XDECREF(reply);
    return found;
}

/* Consume the reply, and return the connection to the pool; 0 on an error. */
static int
leg_finish(const leg *self, const module_state *state, PyObject *found)
{
    queue_take(&((channel *)self->channel)->came, FRAME_HEAD + self->size);
    return !PyObject_SetAttr(self->part, NAME(state, in_flight), Py_None) &&
           !PyObject_SetAttr(self->part, NAME(state, is_idle), Py_True) &&
           !PyObject_SetAttr(self->part, NAME(state, reply), found) &&
           !PyObject_SetAttr(self->part, NAME(state, is_answered), Py_True) &&
           !PyList_Append(self->idle, self->socket);
}

/* Return the replies, all or none; NULL if Python must read them, or on an error. */
static PyObject *
legs_collect(const leg *legs, Py_ssize_t count, const module_state *state,
             PyObject *const *support)
{
    PyObject *replies = PyTuple_New(count);
    for (Py_ssize_t each = 0; replies && each < count; each++) {
        PyObject *found = leg_parse(legs + each, support[EXCHANGE_PARSE]);
        if (found)
            PyTuple_SET_ITEM(replies, each, found);
        else
            Py_CLEAR(replies);
    }
    for (Py_ssize_t each = 0; replies && each < count; each++)
        if (!leg_finish(legs + each, state, PyTuple_GET_ITEM(replies, each)))
            Py_CLEAR(replies);
    return replies;
}

/* Send the requests, and return their replies; NULL as for `legs_collect`. */
static PyObject *
legs_exchange(leg *legs, Py_ssize_t count, const module_state *state, PyObject *const *support)
{
    int is_ready = 1, is_usual;
    for (Py_ssize_t each = 0; is_ready && each < count; each++)
        is_ready = leg_borrow(legs + each, state);
    if (!is_ready) {
        for (Py_ssize_t each = 0; each < count && legs[each].socket && !PyErr_Occurred(); each++)
            PyList_Append(legs[each].idle, legs[each].socket);
        return NULL;
    }
    for (Py_ssize_t each = 0; each < count; each++)
        if (!leg_announce(legs + each, state))
            return NULL;
    Py_BEGIN_ALLOW_THREADS
    is_usual = legs_run(legs, count);
    Py_END_ALLOW_THREADS
    for (Py_ssize_t each = 0; !is_usual && each < count; each++)
        if (!leg_hand_over(legs + each, state))
            return NULL;
    /* A handler that raises must find the requests in flight, to cancel their leases. */
    if (PyErr_CheckSignals() < 0 || !is_usual)
        return NULL;
    return legs_collect(legs, count, state, support);
}

/* (parts, pool, numbers) -> the replies, or None */
static PyObject *
fast_exchange(PyObject *self, PyObject *const *given, size_t nargs, PyObject *names)
{
    if (PyVectorcall_NARGS(nargs) != 3 || names || !PyDict_CheckExact(given[1]) ||
        !PyIter_Check(given[2]))
        return fast_otherwise(self, given, nargs, names);
    const module_state *state = PyType_GetModuleState(Py_TYPE(self));
    PyObject *const *support = PySequence_Fast_ITEMS(((fast *)self)->support);
    PyObject *parts = PySequence_Tuple(given[0]), *replies = NULL;
    if (!parts)
        return NULL;
    leg legs[MAX_PARTS];
    Py_ssize_t count = 0;
    int is_ready = PyTuple_GET_SIZE(parts) <= MAX_PARTS;
    for (; is_ready && count < PyTuple_GET_SIZE(parts); count++) {
        legs[count] = (leg){.part = PyTuple_GET_ITEM(parts, count)};
        is_ready = leg_prepare(legs + count, state, support[EXCHANGE_ENCODE], given[1], given[2]);
    }
    if (is_ready)
        replies = legs_exchange(legs, count, state, support);
    while (count)
        leg_clear(legs + --count);
    Py_DECREF(parts);
    return replies || PyErr_Occurred() ? replies : Py_NewRef(Py_None);
}

#endif
