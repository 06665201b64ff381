/* A hit in the near cache, as `find_near` in operations/lookups.py. An entry whose
 * generation or expiry time has passed is left to that function. */
#ifndef MESHCACHE_NEAR_H
#define MESHCACHE_NEAR_H

#include <Python.h>

#include "fast.h"
#include "objects.h"

/* The items of `_NEAR_SUPPORT`. From REGION_ENTRIES on they are descriptors of slots. */
enum {
    NEAR_MISSING,
    NEAR_CLOCK,
    NEAR_CHAIN,
    NEAR_VISITED_MAX,
    REGION_ENTRIES,
    REGION_COUNTERS,
    COUNTERS_HITS,
    NEAR_VALUE,
    NEAR_EXPIRES,
    NEAR_TABLE,
    NEAR_PARTITION,
    NEAR_GENERATION,
    NEAR_TAGS,
    NEAR_VISITED,
    SUMMED_NUMBERS,
    SUMMED_SLOTS,
    SUMMED_PLACES,
    NEAR_SUPPORT_SIZE
};

/* The arguments before the key. */
enum { NEAR_REGION_AT, NEAR_CLOCK_AT, NEAR_KEY_AT };

static int
near_support_is_valid(PyObject *support)
{
    if (PyTuple_GET_SIZE(support) != NEAR_SUPPORT_SIZE)
        return 0;
    PyObject *const *fields = PySequence_Fast_ITEMS(support);
    for (int each = REGION_ENTRIES, first = each; each < NEAR_SUPPORT_SIZE; each++) {
        if (each == COUNTERS_HITS || each == NEAR_VALUE || each == SUMMED_NUMBERS)
            first = each; /* The slots of another class begin. */
        if (!slot_is_valid(fields[each]) ||
            PyDescr_TYPE(fields[each]) != PyDescr_TYPE(fields[first]))
            return 0;
    }
    return 1;
}

/* Read `table[partition]` of a `Summed`, modulo 2^64; 0 on an error. */
static int
near_read_sum(PyObject *const *support, PyObject *table, PyObject *partition, uint64_t *sum)
{
    PyObject *numbers = slot_get(support[SUMMED_NUMBERS], table);
    PyObject *slots = numbers ? slot_get(support[SUMMED_SLOTS], table) : NULL;
    PyObject *given = slots ? slot_get(support[SUMMED_PLACES], table) : NULL;
    PyObject *places = given ? PySequence_Tuple(given) : NULL;
    int is_read = places && words_get(numbers, partition, sum);
    for (Py_ssize_t each = 0; is_read && each < PyTuple_GET_SIZE(places); each++) {
        uint64_t mark = 0;
        is_read = words_get(slots, PyTuple_GET_ITEM(places, each), &mark);
        *sum += mark;
    }
    Py_XDECREF(numbers);
    Py_XDECREF(slots);
    Py_XDECREF(given);
    Py_XDECREF(places);
    return is_read;
}

/* Whether ENTRY has the current generation and has not expired; -1 on an error. */
static inline int
near_is_valid(PyObject *const *support, PyObject *entry, PyObject *clock)
{
    uint64_t current = 0, generation = 0;
    double now = 0, expires = 0;
    PyObject *table = slot_get(support[NEAR_TABLE], entry);
    PyObject *partition = table ? slot_get(support[NEAR_PARTITION], entry) : NULL;
    int is_read = partition && (slot_belongs_to(support[SUMMED_NUMBERS], table)
                                    ? near_read_sum(support, table, partition, &current)
                                    : words_get(table, partition, &current));
    Py_XDECREF(table);
    Py_XDECREF(partition);
    if (!is_read || !take_word(slot_get(support[NEAR_GENERATION], entry), &generation) ||
        !take_double(slot_get(support[NEAR_EXPIRES], entry), &expires) ||
        !clock_get(clock, support[NEAR_CLOCK], &now))
        return -1;
    return current == generation && expires > now;
}

/* Whether ENTRY has tags that a running load may have to inherit; -1 on an error. */
static inline int
near_passes_tags(PyObject *const *support, PyObject *entry)
{
    PyObject *tags = slot_get(support[NEAR_TAGS], entry), *scope = NULL;
    if (!tags)
        return -1;
    int is_empty = PyTuple_CheckExact(tags) && !PyTuple_GET_SIZE(tags);
    Py_DECREF(tags);
    if (is_empty)
        return 0;
    if (PyContextVar_Get(support[NEAR_CHAIN], Py_None, &scope) < 0)
        return -1;
    int is_loading = scope != Py_None;
    Py_DECREF(scope);
    return is_loading;
}

/* Raise the count by which eviction spares ENTRY; 0 on an error. */
static inline int
near_mark_visited(PyObject *const *support, PyObject *entry)
{
    PyObject *visited = slot_get(support[NEAR_VISITED], entry);
    /* Small ints are unique, so a popular entry costs one comparison. */
    if (visited && visited != support[NEAR_VISITED_MAX]) {
        long long count = PyLong_AsLongLong(visited);
        if (count < PyLong_AsLongLong(support[NEAR_VISITED_MAX]) && !PyErr_Occurred()) {
            PyObject *next = PyLong_FromLongLong(count + 1);
            if (next)
                PyMemberDescr_Type.tp_descr_set(support[NEAR_VISITED], entry, next);
            Py_XDECREF(next);
        }
        if (PyErr_Occurred())
            Py_CLEAR(visited);
    }
    Py_XDECREF(visited);
    return visited != NULL;
}

/* Advance `counters.near_hits` of REGION; 0 if that fails. */
static inline int
near_count_hit(PyObject *const *support, PyObject *region)
{
    PyObject *counters = slot_get(support[REGION_COUNTERS], region), *hits = NULL, *next = NULL;
    if (counters && slot_belongs_to(support[COUNTERS_HITS], counters))
        hits = slot_get(support[COUNTERS_HITS], counters);
    if (hits && Py_TYPE(hits)->tp_iternext)
        next = Py_TYPE(hits)->tp_iternext(hits);
    Py_XDECREF(counters);
    Py_XDECREF(hits);
    Py_XDECREF(next);
    return next != NULL;
}

/* Return the value of KEY, or MISSING. NULL without an error means that Python decides. */
static inline PyObject *
near_find(PyObject *const *support, PyObject *const *given, PyObject *key)
{
    PyObject *region = given[NEAR_REGION_AT], *value = NULL;
    PyObject *entries = slot_belongs_to(support[REGION_ENTRIES], region)
                            ? slot_get(support[REGION_ENTRIES], region)
                            : NULL;
    if (!entries || !PyDict_CheckExact(entries)) {
        Py_XDECREF(entries);
        return NULL;
    }
    PyObject *entry = dict_get(entries, key);
    Py_DECREF(entries);
    if (!entry)
        return PyErr_Occurred() ? NULL : Py_NewRef(support[NEAR_MISSING]);
    if (slot_belongs_to(support[NEAR_VALUE], entry) &&
        near_is_valid(support, entry, given[NEAR_CLOCK_AT]) == 1 &&
        near_passes_tags(support, entry) == 0 && near_mark_visited(support, entry) &&
        near_count_hit(support, region))
        value = slot_get(support[NEAR_VALUE], entry);
    Py_DECREF(entry);
    return value;
}

/* (region, clock, key) -> the value or MISSING. SELF is a `fast`. */
static PyObject *
near_find_key(PyObject *self, PyObject *const *given, Py_ssize_t count)
{
    PyObject *const *support = PySequence_Fast_ITEMS(((fast *)self)->support);
    PyObject *value = NULL;
    if (count == NEAR_KEY_AT + 1)
        value = near_find(support, given, given[NEAR_KEY_AT]);
    return value || PyErr_Occurred() ? value : fast_otherwise(self, given, (size_t)count, NULL);
}

/* (region, clock, *arguments) -> the value or MISSING */
static PyObject *
near_find_call(PyObject *self, PyObject *const *given, Py_ssize_t count)
{
    PyObject *const *support = PySequence_Fast_ITEMS(((fast *)self)->support);
    Py_ssize_t size = count - NEAR_KEY_AT;
    if (size < 0)
        return fast_otherwise(self, given, (size_t)count, NULL);
    PyObject *const *arguments = given + NEAR_KEY_AT;
    for (Py_ssize_t each = 0; each < size; each++)
        if (!PyLong_CheckExact(arguments[each]) && !PyUnicode_CheckExact(arguments[each]) &&
            arguments[each] != Py_None)
            return Py_NewRef(support[NEAR_MISSING]);
    PyObject *key = size == 1 ? Py_NewRef(arguments[0]) : PyTuple_New(size);
    if (!key)
        return NULL;
    for (Py_ssize_t each = 0; size != 1 && each < size; each++)
        PyTuple_SET_ITEM(key, each, Py_NewRef(arguments[each]));
    PyObject *value = near_find(support, given, key);
    Py_DECREF(key);
    return value || PyErr_Occurred() ? value : fast_otherwise(self, given, (size_t)count, NULL);
}

/* These become built-in functions, which the interpreter calls faster than a `fast`. */
static PyMethodDef near_functions[] = {
    {"find_near", (PyCFunction)(void (*)(void))near_find_key, METH_FASTCALL,
     "Look up a key in the near cache."},
    {"find_near_call", (PyCFunction)(void (*)(void))near_find_call, METH_FASTCALL,
     "Look up the arguments of a call in the near cache."},
};

#endif
