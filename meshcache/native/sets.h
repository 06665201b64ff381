/* Sets of partitions, as in sets.py and store/partitions.py. A handover needs
 * hundreds of these operations, on a thread that may get a tenth of the GIL. */
#ifndef MESHCACHE_SETS_H
#define MESHCACHE_SETS_H

#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "fast.h"
#include "requests.h"

static int
has_size(PyObject *given, Py_ssize_t size)
{
    return PyBytes_CheckExact(given) && PyBytes_GET_SIZE(given) == size;
}

static uint8_t *
get_octets(PyObject *bytes)
{
    return (uint8_t *)PyBytes_AS_STRING(bytes);
}

/* The size of a word, if GIVEN has one of up to 8 bytes for each partition; otherwise 0. */
static size_t
measure_words(PyObject *given)
{
    for (Py_ssize_t size = 1; size <= 8; size *= 2)
        if (has_size(given, size * PARTITIONS))
            return (size_t)size;
    return 0;
}

static inline uint64_t
read_word(const uint8_t *words, size_t size, size_t partition)
{
    const char *at = (const char *)words + size * partition;
    return size == 8   ? GET(uint64_t, at)
           : size == 4 ? GET(uint32_t, at)
           : size == 2 ? GET(uint16_t, at)
                       : words[partition];
}

static PyObject *
intersect_sets(PyObject *self, PyObject *const *given, size_t count, PyObject *names, uint8_t flip)
{
    if (PyVectorcall_NARGS(count) != 2 || names || !has_size(given[0], PARTITIONS) ||
        !has_size(given[1], PARTITIONS))
        return fast_otherwise(self, given, count, names);
    char found[PARTITIONS];
    const uint8_t *some = get_octets(given[0]), *others = get_octets(given[1]);
    for (size_t at = 0; at < PARTITIONS; at++)
        found[at] = (char)(some[at] & (others[at] ^ flip));
    return PyBytes_FromStringAndSize(found, PARTITIONS);
}

/* (set, set) -> set */
static PyObject *
fast_both(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    return intersect_sets(self, given, count, names, 0);
}

static PyObject *
fast_without(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    return intersect_sets(self, given, count, names, UINT8_MAX);
}

/* A loop for each size, which the compiler can vectorize. */
#define MARK_EQUAL(type)                                                                   \
    if (size == sizeof(type) && wanted == (type)wanted)                                    \
        for (size_t at = 0; at < PARTITIONS; at++)                                         \
            found[at] |= GET(type, words + sizeof(type) * at) == (type)wanted

static void
mark_equal(uint8_t *restrict found, const char *words, size_t size, uint64_t wanted)
{
    MARK_EQUAL(uint8_t);
    MARK_EQUAL(uint16_t);
    MARK_EQUAL(uint32_t);
    MARK_EQUAL(uint64_t);
}

/* (words, tuple of wanted words) -> set */
static PyObject *
fast_find_words(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    size_t size = PyVectorcall_NARGS(count) == 2 && !names ? measure_words(given[0]) : 0;
    if (!size || !PyTuple_CheckExact(given[1]))
        return fast_otherwise(self, given, count, names);
    uint8_t found[PARTITIONS] = {0};
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(given[1]); each++) {
        uint64_t wanted = PyLong_AsUnsignedLongLong(PyTuple_GET_ITEM(given[1], each));
        if (PyErr_Occurred())
            return NULL;
        mark_equal(found, PyBytes_AS_STRING(given[0]), size, wanted);
    }
    return PyBytes_FromStringAndSize((char *)found, PARTITIONS);
}

/* (words, words) -> set */
static PyObject *
fast_find_changed(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    size_t size = PyVectorcall_NARGS(count) == 2 && !names ? measure_words(given[0]) : 0;
    if (!size || measure_words(given[1]) != size)
        return fast_otherwise(self, given, count, names);
    const uint8_t *old = get_octets(given[0]), *latest = get_octets(given[1]);
    char found[PARTITIONS];
    for (size_t at = 0; at < PARTITIONS; at++)
        found[at] = (char)(read_word(old, size, at) != read_word(latest, size, at));
    return PyBytes_FromStringAndSize(found, PARTITIONS);
}

/* (the partitions' words) -> the highest byte of each, with its lowest bit as the last */
static PyObject *
fast_read_flags(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) != 1 || names || measure_words(given[0]) != 8)
        return fast_otherwise(self, given, count, names);
    const uint8_t *words = get_octets(given[0]);
    char found[PARTITIONS];
    for (size_t at = 0; at < PARTITIONS; at++) {
        uint64_t word = read_word(words, 8, at);
        found[at] = (char)(word >> (64 - CHAR_BIT + 1) << 1 | (word & 1));
    }
    return PyBytes_FromStringAndSize(found, PARTITIONS);
}

/* (partitions) -> a bit for each */
static PyObject *
fast_pack_bits(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) != 1 || names)
        return fast_otherwise(self, given, count, names);
    uint8_t bits[PARTITIONS / 8] = {0};
    PyObject *partitions = PyObject_GetIter(given[0]), *each;
    while (partitions && (each = PyIter_Next(partitions))) {
        size_t partition = PyLong_AsSize_t(each);
        Py_DECREF(each);
        if (partition >= PARTITIONS) {
            PyErr_SetString(PyExc_IndexError, "there is no such partition");
            break;
        }
        bits[partition / 8] |= (uint8_t)(1U << partition % 8);
    }
    Py_XDECREF(partitions);
    return PyErr_Occurred() ? NULL : PyBytes_FromStringAndSize((char *)bits, sizeof bits);
}

/* (a bit for each partition) -> set */
static PyObject *
fast_expand_bits(PyObject *self, PyObject *const *given, size_t count, PyObject *names)
{
    if (PyVectorcall_NARGS(count) != 1 || names || !has_size(given[0], PARTITIONS / 8))
        return fast_otherwise(self, given, count, names);
    const uint8_t *bits = get_octets(given[0]);
    char found[PARTITIONS] = {0};
    for (size_t at = 0; at < PARTITIONS / 8; at++)
        for (unsigned left = bits[at]; left; left &= left - 1)
            found[8 * at + (size_t)__builtin_ctz(left)] = 1;
    return PyBytes_FromStringAndSize(found, PARTITIONS);
}

#endif
