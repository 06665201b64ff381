/* Keys of plain values, as codec/keys.py encodes them: None, bool, int of 64 bits,
 * float, str, bytes, and tuples, lists and dicts of those. All others are Python's to
 * encode, or to refuse by name. */
#ifndef MESHCACHE_KEYS_H
#define MESHCACHE_KEYS_H

#include <Python.h>
#include <math.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "xxh3.h"

/* As hashing.py has them: a key that begins with the mark has a variant. */
enum { VARIANT = 1, VARIANT_BYTES = 9 };

/* How many of the key's bytes are its variant. */
static inline size_t
variant_of(const uint8_t *key, size_t length)
{
    if (!length || key[0] != VARIANT)
        return 0;
    return length < VARIANT_BYTES ? length : VARIANT_BYTES;
}

static inline uint64_t
key_hash(const uint8_t *key, size_t length)
{
    size_t skipped = variant_of(key, length);
    return xxh3(key + skipped, length - skipped);
}

/* As codec/keys.py has them. */
enum { KEY_BYTES = 65536, KEY_DEPTH = 32, KEY_LONG = 0xFF, KEY_LONG_SIZE = 4 };

enum { KEY_DIGITS = 18, KEY_ON_STACK = 512 };

/* Python encodes a longer argument, whose containers may share their items without end. */
enum { KEY_ARGUMENT_BYTES = 1 << 24 };

typedef struct {
    uint8_t *start, *at, *end;
    size_t limit;
    PyObject *ranks; /* If set, a list that gets the order of each dict's pairs. */
    uint8_t stack[KEY_ON_STACK];
} key_writer;

/* Make room for SIZE bytes more; 0 if that is more than a key may have. */
static int
key_room(key_writer *writer, size_t size)
{
    if ((size_t)(writer->end - writer->at) >= size)
        return 1;
    size_t used = (size_t)(writer->at - writer->start);
    if (size > writer->limit || used + size > writer->limit)
        return 0;
    size_t room = 2 * (used + size);
    int moved = writer->start != writer->stack;
    uint8_t *start = PyMem_Realloc(moved ? writer->start : NULL, room);
    if (!start)
        return 0;
    if (!moved)
        memcpy(start, writer->stack, used);
    writer->start = start;
    writer->at = start + used;
    writer->end = start + room;
    return 1;
}

static int
key_bytes(key_writer *writer, char tag, const void *bytes, Py_ssize_t size)
{
    /* In an argument, a digest stands for longer text. */
    if (size >= KEY_BYTES || !key_room(writer, (size_t)size + 1))
        return 0;
    *writer->at++ = (uint8_t)tag;
    memcpy(writer->at, bytes, (size_t)size);
    writer->at += size;
    return 1;
}

static int
key_int(key_writer *writer, PyObject *value)
{
    int overflow;
    long long number = PyLong_AsLongLongAndOverflow(value, &overflow);
    if (overflow)
        return 0;
    unsigned long long rest = (unsigned long long)number;
    if (number < 0)
        rest = 0 - rest;
    char digits[KEY_DIGITS], *at = digits + KEY_DIGITS;
    do {
        *--at = "0123456789abcdef"[rest & 15];
    } while (rest >>= 4);
    if (number < 0)
        *--at = '-';
    return key_bytes(writer, 'i', at, digits + KEY_DIGITS - at);
}

static int
key_str(key_writer *writer, PyObject *value)
{
    if (PyUnicode_IS_COMPACT_ASCII(value))
        return key_bytes(writer, 's', PyUnicode_DATA(value), PyUnicode_GET_LENGTH(value));
    PyObject *encoded = PyUnicode_AsEncodedString(value, "utf-8", "surrogatepass");
    if (!encoded)
        return 0;
    int done =
        key_bytes(writer, 's', PyBytes_AS_STRING(encoded), PyBytes_GET_SIZE(encoded));
    Py_DECREF(encoded);
    return done;
}

static int
key_float(key_writer *writer, PyObject *value)
{
    char bytes[8];
    return PyFloat_Pack8(PyFloat_AS_DOUBLE(value), bytes, 0) == 0 &&
           key_bytes(writer, 'f', bytes, 8);
}

static int key_value(key_writer *writer, PyObject *value, int depth);

/* One value in a container: its length, then its key. */
static int
key_element(key_writer *writer, PyObject *value, int depth)
{
    size_t begin = (size_t)(writer->at - writer->start);
    if (!key_room(writer, 1 + KEY_LONG_SIZE))
        return 0;
    writer->at++;
    if (!key_value(writer, value, depth) || !key_room(writer, KEY_LONG_SIZE))
        return 0;
    uint8_t *to = writer->start + begin;
    size_t size = (size_t)(writer->at - to) - 1;
    if (size < KEY_LONG) {
        *to = (uint8_t)size;
        return 1;
    }
    memmove(to + 1 + KEY_LONG_SIZE, to + 1, size);
    writer->at += KEY_LONG_SIZE;
    *to++ = KEY_LONG;
    for (int shift = 8 * (KEY_LONG_SIZE - 1); shift >= 0; shift -= 8)
        *to++ = (uint8_t)(size >> shift);
    return 1;
}

/* A tuple or a list. Nothing here runs Python, so that none of them can change. */
static int
key_elements(key_writer *writer, char tag, PyObject *values, int depth)
{
    if (depth >= KEY_DEPTH || !key_bytes(writer, tag, "", 0))
        return 0;
    PyObject **items = PySequence_Fast_ITEMS(values);
    Py_ssize_t count = PySequence_Fast_GET_SIZE(values);
    for (Py_ssize_t each = 0; each < count; each++)
        if (!key_element(writer, items[each], depth + 1))
            return 0;
    return 1;
}

#ifndef Py_GIL_DISABLED
typedef struct {
    const uint8_t *start;
    size_t size;
    Py_ssize_t number;
} key_pair;

enum { KEY_PAIRS_ON_STACK = 8 };

/* The order of Python's bytes, and for equal ones that of the dict. No pair is the start
 * of a longer one. */
static int
key_compare(const void *one, const void *other)
{
    const key_pair *a = one, *b = other;
    int order = memcmp(a->start, b->start, a->size < b->size ? a->size : b->size);
    return order ? order : (a->number > b->number) - (a->number < b->number);
}

static int
key_add_ranks(PyObject *ranks, const key_pair *pairs, Py_ssize_t count)
{
    PyObject *numbers = PyList_New(count);
    int done = numbers != NULL;
    for (Py_ssize_t each = 0; done && each < count; each++) {
        PyObject *number = PyLong_FromSsize_t(pairs[each].number);
        PyList_SET_ITEM(numbers, each, number);
        done = number != NULL;
    }
    done = done && PyList_Append(ranks, numbers) == 0;
    Py_XDECREF(numbers);
    return done;
}

/* Sort the COUNT pairs that make up the last SIZE bytes. */
static int
key_sort_pairs(key_writer *writer, key_pair *pairs, Py_ssize_t count, size_t size)
{
    if (!key_room(writer, size))
        return 0;
    uint8_t *to = writer->at - size;
    const uint8_t *from = memcpy(writer->at, to, size);
    for (Py_ssize_t each = 0; each < count; each++) {
        pairs[each].start = from;
        from += pairs[each].size;
    }
    qsort(pairs, (size_t)count, sizeof *pairs, key_compare);
    for (Py_ssize_t each = 0; each < count; each++) {
        memcpy(to, pairs[each].start, pairs[each].size);
        to += pairs[each].size;
    }
    return !writer->ranks || key_add_ranks(writer->ranks, pairs, count);
}

static int
key_dict(key_writer *writer, PyObject *dict, int depth)
{
    Py_ssize_t count = PyDict_GET_SIZE(dict), found = 0, next = 0;
    /* As in Python, only its pairs count as a level. */
    if ((count && depth >= KEY_DEPTH) || !key_bytes(writer, '{', "", 0))
        return 0;
    key_pair few[KEY_PAIRS_ON_STACK];
    key_pair *pairs = count <= KEY_PAIRS_ON_STACK ? few : PyMem_New(key_pair, (size_t)count);
    size_t begin = (size_t)(writer->at - writer->start), size = 0;
    int done = pairs != NULL;
    PyObject *key, *value;
    while (done && found < count && PyDict_Next(dict, &next, &key, &value)) {
        done = key_element(writer, key, depth + 1) && key_element(writer, value, depth + 1);
        pairs[found].size = (size_t)(writer->at - writer->start) - begin - size;
        pairs[found].number = found;
        size += pairs[found++].size;
    }
    done = done && found == count && (count < 2 || key_sort_pairs(writer, pairs, count, size));
    if (pairs != few)
        PyMem_Free(pairs);
    return done;
}
#endif

static int
key_value(key_writer *writer, PyObject *value, int depth)
{
    if (PyLong_CheckExact(value))
        return key_int(writer, value);
    if (PyUnicode_CheckExact(value))
        return key_str(writer, value);
    if (PyTuple_CheckExact(value))
        return key_elements(writer, '(', value, depth);
    if (value == Py_None)
        return key_bytes(writer, 'n', "", 0);
    if (PyBool_Check(value))
        return key_bytes(writer, value == Py_True ? 'T' : 'F', "", 0);
    if (PyFloat_CheckExact(value))
        return key_float(writer, value);
    if (PyBytes_CheckExact(value))
        return key_bytes(writer, 'b', PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value));
#ifndef Py_GIL_DISABLED
    if (PyList_CheckExact(value))
        return key_elements(writer, '[', value, depth);
    if (PyDict_CheckExact(value))
        return key_dict(writer, value, depth);
#endif
    return 0;
}

static void
key_start(key_writer *writer, size_t limit, PyObject *ranks)
{
    writer->start = writer->at = writer->stack;
    writer->end = writer->stack + KEY_ON_STACK;
    writer->limit = limit;
    writer->ranks = ranks;
}

/* Do `key_value` without a garbage collection, whose finalizers could change VALUE. */
static int
key_walk(key_writer *writer, PyObject *value, int depth)
{
#ifndef Py_GIL_DISABLED
    if (!PyUnicode_CheckExact(value) && !PyLong_CheckExact(value) && PyGC_Disable()) {
        int done = key_value(writer, value, depth);
        PyGC_Enable();
        return done;
    }
#endif
    return key_value(writer, value, depth);
}

/* Write PREFIX and the key, if any, in one; 0 without an error: Python knows. `key_end` is
 * next, whatever came of it. */
static int
key_begin(key_writer *writer, const char *prefix, Py_ssize_t size, PyObject *key)
{
    key_start(writer, 4 * KEY_BYTES, NULL);
    if (!key_room(writer, (size_t)size))
        return 0;
    memcpy(writer->at, prefix, (size_t)size);
    writer->at += size;
    if (!key || (key_walk(writer, key, 0) && writer->at - writer->start - size <= KEY_BYTES))
        return 1;
    PyErr_Clear();
    return 0;
}

static PyObject *
key_written(const key_writer *writer)
{
    return PyBytes_FromStringAndSize((char *)writer->start, writer->at - writer->start);
}

static void
key_end(key_writer *writer)
{
    if (writer->start != writer->stack)
        PyMem_Free(writer->start);
}

/* PREFIX and the key in one, or NULL: Python knows. No error is set. */
static PyObject *
key_full(const char *prefix, Py_ssize_t size, PyObject *key)
{
    key_writer writer;
    PyObject *full = key_begin(&writer, prefix, size, key) ? key_written(&writer) : NULL;
    key_end(&writer);
    if (!full)
        PyErr_Clear();
    return full;
}

/* A part of an argument, of any size, as `_encode_plain` in codec/keys.py; NULL without an
 * error: Python knows. */
static PyObject *
key_argument(PyObject *value, int depth, PyObject *ranks)
{
    Py_ssize_t before = PyList_GET_SIZE(ranks);
    key_writer writer;
    key_start(&writer, KEY_ARGUMENT_BYTES, ranks);
    PyObject *encoded = key_walk(&writer, value, depth) ? key_written(&writer) : NULL;
    key_end(&writer);
    if (!encoded) {
        PyErr_Clear();
        PyList_SetSlice(ranks, before, PY_SSIZE_T_MAX, NULL);
    }
    return encoded;
}

#ifndef Py_GIL_DISABLED
/* Append the keys of each dict in VALUE that has several, as a tuple's encoding. */
static int
key_add_orders(PyObject *value, PyObject *orders, int depth)
{
    if (PyUnicode_CheckExact(value) || PyFloat_CheckExact(value) || value == Py_None ||
        PyLong_CheckExact(value) || PyBool_Check(value) || PyBytes_CheckExact(value))
        return 1;
    int done = depth <= KEY_DEPTH;
    if (PyList_CheckExact(value) || PyTuple_CheckExact(value)) {
        for (Py_ssize_t each = 0; done && each < PySequence_Fast_GET_SIZE(value); each++)
            done = key_add_orders(PySequence_Fast_GET_ITEM(value, each), orders, depth + 1);
        return done;
    }
    if (!done || !PyDict_CheckExact(value))
        return 0;
    PyObject *key, *item;
    if (PyDict_GET_SIZE(value) > 1) {
        key_writer writer;
        key_start(&writer, KEY_BYTES, NULL);
        done = key_bytes(&writer, '(', "", 0);
        for (Py_ssize_t next = 0; done && PyDict_Next(value, &next, &key, NULL);)
            done = key_element(&writer, key, 1);
        PyObject *order = done ? key_written(&writer) : NULL;
        key_end(&writer);
        done = order && PyList_Append(orders, order) == 0;
        Py_XDECREF(order);
    }
    for (Py_ssize_t next = 0; done && PyDict_Next(value, &next, NULL, &item);)
        done = key_add_orders(item, orders, depth + 1);
    return done;
}
#endif

/* Do `list_dict_orders` of memoized/calls.py; 0 without an error: Python knows. */
static int
key_list_orders(PyObject *value, PyObject *orders)
{
#ifndef Py_GIL_DISABLED
    Py_ssize_t before = PyList_GET_SIZE(orders);
    int collects = PyGC_Disable(), done = key_add_orders(value, orders, 0);
    if (collects)
        PyGC_Enable();
    if (done)
        return 1;
    PyErr_Clear();
    PyList_SetSlice(orders, before, PY_SSIZE_T_MAX, NULL);
#endif
    return 0;
}

/* Set FOUND for the tag of each part of a key; 0 if it is malformed or nests too deeply. */
static int
key_find_tags(const uint8_t *key, size_t size, char *found, int depth)
{
    static const char containers[] = "([{<|@KRV";
    if (!size || depth > 2 * KEY_DEPTH)
        return 0;
    const uint8_t tag = *key, *at = key + 1, *end = key + size;
    found[tag] = 1;
    if (tag == 'f') {
        if (size != 1 + sizeof(double))
            return 0;
        uint64_t bits = 0;
        while (at < end)
            bits = bits << 8 | *at++;
        double number;
        memcpy(&number, &bits, sizeof number);
        /* All finite numbers from 2**52 on are whole, and the cast takes the others. */
        if (fabs(number) < 0x1p52 ? number == (double)(int64_t)number : isfinite(number))
            found['.'] = 1;
    }
    if (tag == 'f' || tag == 's' || !memchr(containers, tag, sizeof containers - 1))
        return 1;
    while (at < end) {
        size_t length = *at++;
        if (length == KEY_LONG) {
            if (end - at < KEY_LONG_SIZE)
                return 0;
            length = 0;
            for (int each = 0; each < KEY_LONG_SIZE; each++)
                length = length << 8 | *at++;
        }
        if (length > (size_t)(end - at) || !key_find_tags(at, length, found, depth + 1))
            return 0;
        at += length;
    }
    return 1;
}

/* The tags in an encoded key, as `list_tags` in aliases/forms.py; NULL without an error:
 * Python knows. */
static PyObject *
key_list_tags(PyObject *key)
{
    char found[UINT8_MAX + 1] = {0}, tags[UINT8_MAX + 1];
    const uint8_t *start = (const uint8_t *)PyBytes_AS_STRING(key);
    if (!key_find_tags(start, (size_t)PyBytes_GET_SIZE(key), found, 0))
        return NULL;
    Py_ssize_t count = 0;
    for (int tag = 0; tag <= UINT8_MAX; tag++)
        if (found[tag])
            tags[count++] = (char)tag;
    return PyBytes_FromStringAndSize(tags, count);
}

#endif
