"""Between stable hosts, a thread's write reaches its backup without any engine."""

from __future__ import annotations

import random
from time import monotonic

import pytest

from meshcache.config.timers import THROTTLED_SECONDS
from meshcache.engine.cluster import stability
from meshcache.operations.remote import backups
from meshcache.transport.connections import MAX_SMALL_BYTES, Connections
from meshcache.wire.replication import AskWitness
from meshcache.wire.requests import REPLICATE
from tests.engine.stalls import stall_calls, stop_backups
from tests.test_replicas import find_roles, read_replica

pytestmark = pytest.mark.slow

WRITES = {
    "set": lambda cache, key: cache.set(key, 7),
    "incr": lambda cache, key: cache.incr(key, 7),
    "get_or_load": lambda cache, key: cache.get_or_load(key, lambda: 7),
}


@pytest.fixture(scope="module")
def hosts(make_standing):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stability, "STABLE_DELAY", 0.0)
        # The most that the store accepts, so that a late heartbeat changes nothing.
        patch.setattr(stability, "STABLE_SECONDS", 1.99)
        yield make_standing(*3 * [{"host_lane": False, "replicas": 1}])


def get_table(node):
    return node.cache("any").region.bind().store.backups


def is_ready(node):
    """Return whether a node is stable, and has all that the short routes need."""
    runtime = node.cache("any").region.bind()
    upstreams = [*runtime.upstreams.by_host.values()]
    has_clocks = all(each.peer.clock is not None for each in upstreams)
    return has_clocks and runtime.complete and get_table(node).is_stable(monotonic())


@pytest.fixture
def roles(hosts, name, until, monkeypatch):
    """The nodes by their roles for "key", all stable, and with no stream of backups."""
    for node in hosts:  # Each connects to the others.
        for key in ["key", *range(20)]:
            node.cache(name).set(key, 0)
    found = find_roles(hosts, name, "key", until)
    hosts[0].cache(name).delete("key")
    until(lambda: all(map(is_ready, hosts)))
    region = found["owner"].cache(name).region
    _, hashed = region.locate_key(runtime := region.bind(), "key")
    # Just after a handover, any host may have a copy, which takes the general route.
    until(lambda: not runtime.store.readers.find_holders(hashed, monotonic()))
    stop_backups(monkeypatch)
    return found


@pytest.mark.parametrize("writer", ["owner", "backup", "third"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_the_caller_brings_its_value_to_the_backup(roles, name, until, write, writer):
    write(roles[writer].cache(name), "key")

    if write is WRITES["get_or_load"]:  # It does not wait for the backup.
        until(lambda: read_replica(roles["backup"], name, "key"))
    kept, backed_up = (read_replica(roles[r], name, "key") for r in ("owner", "backup"))
    assert 7 == roles["owner"].cache(name).get("key")
    assert (kept.version, kept.value) == (backed_up.version, backed_up.value)
    assert kept.expires == pytest.approx(backed_up.expires, abs=5)


@pytest.mark.parametrize("write", ["set", "incr"])
def test_the_reply_of_the_backup_stands_for_a_witness(roles, name, monkeypatch, write):
    cache, table = roles["owner"].cache(name), get_table(roles["owner"])
    monkeypatch.setattr(backups, "CONFIRMATION_SECONDS", 3600)
    stall_calls(monkeypatch, AskWitness)
    # Nobody is asked, so the first count needs an earlier confirmation.
    table.witnessed_until_ms = first = int(1000 * (monotonic() + 60))
    try:
        WRITES[write](cache, "key")

        assert table.witnessed_until_ms > first
        assert 8 == cache.incr("key")
    finally:
        table.witnessed_until_ms = 0


def test_a_large_value_is_not_cut_off_and_sent_again(roles, name, monkeypatch):
    exchange, sent = Connections.exchange, []

    def exchange_slowly(connections, parts, deadline):
        sent.extend(part for part in parts if part.kind == REPLICATE)
        is_cut_off = sent and deadline <= monotonic() + THROTTLED_SECONDS
        return [None] if is_cut_off else exchange(connections, parts, deadline)

    monkeypatch.setattr(Connections, "exchange", exchange_slowly)

    roles["owner"].cache(name).set("key", random.randbytes(8 * MAX_SMALL_BYTES))

    assert 1 == len(sent)
    assert read_replica(roles["backup"], name, "key")
