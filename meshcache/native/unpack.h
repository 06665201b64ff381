/* The value decoder; `_decode` in codec/msgpacked.py is its reference.
 *
 * NULL without an exception leaves the whole value to Python, which decodes from the
 * beginning or explains what is wrong with it.
 *
 * https://github.com/msgpack/msgpack/blob/master/spec.md
 */
#ifndef MESHCACHE_UNPACK_H
#define MESHCACHE_UNPACK_H

#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "values.h"
#include "xxh3.h"

enum { UNPACK_NAMES = 512, UNPACK_NAME = 32 };

/* Names of fields that were seen lately: the same few are in all values of a kind. */
typedef struct {
    PyObject *seen[UNPACK_NAMES];
} unpack_names;

typedef struct {
    const uint8_t *at, *end;
    unpack_names *names;
    PyObject *data, *slice_type;
    PyObject *const *support;
    /* The items that open arrays still expect, for which memory is allocated already. */
    uint64_t expected;
    int depth, owned;
    call_memo classes, zones;
} unpack_state;

static PyObject *unpack_value(unpack_state *state);
/* In unpack_extensions.h. */
static PyObject *unpack_extension(unpack_state *state, uint64_t size);
static PyObject *unpack_marked(unpack_state *state, uint8_t mark, uint64_t size);

static inline uint64_t
big_endian(const uint8_t *bytes, size_t size)
{
    uint64_t number = 0;
    for (size_t each = 0; each < size; each++)
        number = number << 8 | bytes[each];
    return number;
}

static inline int
unpack_number(unpack_state *state, size_t size, uint64_t *number)
{
    if ((size_t)(state->end - state->at) < size)
        return 0;
    *number = big_endian(state->at, size);
    state->at += size;
    return 1;
}

/* The next SIZE bytes, or NULL: there are not so many. */
static inline const char *
unpack_bytes(unpack_state *state, uint64_t size)
{
    if ((uint64_t)(state->end - state->at) < size)
        return NULL;
    const char *bytes = (const char *)state->at;
    state->at += size;
    return bytes;
}

static PyObject *
unpack_str(unpack_state *state, uint64_t size)
{
    const char *text = unpack_bytes(state, size);
    if (!text)
        return NULL;
    uint8_t bits = size < 2 || size > 64 ? 0x80 : 0;
    for (size_t each = 0; bits < 0x80 && each < size; each++)
        bits |= (uint8_t)text[each];
    if (bits >= 0x80)
        return PyUnicode_DecodeUTF8(text, (Py_ssize_t)size, "surrogatepass");
    PyObject *ascii = PyUnicode_New((Py_ssize_t)size, 127);
    if (ascii)
        memcpy(PyUnicode_DATA(ascii), text, size);
    return ascii;
}

static PyObject *
unpack_bin(unpack_state *state, uint64_t size)
{
    const char *bytes = unpack_bytes(state, size);
    return bytes ? PyBytes_FromStringAndSize(bytes, (Py_ssize_t)size) : NULL;
}

/* Fill a new list or tuple of SIZE items, which is released on failure. */
static inline PyObject *
unpack_items(unpack_state *state, PyObject *made, uint64_t size)
{
    if (!made || !size)
        return made;
    /* Nobody shall see it half made, not even a debugger that looks at all objects. */
    PyObject_GC_UnTrack(made);
    PyObject **items = PySequence_Fast_ITEMS(made);
    int is_tracked = PyList_CheckExact(made);
    state->expected += size;
    for (uint64_t each = 0; each < size; each++) {
        state->expected--;
        if (!(items[each] = unpack_value(state))) {
            Py_DECREF(made);
            return NULL;
        }
        is_tracked |= PyType_IS_GC(Py_TYPE(items[each]));
    }
    /* The collector itself would untrack a tuple of atoms at its first visit. */
    if (is_tracked)
        PyObject_GC_Track(made);
    return made;
}

static PyObject *
unpack_array(unpack_state *state, uint64_t size)
{
    /* Each item takes a byte at least: nothing is allocated for more than there are. */
    size_t left = (size_t)(state->end - state->at);
    if (left < state->expected + size || state->depth >= VALUE_DEPTH)
        return NULL;
    PyObject *made;
    state->depth++;
    if (size && left >= MARK_SIZE && state->at[0] == 0xC7 && !state->at[1]) {
        state->at += MARK_SIZE;
        made = unpack_marked(state, state->at[-1], size - 1);
    }
    else
        made = unpack_items(state, PyList_New((Py_ssize_t)size), size);
    state->depth--;
    return made;
}

#ifndef Py_GIL_DISABLED
/* The short ASCII str that comes next, one object for all that are equal; NULL without
 * an error if something else does. */
static PyObject *
unpack_name(unpack_state *state)
{
    size_t size = *state->at - 0xA0U;
    if (size >= UNPACK_NAME || (size_t)(state->end - state->at) <= size)
        return NULL;
    const char *text = (const char *)state->at + 1;
    PyObject **place = &state->names->seen[xxh3(state->at, size + 1) % UNPACK_NAMES];
    PyObject *name = *place;
    if (!name || (size_t)PyUnicode_GET_LENGTH(name) != size ||
        memcmp(PyUnicode_DATA(name), text, size)) {
        name = PyUnicode_DecodeUTF8(text, (Py_ssize_t)size, "surrogatepass");
        if (!name)
            return NULL;
#if PY_VERSION_HEX < 0x030C0000 || PY_VERSION_HEX >= 0x030D0000
        /* So that it is the very object of the application's own literals. What 3.12
         * has interned stays for ever. */
        PyUnicode_InternInPlace(&name);
#endif
        state->at += 1 + size;
        if (PyUnicode_IS_COMPACT_ASCII(name))
            Py_XSETREF(*place, Py_NewRef(name));
        return name;
    }
    state->at += 1 + size;
    return Py_NewRef(name);
}
#endif

static PyObject *
unpack_key(unpack_state *state)
{
#ifndef Py_GIL_DISABLED
    if (state->at < state->end && *state->at >= 0xA0) {
        PyObject *name = unpack_name(state);
        if (name || PyErr_Occurred())
            return name;
    }
#endif
    return unpack_value(state);
}

static int
unpack_pair(unpack_state *state, PyObject *dict)
{
    PyObject *key = unpack_key(state);
    if (!key)
        return 0;
    PyObject *item = unpack_value(state);
    int done = item && PyDict_SetItem(dict, key, item) == 0;
    Py_DECREF(key);
    Py_XDECREF(item);
    return done;
}

static PyObject *
unpack_map(unpack_state *state, uint64_t size)
{
    if ((uint64_t)(state->end - state->at) / 2 < size || state->depth >= VALUE_DEPTH)
        return NULL;
    PyObject *dict = PyDict_New();
    if (!dict)
        return NULL;
    state->depth++;
    for (uint64_t each = 0; each < size; each++) {
        if (!unpack_pair(state, dict)) {
            Py_DECREF(dict);
            return NULL;
        }
    }
    state->depth--;
    return dict;
}

static PyObject *
unpack_float(unpack_state *state, size_t size)
{
    const char *bytes = unpack_bytes(state, size);
    if (!bytes)
        return NULL;
    if (size == 4)
        return PyFloat_FromDouble(PyFloat_Unpack4(bytes, 0));
    uint64_t bits = big_endian((const uint8_t *)bytes, 8);
    double number;
    memcpy(&number, &bits, sizeof number);
    return PyFloat_FromDouble(number);
}

static PyObject *
unpack_signed(unpack_state *state, size_t size)
{
    uint64_t number;
    if (!unpack_number(state, size, &number))
        return NULL;
    unsigned unused = 64 - 8 * (unsigned)size;
    return PyLong_FromLongLong((int64_t)(number << unused) >> unused);
}

static PyObject *
unpack_sized(unpack_state *state, size_t size,
             PyObject *(*unpack)(unpack_state *, uint64_t))
{
    uint64_t number;
    return unpack_number(state, size, &number) ? unpack(state, number) : NULL;
}

static PyObject *
unpack_value(unpack_state *state)
{
    if (state->at >= state->end)
        return NULL;
    uint8_t head = *state->at++;
    uint64_t number;
    if (head < 0x80)
        return PyLong_FromLong(head);
    if (head < 0x90)
        return unpack_map(state, head & 0x0F);
    if (head < 0xA0)
        return unpack_array(state, head & 0x0F);
    if (head < 0xC0)
        return unpack_str(state, head & 0x1F);
    if (head >= 0xE0)
        return PyLong_FromLong((int8_t)head);
    switch (head) {
    case 0xC0:
        return Py_NewRef(Py_None);
    case 0xC2:
        return Py_NewRef(Py_False);
    case 0xC3:
        return Py_NewRef(Py_True);
    case 0xC4: case 0xC5: case 0xC6:
        return unpack_sized(state, (size_t)1 << (head - 0xC4), unpack_bin);
    case 0xC7: case 0xC8: case 0xC9:
        return unpack_sized(state, (size_t)1 << (head - 0xC7), unpack_extension);
    case 0xD4: case 0xD5: case 0xD6: case 0xD7: case 0xD8:
        return unpack_extension(state, (uint64_t)1 << (head - 0xD4));
    case 0xCA: case 0xCB:
        return unpack_float(state, (size_t)4 << (head - 0xCA));
    case 0xCC: case 0xCD: case 0xCE: case 0xCF:
        if (!unpack_number(state, (size_t)1 << (head - 0xCC), &number))
            return NULL;
        return PyLong_FromUnsignedLongLong(number);
    case 0xD0: case 0xD1: case 0xD2: case 0xD3:
        return unpack_signed(state, (size_t)1 << (head - 0xD0));
    case 0xD9: case 0xDA: case 0xDB:
        return unpack_sized(state, (size_t)1 << (head - 0xD9), unpack_str);
    case 0xDC: case 0xDD:
        return unpack_sized(state, (size_t)2 << (head - 0xDC), unpack_array);
    case 0xDE: case 0xDF:
        return unpack_sized(state, (size_t)2 << (head - 0xDE), unpack_map);
    default:
        return NULL;
    }
}

/* Decode DATA from offset START. If it is OWNED, arrays may write to its memory. */
static PyObject *
unpack_whole(PyObject *support, PyObject *slice_type, unpack_names *names, PyObject *data,
             size_t start, int owned)
{
    unpack_state state;
    state.at = (const uint8_t *)PyBytes_AS_STRING(data) + start;
    state.end = (const uint8_t *)PyBytes_AS_STRING(data) + PyBytes_GET_SIZE(data);
    state.names = names;
    state.data = data;
    state.slice_type = slice_type;
    state.support = PySequence_Fast_ITEMS(support);
    state.expected = state.classes.added = state.zones.added = 0;
    state.depth = 0;
    state.owned = owned;
    PyObject *value = unpack_value(&state);
    if (value && state.at != state.end)
        Py_CLEAR(value);
    memo_clear(&state.classes);
    memo_clear(&state.zones);
    return value;
}

#endif
