"""A process that computes answers other hosts all the same."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from uuid import uuid4

import pytest

import meshcache
from meshcache import native

pytestmark = [pytest.mark.processes, pytest.mark.slow]

READER = """
import os, socket, sys
import meshcache

place = dict(cluster=sys.argv[1], runtime_dir=sys.argv[2], host_lane=False)
with meshcache.Node(**place) as node:
    node.wait_ready(peers=1, timeout=30)
    cache = node.cache("c", ttl=None, near_ttl=0)
    host, _, port = sys.argv[4].removeprefix("tcp://").rpartition(":")
    for turn, key in enumerate(map(str.strip, sys.stdin)):
        try:
            is_done = eval(sys.argv[3])
        except meshcache.PeerUnavailable:
            is_done = False
        os.write(1, b"y" if is_done else b"n")
"""
CALLS = {
    "read": "cache.get(key) == 1",
    "read after another host has connected": """(
        socket.create_connection((host, port)) and cache.get(key) == 1
    )""",
    "read on a new connection": """(
        node._runtime.connections.sweep(()) or cache.get(key) == 1
    )""",
    "writes": """(
        cache.incr(key) > 1 and not cache.add(key, 1) and cache.touch(key, 60)
        and cache.delete(key) and cache.add(key, 1)
    )""",
    "invalidations": "[cache.invalidate_tags(str(turn)), cache.clear()]",
}


@pytest.mark.skipif(
    not hasattr(native._compiled, "Desk"), reason="Python answers, when it can"
)
@pytest.mark.parametrize("call", CALLS)
def test_a_call_is_served_while_another_thread_holds_the_gil(tmp_path, call):
    name = uuid4().hex
    place = {"cluster": name, "runtime_dir": str(tmp_path), "host_lane": False}
    # What this calls keeps the interpreter's lock until it returns.
    still = ctypes.PyDLL(None)
    command = sys.executable, "-c", READER, name, str(tmp_path)
    with (
        meshcache.Node(**place) as node,
        subprocess.Popen(
            [*command, CALLS[call], node.me.data_address],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        ) as reader,
    ):
        node.wait_ready(peers=1, timeout=30)
        cache = node.cache("c", ttl=None)
        key = next(
            str(number)
            for number in range(1000)
            if node.owner("c", str(number)) == node.me
        )
        cache.set(key, 1)

        def answer(read):
            reader.stdin.write(f"{key}\n".encode())
            reader.stdin.flush()
            found = ctypes.create_string_buffer(1)
            read(reader.stdout.fileno(), found, 1)
            return found.value

        assert b"y" == answer(ctypes.CDLL(None).read)  # The hosts settle.
        answers = [answer(still.read) for _ in range(5)]
        reader.stdin.close()

    assert [b"y"] * 5 == answers


TRACED = """
import sys, tracemalloc
from concurrent.futures import ThreadPoolExecutor
import meshcache

place = dict(cluster="traced", runtime_dir=sys.argv[1], host_lane=False)
with meshcache.Node(**place) as one, meshcache.Node(**place) as two:
    one.wait_ready(peers=1, timeout=30), two.wait_ready(peers=1, timeout=30)
    cache = one.cache("c", near_ttl=0)
    keys = [key for key in range(200) if one.owner("c", key).node_id != one.me.node_id]
    tracemalloc.start()
    with ThreadPoolExecutor(4) as pool:
        def use(key):
            for _ in range(5):
                cache.set(key, bytes(300_000))
                cache.get_or_load(-key - 1, lambda: 1, ttl=0.001)
                two.stats()
        list(pool.map(use, keys))
    cache.clear()
"""


def test_a_node_serves_while_allocations_are_traced(tmp_path):
    """With tracemalloc, the compiled server waits for the GIL in each allocation."""
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}

    ended = subprocess.run(
        [sys.executable, "-c", TRACED, tmp_path], env=environ, timeout=60, check=False
    )

    assert 0 == ended.returncode
