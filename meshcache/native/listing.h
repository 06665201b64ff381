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

/* Return whether KEY contains one of PARTS, a tuple of bytes. */
static int
listing_has_part(const uint8_t *key, size_t length, PyObject *parts)
{
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(parts); at++) {
        PyObject *part = PyTuple_GET_ITEM(parts, at);
        size_t size = (size_t)PyBytes_GET_SIZE(part);
        const uint8_t *bytes = (const uint8_t *)PyBytes_AS_STRING(part);
        if (!size)
            return 1;
        /* Keys are short, and memmem() takes long to prepare. */
        for (size_t start = 0; start + size <= length; start++)
            if (key[start] == bytes[0] && memcmp(key + start, bytes, size) == 0)
                return 1;
    }
    return 0;
}

enum { LISTING_GROUP = 32, LISTING_READS_PER_KEY = 32 };

/* Take the next slots that have an entry, from *SLOT on, and prefetch their records.
 * Most slots may be empty, and each record is a cache miss. Return their number. */
static size_t
listing_take_slots(const Py_buffer *slots, const Py_buffer *units, size_t *slot,
                   size_t *taken, uint32_t *offsets)
{
    size_t count = (size_t)slots->len / sizeof(uint64_t), at = *slot, found = 0;
    const uint8_t *words = slots->buf;
    for (; at < count && found < LISTING_GROUP; at++) {
        uint32_t offset;
        memcpy(&offset, words + at * sizeof(uint64_t), sizeof offset);
        if (!offset)
            continue;
        size_t start = (size_t)UNIT * offset;
        if (start + FIXED < (size_t)units->len) {
            __builtin_prefetch((const uint8_t *)units->buf + start);
            __builtin_prefetch((const uint8_t *)units->buf + start + FIXED);
        }
        taken[found] = at;
        offsets[found++] = offset;
    }
    *slot = at;
    return found;
}

static PyObject *
listing_select(const Py_buffer *slots, const Py_buffer *units, const Py_buffer *prefix,
               Py_ssize_t limit, double now, PyObject *parts)
{
    PyObject *keys = PyList_New(0);
    if (!keys)
        return NULL;
    size_t slot = 0, wanted = (size_t)prefix->len, taken[LISTING_GROUP], held = 0, next = 0;
    uint32_t offsets[LISTING_GROUP];
    for (Py_ssize_t reads = 0;; reads++, next++) {
        if (next == held) {
            next = 0;
            if (!(held = listing_take_slots(slots, units, &slot, taken, offsets)))
                break;
        }
        if (PyList_GET_SIZE(keys) >= limit || reads / LISTING_READS_PER_KEY >= limit) {
            slot = taken[next];
            break;
        }
        size_t length = 0;
        const uint8_t *key = listing_find_key(units, offsets[next], &length);
        if (!key)
            continue;
        size_t skipped = variant_of(key, length);
        double expires; /* The last field before the key. */
        memcpy(&expires, key - sizeof expires, sizeof expires);
        if (expires <= now || length - skipped < wanted ||
            memcmp(key + skipped, prefix->buf, wanted) != 0 ||
            !listing_has_part(key, length, parts))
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

/* (slots, units, prefix, limit, now, parts) -> (the number of slots read, keys) */
static PyObject *
fast_select_keys(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    enum { SLOTS_ARGUMENT, UNITS_ARGUMENT, PREFIX_ARGUMENT, BUFFERS };
    if (PyVectorcall_NARGS(count) != BUFFERS + 3 || names)
        return fast_otherwise(self, given, count, names);
    PyObject *parts = given[BUFFERS + 2];
    int is_tuple_of_bytes = PyTuple_Check(parts);
    for (Py_ssize_t at = 0; is_tuple_of_bytes && at < PyTuple_GET_SIZE(parts); at++)
        is_tuple_of_bytes = PyBytes_Check(PyTuple_GET_ITEM(parts, at));
    if (!is_tuple_of_bytes)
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
                                buffers + PREFIX_ARGUMENT, limit, now, parts);
    while (held)
        PyBuffer_Release(buffers + --held);
    return result;
}

#endif
