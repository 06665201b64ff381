"""One node of a host has each role, and a paused one is replaced."""

import pytest

from meshcache.engine.replication.backup_host import BackupHost
from meshcache.engine.replication.backup_plan import BackupPlan
from meshcache.engine.roles import TERM_SECONDS, HeldRole
from meshcache.store.backups import BackupState
from meshcache.store.shared import Role
from meshcache.wire.replication import AssignBackups


def make_leases(mesh, role):
    engines = [seat.machine for seat in mesh.simulator.seats]
    return [
        HeldRole(e.context, e.manager.store.shared, e.cluster, role) for e in engines
    ]


def find_sender(mesh, host):
    seats = [seat for seat in mesh.simulator.running() if seat.host == host]
    (sender,) = (s for s in seats if s.machine.replication.sender_role.is_held)
    return sender


def hand_to_sibling(mesh, host):
    """Do what happens while a host's sender stalls in the middle of a turn."""
    former = find_sender(mesh, host)
    (seat,) = (s for s in mesh.simulator.running() if s.host == host and s != former)
    mesh.places[host].store.shared.write_role(Role.BACKUP, 0, 0.0)
    seat.machine.context.advance(mesh.simulator.now + seat.clock)
    seat.machine.replication.backups.poll()


def read_backup(mesh, key):
    entry = mesh.places["host-1"].store.get_any_state(key, 0.0)
    return entry and entry.value


@pytest.mark.slow
def test_only_one_of_two_nodes_that_have_not_met_gets_a_role(world):
    mesh = world()
    mesh.simulator.start(2, hosts=1, seeds=())
    first, second = make_leases(mesh, Role.OUTBOX)

    assert (first.try_acquire(), second.try_acquire()) == (True, False)
    mesh.simulator.advance(3 * TERM_SECONDS[Role.OUTBOX])
    assert (first.is_held, second.try_acquire()) == (True, False)


def test_a_role_passes_on_when_its_holder_is_paused(world):
    mesh = world()
    mesh.start(2, hosts=1)
    first, second = make_leases(mesh, Role.OUTBOX)
    assert first.try_acquire()
    mesh.simulator.pause(0, 10.0)
    mesh.simulator.advance(2.1)

    assert second.try_acquire()
    mesh.simulator.advance(10.0)
    assert (first.is_held, second.is_held) == (False, True)


@pytest.mark.slow
def test_backups_continue_while_their_sender_is_paused(world):
    mesh = world(replicas=1)
    mesh.start(3, hosts=2)
    key, sender = mesh.key_on("host-0"), find_sender(mesh, "host-0")
    mesh.simulator.pause(sender.index, 30.0)
    mesh.do(2 - sender.index, mesh.write, key, b"value")

    mesh.simulator.advance_until(lambda: read_backup(mesh, key), within=2.8)
    assert read_backup(mesh, key) == b"value"


@pytest.mark.slow
def test_a_late_request_of_a_replaced_sender_does_not_empty_the_backup(
    world, monkeypatch
):
    mesh, held = world(replicas=1, request_timeout=20.0), []
    mesh.start(3, hosts=2)
    key, sender = mesh.key_on("host-0"), find_sender(mesh, "host-0")
    mesh.do(sender.index, mesh.write, key, b"value")
    network = mesh.simulator.network
    send = network.send

    def hold_first_assignment(owner, address, message, now):
        if isinstance(message, AssignBackups) and owner == sender.name and not held:
            held.append((owner, address, message))
            mesh.simulator.pause(sender.index, 4.2)
        else:
            send(owner, address, message, now)

    monkeypatch.setattr(network, "send", hold_first_assignment)
    sender.machine.recovery.ledger.begin_tenure(mesh.hash(key) >> 50)
    mesh.simulator.advance_until(lambda: bool(held), within=5.0)
    mesh.simulator.advance(4.1)
    assert find_sender(mesh, "host-0") is not sender
    assert read_backup(mesh, key) == b"value"
    send(*held[0], mesh.simulator.now)
    mesh.simulator.advance(8.0)

    assert read_backup(mesh, key) == b"value"


@pytest.mark.slow
def test_a_join_ends_although_a_replaced_sender_adopts_its_backups(world, monkeypatch):
    mesh = world(replicas=1)
    mesh.start(1, hosts=1)
    mesh.do(0, mesh.write, b"c\0key", b"value")
    adopt, stalled = BackupPlan._adopt_inherited, []

    def stall_once(plan, inherited, floors):
        if stalled:  # The new holder has just read the list of backups.
            monkeypatch.undo()
            adopt(*stalled)
        elif any(inherited):
            stalled.extend((plan, inherited, floors))
            return hand_to_sibling(mesh, "host-1")
        return adopt(plan, inherited, floors)

    monkeypatch.setattr(BackupPlan, "_adopt_inherited", stall_once)
    mesh.add_worker("host-1")
    mesh.add_worker("host-1")

    mesh.simulator.advance_until(mesh.settled, within=10.0, every=0.25)
    assert stalled
    assert mesh.held("host-1") == mesh.places["host-1"].store.backups.protected


@pytest.mark.slow
@pytest.mark.parametrize(
    "step", ["accept", pytest.param("acknowledge", marks=pytest.mark.release)]
)
def test_a_backup_that_a_replaced_sender_unlists_is_listed_again(
    world, monkeypatch, step
):
    mesh = world(replicas=1)
    mesh.start(3, hosts=2)
    mesh.simulator.advance_until(mesh.settled, within=10.0, every=0.25)
    table, perform = mesh.places["host-0"].store.backups, getattr(BackupHost, step)
    former, listing = find_sender(mesh, "host-0"), table.list_backups()

    def stall_once(backup, *arguments):
        perform(backup, *arguments)
        if backup.table is table:
            monkeypatch.undo()
            hand_to_sibling(mesh, "host-0")
            table.remove_backups(
                listing[backup.store_id, BackupState.COMPLETE], backup.row
            )

    monkeypatch.setattr(BackupHost, step, stall_once)
    for backup in former.machine.replication.backups.plan.backups.values():
        backup.require_assignment()
    mesh.simulator.advance(5.0)

    assert former is not find_sender(mesh, "host-0")
    assert listing == table.list_backups()


@pytest.mark.slow
def test_an_overloaded_sibling_takes_a_role_only_after_a_long_stall(world):
    mesh = world()
    mesh.start(2, hosts=1)
    first, second = make_leases(mesh, Role.OUTBOX)
    assert first.try_acquire()
    mesh.simulator.pause(0, 10.0)
    for _ in range(12):
        mesh.simulator.seats[1].machine.record_lateness(0.08)
    mesh.simulator.advance(2.1)

    assert not second.try_acquire()
    mesh.simulator.advance_until(second.try_acquire, within=7.0)
