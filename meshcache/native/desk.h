/* Answering other hosts without the GIL: what transport/tcp_server.py does with
 * engine/requests/reads.py, for as long as nothing unusual is asked. So an answer does not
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

#include "channel.h"
#include "requests.h"

enum { EVENTS = 64 };
/* A connection is not read while it has this many bytes in the queue for Python. */
enum { QUEUED_MOST = 1 << 20 };
enum { RECEIVED, RECEIVED_BYTES, SENT_BYTES, HITS, MISSES, LEASES, COUNTS };

typedef struct {
    channel *by; /* NULL if the descriptor is not answered here. */
    size_t queued;
    uint32_t events; /* What the epoll waits for. */
} caller;

/* The head of a frame in the queue for Python, or the end of a connection. */
typedef struct {
    uint64_t route, size;
    int fd, error;
} notice;

typedef struct {
    PyObject_HEAD
    int epoll, waker;
    pthread_mutex_t lock; /* Of all below. With the GIL, take it by `desk_lock`. */
    caller *callers;      /* By descriptor. */
    size_t room, most_begun;
    shelf from;
    reply answer;
    queue notices;
    uint64_t counts[COUNTS];
} desk;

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

/* Whether other files have taken the place of some that are answered from. */
static int
shelf_has_moved(const shelf *from)
{
    for (int each = 0; each < PyTuple_GET_SIZE(from->segments); each++) {
        segment *one = (segment *)PyTuple_GET_ITEM(from->segments, each);
        if (load(one->entries.words + WORD_MOVED))
            return 1;
    }
    return 0;
}

/* Wake the engines that watch for writes, as `Store.notify_watchers`. They also poll. */
static void
shelf_notify_watchers(const shelf *from)
{
    const entries *in = &segment_at(from->segments, 0)->entries;
    uint64_t *ports = in->generations - WATCHERS;
    int sender = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (sender < 0)
        return;
    __atomic_store_n(in->shared + SHARED_WATCHED, 0, __ATOMIC_SEQ_CST);
    for (int each = 0; each < WATCHERS; each++) {
        uint16_t port = (uint16_t)__atomic_exchange_n(ports + each, 0, __ATOMIC_SEQ_CST);
        struct sockaddr_in to = {.sin_family = AF_INET,
                                 .sin_port = htons(port),
                                 .sin_addr = {htonl(INADDR_LOOPBACK)}};
        if (port)
            sendto(sender, "", 0, 0, (const struct sockaddr *)&to, sizeof to);
    }
    close(sender);
}

/* Queue a frame for Python, or an ERROR, and wake it; 0 without memory. */
static int
desk_notify(desk *self, int fd, int error, const char *frame, size_t size)
{
    notice head = {self->callers[fd].by->route, size, fd, error};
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

/* Stop serving a connection, and have Python close it. */
static void
desk_end(desk *self, int fd, int error)
{
    self->callers[fd].by->broken = error;
    epoll_ctl(self->epoll, EPOLL_CTL_DEL, fd, NULL);
    desk_notify(self, fd, error, "", 0);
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
            size_t begun = of && !of->broken ? of->came.end - of->came.at : 0;
            total += begun;
            if (begun > largest) {
                largest = begun;
                largest_fd = fd;
            }
        }
        if (total <= self->most_begun)
            return;
        desk_end(self, (int)largest_fd, ENOBUFS);
    }
}

/* Answer one frame, or queue it; 0, or -1 and errno. */
static int
desk_answer(desk *self, int fd, const char *frame, size_t size, int can_answer)
{
    channel *of = self->callers[fd].by;
    reply *to = &self->answer;
    if (!can_answer || !reply_to(to, &self->from, frame, size, of->route, read_clock()))
        return desk_notify(self, fd, 0, frame, size) ? 0 : -1;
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
    int error = error_of(events & EPOLLIN    ? channel_pull(of, MSG_DONTWAIT, NULL, 0)
                         : events & EPOLLOUT ? channel_push(of, MSG_DONTWAIT, NULL, 0)
                                             : (errno = ECONNRESET, -1));
    while (!error && of->left.at == of->left.end && one->queued < QUEUED_MOST) {
        int found = channel_next(of, &frame, &size);
        error = error_of(found > 0 ? desk_answer(self, fd, frame, size, can_answer) : found);
        if (found <= 0)
            break;
        queue_take(&of->came, FRAME_HEAD + size);
    }
    if (error) {
        desk_end(self, fd, error);
        return;
    }
    desk_wait_for(self, fd,
                  of->left.at < of->left.end ? EPOLLOUT
                  : one->queued < QUEUED_MOST ? EPOLLIN
                                              : 0);
    if (!of->tls && of->came.end - of->came.at > KEPT)
        desk_limit_begun(self);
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
            if (of && !of->broken)
                desk_attend(self, fd, events[each].events, can_answer);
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

/* () -> [(descriptor, hash of its name, frame or the error that ended it), ...] */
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
        PyObject *one = head.error ? Py_BuildValue("(iLi)", head.fd, (long long)head.route, head.error)
                                   : Py_BuildValue("(iLy#)", head.fd, (long long)head.route, frame,
                                                   (Py_ssize_t)head.size);
        if (!one || PyList_Append(found, one) < 0)
            Py_CLEAR(found);
        Py_XDECREF(one);
        at += sizeof head + head.size;
    }
    PyMem_RawFree(taken.start);
    return found;
}

/* (descriptor, frame) -> whether its connection is open */
static PyObject *
desk_send(PyObject *object, PyObject *arguments)
{
    desk *self = (desk *)object;
    const char *frame;
    Py_ssize_t size;
    int fd, is_open;
    if (!PyArg_ParseTuple(arguments, "iy#", &fd, &frame, &size))
        return NULL;
    Py_BEGIN_ALLOW_THREADS
    pthread_mutex_lock(&self->lock);
    channel *of = (size_t)fd < self->room ? self->callers[fd].by : NULL;
    if (of && !of->broken) {
        int error = error_of(channel_tell(of, MSG_DONTWAIT, frame, (size_t)size));
        if (error)
            desk_end(self, fd, error);
        else if (of->left.at < of->left.end)
            desk_wait_for(self, fd, EPOLLOUT);
    }
    is_open = of && !of->broken;
    pthread_mutex_unlock(&self->lock);
    Py_END_ALLOW_THREADS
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
    if (!counts[RECEIVED])
        Py_RETURN_NONE;
    return Py_BuildValue("(KKKKKK)", counts[RECEIVED], counts[RECEIVED_BYTES], counts[SENT_BYTES],
                         counts[HITS], counts[MISSES], counts[LEASES]);
}

/* Make room for a descriptor, and poll it; 0, or -1 and errno. */
static int
desk_add(desk *self, int fd)
{
    struct epoll_event wanted = {.events = EPOLLIN, .data.fd = fd};
    if ((size_t)fd >= self->room) {
        size_t room = 2 * (size_t)fd + 16;
        caller *callers = PyMem_RawRealloc(self->callers, room * sizeof *callers);
        if (!callers)
            return errno = ENOMEM, -1;
        memset(callers + self->room, 0, (room - self->room) * sizeof *callers);
        self->callers = callers;
        self->room = room;
    }
    return epoll_ctl(self->epoll, EPOLL_CTL_ADD, fd, &wanted);
}

/* (descriptor, channel, hash of its name) -> False for one in Python */
static PyObject *
desk_trust(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    desk *self = (desk *)object;
    module_state *state = PyType_GetModuleState(Py_TYPE(self));
    int fd = count == 3 ? (int)PyLong_AsLong(given[0]) : -1;
    uint64_t route = fd < 0 ? 0 : PyLong_AsUnsignedLongLongMask(given[2]);
    if (fd < 0 || PyErr_Occurred()) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_TypeError, "a descriptor, a channel and a number");
        return NULL;
    }
    if ((PyObject *)Py_TYPE(given[1]) != state->channel)
        Py_RETURN_FALSE;
    desk_lock(self);
    int code = desk_add(self, fd), why = errno;
    if (!code) {
        self->callers[fd] = (caller){(channel *)Py_NewRef(given[1]), 0, EPOLLIN};
        self->callers[fd].by->route = route;
    }
    pthread_mutex_unlock(&self->lock);
    errno = why;
    return code ? PyErr_SetFromErrno(PyExc_OSError) : Py_NewRef(Py_True);
}

/* (descriptor) */
static PyObject *
desk_forget(PyObject *object, PyObject *descriptor)
{
    desk *self = (desk *)object;
    channel *of = NULL;
    size_t fd = PyLong_AsSize_t(descriptor);
    if (PyErr_Occurred())
        return NULL;
    desk_lock(self);
    if (fd < self->room && (of = self->callers[fd].by)) {
        epoll_ctl(self->epoll, EPOLL_CTL_DEL, (int)fd, NULL);
        self->callers[fd].by = NULL;
    }
    pthread_mutex_unlock(&self->lock);
    Py_XDECREF(of);
    Py_RETURN_NONE;
}

/* (descriptor of an epoll, that of Python's waker, most bytes of partial frames) */
static PyObject *
desk_new(PyTypeObject *type, PyObject *arguments, PyObject *names)
{
    int epoll, waker;
    Py_ssize_t most_begun;
    if (names || !PyArg_ParseTuple(arguments, "iin:Desk", &epoll, &waker, &most_begun))
        return NULL;
    desk *self = (desk *)type->tp_alloc(type, 0);
    if (self) {
        self->epoll = epoll;
        self->waker = waker;
        self->most_begun = (size_t)most_begun;
        pthread_mutex_init(&self->lock, NULL);
    }
    return (PyObject *)self;
}

static void
desk_dealloc(desk *self)
{
    PyTypeObject *type = Py_TYPE(self);
    for (size_t fd = 0; fd < self->room; fd++)
        Py_XDECREF(self->callers[fd].by);
    Py_XDECREF(self->from.segments);
    Py_XDECREF((PyObject *)self->from.invalidator);
    PyMem_RawFree(self->callers);
    PyMem_RawFree(self->answer.start);
    PyMem_RawFree(self->notices.start);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyMethodDef desk_methods[] = {
    {"run", desk_run, METH_NOARGS, "Answer until the epoll reports the waker."},
    {"configure", (PyCFunction)(void (*)(void))desk_configure, METH_FASTCALL,
     "Set what is answered from."},
    {"take", desk_take, METH_NOARGS, "Return the frames and errors that are for Python."},
    {"send", desk_send, METH_VARARGS, "Send a frame on a connection."},
    {"counted", desk_counted, METH_NOARGS, "Return what was counted since the last time."},
    {"trust", (PyCFunction)(void (*)(void))desk_trust, METH_FASTCALL,
     "Answer what comes by a channel."},
    {"forget", desk_forget, METH_O, "Answer them no more."},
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
