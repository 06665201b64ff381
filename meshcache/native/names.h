/* The attributes of Python objects that compiled code uses, as interned strings. */
#ifndef MESHCACHE_NAMES_H
#define MESHCACHE_NAMES_H

#include <Python.h>

#define ATTRIBUTES(X)                                                                  \
    X(address) X(channel) X(clock) X(close) X(epoch) X(gone) X(host_ids) X(in_flight)   \
    X(invalidation_gaps) X(invalidations_received) X(invalidations_sent) X(is_answered) \
    X(is_idle) X(kind) X(monotonic) X(peer) X(pop) X(routes) X(silent_since) X(strings) \
    X(reply) X(segments) X(time_ns) X(upstream) X(used) X(was_silent)

#define ATTRIBUTE_NUMBER(name) ATTRIBUTE_##name,
#define ATTRIBUTE_TEXT(name) #name,

enum { ATTRIBUTES(ATTRIBUTE_NUMBER) ATTRIBUTE_COUNT };

/* The string for an attribute, from the module's state. */
#define NAME(state, name) PyTuple_GET_ITEM((state)->attributes, ATTRIBUTE_##name)

/* Return the tuple of all names. */
static PyObject *
attributes_create(void)
{
    static const char *const texts[] = {ATTRIBUTES(ATTRIBUTE_TEXT)};
    PyObject *all = PyTuple_New(ATTRIBUTE_COUNT);
    for (int each = 0; all && each < ATTRIBUTE_COUNT; each++) {
        PyObject *name = PyUnicode_InternFromString(texts[each]);
        if (name)
            PyTuple_SET_ITEM(all, each, name);
        else
            Py_CLEAR(all);
    }
    return all;
}

#endif
