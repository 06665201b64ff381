/* Wake threads, event loops and nodes without the GIL, as host/wakeups.py does. They also
 * poll, so a failure only delays them. */
#ifndef MESHCACHE_WAKEUPS_H
#define MESHCACHE_WAKEUPS_H

#include <stdint.h>

#ifdef __linux__

#include <limits.h>
#include <netinet/in.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { WAKE_FUTEX = 1 }; /* musl has no header for it. */

static void
wake_threads(const uint64_t *word)
{
    syscall(SYS_futex, word, WAKE_FUTEX, INT_MAX, NULL);
}

static void
wake_port(uint16_t port)
{
    struct sockaddr_in to = {
        .sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    int sender = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (sender >= 0) {
        sendto(sender, "", 0, 0, (const struct sockaddr *)&to, sizeof to);
        close(sender);
    }
}

#else /* Only Linux has the compiled server. */

#define wake_threads(word) ((void)(word))
#define wake_port(port) ((void)(port))

#endif
#endif
