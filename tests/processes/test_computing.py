"""A process that computes answers other hosts all the same."""

from __future__ import annotations

import ctypes
import json
import os
import subprocess
import sys
from contextlib import nullcontext
from uuid import uuid4

import pytest

import meshcache
from meshcache import native
from meshcache.clock import monotonic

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


@pytest.mark.release_unless(
    call=["read on a new connection", "writes", "invalidations"]
)
@pytest.mark.skipif(
    not hasattr(native._compiled, "Desk"), reason="Python answers, when it can"
)
@pytest.mark.parametrize("call", CALLS)
def test_a_call_is_served_while_another_thread_holds_the_gil(tmp_path, call, until):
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
        # In a handover, the I/O thread could stop while it has a segment's lock.
        until(lambda: node.settled, 30)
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

        assert b"y" == answer(ctypes.CDLL(None).read)  # The reader connects.
        answers = [answer(still.read) for _ in range(5)]
        reader.stdin.close()

    assert [b"y"] * 5 == answers


STUCK = """
import ctypes, json, sys, threading, time
import meshcache

with meshcache.Node(**json.loads(sys.argv[1])) as node:
    cache, key = node.cache("c"), int(sys.stdin.readline())
    for _ in range(2):  # A load, and its waiter.
        load = lambda: cache.get_or_load(key, threading.Event().wait)
        threading.Thread(target=load, daemon=True).start()
    while not (node.stats()["waited"] and node.settled):
        time.sleep(0.01)
    time.sleep(0.2)
    still = ctypes.PyDLL(None)
    still.write(1, b"stuck\\n", 6), still.pause()
"""


@pytest.fixture
def stuck(make_node, cluster, tmp_path, until):
    """A cache, and keys of a host that keeps its GIL. The first key has a waiter."""
    if native.desk() is None:
        pytest.skip("Python answers, when it can")
    settings = {"secret": "a secret for two hosts", "replicas": 1, "max_bytes": "16MB"}
    node = make_node(**settings)
    (place := tmp_path / "other").mkdir(mode=0o700)
    settings |= {"cluster": cluster, "runtime_dir": str(place), "linger": 0}
    command = (
        sys.executable,
        "-c",
        STUCK,
        json.dumps(settings | {"seeds": [node.me.address]}),
    )
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as other:
        try:
            until(lambda: node.wait_ready(peers=1, timeout=30).settled, 60)
            keys = [
                key for key in range(60) if node.owner("c", key).store != node.me.store
            ]
            node.cache("c").delete(keys[0])
            os.write(other.stdin.fileno(), b"%d\n" % keys[0])
            assert other.stdout.readline()
            yield node.cache("c", near_ttl=0), keys
        finally:
            other.kill()
            node.stop(0)


def test_a_stuck_worker_takes_writes_while_its_store_grows_and_when_it_is_full(stuck):
    cache, (awaited, *_) = stuck
    cache.set(awaited, "written")
    assert "written" == cache.get(awaited)

    for key in range(100, 1100):
        cache.set(key, value := os.urandom(25_000))
        assert value == cache.get(key)

    assert cache.node.stats()["store"]["evicted_unexpired"]
    assert 2 == len(cache.node.table().members)


@pytest.mark.parametrize("is_failing", [False, True])
def test_a_finished_load_waits_once_for_a_stuck_owner(stuck, monkeypatch, is_failing):
    cache, (_, *keys) = stuck
    connections, waits = cache.node._runtime.connections, []
    exchange = connections.exchange

    def record_wait(parts, deadline):
        waits.append(deadline - monotonic())
        return exchange(parts, deadline)

    def load(missing):
        cache.delete_many(missing)  # Only Python ends a load that is not stored.
        monkeypatch.setattr(connections, "exchange", record_wait)
        return dict.fromkeys(missing, 1 / (not is_failing))

    with pytest.raises(ZeroDivisionError) if is_failing else nullcontext():
        assert dict.fromkeys(keys, 1) == cache.get_or_load_many(keys, load)

    assert 0 < sum(waits) < 1.01 * cache.node.config.request_timeout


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


@pytest.mark.release
def test_a_node_serves_while_allocations_are_traced(tmp_path):
    """With tracemalloc, the compiled server waits for the GIL in each allocation."""
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}

    ended = subprocess.run(
        [sys.executable, "-c", TRACED, tmp_path], env=environ, timeout=60, check=False
    )

    assert 0 == ended.returncode
