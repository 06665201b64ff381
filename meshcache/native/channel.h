/* One end of a connection: what transport/channel.py does. All but the methods at the end
 * runs without the GIL. */
#ifndef MESHCACHE_CHANNEL_H
#define MESHCACHE_CHANNEL_H

#include <Python.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#include <structmember.h>
#include <sys/socket.h>

#include "openssl.h"

#ifndef MSG_NOSIGNAL
#define MSG_NOSIGNAL 0 /* On macOS; Python has SIGPIPE ignored. */
#endif

enum { FRAME_HEAD = 4, RECORD = 1 << 14, CHUNK = 1 << 15, KEPT = 1 << 16 };
enum { LARGE_FRAME = 1 << 18, PULLED_CHUNKS = 32 };
enum { TLS_OVERHEAD = 128 }; /* What encryption adds to KEPT bytes. */
enum { SPARE = 1 << 12 }; /* Bytes of room that stay with an idle connection. */

/* Bytes that are put in at the end and taken from the front. */
typedef struct {
    char *start;
    size_t at, end, room;
} queue;

typedef struct {
    PyObject_HEAD
    int fd;
    int busy; /* Whether a thread is in here. */
    int broken; /* Why nothing can be received any more; 0 if it can. */
    const char *reason; /* OpenSSL's static text for the last TLS failure, or NULL. */
    char open;
    SSL *tls;
    const char *raw; /* During `channel_pull_chunk`, the bytes that TLS has yet to read. */
    int raw_size;
    PyObject *context;
    size_t most;
    uint64_t route; /* What a lease that is lent by it bears: see desk.h. */
    queue came, left; /* What is decrypted, and what the kernel had no room for. */
    /* A large frame is decrypted straight into its bytes object, up to `filled` so far. */
    PyObject *large;
    size_t filled;
} channel;

/* --- bytes ---------------------------------------------------------------------- */

/* Where SIZE bytes more may be written, before `end` is moved; NULL without memory. */
static char *
queue_room(queue *in, size_t size)
{
    if (in->room - in->end < size && in->at) {
        memmove(in->start, in->start + in->at, in->end - in->at);
        in->end -= in->at;
        in->at = 0;
    }
    if (in->room - in->end < size) {
        size_t room = in->end + size > 2 * in->room ? in->end + size : 2 * in->room;
        /* Not Python's allocator, which needs the GIL while tracemalloc runs. */
        char *start = realloc(in->start, room);
        if (!start) {
            errno = ENOMEM;
            return NULL;
        }
        in->start = start;
        in->room = room;
    }
    return in->start + in->end;
}

static void
queue_take(queue *from, size_t size)
{
    from->at += size;
    if (from->at < from->end)
        return;
    from->at = from->end = 0;
    if (from->room > SPARE) {
        free(from->start);
        from->start = NULL;
        from->room = 0;
    }
}

/* --- a BIO on the channel's own buffers, which saves a copy in each direction ------- */

static int
bio_read(BIO *bio, char *to, int size)
{
    channel *self = openssl.BIO_get_data(bio);
    if (!self->raw_size) {
        openssl.BIO_set_flags(bio, BIO_RETRY_READ);
        return -1;
    }
    openssl.BIO_clear_flags(bio, BIO_RETRY_READ);
    size = size < self->raw_size ? size : self->raw_size;
    memcpy(to, self->raw, (size_t)size);
    self->raw += size;
    self->raw_size -= size;
    return size;
}

static int
bio_write(BIO *bio, const char *from, int size)
{
    channel *self = openssl.BIO_get_data(bio);
    openssl.BIO_clear_flags(bio, BIO_RETRY_READ);
    char *to = queue_room(&self->left, (size_t)size);
    if (!to)
        return -1;
    memcpy(to, from, (size_t)size);
    self->left.end += (size_t)size;
    return size;
}

static long
bio_control(BIO *bio, int command, long number, void *pointer)
{
    (void)bio, (void)number, (void)pointer;
    return command == BIO_FLUSH;
}

static void *bio_method;

static void
bio_create_method(void)
{
    if (!(bio_method = openssl.BIO_meth_new(BIO_SOURCE_SINK, "meshcache")))
        return;
    openssl.BIO_meth_set_read(bio_method, bio_read);
    openssl.BIO_meth_set_write(bio_method, bio_write);
    openssl.BIO_meth_set_ctrl(bio_method, bio_control);
}

/* --- sending: 0, or -1 and errno -------------------------------------------------- */

/* On macOS, `send` waits in spite of MSG_DONTWAIT unless the socket is non-blocking. */
static ssize_t
send_bytes(int fd, const char *bytes, size_t size, int flags)
{
#ifdef __APPLE__
    int mode = flags & MSG_DONTWAIT ? fcntl(fd, F_GETFL) : -1;
    if (mode >= 0 && !(mode & O_NONBLOCK)) {
        if (fcntl(fd, F_SETFL, mode | O_NONBLOCK) < 0)
            return -1;
        ssize_t sent = send(fd, bytes, size, flags);
        int error = errno;
        fcntl(fd, F_SETFL, mode);
        errno = error;
        return sent;
    }
#endif
    return send(fd, bytes, size, flags);
}

static int
channel_push(channel *self, int flags, const char *frame, size_t size)
{
    (void)frame, (void)size;
    while (self->left.at < self->left.end) {
        ssize_t sent = send_bytes(self->fd, self->left.start + self->left.at,
                                  self->left.end - self->left.at, flags | MSG_NOSIGNAL);
        if (sent < 0)
            return -1;
        queue_take(&self->left, (size_t)sent);
    }
    return 0;
}

static int
channel_broken(channel *self)
{
    self->reason = openssl.ERR_reason_error_string(openssl.ERR_peek_last_error());
    openssl.ERR_clear_error();
    errno = EPROTO;
    return -1;
}

/* Have bytes sent next. */
static int
channel_encrypt(channel *self, const char *from, size_t size)
{
    if (!size)
        return 0;
    if (!queue_room(&self->left, size + TLS_OVERHEAD * (size / KEPT + 1)))
        return -1;
    openssl.ERR_clear_error();
    return openssl.SSL_write(self->tls, from, (int)size) == (int)size ? 0 : channel_broken(self);
}

/* Have the first SIZE bytes of a frame of TOTAL sent next. What fits into one record with
 * its length is one. */
static int
channel_put(channel *self, const char *frame, size_t size, size_t total)
{
    uint32_t length = (uint32_t)total;
    if (total > UINT32_MAX) {
        errno = EMSGSIZE;
        return -1;
    }
    if (!self->tls) {
        char *to = queue_room(&self->left, FRAME_HEAD + size);
        if (!to)
            return -1;
        memcpy(to, &length, FRAME_HEAD);
        memcpy(to + FRAME_HEAD, frame, size);
        self->left.end += FRAME_HEAD + size;
        return 0;
    }
    char first[RECORD];
    size_t fits = size < RECORD - FRAME_HEAD ? size : RECORD - FRAME_HEAD;
    memcpy(first, &length, FRAME_HEAD);
    memcpy(first + FRAME_HEAD, frame, fits);
    if (channel_encrypt(self, first, FRAME_HEAD + fits) < 0)
        return -1;
    return channel_encrypt(self, frame + fits, size - fits);
}

static int
channel_tell(channel *self, int flags, const char *frame, size_t size)
{
    size_t first = self->tls && size >= LARGE_FRAME ? KEPT : size;
    if (channel_put(self, frame, first, size) < 0)
        return -1;
    /* A large frame is sent while it is encrypted; only what must wait is queued. */
    int code = channel_push(self, flags, NULL, 0), why = errno;
    for (size_t at = first; at < size; at += KEPT) {
        if (channel_encrypt(self, frame + at, size - at < KEPT ? size - at : KEPT) < 0)
            return -1;
        if (!code && (code = channel_push(self, flags, NULL, 0)))
            why = errno;
    }
    errno = why;
    return code;
}

/* --- receiving -------------------------------------------------------------------- */

/* Go on with the handshake as far as it goes. */
static int
channel_shake(channel *self)
{
    /* SSL_get_error would report an error that other code left in this thread. */
    openssl.ERR_clear_error();
    int code = openssl.SSL_do_handshake(self->tls);
    if (code == 1)
        self->open = 1;
    else if (openssl.SSL_get_error(self->tls, code) != SSL_WANT_READ) {
        channel_broken(self);
        /* Send the alert, so that the peer can log the reason too. */
        channel_push(self, MSG_DONTWAIT, NULL, 0);
        errno = EPROTO;
        return -1;
    }
    return channel_push(self, MSG_DONTWAIT, NULL, 0) < 0 && errno != EAGAIN ? -1 : 0;
}

/* The bytes that the large frame still lacks; 0 if there is none. */
static inline size_t
channel_lacking(const channel *self)
{
    return self->large ? (size_t)PyBytes_GET_SIZE(self->large) - self->filled : 0;
}

static int
channel_decrypt(channel *self)
{
    while (self->raw_size || openssl.SSL_pending(self->tls)) {
        size_t lacking = channel_lacking(self);
        char *to = lacking ? PyBytes_AS_STRING(self->large) + self->filled
                           : queue_room(&self->came, RECORD);
        if (!to)
            return -1;
        openssl.ERR_clear_error();
        int size = openssl.SSL_read(self->tls, to,
                                    lacking && lacking < RECORD ? (int)lacking : RECORD);
        if (size <= 0)
            return openssl.SSL_get_error(self->tls, size) == SSL_WANT_READ
                       ? 0
                       : channel_broken(self);
        *(lacking ? &self->filled : &self->came.end) += (size_t)size;
    }
    return 0;
}

static int
channel_pull_chunk(channel *self, int flags)
{
    if (self->broken) {
        errno = self->broken;
        return -1;
    }
    char raw[CHUNK], *to = self->tls ? raw : queue_room(&self->came, CHUNK);
    ssize_t size = to ? recv(self->fd, to, CHUNK, flags) : -1;
    if (!size)
        errno = ECONNRESET;
    if (size <= 0)
        return -1;
    if (!self->tls) {
        self->came.end += (size_t)size;
        return 0;
    }
    self->raw = raw;
    self->raw_size = (int)size;
    int code = self->open ? 0 : channel_shake(self);
    if (!code && self->open)
        code = channel_decrypt(self);
    self->raw = NULL;
    self->raw_size = 0;
    return code;
}

/* Whether an authenticated peer is in the middle of sending a large frame. */
static int
channel_awaits_more(const channel *self)
{
    size_t came = self->came.end - self->came.at;
    uint32_t length = 0;
    if (self->large || !self->tls || came < FRAME_HEAD)
        return channel_lacking(self) != 0;
    memcpy(&length, self->came.start + self->came.at, FRAME_HEAD);
    return length >= LARGE_FRAME && length <= self->most && came - FRAME_HEAD < length;
}

/* Take what the kernel has, or wait for it. */
static int
channel_pull(channel *self, int flags, const char *frame, size_t length)
{
    (void)frame, (void)length;
    if (channel_pull_chunk(self, flags) < 0)
        return -1;
    if (!self->large && channel_awaits_more(self)) {
        if (!self->route)
            return 0; /* The caller begins `large`, and the rest is decrypted into that. */
        uint32_t whole; /* Room for all of it at once, as growing would copy it again. */
        memcpy(&whole, self->came.start + self->came.at, FRAME_HEAD);
        if (!queue_room(&self->came, FRAME_HEAD + (size_t)whole + RECORD -
                                         (self->came.end - self->came.at)))
            return -1;
    }
    for (int chunks = 1; chunks < PULLED_CHUNKS && channel_awaits_more(self); chunks++)
        if (channel_pull_chunk(self, MSG_DONTWAIT) < 0)
            return errno == EAGAIN || errno == EINTR ? 0 : -1;
    return 0;
}

/* The next frame: 1 if it is complete, 0 if not, -1 if it is too large, or is `large`. */
static int
channel_next(const channel *self, const char **start, size_t *size)
{
    size_t came = self->came.end - self->came.at;
    uint32_t length;
    if (self->large)
        return -1;
    if (came < FRAME_HEAD)
        return 0;
    const char *at = self->came.start + self->came.at;
    memcpy(&length, at, FRAME_HEAD);
    if (length > self->most) {
        errno = EMSGSIZE;
        return -1;
    }
    *start = at + FRAME_HEAD;
    *size = length;
    return came - FRAME_HEAD >= length;
}

/* --- methods ---------------------------------------------------------------------- */

static int
channel_enter(channel *self)
{
    if (!__atomic_exchange_n(&self->busy, 1, __ATOMIC_ACQUIRE))
        return 1;
    PyErr_SetString(PyExc_RuntimeError, "another thread uses this connection");
    return 0;
}

static void
channel_leave(channel *self)
{
    __atomic_store_n(&self->busy, 0, __ATOMIC_RELEASE);
}

typedef int (*channel_step)(channel *, int, const char *, size_t);

/* Do a step; 0, or -1 with an error set. To send it AT_ONCE is done when the kernel has no
 * room for more. A signal ends a wait as its timeout does, so that the caller's deadline holds.
 *
 * A short step keeps the GIL, because getting it back means waiting for every busy thread. */
static int
channel_do(channel *self, channel_step step, int at_once, const char *frame, size_t size)
{
    int sends = step != channel_pull;
    if (!channel_enter(self))
        return -1;
    int is_short = at_once && !self->large && size + self->left.end - self->left.at <= KEPT;
    PyThreadState *thread = is_short ? NULL : PyEval_SaveThread();
    int code = step(self, at_once ? MSG_DONTWAIT : 0, frame, size), why = errno;
    if (thread)
        PyEval_RestoreThread(thread);
    channel_leave(self);
    if (code < 0 && why == EINTR && !PyErr_CheckSignals())
        why = EAGAIN;
    if (code >= 0 || (sends && at_once && why == EAGAIN))
        return 0;
    if (why == EPROTO && self->reason && !PyErr_Occurred()) {
        PyObject *arguments = Py_BuildValue("is", why, self->reason);
        if (arguments)
            PyErr_SetObject(PyExc_OSError, arguments);
        Py_XDECREF(arguments);
    }
    errno = why;
    if (!PyErr_Occurred())
        PyErr_SetFromErrno(PyExc_OSError);
    return -1;
}

static PyObject *
channel_none(int code)
{
    return code < 0 ? NULL : Py_NewRef(Py_None);
}

/* (frame, flags) */
static PyObject *
channel_send(PyObject *object, PyObject *const *given, Py_ssize_t count)
{
    if (count != 2 || !PyBytes_CheckExact(given[0])) {
        PyErr_SetString(PyExc_TypeError, "a frame is bytes");
        return NULL;
    }
    return channel_none(channel_do((channel *)object, channel_tell, PyObject_IsTrue(given[1]),
                                   PyBytes_AS_STRING(given[0]),
                                   (size_t)PyBytes_GET_SIZE(given[0])));
}

/* (flags) */
static PyObject *
channel_flush(PyObject *self, PyObject *flags)
{
    return channel_none(channel_do((channel *)self, channel_push, PyObject_IsTrue(flags), NULL, 0));
}

/* Move the beginning of a frame of SIZE to `large`; return None. */
static PyObject *
channel_begin_large(channel *self, const char *start, size_t size)
{
    if (!(self->large = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size)))
        return NULL;
    self->filled = self->came.end - self->came.at - FRAME_HEAD;
    memcpy(PyBytes_AS_STRING(self->large), start, self->filled);
    queue_take(&self->came, FRAME_HEAD + self->filled);
    return Py_NewRef(Py_None);
}

/* () -> frame | None */
static PyObject *
channel_take_next(PyObject *object, PyObject *ignored)
{
    channel *self = (channel *)object;
    const char *start = NULL;
    size_t size = 0;
    (void)ignored;
    if (!channel_enter(self))
        return NULL;
    PyObject *frame = NULL;
    int found = channel_next(self, &start, &size);
    if (self->large && !channel_lacking(self)) {
        frame = self->large;
        self->large = NULL;
        self->filled = 0;
    }
    else if (self->large)
        frame = Py_NewRef(Py_None);
    else if (found < 0)
        PyErr_SetFromErrno(PyExc_OSError);
    else if (!found && self->tls && size >= LARGE_FRAME)
        frame = channel_begin_large(self, start, size); /* The peer is authenticated. */
    else if (!found)
        frame = Py_NewRef(Py_None);
    else if ((frame = PyBytes_FromStringAndSize(start, (Py_ssize_t)size)))
        queue_take(&self->came, FRAME_HEAD + size);
    channel_leave(self);
    return frame;
}

/* (flags) -> frame | None */
static PyObject *
channel_take(PyObject *self, PyObject *flags)
{
    if (channel_do((channel *)self, channel_pull, PyObject_IsTrue(flags), NULL, 0) < 0)
        return NULL;
    return channel_take_next(self, NULL);
}

static int
channel_greet(channel *self, int flags, const char *frame, size_t size)
{
    (void)flags, (void)frame, (void)size;
    return self->open ? 0 : channel_shake(self);
}

static PyObject *
channel_shake_hands(PyObject *object, PyObject *ignored)
{
    channel *self = (channel *)object;
    (void)ignored;
    int code = channel_do(self, channel_greet, 0, NULL, 0);
    while (!code && !self->open)
        code = channel_do(self, channel_pull, 0, NULL, 0);
    return channel_none(code);
}

/* Use the descriptor no more: it may be another file's soon. */
static PyObject *
channel_close(PyObject *self, PyObject *ignored)
{
    (void)ignored;
    ((channel *)self)->fd = -1;
    Py_RETURN_NONE;
}

static PyObject *
channel_is_open(PyObject *self, void *ignored)
{
    (void)ignored;
    return PyBool_FromLong(((channel *)self)->open);
}

static PyObject *
channel_begun(PyObject *self, void *ignored)
{
    (void)ignored;
    const channel *of = (channel *)self;
    size_t large = of->large ? FRAME_HEAD + of->filled : 0;
    return PyLong_FromSize_t(large + of->came.end - of->came.at);
}

static PyObject *
channel_unsent(PyObject *self, void *ignored)
{
    (void)ignored;
    return PyLong_FromSize_t(((channel *)self)->left.end - ((channel *)self)->left.at);
}

/* --- the type --------------------------------------------------------------------- */

/* Prepare a zeroed channel, with TLS if there is a CONTEXT; 0, or -1 without memory. */
static int
channel_set_up(channel *self, int fd, SSL_CTX *context, size_t most, int server)
{
    self->fd = fd;
    self->most = most;
    self->open = !context;
    if (!context)
        return 0;
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    pthread_once(&once, bio_create_method);
    self->tls = openssl.SSL_new(context);
    BIO *bio = self->tls && bio_method ? openssl.BIO_new(bio_method) : NULL;
    if (!bio)
        return -1;
    openssl.BIO_set_data(bio, self);
    openssl.BIO_set_init(bio, 1);
    openssl.SSL_set_bio(self->tls, bio, bio);
    (server ? openssl.SSL_set_accept_state : openssl.SSL_set_connect_state)(self->tls);
    return 0;
}

/* (fd, context | None, most, server) */
static PyObject *
channel_new(PyTypeObject *type, PyObject *arguments, PyObject *names)
{
    int fd, server;
    PyObject *context;
    Py_ssize_t most;
    if (names || !PyArg_ParseTuple(arguments, "iOnp:Channel", &fd, &context, &most, &server))
        return NULL;
    SSL_CTX *made = context == Py_None ? NULL : PyCapsule_GetPointer(context, TLS);
    channel *self = PyErr_Occurred() ? NULL : (channel *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    self->context = Py_NewRef(context);
    if (channel_set_up(self, fd, made, (size_t)most, server) < 0) {
        Py_DECREF(self);
        return PyErr_NoMemory();
    }
    return (PyObject *)self;
}

static void
channel_free_parts(channel *self)
{
    if (self->tls)
        openssl.SSL_free(self->tls); /* And what it reads and writes. */
    free(self->came.start);
    free(self->left.start);
}

static void
channel_dealloc(channel *self)
{
    PyTypeObject *type = Py_TYPE(self);
    channel_free_parts(self);
    Py_XDECREF(self->large);
    Py_XDECREF(self->context);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyMethodDef channel_methods[] = {
    {"send", (PyCFunction)(void (*)(void))channel_send, METH_FASTCALL, "Send a frame."},
    {"flush", channel_flush, METH_O, "Send what is left."},
    {"take", channel_take, METH_O, "Take what has come, and return the next frame."},
    {"next", channel_take_next, METH_NOARGS, "Return the next frame of what was taken."},
    {"shake", channel_shake_hands, METH_NOARGS, "Shake hands, as who has connected."},
    {"close", channel_close, METH_NOARGS, "Use the descriptor no more."},
    {NULL, NULL, 0, NULL},
};

static PyGetSetDef channel_values[] = {
    {"open", channel_is_open, NULL, "Whether hands have been shaken.", NULL},
    {"begun", channel_begun, NULL, "How many bytes have come and were not taken.", NULL},
    {"unsent", channel_unsent, NULL, "How many bytes are to be sent yet.", NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyType_Slot channel_slots[] = {
    {Py_tp_doc, "One end of a connection, as transport/channel.py has it."},
    {Py_tp_new, channel_new},
    {Py_tp_dealloc, channel_dealloc},
    {Py_tp_methods, channel_methods},
    {Py_tp_getset, channel_values},
    {0, NULL},
};

static PyType_Spec channel_spec = {
    .name = "meshcache.native._native.Channel",
    .basicsize = sizeof(channel),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = channel_slots,
};

#endif
