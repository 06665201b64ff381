"""Greenlets that wait: for another's load, here and on another host, and for a read.

It prints how often another greenlet had its turn meanwhile, and what was loaded.
"""

from gevent import monkey

monkey.patch_all()

import sys  # noqa: E402
import time  # noqa: E402

import gevent  # noqa: E402

import meshcache  # noqa: E402

# Two hosts, as they share no store.
hosts = [
    meshcache.Node(cluster=sys.argv[1], runtime_dir=sys.argv[2], host_lane=False)
    for _ in range(2)
]
here, there = (meshcache.Cache("users", node=host.start()) for host in hosts)
for host in hosts:
    host.wait_ready(peers=1)
with gevent.Timeout(60):  # A load starts again if its key moves.
    while not all(host.settled for host in hosts):
        time.sleep(0.01)

turns, loads = 0, []


def take_turns() -> None:
    global turns  # noqa: PLW0603
    while True:
        gevent.sleep(0.01)
        turns += 1


def load() -> str:
    loads.append(1)
    time.sleep(1)
    return "Ada"


others = gevent.spawn(take_turns)
callers = [gevent.spawn(cache.get_or_load, 7, load) for cache in (here, there) * 4]
gevent.joinall(callers, raise_error=True)
found = {caller.value for caller in callers}
read = {cache.get(7) for cache in (here, there)}
print(*found | read, len(loads), turns, flush=True)
for host in hosts:
    host.stop()
