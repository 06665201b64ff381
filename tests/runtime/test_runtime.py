"""The cleanup after a node that fails to start or to stop."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from time import monotonic

import pytest

import meshcache
from meshcache.codec.keys import full_key
from meshcache.config import Config
from meshcache.engine.cluster.upstreams import Upstreams
from meshcache.engine.engine import Engine
from meshcache.engine.ops import Broadcast
from meshcache.errors import ConfigError
from meshcache.lifecycle import member as runners
from meshcache.lifecycle.member import ClusterRunner
from meshcache.membership.core import Outbid
from meshcache.operations.outbox import abandon_writes
from meshcache.wire.messages import Change, Verb
from tests.conftest import PATIENCE
from tests.operations.conftest import away


@pytest.fixture
def config(cluster, tmp_path):
    return Config(
        cluster=cluster,
        runtime_dir=tmp_path,
        arena_dir=tmp_path,
        max_bytes="2MB",
        linger=0,
    )


def stores(place):
    return list(place.rglob("shared"))


def io_threads():
    return [t for t in threading.enumerate() if t.name == "meshcache-io"]


def test_the_first_node_creates_the_store_and_the_last_removes_it(config, tmp_path):
    first, second = (ClusterRunner(config, lambda _: None).start() for _ in "ab")
    assert 1 == len(stores(tmp_path))

    assert first.stop(1.0)
    assert 1 == len(stores(tmp_path))
    assert second.stop(1.0)
    assert [] == stores(tmp_path)


def test_a_failure_to_create_the_engine_leaks_nothing(config, tmp_path, monkeypatch):
    before = io_threads()
    found = []

    def broken(*_args, **_kwargs):
        found.append(stores(tmp_path))
        raise ZeroDivisionError

    monkeypatch.setattr(runners, "Engine", broken)
    with pytest.raises(ZeroDivisionError):
        ClusterRunner(config, lambda _: None).start()

    assert [1] == [len(files) for files in found]
    assert [] == stores(tmp_path)
    for thread in set(io_threads()) - set(before):
        thread.join(5)


@pytest.mark.slow
def test_a_start_that_times_out_is_rolled_back(config, tmp_path, monkeypatch, until):
    goes_on = threading.Event()
    engine = runners.Engine

    def slow(*args, **kwargs):
        goes_on.wait(10)
        return engine(*args, **kwargs)

    monkeypatch.setattr(runners, "Engine", slow)
    monkeypatch.setattr(runners, "START_TIMEOUT", 0.01)
    with pytest.raises(ConfigError, match="in time"):
        ClusterRunner(config, lambda _: None).start()
    goes_on.set()

    until(lambda: not io_threads())
    assert [] == stores(tmp_path)


@pytest.mark.slow
def test_a_node_restarts_with_a_new_store_when_its_store_is_removed(
    make_node, tmp_path, until
):
    node = make_node(arena_dir=tmp_path)
    users = node.cache("c")
    users.set("k", "lost")
    first = node._runtime
    for file in tmp_path.rglob("locks"):
        file.unlink()

    until(lambda: node._runtime not in {first, None})
    users.set("k", "kept")
    assert "kept" == users.get("k")
    assert node._runtime.handle.is_current


@pytest.mark.slow
def test_wait_ready_continues_across_a_change_of_store(make_node, tmp_path, until):
    here, there = tmp_path / "here", tmp_path / "there"
    here.mkdir()
    there.mkdir()
    node = make_node(arena_dir=here)
    first = node._runtime
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(node.wait_ready, peers=1, timeout=30)
        for file in tmp_path.rglob("locks"):
            file.unlink()
        until(lambda: node._runtime not in {first, None})
        make_node(arena_dir=there)

        assert node is waiting.result()


@pytest.mark.slow
def test_an_outbid_node_rejoins_as_a_new_member(make_node, until):
    node = make_node()
    users = node.cache("c")
    first, member = node._runtime, node.me
    node._runner._handle_event(Outbid())

    until(lambda: node._runtime not in {first, None})
    assert member.node_id != node.me.node_id
    users.set("k", "stored")
    assert "stored" == users.get("k")


@pytest.mark.slow
def test_both_nodes_log_an_unreachable_advertised_address(
    make_node, tmp_path, free_port, caplog, until
):
    nowhere = f"127.0.0.1:{free_port()}"
    quick = {"probe_interval": 0.1, "probe_timeout": 0.05}
    make_node(arena_dir=tmp_path / "here", **quick)
    make_node(arena_dir=tmp_path / "there", advertise=nowhere, **quick)

    until(lambda: f"does not answer at its advertised address {nowhere}" in caplog.text)
    until(lambda: "no member has connected to this node" in caplog.text)


@contextmanager
def stalled_io_thread(node):
    goes_on, stands = threading.Event(), threading.Event()

    def stand(_engine, _now):
        stands.set()
        goes_on.wait()
        return []

    node._runtime._driver.post(stand)
    assert stands.wait(10)
    try:
        yield
    finally:
        goes_on.set()


@pytest.mark.slow
def test_callers_do_not_wait_for_a_stalled_io_thread(make_node):
    node = make_node(request_timeout=0.1)
    cache = meshcache.Cache("users", node=node)
    cache.set("k", "before")

    with stalled_io_thread(node):
        # Whom to ask for what is another host's now, only the engine knows.
        away(cache.region).upstreams.by_host.clear()
        began = monotonic()
        for number in range(50):
            assert number == cache.get_or_load(number, lambda n=number: n)
        assert monotonic() - began < 25  # Each would wait for more than a second.


@pytest.fixture
def settled_pair(make_pair, until):
    pair = make_pair(host_lane=False, load_timeout=300)
    until(lambda: all(node.settled for node in pair))
    return pair


@pytest.mark.slow
def test_a_stalled_io_thread_does_not_pass_for_a_finished_handover(
    settled_pair, monkeypatch, until
):
    leaver, other = settled_pair
    values = {number: number for number in range(200)}
    leaver.cache("users").set_many(values)
    monkeypatch.setattr("meshcache.runtime.runtime.DEADLINE_GRACE", 0.05)
    monkeypatch.setattr("meshcache.lifecycle.shutdown.OWNER_TIMEOUT", 0.05)

    with ThreadPoolExecutor(1) as pool, stalled_io_thread(leaver):
        stopped = pool.submit(leaver.stop)
        wait([stopped], timeout=0.5)

    assert 0 == stopped.result()
    until(lambda: other.settled)
    assert values == other.cache("users").get_many(values)


@pytest.mark.slow
def test_the_outbox_is_handed_over_although_the_io_thread_stalls(settled_pair, until):
    leaver, other = settled_pair
    other.cache("users").set("k", "old")
    assert 0 == leaver.drain()

    with ThreadPoolExecutor(1) as pool, stalled_io_thread(leaver):
        leaver._runtime._driver._turn_max = 0.0
        unconfirmed = Change(full_key(b"users\0", "k")[0], b"", 0)
        abandon_writes(leaver._runtime, Verb.DELETE, [unconfirmed])
        wait([pool.submit(leaver.stop)], timeout=0.5)

    until(lambda: "k" not in other.cache("users"))


@pytest.mark.slow
def test_a_load_that_ends_while_the_io_thread_stalls_still_reaches_its_owner(
    settled_pair, until
):
    node, owner = settled_pair
    key = next(k for k in range(99) if node.owner("users", k).store == owner.me.store)

    with ExitStack() as stack:

        def load():
            stack.enter_context(stalled_io_thread(node))
            node._runtime._driver._turn_max = 0.0
            node._runtime.upstreams.by_host.clear()  # Only the engine can send it.
            return "loaded"

        node.cache("users").get_or_load(key, load)

    until(lambda: "loaded" == owner.cache("users").get(key))


@pytest.fixture
def two_hosts(make_pair, monkeypatch):
    """Return a node whose broadcasts need its engine, and would wait 30 s for it."""
    monkeypatch.setattr(Upstreams, "find_all", lambda _: None)
    return make_pair(host_lane=False, request_timeout=30)[0]


@pytest.mark.slow
def test_stop_wakes_a_caller_whose_operation_is_in_progress(two_hosts, monkeypatch, do):
    started, request = threading.Event(), Engine.request

    def never_answer(engine, ticket, operation, now):
        if not isinstance(operation, Broadcast):
            return request(engine, ticket, operation, now)
        started.set()
        return []

    monkeypatch.setattr(Engine, "request", never_answer)
    with ThreadPoolExecutor(1) as pool:
        stopped = pool.submit(lambda: started.wait(PATIENCE) and two_hosts.stop())
        began = monotonic()
        with pytest.raises(meshcache.PeerTimeout):
            do(two_hosts.cache("users"), "clear")
        stopped.result()

    assert monotonic() - began < 30


@pytest.mark.slow
def test_a_caller_does_not_wait_for_an_operation_queued_after_the_last_turn(
    two_hosts, monkeypatch, do
):
    driver = two_hosts._runtime._driver
    submit = driver.submit

    def stop_and_accept(ticket, operation):
        if not isinstance(operation, Broadcast):
            return submit(ticket, operation)
        two_hosts.stop()
        return True

    monkeypatch.setattr(driver, "submit", stop_and_accept)
    began = monotonic()
    with pytest.raises(meshcache.PeerTimeout):
        do(two_hosts.cache("users"), "clear")

    assert monotonic() - began < 30


@pytest.mark.slow
def test_the_driver_forgets_an_operation_whose_caller_was_cancelled(
    two_hosts, monkeypatch, runner, until
):
    driver, request = two_hosts._runtime._driver, Engine.request

    def never_answer(engine, ticket, operation, now):
        is_broadcast = isinstance(operation, Broadcast)
        return [] if is_broadcast else request(engine, ticket, operation, now)

    async def cancel_clear():
        clearing = asyncio.create_task(two_hosts.cache("users").aclear())
        await asyncio.to_thread(until, lambda: driver._unanswered)
        monkeypatch.undo()  # The clear goes on, and asks again.
        clearing.cancel()
        await asyncio.wait([clearing])

    monkeypatch.setattr(Engine, "request", never_answer)
    runner.run(cancel_clear())

    until(lambda: not driver._unanswered)
