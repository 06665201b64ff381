"""Opening, leaving and removing a host's store from several processes."""

from __future__ import annotations

import os
import select
import subprocess
import sys
import textwrap
import time
from array import array
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.config import Config
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host import files, memory
from meshcache.host.stores import (
    Access,
    StoreUnavailable,
    open_private_store,
    open_store,
    remove_idle_stores,
)
from meshcache.host.wakeups import Port
from meshcache.lifecycle.stores import open_host_store
from meshcache.store.layout import CLOSED, LAYOUT, SEGMENT_SHIFT, SharedHeader
from meshcache.store.segment import DONE, Code

SIZE = 2_000_000


@pytest.fixture
def path(tmp_path):
    return tmp_path / "user" / "cluster"


def opened(place):
    """Open every partition, as the engine does."""
    place.store.shared.floors[:] = place.store.shared.floors.__class__(
        bytes(8 * PARTITIONS)
    ).cast("Q")
    place.store.shared.words[SharedHeader.OPENED] = 1
    place.store.shared.words[SharedHeader.HOSTS] = 1
    return place


def write(place, key, value):
    hashed = key_hash(key)
    return done(place.store.write(key, hashed, value, NEVER, monotonic(), time_ns()))


KEYS = [b"c\0%d" % number for number in range(50)]


def write_many(place):
    """Return the steps of writing all of KEYS, for which there is memory."""
    for key in KEYS:
        write(place, key, b"old")
    columns = [b"new"] * len(KEYS), [NEVER] * len(KEYS)
    return place.store.write_many(KEYS, *columns, monotonic(), time_ns())


@contextmanager
def held(segment):
    """Hold a segment's lock."""
    assert segment.enter()
    yield
    segment.leave()


def done(steps):
    """Run the steps of a change, and return its result."""
    try:
        while True:
            time.sleep(next(steps))
    except StopIteration as end:
        return end.value


def read(place, key):
    found = place.store.get(key, key_hash(key), monotonic())
    return None if found is None else found.value


PROGRAM = """
import sys, time
sys.path[:0] = {paths!r}
from pathlib import Path
from tests.host.test_stores import *
from meshcache.host.resize import resize_if_needed

place = open_store(Path({path!r}), {size}, linger={linger})
{body}
print("ready", flush=True)
sys.stdin.read()
place.leave()
"""


@contextmanager
def another(path, body="", linger=0, size=SIZE):
    """Keep the store open in another process for the duration of the block."""
    text = PROGRAM.format(
        paths=sys.path,
        path=str(path),
        size=size,
        linger=linger,
        body=textwrap.dedent(body),
    )
    with subprocess.Popen(
        [sys.executable, "-c", text],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert "ready\n" == process.stdout.readline()
        try:
            yield process
        finally:
            if process.poll() is None:
                process.stdin.close()
                process.wait(10)


@pytest.mark.slow
def test_the_processes_of_a_host_share_one_store(path):
    with another(path, "write(opened(place), b\"c\\0k\", b'theirs')"):
        place = open_store(path, SIZE)
        assert not place.is_first
        assert b"theirs" == read(place, b"c\0k")
        assert 2 == len(place.processes())
        place.leave()


@pytest.mark.slow
def test_last_process_to_leave_removes_the_store(path):
    place = open_store(path, SIZE)
    with another(path):
        pass
    assert place.is_current
    place.leave()

    assert [] == list(path.parent.iterdir())


@pytest.mark.slow
def test_store_of_a_killed_process_is_removed_at_the_next_start(path):
    with another(path) as process:
        assert [] == remove_idle_stores(path.parent)
        process.kill()
        process.wait(10)

    assert [path.with_name(f"cluster.{LAYOUT}")] == remove_idle_stores(path.parent)
    assert [] == list(path.parent.iterdir())


@pytest.mark.slow
def test_lingering_store_is_reused_with_its_entries(path):
    with another(path, "write(opened(place), b\"c\\0k\", b'kept')", linger=60):
        pass
    assert [] == remove_idle_stores(path.parent)
    place = open_store(path, SIZE, linger=60)

    assert place.is_first
    assert None is read(place, b"c\0k")  # Partitions start closed.
    opened(place)
    assert b"kept" == read(place, b"c\0k")
    place.leave()
    assert [path.with_name(f"cluster.{LAYOUT}")] == remove_idle_stores(
        path.parent, now=time.time() + 61
    )


@pytest.mark.parametrize(
    ("running_at", "floor", "is_reused"),
    [(1, 0, True), (0, 0, False), (1, CLOSED, False)],
)
def test_store_in_a_cluster_is_reused_unless_it_was_drained_or_ran_beside_0_2(
    path, running_at, floor, is_reused
):
    place = opened(open_store(path, SIZE, linger=60))
    shared = place.store.shared
    shared.write_hosts({1: 1, 2: 1})
    shared.running_at_ms, shared.floors[:] = (
        running_at,
        array("Q", [floor]) * PARTITIONS,
    )
    place.leave()
    place = open_store(path, SIZE)

    assert is_reused == (shared.host == place.store.shared.host)
    place.leave()


SERVER = """
import os, sys, pathlib
from meshcache.host.stores import open_store
if not os.fork():
    open_store(pathlib.Path(sys.argv[1]), 2_000_000, linger=60).leave()
    os._exit(0)
os.wait()
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_store_lingers_while_the_server_of_its_workers_runs(path, monkeypatch):
    later = time.time() + 3600
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", SERVER, path], **pipes) as server:
        server.stdout.readline()
        monkeypatch.setattr(time, "time", lambda: later)
        assert [] == remove_idle_stores(path.parent)

    assert [path.with_name(f"cluster.{LAYOUT}")] == remove_idle_stores(path.parent)


def test_nodes_of_one_process_share_one_handle(path):
    first, second = open_store(path, SIZE), open_store(path, SIZE)
    assert first is second
    first.leave()
    assert Code.VERSION < write(opened(second), b"c\0k", b"value")
    second.leave()


def test_forked_child_inherits_neither_handle_nor_locks(path):
    place = opened(open_store(path, SIZE))
    pid = os.fork()
    if not pid:
        try:
            ours = open_store(path, SIZE)
            ok = not ours.is_first and write(ours, b"c\0k", b"child") > Code.VERSION
            ours.leave()
            os._exit(0 if ok and place.store.segments[0].enter() is False else 1)
        finally:
            os._exit(2)
    _, status = os.waitpid(pid, 0)

    assert 0 == os.waitstatus_to_exitcode(status)
    assert b"child" == read(place, b"c\0k")
    assert Code.VERSION < write(place, b"c\0k", b"parent")
    place.leave()


def test_removed_store_is_replaced_by_a_new_one(path):
    place = open_store(path, SIZE)
    for file in place.path.iterdir():
        file.unlink()
    other = open_store(path, SIZE)

    assert other is not place
    assert not place.is_current
    assert other.is_current
    place.leave()
    assert other.is_current
    other.leave()


@pytest.mark.slow
def test_observer_opens_only_a_store_that_is_in_use(path):
    with pytest.raises(StoreUnavailable, match="no process is using"):
        open_store(path, SIZE, access=Access.JOIN)
    with another(path):
        open_store(path, SIZE, access=Access.JOIN).leave()


def test_full_file_system_raises_and_a_later_open_succeeds(path, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(files, "reserve", full)
    monkeypatch.setattr(memory, "_populate", full)
    with pytest.raises(
        StoreUnavailable, match=r"not enough shared memory .*lower max_bytes"
    ):
        open_store(path, SIZE)

    monkeypatch.undo()
    assert open_store(path, SIZE).is_first


@pytest.mark.slow
def test_store_that_cannot_grow_keeps_the_newest_entries(path, monkeypatch):
    place = opened(open_store(path, SIZE))
    monkeypatch.setattr(memory, "read_free_memory", lambda _: 0)
    keys = [b"c\0%d" % number for number in range(2000)]

    assert all(write(place, key, bytes(1000)) >= Code.VERSION for key in keys)
    assert bytes(1000) == read(place, keys[-1])
    place.leave()


@pytest.mark.parametrize("value", [bytes(100_000), None])
def test_lease_is_released_when_the_result_does_not_fit(path, monkeypatch, value):
    place = opened(open_store(path, SIZE))
    monkeypatch.setattr(memory, "read_free_memory", lambda _: 0)
    key, now = b"c\0k", monotonic()
    hashed = key_hash(key)

    def take():
        asked = key, hashed, now, time_ns(), now + 60, place.store.me
        return done(place.store.acquire_lease(*asked, 0, (), 0))

    lease = take()
    assert not take().version
    brought = lease, key, hashed, value, NEVER, now, time_ns(), b"!why"
    done(place.store.finish(*brought))

    assert take().version
    place.leave()


def test_batch_write_resumes_after_waiting_for_a_lock(path):
    place = opened(open_store(path, SIZE))
    steps = write_many(place)
    with held(place.store.segments[2]):
        assert next(steps) > 0

    assert bytes([DONE]) * len(KEYS) == done(steps)
    assert {b"new"} == {read(place, key) for key in KEYS}
    place.leave()


def test_batch_write_stops_at_a_segment_that_stays_locked(path):
    place = opened(open_store(path, SIZE))
    steps, outcomes = write_many(place), bytearray()
    # This thread holds the lock itself, so waiting cannot help.
    done(place.store.with_segment_lock(2, lambda: outcomes.extend(done(steps))))

    wrote = [outcome == DONE for outcome in outcomes]
    assert wrote == [read(place, key) == b"new" for key in KEYS]
    assert wrote == [key_hash(key) >> SEGMENT_SHIFT < 2 for key in KEYS]
    place.leave()


def test_abandoned_batch_write_notifies_watchers_of_finished_writes(path):
    place = opened(open_store(path, SIZE))
    place.store.shared.keep_logging(monotonic(), 1)
    steps = write_many(place)
    with closing(Port()) as port, held(place.store.segments[2]):
        place.store.watch(0, port.number)
        next(steps)
        steps.close()
        told, _, _ = select.select([port.socket], [], [], 0)
    place.leave()

    assert told


@pytest.mark.parametrize("told", [False, True])
def test_load_notifies_watchers_only_if_the_log_is_followed(told):
    place, key, hashed = opened(open_private_store(SIZE)), b"c\0k", key_hash(b"c\0k")
    version = write(place, key, b"old")
    if told:
        place.store.shared.keep_logging(monotonic(), 1)
    with closing(Port()) as port:
        place.store.watch(0, port.number)
        now, wall = monotonic(), time_ns()
        asked = key, hashed, now, wall, now + 60, place.store.me, version, (), 0
        brought = done(place.store.acquire_lease(*asked)), key, hashed, b"new", NEVER
        assert version < done(place.store.finish(*brought, now, wall, None))
        woken, _, _ = select.select([port.socket], [], [], 0)
    place.leave()

    assert told == bool(woken)


def test_store_with_world_writable_files_is_not_reused(path):
    open_store(path, SIZE, linger=60).leave()
    (path.with_name(f"cluster.{LAYOUT}") / "2").chmod(0o666)
    place = open_store(path, SIZE)

    assert not place.store.shared.is_restarting
    place.leave()


def test_private_store_has_one_process():
    place = opened(open_private_store(SIZE))

    assert Code.VERSION < write(place, b"c\0k", b"value")
    assert 1 == len(place.processes())
    place.leave()


COME_AND_GO = """
import time
from meshcache.host.stores import remove_idle_stores
place.leave()
end, parted = time.monotonic() + 2, 0
while time.monotonic() < end:
    remove_idle_stores(Path({path!r}).parent)
    place = open_store(Path({path!r}), SIZE)
    parted += not place.is_current
    place.leave()
assert not parted
place = open_store(Path({path!r}), SIZE)
"""


@pytest.mark.slow
def test_concurrent_opens_and_leaves_always_share_one_store(path):
    body = COME_AND_GO.format(path=str(path))
    others = [another(path, body) for _ in range(4)]
    with ExitStack() as stack:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda other: other.__enter__(), others))
        for other in others:
            stack.push(other)
        place = open_store(path, SIZE)
        assert 5 == len(place.processes())
        place.leave()


def test_a_start_removes_only_this_clusters_store_of_another_layout(path):
    for name in ("cluster", "neighbour"):
        place = open_store(path.with_name(name), SIZE, linger=600)
        place.leave()
        other = place.path.rename(place.path.with_suffix(".99"))
        os.truncate(other / "shared", 8192)

    assert [] == remove_idle_stores(path.parent)
    open_store(path, SIZE).leave()
    assert ["neighbour.99"] == [each.name for each in path.parent.iterdir()]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who is running")
@pytest.mark.parametrize("is_running", [True, False])
def test_startup_waits_for_a_slow_migration_but_not_for_a_paused_process(
    path, monkeypatch, is_running
):
    for module in ("files", "stores"):
        monkeypatch.setattr(f"meshcache.host.{module}.GATE_TIMEOUT", 0.5)
    body = f"""
    from meshcache.host.locks import GATE
    assert place.locks.try_lock(GATE)
    print("ready", flush=True)
    end = time.monotonic() + 2
    while time.monotonic() < end:
        {"pass" if is_running else "time.sleep(3)"}
    place.locks.free(GATE)
    """
    with another(path, body):
        if is_running:
            place = open_store(path, SIZE)
            assert not place.is_first
            place.leave()
        else:
            with pytest.raises(StoreUnavailable, match="paused process"):
                open_store(path, SIZE)


@pytest.mark.parametrize("setting", ["arena_dir", "runtime_dir"])
def test_a_missing_directory_is_blamed_on_the_setting_that_names_it(
    tmp_path, caplog, setting
):
    config = Config.load({}, **{setting: str(tmp_path / "missing")})

    open_host_store(config).leave()

    assert f"{setting}='{tmp_path}/missing': there is no such directory" in caplog.text
