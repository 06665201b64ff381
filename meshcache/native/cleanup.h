/* A method that cleans up after any exception. A signal handler can raise at the start of a
 * Python function, before its `try`, so Python cannot do that for an `__exit__`. */
#ifndef MESHCACHE_CLEANUP_H
#define MESHCACHE_CLEANUP_H

#include <Python.h>

#include "fast.h"

/* (self, ...) -> the result of the method. The support has a function of `self`. */
static PyObject *
fast_clean_up(PyObject *self, PyObject *const *given, size_t nargs, PyObject *names)
{
    PyObject *result = fast_otherwise(self, given, nargs, names), *type, *error, *traceback;
    if (result || !PyVectorcall_NARGS(nargs))
        return result;
    PyErr_Fetch(&type, &error, &traceback);
    Py_XDECREF(PyObject_CallOneArg(PyTuple_GET_ITEM(((fast *)self)->support, 0), given[0]));
    PyErr_Restore(type, error, traceback);
    return NULL;
}

#endif
