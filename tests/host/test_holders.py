"""Writers wait for a running holder of a segment's lock, but not for a paused one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import meshcache
from meshcache.clock import monotonic, time_ns
from meshcache.hashing import key_hash
from meshcache.host.stores import open_private_store, open_store
from meshcache.store import reserves
from meshcache.store.access import PAUSED_HOLDER_TIMEOUT, LockUnavailable
from meshcache.store.changes import Clock, apply_write
from meshcache.store.layout import SEGMENT_SHIFT
from meshcache.store.segment import Code
from meshcache.wire.messages import Change, Verb
from tests.host.test_stores import SIZE, another, done, opened, read, write

KEY = b"c\0k"
SEGMENT = key_hash(KEY) >> SEGMENT_SHIFT

HOLDS = f"""
import threading
segment = place.store.segments[{SEGMENT}]
is_held = threading.Event()

def compute():
    assert segment.enter()
    is_held.set()
    end = time.monotonic() + {3 * PAUSED_HOLDER_TIMEOUT}
    while time.monotonic() < end:
        pass
    segment.leave()

threading.Thread(target=compute).start()
is_held.wait()
"""


@pytest.mark.slow
@pytest.mark.processes
def test_writer_waits_for_a_running_lock_holder(tmp_path):
    path = tmp_path / "user" / "cluster"
    with another(path, HOLDS):
        place = opened(open_store(path, SIZE))

        assert write(place, KEY, b"new") >= Code.VERSION
        assert b"new" == read(place, KEY)
        place.leave()


@pytest.mark.slow
@pytest.mark.processes
def test_writer_gives_up_on_a_paused_lock_holder(tmp_path):
    path = tmp_path / "user" / "cluster"
    with another(path, HOLDS) as process:
        process.send_signal(signal.SIGSTOP)
        place = opened(open_store(path, SIZE))

        with pytest.raises(LockUnavailable):
            write(place, KEY, b"new")
        process.send_signal(signal.SIGCONT)
        place.leave()


@pytest.mark.slow
@pytest.mark.processes
def test_a_paused_lock_holder_costs_a_store_with_sessions_no_entry(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(reserves, "_declared", {})
    path, item = tmp_path / "user" / "cluster", Change(KEY, b"new", 60_000)
    place = opened(open_store(path, SIZE))
    reserves.reserve_automatically("sessions")
    reserves.renew_reservations(place.store, monotonic())
    write(place, KEY, b"old")
    with another(path, HOLDS) as process:
        process.send_signal(signal.SIGSTOP)
        clock = Clock(monotonic(), time_ns())

        with pytest.raises(LockUnavailable):
            done(apply_write(place.store, Verb.SET, item, key_hash(KEY), clock))
        process.send_signal(signal.SIGCONT)

    assert b"old" == read(place, KEY)
    place.leave()


@pytest.mark.slow
def test_writer_waits_for_another_thread_of_its_process():
    place, inside = opened(open_private_store(SIZE)), threading.Event()

    def change():
        inside.set()
        threading.Event().wait(3 * PAUSED_HOLDER_TIMEOUT)

    with ThreadPoolExecutor(1) as pool:
        changed = pool.submit(done, place.store.with_segment_lock(SEGMENT, change))
        inside.wait(10)

        assert write(place, KEY, b"new") >= Code.VERSION
        changed.result()
    place.leave()


@pytest.mark.slow
def test_writer_waits_for_a_lock_held_in_compiled_code(tmp_path):
    """Compiled code does not record which thread holds the lock."""
    place = opened(open_store(tmp_path / "user" / "cluster", SIZE))
    segment, inside = place.store.segments[SEGMENT], threading.Event()

    def answer():
        assert segment.enter()
        inside.set()
        threading.Event().wait(3 * PAUSED_HOLDER_TIMEOUT)
        segment.leave()

    with ThreadPoolExecutor(1) as pool:
        answered = pool.submit(answer)
        inside.wait(10)

        assert write(place, KEY, b"new") >= Code.VERSION
        answered.result()
    place.leave()


@pytest.mark.slow
def test_load_result_is_stored_once_the_lock_is_free(make_node):
    node = make_node(load_timeout=10)
    users = node.cache("users")
    hashed = key_hash(users.region.locate_key(None, "k")[0])
    segment = node._runtime.store.segments[hashed >> SEGMENT_SHIFT]

    def load():
        assert segment.enter()  # The holder of the lock is stalled.
        return "Ada"

    assert "Ada" == users.get_or_load("k", load)
    threading.Event().wait(2 * PAUSED_HOLDER_TIMEOUT)  # The I/O thread tries it, too.
    segment.leave()

    # Otherwise the lease would last until `load_timeout`.
    assert "Ada" == users.get_or_load("k", lambda: "Eve")


STOPS_IN_A_LOAD = """
import os, signal, sys, meshcache
meshcache.start(cluster="stops", runtime_dir=sys.argv[1], arena_dir=sys.argv[1])
meshcache.Cache("c").get_or_load("k", lambda: os.kill(os.getpid(), signal.SIGSTOP))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who is stopped")
def test_lease_of_a_paused_process_passes_to_a_waiter(tmp_path):
    command = [sys.executable, "-c", STOPS_IN_A_LOAD, tmp_path]
    with (
        meshcache.Node(
            cluster="stops", runtime_dir=tmp_path, arena_dir=tmp_path
        ) as node,
        subprocess.Popen(command) as other,
    ):
        cache = node.cache("c", near_ttl=0)
        os.waitpid(other.pid, os.WUNTRACED)
        try:
            assert "mine" == cache.get_or_load("k", lambda: "mine", load_timeout=5)
        finally:
            other.send_signal(signal.SIGCONT)
        other.wait(30)

        assert "mine" == cache.get("k")
