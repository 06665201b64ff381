"""A caller keeps the backups of its keys current, and reads all that they have."""

from __future__ import annotations

import pytest

from meshcache.errors import PeerUnavailable
from meshcache.operations.remote.backups import read_backups
from tests.engine.calls import call, start
from tests.engine.replication.test_failover_guards import encode
from tests.engine.replication.test_two_holders import (
    find_keys,
    read_stores,
    stop_stream,
)

pytestmark = pytest.mark.slow


def ask_backups(mesh, keys):
    """Return how many of *keys* the backups have given to a reader on host-0."""
    located = [(full, mesh.hash(full)) for full in map(encode, keys)]
    found = mesh.do(0, lambda seat: read_backups(mesh.runtime(seat), located))
    return sum(each is not None for each in found.values())


@pytest.mark.parametrize(
    "host", ["host-0", pytest.param("host-1", marks=pytest.mark.release)]
)
@pytest.mark.parametrize("is_batch", [False, True])
def test_a_refreshed_value_is_in_the_backup_when_its_call_returns(
    world, monkeypatch, host, is_batch
):
    mesh = start(world, replicas=1)
    key, *_ = find_keys(mesh, "host-1", "host-2")
    node = mesh.node_on(host)
    cache = mesh.cache(mesh.simulator.seats[node], "c", ttl=1, stale_if_error=60)

    def load(value):
        if is_batch:
            loading = cache.aget_or_load_many([key], lambda _keys: {key: value})
            return mesh.do(node, lambda _seat: loading)[key]
        return mesh.do(node, lambda _seat: cache.aget_or_load(key, lambda: value))

    call(mesh, host, "adelete", key)
    load("old")
    mesh.simulator.advance(1.5)
    stop_stream(monkeypatch)

    assert "new" == load("new")
    stored = read_stores(mesh, encode(key))
    assert stored["host-1"] == stored["host-2"]


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_reload_does_not_wait_for_a_silent_owner_to_name_its_backups(world, is_batch):
    mesh = start(world, replicas=1)
    key, *_ = find_keys(mesh, "host-1", "host-2")
    node = mesh.node_on("host-0")
    cache = mesh.cache(mesh.simulator.seats[node], "c", ttl=1, stale_if_error=60)
    call(mesh, "host-0", "adelete", key)
    mesh.do(node, lambda _seat: cache.aget_or_load(key, lambda: "old"))
    mesh.simulator.advance(1.5)
    mesh.simulator.pause(mesh.node_on("host-1"), 20.0)
    if is_batch:
        loading = cache.aget_or_load_many([key], lambda _keys: {key: "new"})
    else:
        loading = cache.aget_or_load(key, lambda: "new")
    began = mesh.simulator.now

    assert ({key: "new"} if is_batch else "new") == mesh.do(node, lambda _seat: loading)
    assert mesh.simulator.now - began < 2.5


def test_a_write_that_a_silent_owner_has_missed_ends_the_value_in_its_backup(world):
    mesh = start(world, replicas=1, outage_timeout=0)
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.pause(mesh.node_on("host-1"), 2.5)

    with pytest.raises(PeerUnavailable):
        call(mesh, "host-0", "adelete", key)

    assert "host-2" not in read_stores(mesh, encode(key))


def test_a_backup_is_asked_for_more_keys_than_fit_into_one_request(world):
    mesh = start(world, replicas=1, max_batch_keys=2)
    keys = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.pause(mesh.node_on("host-1"), 2.5)

    assert 2 < len(keys) == ask_backups(mesh, keys)


def test_a_slow_backup_gets_the_whole_request_timeout(world):
    mesh = start(world, replicas=1)
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.pause(mesh.node_on("host-1"), 2.5)
    call(mesh, "host-0", "aget", key)
    mesh.simulator.advance(1.0)  # Now the owner counts as silent, and is not asked.
    mesh.simulator.pause(mesh.node_on("host-2"), 0.6)

    assert 1 == ask_backups(mesh, [key])
