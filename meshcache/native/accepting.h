/* Accept connections without the GIL, for desk.h. */
#ifndef MESHCACHE_ACCEPTING_H
#define MESHCACHE_ACCEPTING_H

#include <Python.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include "channel.h"

/* As in transport/descriptors.py and transport/tcp.py. */
enum { HARD_RESERVE_DIVISOR = 8, MIN_DESCRIPTOR_LIMIT = 128 };
enum { KEEPALIVE_IDLE = 15, KEEPALIVE_INTERVAL = 5, KEEPALIVE_PROBES = 3 };

/* Whether the application needs the remaining descriptors. The kernel assigns the lowest
 * free one, so all below the new FD are in use. */
static int
descriptors_are_scarce(int fd)
{
    struct rlimit limit;
    if (getrlimit(RLIMIT_NOFILE, &limit) < 0 || limit.rlim_cur == RLIM_INFINITY)
        return 0;
    rlim_t base = limit.rlim_cur < MIN_DESCRIPTOR_LIMIT ? MIN_DESCRIPTOR_LIMIT : limit.rlim_cur;
    return (rlim_t)fd + base / HARD_RESERVE_DIVISOR >= limit.rlim_cur;
}

static void
set_socket_option(int fd, int level, int name, int value)
{
    (void)setsockopt(fd, level, name, &value, sizeof value);
}

/* Close a connection that `accepted_create` has returned. */
static void
accepted_close(channel *self)
{
    close(self->fd);
    channel_free_parts(self);
    free(self);
}

/* Return the server's end of the new connection FD, or close it and return NULL. The result
 * is not a Python object, because creating one needs the GIL. */
static channel *
accepted_create(int fd, SSL_CTX *context, size_t max_frame)
{
    channel *self = descriptors_are_scarce(fd) ? NULL : calloc(1, sizeof *self);
    if (!self) {
        close(fd);
        return NULL;
    }
    if (channel_set_up(self, fd, context, max_frame, 1) < 0) {
        accepted_close(self);
        return NULL;
    }
    set_socket_option(fd, IPPROTO_TCP, TCP_NODELAY, 1);
    set_socket_option(fd, SOL_SOCKET, SO_KEEPALIVE, 1);
    set_socket_option(fd, IPPROTO_TCP, TCP_KEEPIDLE, KEEPALIVE_IDLE);
    set_socket_option(fd, IPPROTO_TCP, TCP_KEEPINTVL, KEEPALIVE_INTERVAL);
    set_socket_option(fd, IPPROTO_TCP, TCP_KEEPCNT, KEEPALIVE_PROBES);
    return self;
}

#endif
