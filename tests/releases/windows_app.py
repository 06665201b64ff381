"""An application, run by a Python that was stripped of what Windows lacks."""

import asyncio
import ctypes  # noqa: F401 - third parties must see the real platform
import mmap
import os
import select
import selectors
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import zmq  # noqa: F401

POSIX_ONLY = {
    os: "fork register_at_fork geteuid getuid pread pwrite posix_fallocate "
    "statvfs uname O_NOFOLLOW O_CLOEXEC O_NONBLOCK O_DIRECTORY",
    mmap: "MAP_SHARED MAP_PRIVATE MAP_ANONYMOUS MAP_ANON PROT_READ PROT_WRITE "
    "MADV_DONTNEED MADV_REMOVE",
    select: "poll epoll POLLIN POLLOUT EPOLLIN EPOLLOUT",
    selectors: "PollSelector EpollSelector",
    signal: "SIGKILL SIGSTOP SIGCONT SIGHUP",
    socket: "MSG_DONTWAIT MSG_NOSIGNAL SO_REUSEPORT SCM_RIGHTS send_fds recv_fds",
}


def imitate_windows():
    absent = ["fcntl", "resource", "pwd", "termios", "meshcache.native._native"]
    sys.modules.update(dict.fromkeys(absent))
    for module, names in POSIX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
    selectors.DefaultSelector = selectors.SelectSelector
    # Before Python 3.13, the clock of Windows ticks 64 times a second.
    precise = time.time_ns
    time.time_ns = lambda: precise() // 15_625_000 * 15_625_000


def check_invalidation(cache):
    for invalidate in (
        lambda: cache.delete("tea"),
        lambda: cache.invalidate_tags("drinks"),
        cache.clear,
    ):
        for price in range(3):
            cache.set("tea", price, tags=["drinks"])
            assert price == cache.get("tea")
            invalidate()
            assert cache.get("tea") is None


def check_threads(cache):
    loads = []

    def visit(number):
        cache.incr("visits")
        key = number // 8
        return cache.get_or_load(key, lambda: loads.append(key) or key)

    with ThreadPoolExecutor(8) as pool:
        assert [n // 8 for n in range(200)] == list(pool.map(visit, range(200)))
    assert list(range(25)) == sorted(loads)
    assert 200 == cache.get("visits")


async def check_tasks(cache):
    loads = []

    @cache.memoize(name="double")
    async def double(number):
        loads.append(number)
        await asyncio.sleep(0)
        return 2 * number

    assert [14] * 5 == await asyncio.gather(*(double(7) for _ in range(5)))
    assert [7] == loads


if __name__ == "__main__":
    imitate_windows()
    import meshcache.cli

    for _ in range(2):
        node = meshcache.start(redis=0, seeds="127.0.0.1:1").wait_ready()
        assert node.ready
        check_invalidation(meshcache.Cache("prices"))
        check_threads(meshcache.Cache("pages"))
        asyncio.run(check_tasks(meshcache.Cache("numbers")))
        meshcache.stop()
    print(len(meshcache.start(request_timeout=20).reports()), "member")
