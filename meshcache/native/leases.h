/* Loads under way in a segment: what store/leases.py does, byte for byte. */
#ifndef MESHCACHE_LEASES_H
#define MESHCACHE_LEASES_H

#include <fcntl.h>

#include "entries.h"

enum {
    ROW_TOKEN,
    ROW_KEY,
    ROW_HOLDER,
    ROW_UNTIL,
    ROW_BORN,
    ROW_TAGS,
    ROW_CALLER,
    ROW_REQUEST,
    ROW_WAITED,
    ROW_PORTS
};

/* The byte of the file of locks that the process of a slot has locked while it lives. */
enum { LIVES_AT = 4096 };

enum { WOKEN_MAX = 4, PORTS_MAX = 4 * PORTS };

typedef struct {
    int64_t row;
    int threads, ports;
    uint16_t port[PORTS_MAX];
} woken;

typedef struct {
    uint64_t *rows;
    uint8_t *prints;
    int64_t count;
    const uint64_t *processes;
    uint64_t me;
    int fd;
    int ended;
    woken woken[WOKEN_MAX];
} leases;

/* Whether the process that holds a lease lives: the kernel frees its byte otherwise. */
static int
leases_alive(const leases *self, uint64_t holder)
{
    size_t slot = holder & 0xFFFF;
    if (holder == self->me)
        return 1;
    if (self->fd < 0 || slot >= PROCESSES || load(self->processes + 4 * slot) != holder)
        return 0;
    struct flock lock = {.l_type = F_WRLCK,
                         .l_whence = SEEK_SET,
                         .l_start = (off_t)(LIVES_AT + slot),
                         .l_len = 1};
    return fcntl(self->fd, F_GETLK, &lock) < 0 || lock.l_type != F_UNLCK;
}

static inline uint64_t *
row_at(const leases *self, int64_t row)
{
    return self->rows + row * ROW_WORDS;
}

static inline int64_t
leases_first(const leases *self, uint64_t hashed)
{
    return (int64_t)(hashed % (uint64_t)(self->count / LEASE_WAYS) * LEASE_WAYS);
}

static inline uint8_t
lease_print_of(uint64_t hashed)
{
    return (uint8_t)(hashed >> 32) ? (uint8_t)(hashed >> 32) : 1;
}

static int64_t
leases_find(const leases *self, uint64_t hashed)
{
    const uint8_t *at = self->prints + leases_first(self, hashed), *end = at + LEASE_WAYS;
    for (; (at = memchr(at, lease_print_of(hashed), (size_t)(end - at))); at++) {
        const uint64_t *words = row_at(self, at - self->prints);
        if (words[ROW_KEY] == (hashed ? hashed : 1) && words[ROW_TOKEN])
            return at - self->prints;
    }
    return -1;
}

static inline int
is_waited_for(const uint64_t *words)
{
    return words[ROW_WAITED] || words[ROW_PORTS];
}

/* Free a row, and remember who is to be woken. */
static void
leases_end(leases *self, int64_t row)
{
    uint64_t *words = row_at(self, row);
    store(words + ROW_KEY, 0);
    store(words + ROW_TOKEN, 0);
    __atomic_store_n(self->prints + row, 0, __ATOMIC_RELEASE);
    if (!is_waited_for(words))
        return;
    if (self->ended < WOKEN_MAX) {
        woken *to = self->woken + self->ended++;
        to->row = row;
        to->threads = words[ROW_WAITED] != 0;
        to->ports = 0;
        for (int word = 0; word < PORTS; word++)
            for (int shift = 0; shift < 64; shift += 16) {
                uint16_t port = (uint16_t)(words[ROW_PORTS + word] >> shift);
                if (port)
                    to->port[to->ports++] = port;
            }
    }
    for (int word = ROW_WAITED; word < ROW_PORTS + PORTS; word++)
        words[word] = 0;
}

static void
leases_join(const leases *self, int64_t row, uint64_t port)
{
    uint64_t *words = row_at(self, row);
    if (!port) {
        store(words + ROW_WAITED, 1);
        return;
    }
    for (int word = ROW_PORTS; word < ROW_PORTS + PORTS; word++)
        for (int shift = 0; shift < 64; shift += 16) {
            uint64_t known = words[word] >> shift & 0xFFFF;
            if (!known)
                store(words + word, words[word] | port << shift);
            if (!known || known == port)
                return;
        }
}

/* A row that nobody has; -1 if there is none. */
static int64_t
leases_vacant(const leases *self, uint64_t hashed)
{
    const uint8_t *at = memchr(self->prints + leases_first(self, hashed), 0, LEASE_WAYS);
    return at ? at - self->prints : -1;
}

/* The same, or one whose load is over. */
static int64_t
leases_free_row(leases *self, uint64_t hashed, uint64_t now)
{
    int64_t first = leases_first(self, hashed), vacant = leases_vacant(self, hashed);
    if (vacant >= 0)
        return vacant;
    for (int64_t row = first; row < first + LEASE_WAYS; row++) {
        const uint64_t *words = row_at(self, row);
        int is_known = row > first && words[ROW_HOLDER] == row_at(self, row - 1)[ROW_HOLDER];
        if (!words[ROW_TOKEN] || words[ROW_UNTIL] < now ||
            (!is_known && !leases_alive(self, words[ROW_HOLDER]))) {
            leases_end(self, row);
            return row;
        }
    }
    return -1;
}

#endif
