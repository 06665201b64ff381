/* Find the keys with a prefix in a segment's index, as store/listing.py does. */
#ifndef MESHCACHE_LISTING_H
#define MESHCACHE_LISTING_H

#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "entries.h"
#include "fast.h"
#include "keys.h"

/* Return the key of the record at OFFSET, or NULL if it does not lie within UNITS. */
static const uint8_t *
listing_find_key(const Py_buffer *units, uint32_t offset, size_t *length)
{
    size_t start = (size_t)UNIT * offset, size = (size_t)units->len;
    uint64_t meta;
    if (start + FIXED > size)
        return NULL;
    const uint8_t *record = (const uint8_t *)units->buf + start;
    memcpy(&meta, record, sizeof meta);
    *length = meta >> 16 & 0xFFFF;
    return start + FIXED + *length <= size ? record + FIXED : NULL;
}

static PyObject *
listing_select(const Py_buffer *slots, const Py_buffer *units, const Py_buffer *prefix,
               Py_ssize_t limit, double now)
{
    PyObject *keys = PyList_New(0);
    if (!keys)
        return NULL;
    size_t slot = 0, count = (size_t)slots->len / sizeof(uint64_t), wanted = (size_t)prefix->len;
    for (; slot < count && PyList_GET_SIZE(keys) < limit; slot++) {
        uint32_t offset;
        size_t length = 0;
        memcpy(&offset, (const uint8_t *)slots->buf + slot * sizeof(uint64_t), sizeof offset);
        const uint8_t *key = offset ? listing_find_key(units, offset, &length) : NULL;
        if (!key)
            continue;
        size_t skipped = variant_of(key, length);
        double expires; /* The last field before the key. */
        memcpy(&expires, key - sizeof expires, sizeof expires);
        if (expires <= now || length - skipped < wanted ||
            memcmp(key + skipped, prefix->buf, wanted) != 0)
            continue;
        PyObject *found = PyBytes_FromStringAndSize((const char *)key, (Py_ssize_t)length);
        int is_added = found && PyList_Append(keys, found) == 0;
        Py_XDECREF(found);
        if (!is_added) {
            Py_DECREF(keys);
            return NULL;
        }
    }
    return Py_BuildValue("(nN)", (Py_ssize_t)slot, keys);
}

/* (slots, units, prefix, limit, now) -> (the number of slots read, keys) */
static PyObject *
fast_select_keys(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    enum { SLOTS_ARGUMENT, UNITS_ARGUMENT, PREFIX_ARGUMENT, BUFFERS };
    if (PyVectorcall_NARGS(count) != BUFFERS + 2 || names)
        return fast_otherwise(self, given, count, names);
    Py_ssize_t limit = PyLong_AsSsize_t(given[BUFFERS]);
    if (limit == -1 && PyErr_Occurred())
        return NULL;
    double now = PyFloat_AsDouble(given[BUFFERS + 1]);
    if (now == -1 && PyErr_Occurred())
        return NULL;
    Py_buffer buffers[BUFFERS];
    int held = 0;
    while (held < BUFFERS && PyObject_GetBuffer(given[held], buffers + held, PyBUF_SIMPLE) == 0)
        held++;
    PyObject *result = NULL;
    if (held == BUFFERS)
        result = listing_select(buffers + SLOTS_ARGUMENT, buffers + UNITS_ARGUMENT,
                                buffers + PREFIX_ARGUMENT, limit, now);
    while (held)
        PyBuffer_Release(buffers + --held);
    return result;
}

#endif
