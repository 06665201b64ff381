"""A paused worker executes a request after its sibling has served later ones."""

from __future__ import annotations

from itertools import count

import pytest

from meshcache.engine.engine import Engine
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication import backup_receiver
from meshcache.engine.replication.backup_receiver import BackupRequest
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

    def delay(*args, **options):
        if not stalled and is_wanted(*args):
            stalled.append(True)
            yield seconds
        return (yield from method(*args, **options))

    monkeypatch.setattr(owner, name, delay)
    return stalled


def delay_request(monkeypatch, is_wanted, seconds=STALL):
    """Have the first wanted request of an owner handled late; return a flag."""
    receive, stalled = Engine.receive, []

    def receive_late(engine, message, route, now):
        if stalled or not (isinstance(message, BackupRequest) and is_wanted(message)):
            return receive(engine, message, route, now)
        stalled.append(True)

        def handle():
            context = engine.context
            context.out = receive(engine, message, route, context.now)

        engine.context.after(seconds, handle)
        return []

    monkeypatch.setattr(Engine, "receive", receive_late)
    return stalled


def restart_backups(mesh):
    for seat in mesh.simulator.running():
        for backup in seat.machine.replication.backups.plan.backups.values():
            if seat.host == "host-0":
                backup.forget(backup.kept.copy())


def lose_owner(mesh):
    mesh.stop_host("host-0")
    settle(mesh)
    return read_all(mesh, 1)


@pytest.mark.parametrize(
    "is_admitted", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_late_request_does_not_empty_complete_backups(
    world, monkeypatch, is_admitted
):
    mesh = start(world, "--")
    if is_admitted:
        stalled = stall_once(
            monkeypatch, PartitionManager, "drop_backups", lambda *_: True
        )
    else:
        stalled = delay_request(monkeypatch, lambda r: not hasattr(r, "blocks"))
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

    def has_key(blocks):
        return key in b"".join(blocks)

    # An overtaken batch costs the backups of all its keys, until they are sent again.
    mesh.simulator.advance(MIN_CHECK_INTERVAL + 1)
    if is_admitted:
        stalled = stall_once(
            monkeypatch, backup_receiver, "store_blocks", lambda *args: has_key(args[2])
        )
    else:
        stalled = delay_request(
            monkeypatch, lambda r: has_key(getattr(r, "blocks", ()))
        )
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
    stalled = delay_request(monkeypatch, lambda r: getattr(r, "blocks", ()), 0.5)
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
