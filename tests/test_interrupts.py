"""An exception at any point of a call harms no other caller and no other cache.

CI tries a seeded sample of the points of each call. `TESTS_LONG=1` tries all of them.
"""

from __future__ import annotations

import asyncio
import errno
import gc
import itertools
import os
import random
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from functools import partial

import pytest

import meshcache
from meshcache import native
from meshcache.clock import NEVER
from meshcache.engine.replication import pushes
from meshcache.operations.invalidations import invalidate_tags, share_broadcasts
from meshcache.operations.steps import run
from meshcache.runtime.loading.chain import current_chain
from meshcache.store.layout import ROW_WORDS, Row
from meshcache.transport import connections
from meshcache.transport import pool as pools
from meshcache.transport.keys import Keyring
from meshcache.transport.tcp import TcpSocket
from tests.conftest import (
    PATIENCE,
    _standing_nodes,
    key_owned_by,
    new_cluster,
    wait_until,
)
from tests.interrupts import interrupt, trace_points
from tests.test_replicas import read_replica

IS_LONG = bool(os.environ.get("TESTS_LONG"))
SAMPLE = 4
SESSIONS = dict.fromkeys(range(8), "logged in")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900 if IS_LONG else 180),
    # The interpreter can raise between creating a coroutine and awaiting it.
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited"),
]


class TimeIsUp(BaseException):
    """As Dramatiq's time limit."""


class SoftTimeLimitExceeded(Exception):
    __module__ = "billiard.exceptions"


@pytest.fixture(scope="module", params=[0, 1], ids=["plain", "backups"])
def hosts(request, tmp_path_factory):
    settings = {
        "cluster": new_cluster(),
        "secret": "a secret for two hosts",
        "replicas": request.param,
        "request_timeout": 5,
        "load_timeout": 600,
    }
    with ExitStack() as stack:
        nodes = []
        for _ in range(2):
            place, seeds = tmp_path_factory.mktemp("h"), [n.me.address for n in nodes]
            node = meshcache.Node(runtime_dir=place, seeds=seeds, **settings)
            nodes.append(stack.enter_context(node))
        wait_until(lambda: all(n.wait_ready(peers=1).settled for n in nodes), 60)
        nodes[0].cache("sessions", ttl=None).set_many(SESSIONS)
        stack.enter_context(_standing_nodes())
        yield nodes


def load_all(keys):
    return dict.fromkeys(keys, 1)


def load_in_vain(cache, key):
    with suppress(ZeroDivisionError):
        cache.get_or_load(key, lambda: 1 / 0)


def hold_lock(cache, key):
    with cache.lock(key, ttl=None):
        pass


def double(number):
    return 2 * number


async def load_one():
    return 1


async def load_each(keys):
    return load_all(keys)


def list_batch(key):
    return [key, *((key, number) for number in range(4))]


LOADS = {
    "get_or_load": lambda c, k: c.get_or_load(k, int, tags="red"),
    "nested": lambda c, k: c.get_or_load(k, lambda: c.get_or_load((k, 0), int)),
    "failing": load_in_vain,
    "get_or_load_many": lambda c, k: c.get_or_load_many(list_batch(k), load_all),
    "aget_or_load": lambda c, k: c.aget_or_load(k, load_one),
    "aget_or_load_many": lambda c, k: c.aget_or_load_many(list_batch(k), load_each),
    "add": lambda c, k: c.add(k, 1),
}
"""The calls whose key is missing."""
MEMOIZED = {
    "memoized": lambda function, k: function(k),
    "refresh": lambda function, k: function.refresh(k),
    "invalidate": lambda function, k: function.invalidate(k),
}
CALLS = {
    **LOADS,
    **MEMOIZED,
    "stale": lambda c, k: c.get_or_load(k, int),
    "get": lambda c, k: c.get(k),
    "get_many": lambda c, k: c.get_many(list_batch(k)),
    "set": lambda c, k: c.set(k, 2),
    "large": lambda c, k: c.set(k, bytes(70_000), ttl=0.2),
    "set_many": lambda c, k: c.set_many(load_all(list_batch(k))),
    "delete": lambda c, k: c.delete(k),
    "delete_many": lambda c, k: c.delete_many(list_batch(k)),
    "touch": lambda c, k: c.touch(k, 60),
    "incr": lambda c, k: c.incr(k),
    "lock": hold_lock,
    "invalidate_tags": lambda c, _: c.invalidate_tags("red"),
    "clear": lambda c, _: c.clear(),
    "aget": lambda c, k: c.aget(k),
    "aset": lambda c, k: c.aset(k, 2),
    "ainvalidate_tags": lambda c, _: c.ainvalidate_tags("red"),
}


def list_taken(node):
    """Name the leases, locks and connections that some call still has."""
    runtime = node._runtime
    store, pool = runtime.store, runtime.connections._pool
    runtime.connections._close_streams(None)
    peers = pool._nodes.copy()
    shared = [each for peer in peers.values() for each in peer.shared.values()]
    taken = {
        "a lease": any(any(rows[Row.TOKEN :: ROW_WORDS]) for rows in store.rows),
        "the common lock": store._guard.mutex.locked(),
        "a segment's lock": any(store._enter(n, int) for n in range(len(store.rows))),
        "a connection": any(
            {*peer.list_open()} - {*pool.idle.get(address, ())}
            for address, peer in peers.items()
        ),
        "a shared connection": any(each._slots or each._watcher for each in shared),
        "an attempt to connect": NEVER
        in {d.starts_by for d in pool.dials.copy().values()},
        "a refresh": runtime.background._in_flight,
        "a detached write": runtime.detached._writes,
        "a batch of tags": runtime.tag_batches._newest,
        "a running load": current_chain(),
    }
    return [name for name, is_taken in taken.items() if is_taken]


def repeat_call_soon(loop, report):
    """Mend asyncio, which never wakes a task if the exception lands in `call_soon`."""
    trace = getattr(report.get("exception"), "__traceback__", None)
    for frame, _ in traceback.walk_tb(trace):
        if frame.f_code.co_name == "call_soon":
            lost = frame.f_locals
            loop.call_soon(lost["callback"], *lost["args"], context=lost["context"])


class Scene:
    """The first host makes one kind of call, each time with a new key."""

    def __init__(self, hosts, kind, name):
        options = {"stale": 60} if kind == "stale" else {}
        self.hosts, self.kind = hosts, kind
        self.caches = [node.cache(name, **options) for node in hosts]
        self.sessions = [node.cache("sessions", near_ttl=0) for node in hosts]
        self.function = self.caches[0].memoize(double)
        self.key = 0

    def prepare_call(self, owner, *, has_copy=True):
        mine, theirs = self.caches
        self.key = next(
            key for key in itertools.count(self.key + 1) if self.is_owned(key, owner)
        )
        if self.kind == "stale":
            mine.set(self.key, 1, ttl=0.001)
            time.sleep(0.002)
        elif self.kind not in LOADS:
            mine.set(self.key, 1, tags="red")
            if has_copy:
                theirs.get(self.key)
        return self.call

    def is_owned(self, key, owner):
        runtime, name = owner._runtime, self.caches[0].name
        if self.kind in MEMOIZED:
            region = self.function.invalidate.__self__._region
            return runtime.store.holds(region.locate_key(runtime, (key,))[1])
        where = ("meshcache.locks", (name, key)) if self.kind == "lock" else (name, key)
        return owner.owner(*where).node_id == owner.me.node_id

    def call(self):
        target = self.function if self.kind in MEMOIZED else self.caches[0]
        if asyncio.iscoroutine(result := CALLS[self.kind](target, self.key)):
            # A loop only logs what a callback raises, so the call must still end.
            with asyncio.Runner() as runner:
                runner.get_loop().set_exception_handler(repeat_call_soon)
                runner.run(asyncio.wait_for(result, 3 * PATIENCE))

    def check(self, point):
        end = time.monotonic() + PATIENCE
        while taken := [name for node in self.hosts for name in list_taken(node)]:
            assert time.monotonic() < end, f"{taken} after {point}"
            time.sleep(0.001)
        for cache, sessions in zip(self.caches, self.sessions, strict=True):
            assert cache.get_or_load(self.key, int) is not None, point
            assert SESSIONS == sessions.get_many(SESSIONS), point
        if self.kind == "lock" and (native.built or point.code.co_name != "call"):
            assert self.caches[1].lock(self.key, ttl=1).acquire(timeout=10), point
        self.caches[0].invalidate_tags("unused")


@pytest.fixture
def unraisable(monkeypatch):
    """The exceptions of finalizers. The collector is off, so calls must clean up."""
    kinds = []
    monkeypatch.setattr("sys.unraisablehook", lambda each: kinds.append(each.exc_type))
    gc.disable()
    yield kinds
    gc.enable()
    gc.collect()


@pytest.mark.release_unless(hosts=[1])
@pytest.mark.parametrize("kind", CALLS)
def test_an_exception_at_any_point_leaves_nothing_taken(hosts, kind, name, unraisable):
    scene, rng, count = Scene(hosts, kind, name), random.Random(kind), 0
    for owner in hosts:
        scene.prepare_call(owner)()
        points = trace_points(scene.prepare_call(owner))
        rng.shuffle(points)
        for point in points if IS_LONG else points[:SAMPLE]:
            error = rng.choice([TimeIsUp, SoftTimeLimitExceeded])
            # A shell or an error tracker keeps the traceback, and all its variables.
            kept = interrupt(scene.prepare_call(owner), point, error)
            if unraisable:  # What an interrupted finalizer leaves is garbage.
                unraisable.clear()
                gc.collect()
            scene.check(point)
            count += kept is not None

    print(f"{kind}: {count} exceptions")
    assert count


@pytest.mark.parametrize("hosts", [1], ids=["backups"], indirect=True)
@pytest.mark.parametrize("number", [None, errno.ETIMEDOUT], ids=["handler", "kernel"])
def test_only_a_signal_handlers_timeout_error_reaches_the_caller(
    hosts, number, name, monkeypatch
):
    """Both are an `OSError`, and come while the caller waits for a reply."""
    scene = Scene(hosts, "invalidate_tags", name)
    scene.prepare_call(hosts[1])()
    call, caller = scene.prepare_call(hosts[1]), threading.get_ident()
    errors = [TimeoutError(number, "timed out") if number else TimeoutError("too slow")]
    receive = TcpSocket.recv

    def fail_once(*args):
        if errors and threading.get_ident() == caller:
            raise errors.pop()
        return receive(*args)

    # The compiled code leaves a request to Python once its reply is late.
    monkeypatch.setattr(connections, "_exchange_at_once", lambda *_: None)
    monkeypatch.setattr(TcpSocket, "recv", fail_once)
    with nullcontext() if number else pytest.raises(TimeoutError, match="too slow"):
        call()

    assert not errors
    wait_until(lambda: scene.key not in scene.caches[1])
    scene.check("the time limit")


@pytest.mark.parametrize("hosts", [1], ids=["backups"], indirect=True)
def test_an_interrupt_of_shared_broadcasts_spares_later_ones(hosts, name):
    cache = hosts[0].cache(name)
    region, runtime = cache.region, cache.region.attached()

    def share():
        own = invalidate_tags(region, runtime, ["red"])
        run(runtime, share_broadcasts(region, runtime, [own]))

    points = [p for p in trace_points(share) if p.code.co_name == "_advance"]
    for point in points:
        interrupt(share, point, TimeIsUp)
        cache.set("tea", 1, tags="green")
        cache.invalidate_tags("green")
        assert "tea" not in cache, point

    assert points


@pytest.mark.release_unless(kind=["set"], owner=[1])
@pytest.mark.release_unless(kind=["incr"], owner=[0])
@pytest.mark.parametrize("hosts", [1], ids=["backups"], indirect=True)
@pytest.mark.parametrize(
    ("owner", "has_copy"),
    [(0, False), (0, True), (1, False)],
    ids=["here", "copied", "there"],
)
@pytest.mark.parametrize("kind", ["set", "incr", "delete"])
def test_an_interrupted_write_reaches_its_backup_if_its_owner_has_it(  # noqa: PLR0917
    hosts, kind, owner, has_copy, name, unraisable, monkeypatch
):
    # The owner's regular check would repair any backup.
    monkeypatch.setattr(pushes, "MIN_CHECK_INTERVAL", NEVER)
    scene, rng = Scene(hosts, kind, name), random.Random(kind)
    writer, keys = hosts[0]._runtime, []

    def prepare_call():
        return scene.prepare_call(hosts[owner], has_copy=has_copy)

    def is_backed_up():
        entries = (read_replica(node, name, scene.key) for node in hosts)
        is_idle = not (writer.detached.by_key or writer.recovery.pending)
        return is_idle and len({entry and entry.value for entry in entries}) == 1

    prepare_call()()
    points = trace_points(prepare_call())
    route = [
        point for point in points if point.code.co_qualname.startswith("WritePipeline.")
    ]
    assert "run_now" in {point.code.co_name for point in route}
    for point in points if IS_LONG else route + rng.sample(points, SAMPLE):
        kept = interrupt(prepare_call(), point, TimeIsUp)
        if unraisable:
            unraisable.clear()
            gc.collect()
        end = time.monotonic() + PATIENCE
        while not is_backed_up():
            assert time.monotonic() < end, f"the backup differs after {point}"
            time.sleep(0.001)
        # A set that cannot be finished is delivered as a delete.
        new = None if kind == "delete" else 2
        allowed = {new} if kept is None else {1, 2, None} if kind == "set" else {1, new}
        assert scene.caches[owner].get(scene.key) in allowed, point
        scene.check(point)
        keys.append(scene.key)

    mine, theirs = scene.caches
    wait_until(lambda: mine.get_many(keys) == theirs.get_many(keys))


@pytest.mark.parametrize("owner", [0, 1])
def test_the_time_limit_of_a_loader_does_not_reach_its_waiters(hosts, owner, name):
    mine, theirs = (node.cache(name) for node in hosts)
    key, is_loading = key_owned_by(hosts[owner], name), threading.Event()
    rows = hosts[owner]._runtime.store.rows

    def exceed_limit():
        is_loading.set()
        words = Row.WAITED, Row.PORTS
        wait_until(lambda: any(any(r[w::ROW_WORDS]) for r in rows for w in words))
        raise SoftTimeLimitExceeded

    with ThreadPoolExecutor() as pool:
        first = pool.submit(partial(mine.get_or_load, key, exceed_limit))
        assert is_loading.wait(10)

        assert "loaded" == theirs.get_or_load(key, lambda: "loaded")
        assert isinstance(first.exception(), SoftTimeLimitExceeded)


def test_an_attempt_to_connect_is_repeated_if_its_thread_never_runs(monkeypatch):
    starts, pool = [], pools.Pool(Keyring(None), 0, lambda: False)
    monkeypatch.setattr(pools, "start_detached", starts.append)
    first = pool.grow("127.0.0.1:1")
    assert first is pool.grow("127.0.0.1:1")

    monkeypatch.setattr(pools, "monotonic", lambda: first.starts_by + 1)

    assert first is not pool.grow("127.0.0.1:1")
    assert 2 == len(starts)
