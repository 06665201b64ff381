/* Fast access to Python objects: the slots of instances, views of shared words, and the
 * clock. All of it is safe without the GIL on a free-threaded build. */
#ifndef MESHCACHE_OBJECTS_H
#define MESHCACHE_OBJECTS_H

#include <Python.h>
#include <structmember.h>

#include "segment.h"

/* Whether DESCRIPTOR is that of a name in `__slots__`. */
static inline int
slot_is_valid(PyObject *descriptor)
{
    return Py_IS_TYPE(descriptor, &PyMemberDescr_Type) &&
           ((PyMemberDescrObject *)descriptor)->d_member->type == T_OBJECT_EX;
}

/* Whether OBJECT is an instance of exactly the class that has this slot. */
static inline int
slot_belongs_to(PyObject *descriptor, PyObject *object)
{
    return Py_IS_TYPE(object, PyDescr_TYPE(descriptor));
}

/* Return a new reference to the value in a slot that belongs to OBJECT. */
static inline PyObject *
slot_get(PyObject *descriptor, PyObject *object)
{
#ifndef Py_GIL_DISABLED
    Py_ssize_t offset = ((PyMemberDescrObject *)descriptor)->d_member->offset;
    PyObject *value = *(PyObject **)((char *)object + offset);
    if (value)
        return Py_NewRef(value);
#endif
    return Py_TYPE(descriptor)->tp_descr_get(descriptor, object, NULL);
}

/* Whether GIVEN describes a dataclass with slots: it is a tuple with a pair for each field,
 * of the slot's descriptor and a default. */
static int
record_class_is_valid(PyObject *given)
{
    if (!PyTuple_CheckExact(given) || !PyTuple_GET_SIZE(given))
        return 0;
    for (Py_ssize_t each = 0; each < PyTuple_GET_SIZE(given); each++) {
        PyObject *pair = PyTuple_GET_ITEM(given, each);
        if (!PyTuple_CheckExact(pair) || PyTuple_GET_SIZE(pair) != 2 ||
            !slot_is_valid(PyTuple_GET_ITEM(pair, 0)) ||
            PyDescr_TYPE(PyTuple_GET_ITEM(pair, 0)) !=
                PyDescr_TYPE(PyTuple_GET_ITEM(PyTuple_GET_ITEM(given, 0), 0)))
            return 0;
    }
    return 1;
}

/* Create an instance of such a class without running `__init__`. The values of its first
 * COUNT fields are consumed, and may be NULL after an error. */
static PyObject *
record_create(PyObject *fields, PyObject *const *values, Py_ssize_t count)
{
    PyTypeObject *type = PyDescr_TYPE(PyTuple_GET_ITEM(PyTuple_GET_ITEM(fields, 0), 0));
    int is_whole = 1;
    for (Py_ssize_t each = 0; each < count; each++)
        is_whole &= values[each] != NULL;
    PyObject *made = is_whole ? type->tp_alloc(type, 0) : NULL;
    for (Py_ssize_t each = 0; made && each < PyTuple_GET_SIZE(fields); each++) {
        PyObject *const *pair = PySequence_Fast_ITEMS(PyTuple_GET_ITEM(fields, each));
        Py_ssize_t offset = ((PyMemberDescrObject *)pair[0])->d_member->offset;
        *(PyObject **)((char *)made + offset) = Py_NewRef(each < count ? values[each] : pair[1]);
    }
    for (Py_ssize_t each = 0; each < count; each++)
        Py_XDECREF(values[each]);
    return made;
}

static inline int
is_tuple_class(PyObject *given)
{
    return PyType_Check(given) && PyType_IsSubtype((PyTypeObject *)given, &PyTuple_Type);
}

/* Convert a tuple, which is consumed and may be NULL after an error, to a named one. */
static PyObject *
tuple_convert(PyObject *type, PyObject *tuple)
{
    PyObject *arguments = tuple ? PyTuple_Pack(1, tuple) : NULL;
    PyObject *made = arguments ? PyTuple_Type.tp_new((PyTypeObject *)type, arguments, NULL) : NULL;
    Py_XDECREF(tuple);
    Py_XDECREF(arguments);
    return made;
}

/* Return a new reference to the value of KEY; NULL if there is none, or on an error. */
static inline PyObject *
dict_get(PyObject *dict, PyObject *key)
{
#if PY_VERSION_HEX >= 0x030D0000
    PyObject *value = NULL;
    PyDict_GetItemRef(dict, key, &value);
    return value;
#else
    return Py_XNewRef(PyDict_GetItemWithError(dict, key));
#endif
}

/* The next two consume OBJECT, which may be NULL after an error. They return 0 on an error. */

/* Read the low 64 bits of an int. */
static inline int
take_word(PyObject *object, uint64_t *word)
{
    if (!object)
        return 0;
    *word = PyLong_AsUnsignedLongMask(object);
    Py_DECREF(object);
    return *word != UINT64_MAX || !PyErr_Occurred();
}

static inline int
take_double(PyObject *object, double *number)
{
    if (!object)
        return 0;
    *number = PyFloat_CheckExact(object) ? PyFloat_AS_DOUBLE(object) : PyFloat_AsDouble(object);
    Py_DECREF(object);
    return *number != -1.0 || !PyErr_Occurred();
}

/* Consume OBJECT likewise, and return its truth; -1 on an error. */
static inline int
take_truth(PyObject *object)
{
    int truth = object ? PyObject_IsTrue(object) : -1;
    Py_XDECREF(object);
    return truth;
}

/* Read `words[index]`, without creating an int if WORDS is a memoryview; 0 on an error. */
static inline int
words_get(PyObject *words, PyObject *index, uint64_t *word)
{
#ifdef _Py_MEMORYVIEW_RELEASED
    if (PyMemoryView_Check(words) && PyLong_CheckExact(index)) {
        int flags = ((PyMemoryViewObject *)words)->flags;
        const Py_buffer *view = PyMemoryView_GET_BUFFER(words);
        size_t at = PyLong_AsSize_t(index);
        if (!(flags & _Py_MEMORYVIEW_RELEASED) && flags & _Py_MEMORYVIEW_C && view->ndim == 1 &&
            view->format[0] == 'Q' && at < (size_t)view->len / sizeof *word) {
            *word = load((const uint64_t *)view->buf + at);
            return 1;
        }
        PyErr_Clear();
    }
#endif
    return take_word(PyObject_GetItem(words, index), word);
}

/* Read CLOCK, which is the SYSTEM's unless a test has replaced it; 0 on an error. */
static inline int
clock_get(PyObject *clock, PyObject *system, double *now)
{
    if (clock != system)
        return take_double(PyObject_CallNoArgs(clock), now);
    *now = read_clock();
    return 1;
}

#endif
