/* Answering other hosts without the GIL: what transport/tcp_server.py does with
 * requests/immediate.py, for as long as nothing unusual is asked. So an answer does not
 * wait for what this process computes. Other frames are queued for Python, and their
 * connection is served on. */
#ifndef MESHCACHE_DESK_H
#define MESHCACHE_DESK_H

#ifdef __linux__

#include <Python.h>
#include <netinet/in.h>
#include <pthread.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#include "accepting.h"
#include "channel.h"
#include "requests.h"

enum { EVENTS = 64, ROUTES = 1 << 28 };
/* A connection is not read while it has this many bytes in the queue for Python. */
enum { QUEUED_MOST = 1 << 20 };
enum { RECEIVED, RECEIVED_BYTES, SENT_BYTES, HITS, MISSES, LEASES, REFUSED, ENDLESS, COUNTS };

typedef struct {
    channel *by; /* NULL if the descriptor is not answered here. */
    size_t queued;
    uint32_t events; /* What the epoll waits for. */
    int is_listener;
} caller;

/* The head of a frame in the queue for Python. */
typedef struct {
    uint64_t route, size;
} notice;

typedef struct {
    PyObject_HEAD
    int epoll, waker;
    pthread_mutex_t lock; /* Of all below. With the GIL, take it by `desk_lock`. */
    caller *callers;      /* By descriptor. */
    size_t room, most_begun, max_frame, max_handshakes;
    uint64_t accepted;
    PyObject *context; /* None, or the capsule of `tls`. */
    SSL_CTX *tls;
    shelf from;
    reply answer;
    queue notices;
    uint64_t counts[COUNTS];
} desk;

/* A fork waits while a connection is opened or closed. Otherwise the child could inherit a
 * taken lock of OpenSSL, or a descriptor that `callers` lacks. The holder never needs the GIL. */
static pthread_mutex_t fork_gate = PTHREAD_MUTEX_INITIALIZER;

static void
fork_gate_close(void)
{
    pthread_mutex_lock(&fork_gate);
}

static void
fork_gate_open(void)
{
    pthread_mutex_unlock(&fork_gate);
}

static void
fork_gate_install(void)
{
    pthread_atfork(fork_gate_close, fork_gate_open, fork_gate_open);
}

/* Take the lock without keeping the GIL from its holder, whose allocations need the GIL
 * while tracemalloc runs. Nor is the lock kept while this thread waits for the GIL. */
static void
desk_lock(desk *self)
{
    while (pthread_mutex_trylock(&self->lock)) {
        Py_BEGIN_ALLOW_THREADS
        pthread_mutex_lock(&self->lock);
        pthread_mutex_unlock(&self->lock);
        Py_END_ALLOW_THREADS
    }
}

/* Wake the engines that watch for writes, as `Store.request_push`. They also poll. */
static void
shelf_notify_watchers(const shelf *from)
{
    const entries *in = &segment_at(from->segments, 0)->entries;
    uint64_t *ports = in->generations - WATCHERS;
    __atomic_store_n(in->shared + SHARED_WATCHED, 0, __ATOMIC_SEQ_CST);
    for (int each = 0; each < WATCHERS; each++) {
        uint16_t port = (uint16_t)__atomic_exchange_n(ports + each, 0, __ATOMIC_SEQ_CST);
        if (port)
            wake_port(port);
    }
}

/* Queue a frame for Python, and wake it; 0 without memory. */
static int
desk_notify(desk *self, int fd, const char *frame, size_t size)
{
    notice head = {self->callers[fd].by->route, size};
    int is_first = self->notices.at == self->notices.end;
    char *to = queue_room(&self->notices, sizeof head + size);
    if (!to)
        return 0;
    memcpy(to, &head, sizeof head);
    memcpy(to + sizeof head, frame, size);
    self->notices.end += sizeof head + size;
    self->callers[fd].queued += sizeof head + size;
    return !is_first || write(self->waker, &(uint64_t){1}, sizeof(uint64_t)) > 0;
}

/* Close a connection. */
static void
desk_end(desk *self, int fd)
{
    self->counts[REFUSED] += !self->callers[fd].by->open;
    epoll_ctl(self->epoll, EPOLL_CTL_DEL, fd, NULL);
    fork_gate_close();
    accepted_close(self->callers[fd].by);
    self->callers[fd] = (caller){0};
    fork_gate_open();
}

static void
desk_wait_for(desk *self, int fd, uint32_t events)
{
    struct epoll_event wanted = {.events = events, .data.fd = fd};
    if (self->callers[fd].events != events)
        epoll_ctl(self->epoll, EPOLL_CTL_MOD, fd, &wanted);
    self->callers[fd].events = events;
}

/* End the connections with the largest partial frames until the rest fit. */
static void
desk_limit_begun(desk *self)
{
    for (;;) {
        size_t total = 0, largest = 0, largest_fd = 0;
        for (size_t fd = 0; fd < self->room; fd++) {
            const channel *of = self->callers[fd].by;
            size_t begun = of ? of->came.end - of->came.at : 0;
            total += begun;
            if (begun > largest) {
                largest = begun;
                largest_fd = fd;
            }
        }
        if (total <= self->most_begun)
            return;
        self->counts[ENDLESS]++;
        desk_end(self, (int)largest_fd);
    }
}

/* Answer one frame, or queue it; 0, or -1 and errno. */
static int
desk_answer(desk *self, int fd, const char *frame, size_t size, int can_answer)
{
    channel *of = self->callers[fd].by;
    reply *to = &self->answer;
    if (!can_answer || !reply_to(to, &self->from, frame, size, of->route, read_clock()))
        return desk_notify(self, fd, frame, size) ? 0 : -1;
    const uint64_t *keys = to->counts, lent = keys[STATUS_LEASED];
    uint64_t more[COUNTS] = {1, size, to->used, keys[STATUS_HIT], keys[STATUS_MISS] + lent, lent};
    for (int each = 0; each < COUNTS; each++)
        self->counts[each] += more[each];
    int code = channel_tell(of, MSG_DONTWAIT, to->start, to->used), why = errno;
    if (to->tells)
        shelf_notify_watchers(&self->from);
    errno = why;
    return code;
}

static int
error_of(int code)
{
    return code >= 0 || errno == EAGAIN || errno == EINTR ? 0 : errno;
}

/* Serve a connection for as long as its caller reads the answers. */
static void
desk_attend(desk *self, int fd, uint32_t events, int can_answer)
{
    caller *one = self->callers + fd;
    channel *of = one->by;
    const char *frame = NULL;
    size_t size = 0;
    int is_handshake = !of->open;
    if (is_handshake)
        fork_gate_close();
    int error = error_of(events & EPOLLIN    ? channel_pull(of, MSG_DONTWAIT, NULL, 0)
                         : events & EPOLLOUT ? channel_push(of, MSG_DONTWAIT, NULL, 0)
                                             : (errno = ECONNRESET, -1));
    if (is_handshake)
        fork_gate_open();
    while (!error && of->left.at == of->left.end && one->queued < QUEUED_MOST) {
        int found = channel_next(of, &frame, &size);
        error = error_of(found > 0 ? desk_answer(self, fd, frame, size, can_answer) : found);
        if (found <= 0)
            break;
        queue_take(&of->came, FRAME_HEAD + size);
    }
    if (error) {
        desk_end(self, fd);
        return;
    }
    desk_wait_for(self, fd,
                  of->left.at < of->left.end ? EPOLLOUT
                  : one->queued < QUEUED_MOST ? EPOLLIN
                                              : 0);
    if (!of->tls && of->came.end - of->came.at > KEPT)
        desk_limit_begun(self);
}

/* Make room for a descriptor, and poll it; 0, or -1 and errno. */
static int
desk_add(desk *self, int fd, caller added)
{
    struct epoll_event wanted = {.events = added.events, .data.fd = fd};
    if ((size_t)fd >= self->room) {
        size_t room = 2 * (size_t)fd + 16;
        caller *callers = realloc(self->callers, room * sizeof *callers);
        if (!callers)
            return errno = ENOMEM, -1;
        memset(callers + self->room, 0, (room - self->room) * sizeof *callers);
        self->callers = callers;
        self->room = room;
    }
    if (epoll_ctl(self->epoll, EPOLL_CTL_ADD, fd, &wanted) < 0)
        return -1;
    self->callers[fd] = added;
    return 0;
}

/* End the oldest handshake if there are too many. */
static void
desk_limit_handshakes(desk *self)
{
    const channel *oldest = NULL;
    size_t count = 0;
    for (size_t fd = 0; fd < self->room; fd++) {
        const channel *of = self->callers[fd].by;
        if (of && !of->open) {
            count++;
            oldest = oldest && oldest->route < of->route ? oldest : of;
        }
    }
    if (oldest && count > self->max_handshakes)
        desk_end(self, oldest->fd);
}

/* Accept one connection. A listener is edge-triggered, so that a process without descriptors
 * does not spin; after any other result it is asked for more. */
static void
desk_accept(desk *self, int listener)
{
    fork_gate_close();
    int fd = accept4(listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
    int may_have_more = fd >= 0 || errno == ECONNABORTED || errno == EINTR;
    channel *of = fd < 0 ? NULL : accepted_create(fd, self->tls, self->max_frame);
    if (of && desk_add(self, fd, (caller){.by = of, .events = EPOLLIN}) < 0)
        accepted_close(of);
    else if (of) /* Its own hash in Python, with room for the number of a request. */
        of->route = (self->accepted++ % ROUTES + 1) << 32;
    fork_gate_open();
    desk_limit_handshakes(self);
    struct epoll_event wanted = {.events = self->callers[listener].events, .data.fd = listener};
    if (may_have_more)
        epoll_ctl(self->epoll, EPOLL_CTL_MOD, listener, &wanted);
}

/* Answer until the epoll reports the waker; 0, or -1 and errno. */
static int
desk_serve(desk *self)
{
    struct epoll_event events[EVENTS];
    for (int is_last = 0; !is_last;) {
        int count = epoll_wait(self->epoll, events, EVENTS, -1);
        if (count < 0 && errno != EINTR)
            return -1;
        pthread_mutex_lock(&self->lock);
        int can_answer = self->from.segments && !shelf_has_moved(&self->from);
        for (int each = 0; each < count; each++) {
            int fd = events[each].data.fd;
            const channel *of = (size_t)fd < self->room ? self->callers[fd].by : NULL;
            is_last |= fd == self->waker;
            if (of)
                desk_attend(self, fd, events[each].events, can_answer);
        }
        /* Last, or a new connection could get the events of one that had its descriptor. */
        for (int each = 0; each < count; each++) {
            int fd = events[each].data.fd;
            if ((size_t)fd < self->room && self->callers[fd].is_listener)
                desk_accept(self, fd);
        }
        pthread_mutex_unlock(&self->lock);
    }
    return 0;
}

static PyObject *
desk_run(PyObject *object, PyObject *ignored)
{
    int code, why;
    (void)ignored;
    Py_BEGIN_ALLOW_THREADS
    code = desk_serve((desk *)object);
    why = errno;
    Py_END_ALLOW_THREADS
    errno = why;
    return code < 0 ? PyErr_SetFromErrno(PyExc_OSError) : Py_NewRef(Py_None);
}

/* (segments, epoch, most, most of a value, invalidator or None) */
static PyObject *
desk_configure(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    desk *self = (desk *)object;
    shelf from = {0};
    module_state *state = PyType_GetModuleState(Py_TYPE(self));
    if (count == 5 && are_segments(state, given[0])) {
        from.epoch = PyLong_AsUnsignedLongLong(given[1]);
        from.most = PyLong_AsLongLong(given[2]);
        from.most_value = PyLong_AsLongLong(given[3]);
        if (PyErr_Occurred())
            return NULL;
        from.segments = Py_NewRef(given[0]);
        if ((PyObject *)Py_TYPE(given[4]) == state->invalidator)
            from.invalidator = (const invalidator *)Py_NewRef(given[4]);
    }
    desk_lock(self);
    shelf old = self->from;
    self->from = from;
    pthread_mutex_unlock(&self->lock);
    Py_XDECREF(old.segments);
    Py_XDECREF((PyObject *)old.invalidator);
    Py_RETURN_NONE;
}

/* () -> [(route, frame), ...] */
static PyObject *
desk_take(PyObject *object, PyObject *ignored)
{
    desk *self = (desk *)object;
    (void)ignored;
    desk_lock(self);
    queue taken = self->notices;
    self->notices = (queue){0};
    for (size_t fd = 0; taken.end && fd < self->room; fd++) {
        if (self->callers[fd].by && !self->callers[fd].events)
            desk_wait_for(self, (int)fd, EPOLLOUT); /* It may have whole frames left. */
        self->callers[fd].queued = 0;
    }
    pthread_mutex_unlock(&self->lock);
    PyObject *found = PyList_New(0);
    for (size_t at = 0; found && at < taken.end;) {
        notice head = GET(notice, taken.start + at);
        const char *frame = taken.start + at + sizeof head;
        PyObject *one = Py_BuildValue("(Ly#)", (long long)head.route, frame, (Py_ssize_t)head.size);
        if (!one || PyList_Append(found, one) < 0)
            Py_CLEAR(found);
        Py_XDECREF(one);
        at += sizeof head + head.size;
    }
    free(taken.start);
    return found;
}

/* (route, frame) -> whether its connection is open */
static PyObject *
desk_send(PyObject *object, PyObject *arguments)
{
    desk *self = (desk *)object;
    const char *frame;
    Py_ssize_t size;
    unsigned long long route;
    if (!PyArg_ParseTuple(arguments, "Ky#", &route, &frame, &size))
        return NULL;
    desk_lock(self);
    PyThreadState *thread = size > KEPT ? PyEval_SaveThread() : NULL; /* See `channel_do`. */
    channel *of = NULL;
    for (size_t fd = 0; !of && fd < self->room; fd++)
        if (self->callers[fd].by && self->callers[fd].by->route == route)
            of = self->callers[fd].by;
    int is_open = of && !error_of(channel_tell(of, MSG_DONTWAIT, frame, (size_t)size));
    if (of && !is_open)
        desk_end(self, of->fd);
    else if (of && of->left.at < of->left.end)
        desk_wait_for(self, of->fd, EPOLLOUT);
    pthread_mutex_unlock(&self->lock);
    if (thread)
        PyEval_RestoreThread(thread);
    return PyBool_FromLong(is_open);
}

/* () -> what was counted since this was last asked; None if nothing was */
static PyObject *
desk_counted(PyObject *object, PyObject *ignored)
{
    desk *self = (desk *)object;
    unsigned long long counts[COUNTS];
    (void)ignored;
    desk_lock(self);
    memcpy(counts, self->counts, sizeof counts);
    memset(self->counts, 0, sizeof self->counts);
    pthread_mutex_unlock(&self->lock);
    if (!counts[RECEIVED] && !counts[REFUSED] && !counts[ENDLESS])
        Py_RETURN_NONE;
    return Py_BuildValue("(KKKKKKKK)", counts[RECEIVED], counts[RECEIVED_BYTES], counts[SENT_BYTES],
                         counts[HITS], counts[MISSES], counts[LEASES], counts[REFUSED],
                         counts[ENDLESS]);
}

/* (descriptor of a listener, which stays the caller's) */
static PyObject *
desk_listen(PyObject *object, PyObject *descriptor)
{
    desk *self = (desk *)object;
    int fd = PyObject_AsFileDescriptor(descriptor);
    if (fd < 0)
        return NULL;
    desk_lock(self);
    int code = desk_add(self, fd, (caller){.events = EPOLLIN | EPOLLET, .is_listener = 1});
    int why = errno;
    pthread_mutex_unlock(&self->lock);
    errno = why;
    return code ? PyErr_SetFromErrno(PyExc_OSError) : Py_NewRef(Py_None);
}

/* (the last frame for each connection) */
static PyObject *
desk_close(PyObject *object, PyObject *arguments)
{
    desk *self = (desk *)object;
    const char *frame;
    Py_ssize_t size;
    if (!PyArg_ParseTuple(arguments, "y#", &frame, &size))
        return NULL;
    desk_lock(self);
    for (size_t fd = 0; fd < self->room; fd++) {
        channel *of = self->callers[fd].by;
        if (of && !of->open) { /* The caller may have finished, and written. */
            fork_gate_close();
            channel_pull(of, MSG_DONTWAIT, NULL, 0);
            fork_gate_open();
        }
        if (of && of->open)
            channel_tell(of, MSG_DONTWAIT, frame, (size_t)size);
        if (of)
            desk_end(self, (int)fd);
    }
    pthread_mutex_unlock(&self->lock);
    Py_RETURN_NONE;
}

/* In a forked child the lock may be taken, and any buffer half changed. So nothing is freed. */
static PyObject *
desk_close_inherited(PyObject *object, PyObject *ignored)
{
    desk *self = (desk *)object;
    (void)ignored;
    for (size_t fd = 0; fd < self->room; fd++)
        if (self->callers[fd].by)
            close((int)fd);
    self->room = 0;
    Py_INCREF(object);
    Py_RETURN_NONE;
}

/* (descriptor of an epoll, that of Python's waker, context | None, most bytes of a frame, most
 * bytes of partial frames, most handshakes) */
static PyObject *
desk_new(PyTypeObject *type, PyObject *arguments, PyObject *names)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    int epoll, waker;
    PyObject *context;
    Py_ssize_t max_frame, most_begun, max_handshakes;
    if (names || !PyArg_ParseTuple(arguments, "iiOnnn:Desk", &epoll, &waker, &context, &max_frame,
                                   &most_begun, &max_handshakes))
        return NULL;
    SSL_CTX *tls = context == Py_None ? NULL : PyCapsule_GetPointer(context, TLS);
    desk *self = PyErr_Occurred() ? NULL : (desk *)type->tp_alloc(type, 0);
    if (self) {
        self->epoll = epoll;
        self->waker = waker;
        self->context = Py_NewRef(context);
        self->tls = tls;
        self->max_frame = (size_t)max_frame;
        self->most_begun = (size_t)most_begun;
        self->max_handshakes = (size_t)max_handshakes;
        pthread_mutex_init(&self->lock, NULL);
        pthread_once(&once, fork_gate_install);
    }
    return (PyObject *)self;
}

static void
desk_dealloc(desk *self)
{
    PyTypeObject *type = Py_TYPE(self);
    for (size_t fd = 0; fd < self->room; fd++)
        if (self->callers[fd].by)
            accepted_close(self->callers[fd].by);
    Py_XDECREF(self->context);
    Py_XDECREF(self->from.segments);
    Py_XDECREF((PyObject *)self->from.invalidator);
    free(self->callers);
    PyMem_RawFree(self->answer.start);
    free(self->notices.start);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyMethodDef desk_methods[] = {
    {"run", desk_run, METH_NOARGS, "Answer until the epoll reports the waker."},
    {"configure", (PyCFunction)(void (*)(void))desk_configure, METH_FASTCALL,
     "Set what is answered from."},
    {"take", desk_take, METH_NOARGS, "Return the frames that are for Python."},
    {"send", desk_send, METH_VARARGS, "Send a frame on a connection."},
    {"counted", desk_counted, METH_NOARGS, "Return what was counted since the last time."},
    {"listen", desk_listen, METH_O, "Accept the connections of a listener."},
    {"close", desk_close, METH_VARARGS, "Close all connections, after a last frame."},
    {"close_inherited", desk_close_inherited, METH_NOARGS, "Close them in a forked child."},
    {NULL, NULL, 0, NULL},
};

static PyType_Slot desk_slots[] = {
    {Py_tp_doc, "Answers other hosts. One thread runs it, and any may use it."},
    {Py_tp_new, desk_new},
    {Py_tp_dealloc, desk_dealloc},
    {Py_tp_methods, desk_methods},
    {0, NULL},
};

static PyType_Spec desk_spec = {
    .name = "meshcache.native._native.Desk",
    .basicsize = sizeof(desk),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = desk_slots,
};

#endif
#endif
