/* Many keys of other hosts: what asks for them, and what comes back. Its items become
 * objects only when they are looked at, and plain values are taken out without. */
#ifndef MESHCACHE_ASKING_H
#define MESHCACHE_ASKING_H

#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "fast.h"
#include "requests.h"

/* The hash of one of many keys, as operations/lookups.py has them; 0 if there is none. */
static int
hash_at(PyObject *keys, Py_ssize_t at, uint64_t *hashed)
{
    if (at < 0 || !(PyList_CheckExact(keys) || PyTuple_CheckExact(keys)) ||
        at >= PySequence_Fast_GET_SIZE(keys))
        return 0;
    PyObject *key = PySequence_Fast_GET_ITEM(keys, at);
    if (!PyTuple_CheckExact(key) || PyTuple_GET_SIZE(key) != 2 ||
        !PyLong_CheckExact(PyTuple_GET_ITEM(key, 1)))
        return 0;
    *hashed = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(key, 1));
    return *hashed != (uint64_t)-1 || !PyErr_Occurred();
}

/* A sequence of items, as wire/requests.py has them. */
typedef struct {
    PyObject_VAR_HEAD
    PyObject *frame;
    const char *at[]; /* Each item within the frame. */
} items;

static Py_ssize_t
items_count(PyObject *self)
{
    return Py_SIZE(self);
}

static PyObject *
items_get(PyObject *self, Py_ssize_t index)
{
    if (index < 0 || index >= Py_SIZE(self)) {
        PyErr_SetString(PyExc_IndexError, "an answer has no such item");
        return NULL;
    }
    const char *at = ((items *)self)->at[index];
    return Py_BuildValue("(iy#KKd)", (int)GET(uint8_t, at), at + ANSWER_ITEM,
                         (Py_ssize_t)GET(uint32_t, at + 4),
                         (unsigned long long)GET(uint64_t, at + 8),
                         (unsigned long long)GET(uint64_t, at + 16), GET(double, at + 24));
}

static void
items_dealloc(items *self)
{
    PyTypeObject *type = Py_TYPE(self);
    Py_XDECREF(self->frame);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyType_Slot items_slots[] = {
    {Py_tp_doc, "The items of an answer."},
    {Py_tp_dealloc, items_dealloc},
    {Py_sq_length, items_count},
    {Py_sq_item, items_get},
    {0, NULL},
};

static PyType_Spec items_spec = {
    .name = "meshcache.native._native.Items",
    .basicsize = sizeof(items),
    .itemsize = sizeof(const char *),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE |
             Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = items_slots,
};

/* (frame) -> (number, epoch, items), as wire/requests.py */
static PyObject *
fast_parse(PyObject *self, PyObject *const *given, size_t nargs, PyObject *names)
{
    if (PyVectorcall_NARGS(nargs) != 1 || names || !PyBytes_CheckExact(given[0]) ||
        PyBytes_GET_SIZE(given[0]) < REQUEST_HEAD)
        return fast_otherwise(self, given, nargs, names);
    const char *start = PyBytes_AS_STRING(given[0]), *at = start + REQUEST_HEAD;
    const char *end = start + PyBytes_GET_SIZE(given[0]);
    module_state *state = PyType_GetModuleState(Py_TYPE(self));
    PyTypeObject *type = (PyTypeObject *)state->items;
    uint16_t count = GET(uint16_t, start + 2), each = 0;
    items *found = (items *)type->tp_alloc(type, count);
    if (!found)
        return NULL;
    found->frame = Py_NewRef(given[0]);
    for (; each < count && end - at >= ANSWER_ITEM &&
           end - at - ANSWER_ITEM >= GET(uint32_t, at + 4);
         each++) {
        found->at[each] = at;
        at += ANSWER_ITEM + GET(uint32_t, at + 4);
    }
    if (each == count && at == end)
        return Py_BuildValue("(IKN)", (unsigned int)GET(uint32_t, start + 4),
                             (unsigned long long)GET(uint64_t, start + 8), found);
    Py_DECREF(found);
    return fast_otherwise(self, given, nargs, names);
}

static PyObject *
take_value(const char *at, PyObject *decode)
{
    PyObject *stored = PyBytes_FromStringAndSize(at + ANSWER_ITEM, GET(uint32_t, at + 4));
    PyObject *value = stored ? PyObject_CallOneArg(decode, stored) : NULL;
    Py_XDECREF(stored);
    return value;
}

/* Put the value of the item AT into VALUES; 0 if that takes more than to decode it. An
 * error may be set then. */
static int
take_item(module_state *state, PyObject *values, PyObject *name, const char *at,
          PyObject *decode)
{
    if (*at != STATUS_HIT ||
        (GET(uint32_t, at + 4) && (uint8_t)at[ANSWER_ITEM] == ENVELOPE))
        return 0;
    PyObject *value = take_value(at, decode);
    int done = value && PyDict_SetItem(values, name, value) == 0;
    Py_XDECREF(value);
    return done;
}

/* (values, names, indexes, items, decode) -> [place, ...], as
 * operations/lookups.py */
static PyObject *
fast_take(PyObject *self, PyObject *const *given, size_t nargs, PyObject *named)
{
    module_state *state = PyType_GetModuleState(Py_TYPE(self));
    if (PyVectorcall_NARGS(nargs) != 5 || named || !PyDict_CheckExact(given[0]) ||
        !PyList_CheckExact(given[1]) || !PyList_CheckExact(given[2]) ||
        (PyObject *)Py_TYPE(given[3]) != state->items)
        return fast_otherwise(self, given, nargs, named);
    PyObject *rest = PyList_New(0);
    for (Py_ssize_t each = 0; rest && each < Py_SIZE(given[3]); each++) {
        /* What decodes may run anything, so all is looked at afresh. */
        Py_ssize_t index = -1;
        if (each < PyList_GET_SIZE(given[2]))
            index = PyLong_AsSsize_t(PyList_GET_ITEM(given[2], each));
        if (0 <= index && index < PyList_GET_SIZE(given[1])) {
            PyObject *name = Py_NewRef(PyList_GET_ITEM(given[1], index));
            int taken = take_item(state, given[0], name, ((items *)given[3])->at[each],
                                  given[4]);
            Py_DECREF(name);
            if (taken)
                continue;
        }
        /* Who decodes it again knows what an error means. */
        if (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)) {
            Py_CLEAR(rest);
            break;
        }
        PyErr_Clear();
        PyObject *place = PyLong_FromSsize_t(each);
        if (!place || PyList_Append(rest, place) < 0)
            Py_CLEAR(rest);
        Py_XDECREF(place);
    }
    return rest;
}

#endif
