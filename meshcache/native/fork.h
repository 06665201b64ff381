/* Tell Python about a fork by compiled code that does not, as uWSGI's by default.
 *
 * A node's thread may hold the GIL at such a fork, and the child would wait for it for
 * ever. So these handlers do what os.fork does: take the GIL, run the handlers of
 * os.register_at_fork, and give the child a working interpreter. See forks.py.
 */
#ifndef MESHCACHE_FORK_H
#define MESHCACHE_FORK_H

#include <Python.h>
#include <errno.h>
#include <pthread.h>

static _Thread_local struct {
    int is_known; /* Python's handlers have run for this thread's fork. */
    int is_adopted; /* These handlers ran them, and hold the GIL. */
    PyGILState_STATE gil;
} fork_state;

/* Whether the standard library forks here only in order to execute a program. */
static int
fork_is_for_exec(void)
{
    PyObject *globals = PyEval_GetGlobals();
    PyObject *name = globals ? PyDict_GetItemString(globals, "__name__") : NULL;
    return name && PyUnicode_Check(name) &&
           (PyUnicode_CompareWithASCIIString(name, "subprocess") == 0 ||
            PyUnicode_CompareWithASCIIString(name, "multiprocessing.util") == 0);
}

static void
fork_prepare(void)
{
    /* A thread that Python does not know cannot return to it. With several interpreters,
     * the child would lose all but the main one. */
    if (fork_state.is_known || !Py_IsInitialized() || !PyGILState_GetThisThreadState() ||
        PyInterpreterState_Head() != PyInterpreterState_Main())
        return;
    fork_state.gil = PyGILState_Ensure();
    if (PyErr_Occurred() || fork_is_for_exec()) {
        PyGILState_Release(fork_state.gil);
        return;
    }
    PyOS_BeforeFork();
    fork_state.is_adopted = 1;
}

static void
fork_finish(void (*after_fork)(void))
{
    if (!fork_state.is_adopted)
        return;
    int error = errno;
    fork_state.is_adopted = 0;
    after_fork();
    PyGILState_Release(fork_state.gil);
    errno = error;
}

static void
fork_finish_parent(void)
{
    fork_finish(PyOS_AfterFork_Parent);
}

static void
fork_finish_child(void)
{
    fork_finish(PyOS_AfterFork_Child);
}

/* (whether Python is about to fork in this thread) */
static PyObject *
fork_announce(PyObject *module, PyObject *is_forking)
{
    (void)module;
    fork_state.is_known = is_forking == Py_True;
    Py_RETURN_NONE;
}

/* () -> None. `fork_announce` must be among Python's handlers already. */
static PyObject *
fork_adopt(PyObject *module, PyObject *ignored)
{
    static int is_installed;
    (void)module, (void)ignored;
    if (!__atomic_exchange_n(&is_installed, 1, __ATOMIC_RELAXED) &&
        pthread_atfork(fork_prepare, fork_finish_parent, fork_finish_child) != 0)
        return PyErr_NoMemory();
    Py_RETURN_NONE;
}

#endif
