"""A paused worker executes a request after its sibling has served later ones."""

from __future__ import annotations

from itertools import count

import pytest

from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.backup_receiver import BackupReceiver
from meshcache.engine.replication.pushes import MIN_CHECK_INTERVAL
from meshcache.hashing import key_hash, partition_of
from meshcache.store.entries import Entries
from meshcache.wire.messages import Verb
from tests.engine.replication.test_zones import KEYS, read_all, settle, start

pytestmark = pytest.mark.slow

STALL = 4.0


def stall_once(monkeypatch, owner, name, is_wanted, seconds=STALL):
    """Delay the first wanted call of a method that returns steps; return a flag."""
    method, stalled = getattr(owner, name), []

    def delay(self, *args):
        if not stalled and is_wanted(self, *args):
            stalled.append(True)
            yield seconds
        return (yield from method(self, *args))

    monkeypatch.setattr(owner, name, delay)
    return stalled


def restart_backups(mesh):
    for seat in mesh.simulator.running():
        for backup in seat.machine._replication.backups._plan.backups.values():
            if seat.host == "host-0":
                backup.forget(backup.kept.copy())


def lose_owner(mesh):
    mesh.stop_host("host-0")
    settle(mesh)
    return read_all(mesh, 1)


@pytest.mark.parametrize(
    "method",
    [
        (BackupReceiver, "_handle"),
        pytest.param((PartitionManager, "drop_backups"), marks=pytest.mark.release),
    ],
)
def test_a_late_request_does_not_empty_complete_backups(world, monkeypatch, method):
    mesh = start(world, "--")

    def is_wanted(self, *request):
        return not any(hasattr(each, "blocks") for each in request)

    stalled = stall_once(monkeypatch, *method, is_wanted)
    restart_backups(mesh)
    mesh.simulator.advance_until(lambda: bool(stalled), within=5.0)
    mesh.simulator.advance(STALL + 0.1)

    assert mesh.settled()
    assert lose_owner(mesh) == KEYS


@pytest.mark.parametrize(
    "is_admitted", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_late_push_does_not_revive_a_deleted_key(world, monkeypatch, is_admitted):
    mesh = start(world, "--")
    key = next(key for key in KEYS if mesh.host_of(key) == "host-0")

    def has_key(_self, request, *_):
        return key in b"".join(getattr(request, "blocks", ()))

    # An overtaken batch costs the backups of all its keys, until they are sent again.
    mesh.simulator.advance(MIN_CHECK_INTERVAL + 1)
    name = "_store_blocks" if is_admitted else "_handle"
    stalled = stall_once(monkeypatch, BackupReceiver, name, has_key)
    mesh.do(0, mesh.write, key, b"deleted later")
    mesh.simulator.advance_until(lambda: bool(stalled), within=MIN_CHECK_INTERVAL + 1)
    mesh.do(0, mesh.write, key, b"", Verb.DELETE)
    mesh.simulator.advance(2.5)
    restart_backups(mesh)  # That removes the tombstone.
    mesh.simulator.advance(STALL - 2.4)

    found = lose_owner(mesh)
    assert found[KEYS.index(key)] is None
    assert found.count(None) == 1


def delete_during_push(mesh, monkeypatch, key, write):
    """Delete *key*, and drop its backup's tombstone before the last push is stored."""

    def has_blocks(_self, request):
        return getattr(request, "blocks", ())

    stalled = stall_once(monkeypatch, BackupReceiver, "_handle", has_blocks, 0.5)
    write()
    mesh.simulator.advance_until(
        lambda: bool(stalled), within=MIN_CHECK_INTERVAL + 1, every=0.01
    )
    mesh.do(0, mesh.write, key, b"", Verb.DELETE)
    store, hashed = mesh.places["host-1"].store, key_hash(key)
    Entries(store.shared, store.headers[hashed >> store.shift].obj).remove(key, hashed)


def test_a_push_that_outlasts_a_tombstone_does_not_revive_its_key(world, monkeypatch):
    mesh = start(world, "--")
    key = next(key for key in KEYS if mesh.host_of(key) == "host-0")

    delete_during_push(
        mesh, monkeypatch, key, lambda: mesh.do(0, mesh.write, key, b"v")
    )

    assert [None if each == key else each for each in KEYS] == lose_owner(mesh)


def test_the_other_keys_of_such_a_push_are_sent_again(world, monkeypatch):
    mesh = start(world, "--")
    key = next(key for key in KEYS if mesh.host_of(key) == "host-0")
    keys, partition = (key + b"-%d" % n for n in count()), partition_of(key_hash(key))
    other = next(each for each in keys if partition_of(key_hash(each)) == partition)

    def load():
        mesh.do(0, mesh.load, other, lambda: b"loaded")

    delete_during_push(mesh, monkeypatch, key, load)
    mesh.simulator.advance(1.0)

    assert mesh.places["host-1"].store.read_version(other, key_hash(other))
