"""Each kind of wait is made to happen, and is found in the slow log."""

from __future__ import annotations

import asyncio
import json
import signal
import threading
import time
from contextlib import contextmanager
from unittest.mock import patch

import pytest

import meshcache
from meshcache.hashing import partition_of
from meshcache.redaction import redact_key
from meshcache.runtime.metrics.calls import MAX_SLOW_CALLS, CallLog, SlowCall
from meshcache.store.layout import LEAVING_BIT
from meshcache.store.store import Store
from tests.conftest import _standing_nodes

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PAUSE = 0.3


@contextmanager
def undone_later(undo, seconds=PAUSE):
    def wait_and_undo():
        # In steps, or a stall of the machine could use the time up before the call.
        for _ in range(30):
            time.sleep(seconds / 30)
        undo()

    timer = threading.Thread(target=wait_and_undo)
    timer.start()
    yield
    timer.join()


@contextmanager
def paused(agent, seconds=PAUSE):
    with (
        agent.stopped(),
        undone_later(lambda: agent.process.send_signal(signal.SIGCONT), seconds),
    ):
        yield


@pytest.fixture(scope="module")
def hosts(standing, until):
    """A node in this process, and two other hosts. None gives another up soon."""
    settings = {"replicas": 1, "request_timeout": 5, "suspicion_alpha": 20}
    agents = standing.start(2, hosts=2, **settings)
    folder = standing.log.parent
    with meshcache.Node(
        cluster=standing.cluster, runtime_dir=folder, host_lane=False, **settings
    ) as node:
        until(lambda: node.wait_ready(peers=2).settled, 30)
        # For one lease after a move, a write waits for every host as a possible reader.
        readers = node.cache("agents").region.bind().store.readers
        until(lambda: readers.find_holders(0, time.monotonic()) is None)
        by_id = {agent.ask("about")["node_id"]: agent for agent in agents}
        others = [m for m in node.members() if m.node_id != node.me.node_id]
        with _standing_nodes():
            yield node, {m: by_id[m.node_id.hex()] for m in others}


def find_key(cache, member):
    keys = (f"{time.monotonic()} {number}" for number in range(1000))
    return next(
        key
        for key in keys
        if cache.node.owner(cache.name, key).host_id == member.host_id
    )


def assert_logged(cache, key, operation, cause, member):
    newest = min(cache.region.bind().calls.list_slow(), key=lambda call: call["age"])
    hashed = key and redact_key(cache.region.locate_key(None, key)[0])[1:]
    assert (operation, cache.name, hashed, cause) == tuple(
        newest[field] for field in ("operation", "cache", "hash", "waited_for")
    )
    assert member.address in newest["host"]
    assert 0.1 <= newest["seconds"] < 10


@pytest.mark.release_unless(do=["sync"], method=["get"])
@pytest.mark.release_unless(do=["async"], method=["incr"])
@pytest.mark.parametrize(
    ("method", "operation"),
    [("get", "read"), ("incr", "incr"), ("get_many", "read"), ("get_or_load", "load")],
)
def test_a_wait_for_the_owner_is_logged(hosts, name, do, method, operation):
    node, others = hosts
    cache, (fast, slow) = node.cache(name), others
    key = find_key(cache, slow)
    arguments = {"get_many": [[find_key(cache, fast), key]], "get_or_load": [key, int]}
    with paused(others[slow]):
        do(cache, method, *arguments.get(method, [key]))

    assert_logged(cache, key, operation, "owner", slow)


@pytest.mark.release_unless(do=["sync"])
def test_an_invalidation_names_the_host_that_it_waited_for(hosts, name, do):
    node, others = hosts
    cache, (_, slow) = node.cache(name), others
    with paused(others[slow]):
        do(cache, "invalidate_tags", "all")

    assert_logged(cache, None, "invalidate", "owner", slow)


@pytest.mark.release_unless(do=["sync"])
def test_a_wait_for_a_reader_is_logged(hosts, do):
    node, others = hosts
    cache, (_, reader) = node.cache("agents"), others
    key = find_key(cache, node.me)
    cache.set(key, 1)
    for _ in range(5):
        assert 1 == others[reader].ask("do", "get", key)
    with paused(others[reader]):
        do(cache, "set", key, 2)

    assert_logged(cache, key, "set", "reader", reader)


@pytest.mark.release_unless(do=["sync"])
def test_a_wait_for_a_backup_is_logged(hosts, name, do):
    node, others = hosts
    cache = node.cache(name)
    key = find_key(cache, node.me)
    (replica,) = node.explain(name, key).replicas
    (backup,) = (member for member in others if member.host_id == replica.host_id)
    with paused(others[backup]):
        do(cache, "delete", key)

    assert_logged(cache, key, "delete", "backup", backup)


@pytest.mark.release_unless(do=["sync"])
def test_a_wait_for_a_handover_is_logged(pair, name, do, monkeypatch):
    cache, owner = pair[0].cache(name), pair[1]
    key = find_key(cache, owner.me)
    floors = owner.cache(name).region.bind().store.shared.floors
    partition = partition_of(cache.region.locate_key(None, key)[1])
    floor, change = floors[partition], Store.change_partitions

    def change_others(store, partitions, transition):
        return change(store, [p for p in partitions if p != partition], transition)

    # Or the owner's next heartbeat would find no receiver, and open it again.
    monkeypatch.setattr(Store, "change_partitions", change_others)
    floors[partition] |= LEAVING_BIT  # As when it has been released to a new owner.
    with undone_later(lambda: floors.__setitem__(partition, floor)):
        do(cache, "set", key, 1)

    assert_logged(cache, key, "set", "handover", owner.me)


@pytest.mark.parametrize("side", ["writer", "reader"])
@pytest.mark.release_unless(do=["sync"])
def test_a_wait_for_a_load_is_logged_with_the_loader_s_host(spot, do, side):
    loader = getattr(spot, side)
    cache, started = spot.cache(), threading.Event()
    key = find_key(cache, spot.owner.me)

    def load():
        started.set()
        time.sleep(PAUSE)

    before = spot.writer.stats()["slow"]["load"]
    loading = threading.Thread(
        target=loader.cache(cache.name).get_or_load, args=(key, load)
    )
    loading.start()
    started.wait(10)
    do(cache, "get_or_load", key, int)
    loading.join()

    assert_logged(cache, key, "load", "load", loader.me)
    assert before + 1 == spot.writer.stats()["slow"]["load"]


def test_a_blocked_event_loop_is_not_blamed_on_the_owner(hosts, name):
    node, (owner, _) = hosts
    cache = node.cache(name)
    key = find_key(cache, owner)

    async def block_during_a_write():
        await cache.aset(key, 0)  # This connects.
        asyncio.get_running_loop().call_soon(time.sleep, PAUSE)
        await cache.aset(key, 1)

    asyncio.run(block_during_a_write())

    assert_logged(cache, key, "set", "local", node.me)


@pytest.mark.release_unless(do=["sync"])
def test_a_wait_until_this_host_has_caught_up_is_logged(make_node, name, do):
    node = make_node(directory=False)
    cache = node.cache(name)
    shared = cache.region.bind().store.shared
    is_behind = [True]
    trusted = property(lambda _: 0.0 if is_behind else float("inf"))
    with (
        patch.object(type(shared), "trusted_until", trusted),
        patch.object(cache.region.bind(), "client", None),  # It reads the store.
        undone_later(is_behind.clear),
    ):
        do(cache, "delete", "key")

    assert_logged(cache, "key", "delete", "local", node.me)


def test_a_wait_to_join_is_not_blamed_on_a_stall(make_node):
    is_resolved = threading.Event()

    def find_seeds():
        is_resolved.wait(30)
        return []

    node = make_node(seeds=find_seeds, secret="s" * 32, bind="127.0.0.1:0")
    cache = node.cache("users")
    cache.get("key")
    with undone_later(is_resolved.set, 1.0):
        cache.set("key", 1)

    assert {"joining"} == {cause for cause, n in node.stats()["slow"].items() if n}


def test_a_silent_owner_is_not_called_a_backup(agents, make_node, until):
    (agent,) = agents.start(1, suspicion_alpha=20, replicas=0)
    settings = {"request_timeout": 0.3, "outage_timeout": 0.5, "suspicion_alpha": 20}
    node = make_node(cluster=agents.cluster, host_lane=False, replicas=0, **settings)
    until(lambda: node.wait_ready(peers=1).settled)
    (owner,) = (m for m in node.members() if m.node_id != node.me.node_id)
    cache = node.cache("users")
    key = find_key(cache, owner)
    with agent.stopped():
        assert cache.get(key) is None
        with pytest.raises(meshcache.PeerUnavailable):
            cache.set(key, 1)

    assert {"owner"} == {cause for cause, n in node.stats()["slow"].items() if n}


def test_a_promotion_reaches_the_log(agents, make_node, until, caplog):
    (agent,) = agents.start(1, replicas=1)
    node = make_node(cluster=agents.cluster, host_lane=False, replicas=1)
    node.wait_ready(peers=1)
    until(lambda: node.cache("users").region.bind().complete, 30)
    (owner,) = (m for m in node.members() if m.node_id != node.me.node_id)
    agent.process.kill()

    until(lambda: f"partitions of host {owner.host!r}" in caplog.text, 30)
    assert 1 == caplog.text.count("promoted its backups")


def test_a_cancelled_call_is_logged(hosts, name):
    node, others = hosts
    cache, (owner, _) = node.cache(name), others
    key = find_key(cache, owner)
    with others[owner].stopped(), pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(cache.aget(key), PAUSE))

    assert_logged(cache, key, "read", "owner", owner)


def test_waiting_for_a_held_lock_is_not_a_slow_call(make_node):
    node = make_node(directory=False)
    with node.cache("jobs").lock("report"):
        assert not node.cache("jobs").lock("report").acquire(timeout=0.5)

    assert not any(node.stats()["slow"].values())


def test_slow_loads_push_no_other_call_out_of_the_log():
    log = CallLog()
    for cause in ["reader"] + ["load"] * 100:
        log.add_slow(SlowCall(0.2, "load", "pages", None, cause, None, None))

    causes = [call["waited_for"] for call in log.list_slow()]
    assert ["reader"] + ["load"] * MAX_SLOW_CALLS == causes


def test_the_log_and_the_commands_name_a_host_that_stays_silent(
    agents, make_node, until, caplog, monkeypatch
):
    runner = pytest.importorskip("click.testing").CliRunner()
    from meshcache.cli import main

    (agent,) = agents.start(1, suspicion_alpha=20, replicas=0)
    settings = {"request_timeout": 0.3, "outage_timeout": 1, "suspicion_alpha": 20}
    node = make_node(cluster=agents.cluster, host_lane=False, replicas=0, **settings)
    until(lambda: node.wait_ready(peers=1).settled)
    (owner,) = (m for m in node.members() if m.node_id != node.me.node_id)
    cache = node.cache("pages")
    key = find_key(cache, owner)
    with agent.stopped():
        assert cache.get(key) is None
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(node.config.runtime_dir))
    monkeypatch.setenv("MESHCACHE_CLUSTER", agents.cluster)

    assert_logged(cache, key, "read", "owner", owner)
    assert 1 == node.host_stats()["caches"]["pages"]["unanswered"]
    assert f"for its key's owner, host '{owner.host} at {owner.address}'" in caplog.text
    problems = json.loads(runner.invoke(main, ["doctor", "--json"]).stdout)["problems"]
    (message,) = (each["message"] for each in problems if each["check"] == "slow host")
    assert owner.address in message
    assert owner.address in runner.invoke(main, ["status", "--slow"]).stdout


@pytest.mark.release
def test_the_warning_about_a_host_that_has_left_names_no_host(caplog):
    CallLog().add_slow(SlowCall(2.0, "read", "pages", None, "owner", None, None))

    assert "for its key's owner, a host that was starting or has left" in caplog.text
