/* A callable that does the plain cases itself and leaves the rest to another one. */
#ifndef MESHCACHE_FAST_H
#define MESHCACHE_FAST_H

#include <Python.h>
#include <stddef.h>
#include <structmember.h>

#include "keys.h"
#include "names.h"
#include "pack.h"
#include "unpack_extensions.h"
#include "xxh3.h"

typedef struct {
    PyObject *fast, *segment, *channel, *items, *slice, *mutex, *invalidator, *call;
    PyObject *attributes; /* See names.h. */
    unpack_names names;
} module_state;

typedef struct {
    PyObject_HEAD
    vectorcallfunc call;
    PyObject *otherwise;
    PyObject *support; /* For values: see values.h. */
} fast;

static PyObject *
fast_otherwise(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    return PyObject_Vectorcall(((fast *)self)->otherwise, arguments, count, names);
}

/* (data, start=0, owned=False) -> value, as codec/msgpacked.py */
static PyObject *
fast_decode(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    Py_ssize_t given = PyVectorcall_NARGS(count);
    if (given < 1 || given > 3 || names || !PyBytes_CheckExact(arguments[0]))
        return fast_otherwise(self, arguments, count, names);
    size_t start = given > 1 ? PyLong_AsSize_t(arguments[1]) : 0;
    if (start > (size_t)PyBytes_GET_SIZE(arguments[0])) {
        PyErr_Clear();
        return fast_otherwise(self, arguments, count, names);
    }
    module_state *state = PyType_GetModuleState(Py_TYPE(self));
    PyObject *support = ((fast *)self)->support, *data = arguments[0];
    int owned = given > 2 && arguments[2] == Py_True;
    PyObject *value = unpack_whole(support, state->slice, &state->names, data, start, owned);
    if (value || (PyErr_Occurred() && !PyErr_ExceptionMatches(PyExc_Exception)))
        return value;
    if (PyErr_Occurred()) {
        /* An error that the data did not cause passes unchanged; see codec/retry.py. */
        PyObject *type, *error, *traceback;
        PyErr_Fetch(&type, &error, &traceback);
        Py_XDECREF(unpack_whole(support, state->slice, &state->names, data, start, 0));
        if (!PyErr_Occurred()) {
            PyErr_Restore(type, error, traceback);
            return NULL;
        }
        int is_same = PyErr_Occurred() == type;
        if (is_same || PyErr_ExceptionMatches(PyExc_Exception))
            PyErr_Restore(type, error, traceback);
        else {
            Py_DECREF(type);
            Py_XDECREF(error);
            Py_XDECREF(traceback);
        }
        if (!is_same)
            return NULL;
        PyErr_Clear();
    }
    return fast_otherwise(self, arguments, count, names);
}

/* (value, limit, head) -> bytes or parts, as codec/packing.py */
static PyObject *
fast_pack(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) == 3 && !names && PyBytes_CheckExact(arguments[2])) {
        module_state *state = PyType_GetModuleState(Py_TYPE(self));
        size_t limit = PyLong_AsSize_t(arguments[1]);
        /* Within this limit, every length fits its header. */
        PyObject *packed = limit > UINT32_MAX ? NULL
                                              : pack_whole(((fast *)self)->support, state->slice,
                                                           arguments[0], limit, arguments[2]);
        if (packed || PyErr_Occurred())
            return packed;
    }
    return fast_otherwise(self, arguments, count, names);
}

/* (prefix, key) -> (full key, hash), as codec/keys.py */
static PyObject *
fast_key(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) == 2 && !names && PyBytes_CheckExact(arguments[0])) {
        PyObject *prefix = arguments[0];
        PyObject *full =
            key_full(PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix), arguments[1]);
        if (full) {
            PyObject *hashed = PyLong_FromUnsignedLongLong(
                key_hash((const uint8_t *)PyBytes_AS_STRING(full),
                         (size_t)PyBytes_GET_SIZE(full)));
            PyObject *pair = hashed ? PyTuple_Pack(2, full, hashed) : NULL;
            Py_DECREF(full);
            Py_XDECREF(hashed);
            return pair;
        }
    }
    return fast_otherwise(self, arguments, count, names);
}

/* Whether NAMES has at most the one that errors call a key by. */
static int
fast_named(PyObject *names)
{
    return !names ||
           (PyTuple_GET_SIZE(names) == 1 &&
            !PyUnicode_CompareWithASCIIString(PyTuple_GET_ITEM(names, 0), "name"));
}

/* (value, depth, details) -> bytes, as codec/keys.py */
static PyObject *
fast_encode_plain(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) == 3 && !names && PyLong_CheckExact(arguments[1]) &&
        PyList_Check(arguments[2])) {
        int overflow;
        long depth = PyLong_AsLongAndOverflow(arguments[1], &overflow);
        if (depth >= 0 && depth <= KEY_DEPTH) {
            PyObject *encoded = key_argument(arguments[0], (int)depth, arguments[2]);
            if (encoded || PyErr_Occurred())
                return encoded;
        }
    }
    return fast_otherwise(self, arguments, count, names);
}

/* (value, orders, reading) -> orders, as memoized/calls.py */
static PyObject *
fast_list_orders(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) == 3 && !names && PyList_CheckExact(arguments[1])) {
        if (key_list_orders(arguments[0], arguments[1]))
            return Py_NewRef(arguments[1]);
        if (PyErr_Occurred())
            return NULL;
    }
    return fast_otherwise(self, arguments, count, names);
}

/* (key) -> bytes, as memoized/aliases/forms.py */
static PyObject *
fast_list_tags(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) == 1 && !names && PyBytes_CheckExact(arguments[0])) {
        PyObject *tags = key_list_tags(arguments[0]);
        if (tags || PyErr_Occurred())
            return tags;
    }
    return fast_otherwise(self, arguments, count, names);
}

/* (value, *, name) -> bytes, as codec/keys.py */
static PyObject *
fast_encode(PyObject *self, PyObject *const *arguments, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) == 1 && fast_named(names)) {
        PyObject *encoded = key_full("", 0, arguments[0]);
        if (encoded)
            return encoded;
    }
    return fast_otherwise(self, arguments, count, names);
}

static PyObject *
fast_make(PyTypeObject *type, vectorcallfunc call, PyObject *otherwise)
{
    fast *self = (fast *)type->tp_alloc(type, 0);
    if (self) {
        self->call = call;
        self->otherwise = Py_NewRef(otherwise);
    }
    return (PyObject *)self;
}

static int
fast_traverse(fast *self, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(self));
    Py_VISIT(self->otherwise);
    Py_VISIT(self->support);
    return 0;
}

static void
fast_dealloc(fast *self)
{
    PyTypeObject *type = Py_TYPE(self);
    PyObject_GC_UnTrack(self);
    Py_CLEAR(self->otherwise);
    Py_CLEAR(self->support);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyMemberDef fast_attributes[] = {
    {"__vectorcalloffset__", T_PYSSIZET, offsetof(fast, call), READONLY, NULL},
    {"__wrapped__", T_OBJECT_EX, offsetof(fast, otherwise), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyType_Slot fast_slots[] = {
    {Py_tp_doc, "Does the plain cases of a function, and leaves the rest to it."},
    {Py_tp_call, PyVectorcall_Call},
    {Py_tp_traverse, fast_traverse},
    {Py_tp_dealloc, fast_dealloc},
    {Py_tp_members, fast_attributes},
    {0, NULL},
};

static PyType_Spec fast_spec = {
    .name = "meshcache.native._native.Fast",
    .basicsize = sizeof(fast),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC | Py_TPFLAGS_HAVE_VECTORCALL |
             Py_TPFLAGS_IMMUTABLETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = fast_slots,
};

#endif
