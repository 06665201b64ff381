/* Preloaded into Redis or Memcached, so that a benchmark sets their clocks.
 *
 * The file named by SIMULATED_CLOCK holds the time in nanoseconds. Waits are shortened,
 * so that timers and maintenance threads keep up with it. Linux only. */
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

enum { NS_PER_SECOND = 1000000000, NS_PER_US = 1000, MAX_WAIT_MS = 2, SPEEDUP = 20 };

static const int64_t before_start = 0;
static const volatile int64_t *now_ns = &before_start;

__attribute__((constructor)) static void
map_clock(void)
{
    const char *path = getenv("SIMULATED_CLOCK");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *memory = mmap(NULL, sizeof(int64_t), PROT_READ, MAP_SHARED, file, 0);
    if (memory == MAP_FAILED) {
        abort();
    }
    close(file);
    now_ns = memory;
}

int
clock_gettime(clockid_t clock_id, struct timespec *tp)
{
    (void)clock_id;
    int64_t now = *now_ns;
    *tp = (struct timespec){now / NS_PER_SECOND, now % NS_PER_SECOND};
    return 0;
}

int
gettimeofday(struct timeval *restrict tv, void *restrict tz)
{
    (void)tz;
    int64_t now = *now_ns;
    *tv = (struct timeval){now / NS_PER_SECOND, now % NS_PER_SECOND / NS_PER_US};
    return 0;
}

time_t
time(time_t *timer)
{
    time_t seconds = *now_ns / NS_PER_SECOND;
    if (timer) {
        *timer = seconds;
    }
    return seconds;
}

int
epoll_wait(int epfd, struct epoll_event *events, int maxevents, int timeout)
{
    int wait_ms = timeout > MAX_WAIT_MS ? MAX_WAIT_MS : timeout;
    return epoll_pwait(epfd, events, maxevents, wait_ms, NULL);
}

int
usleep(useconds_t useconds)
{
    int64_t wait_ns = (int64_t)useconds * NS_PER_US / SPEEDUP;
    struct timespec wait = {wait_ns / NS_PER_SECOND, wait_ns % NS_PER_SECOND};
    return nanosleep(&wait, NULL);
}
