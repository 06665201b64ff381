"""Rules that keep a backup equal to its owner, and that decide when it takes over."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshcache.clock import NEVER, version_at
from meshcache.codec.keys import full_key
from meshcache.engine import ops
from meshcache.engine.cluster.calls import Calls, Loss
from meshcache.engine.partitions.ownership import NO_HOST, Ownership
from meshcache.engine.replication import backup_sender, promotion, source
from meshcache.engine.replication.follower import FIRST_BATCH_BYTES
from meshcache.engine.replication.merging import find_unmerged
from meshcache.engine.replication.promotion import Promotions
from meshcache.engine.replication.source import Departures, StreamSource
from meshcache.engine.replication.terms import Terms
from meshcache.errors import PeerTimeout, PeerUnavailable
from meshcache.hashing import PARTITIONS, key_hash, partition_of
from meshcache.operations.remote.backups import update_backups
from meshcache.results import ExecutedWrite
from meshcache.store.backups import BackupState, Lag, Rejoin
from meshcache.store.partitions import State, encode_words, pack, unpack
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.shared import Role
from meshcache.store.stream import StreamReader
from meshcache.wire.handover import ClaimMissing, HostReplaced
from meshcache.wire.messages import ClaimPartitions, Reason, Refused
from meshcache.wire.replication import (
    Acknowledged,
    AnnounceTerm,
    AskWitness,
    AssignBackups,
    BackupsCompared,
    CompareBackups,
    OpenStream,
    RemoveEntries,
    Writer,
)
from tests.engine.calls import call, settle, start
from tests.engine.partitions.test_transition_guards import finish
from tests.engine.replication.test_two_holders import (
    find_keys,
    read_stat,
    read_stores,
    stop_stream,
)
from tests.engine.stalls import returning, stall_calls, stop_backups
from tests.engine.sweep import Hold

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh(world):
    return start(world, replicas=1, outage_timeout=0)


@pytest.fixture
def key(mesh):
    """A stored key of host-1, with its backup on host-2."""
    key = find_keys(mesh, "host-1", "host-2")[0]
    mesh.simulator.advance(0.5)
    return key


def get_engine(mesh, host):
    return mesh.simulator.seats[mesh.node_on(host)].machine


def encode(key):
    return full_key(b"c\0", key)[0]


def test_a_delete_from_the_outbox_reaches_the_backup(mesh, key, monkeypatch):
    stop_stream(monkeypatch)
    engine = get_engine(mesh, "host-0")
    list(engine.recovery.outbox.queue_keys([encode(key)], engine.context.clock))
    mesh.simulator.advance(2.0)

    assert {} == read_stores(mesh, encode(key))


def test_a_discarded_entry_leaves_the_backup_too(mesh, key, monkeypatch):
    stop_stream(monkeypatch)
    engine, partition = get_engine(mesh, "host-1"), partition_of(key_hash(encode(key)))
    list(engine.manager.discard([partition], bool, lambda: engine.context.clock))
    mesh.simulator.advance(1.0)

    assert {} == read_stores(mesh, encode(key))


def test_the_stream_sends_a_change_once(mesh, key):
    sent = read_stat(mesh, "host-1", "entries_backed_up")
    call(mesh, "host-1", "aset", key, "new")
    mesh.simulator.advance(12.0)

    assert sent + 1 == read_stat(mesh, "host-1", "entries_backed_up")


def test_a_write_fails_if_the_new_owner_has_a_later_one(mesh, key):
    new_owner, clock = mesh.places["host-2"].store, get_engine(mesh, "host-2").context
    later = new_owner.new_version(clock.wall_ns + 60 * 10**9)
    list(new_owner.merge((encode(key), b"later", later, NEVER), *clock.clock))
    new_owner.backups.find_row(mesh.places["host-1"].store.shared.host).dead_version = 1

    with pytest.raises(PeerUnavailable):
        call(mesh, "host-0", "aset", key, "new")


def test_a_writer_asks_again_if_the_owner_could_not_skip_a_backup(
    mesh, key, monkeypatch
):
    skip, refused = Terms.skip, []

    def refuse_once(terms, store, *how):
        refused.append(store)
        return len(refused) > 1 and (yield from skip(terms, store, *how))

    monkeypatch.setattr(Terms, "skip", refuse_once)
    mesh.simulator.pause(mesh.node_on("host-2"), 2.5)
    call(mesh, "host-0", "aset", key, "new")

    assert 1 < len(refused)
    assert "new" == call(mesh, "host-0", "aget", key)


def test_a_former_sender_assigns_no_backups(mesh, monkeypatch):
    engine, assigned = (
        get_engine(mesh, "host-0"),
        stall_calls(monkeypatch, AssignBackups),
    )
    # A new node on a backup host makes the sender ask that host again.
    engine.cluster.member_changed.emit(
        get_engine(mesh, "host-1").me._replace(node_id=bytes(16))
    )
    for backup in engine.replication.backups.hosts:
        backup.require_assignment()
    engine.manager.store.shared.write_role(Role.BACKUP, 7, engine.context.now + 1)

    mesh.simulator.advance(0.5)

    assert [] == assigned


def test_a_host_does_not_claim_the_backups_that_it_knows_of(mesh, monkeypatch):
    engine, shared = get_engine(mesh, "host-0"), mesh.places["host-0"].store.shared
    others = [p for p in range(PARTITIONS) if not shared.is_served(p)]
    claims, sent = (
        engine.replication.arrivals.claims,
        stall_calls(monkeypatch, ClaimMissing),
    )

    mesh.run_task(0, claims.claim_from_all({*range(PARTITIONS)}, set(), None))

    assert [others] * 2 == [unpack(claim.lost) for claim in sent]


def test_backups_stay_while_their_owner_does_not_open_its_stream(world, monkeypatch):
    open_stream, leavers = StreamSource.open, []

    def refuse(source, route, request):
        if not leavers:
            return open_stream(source, route, request)
        return source._context.reply(route, Refused(request.rid, Reason.TIMED_OUT))

    monkeypatch.setattr(StreamSource, "open", refuse)
    mesh = start(world, replicas=1)
    held = mesh.held("host-1")
    leavers.append("host-1")
    mesh.drain_host("host-1")
    mesh.simulator.advance(2.0)

    assert held == mesh.held("host-1")


@pytest.mark.parametrize(
    "is_later", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_backup_is_obsolete_if_a_later_owner_has_left_another(mesh, is_later):
    manager = get_engine(mesh, "host-0").manager
    store, ledger = manager.store, manager.recovery.ledger
    get_state = store.shared.get_state
    partition = next(p for p in range(PARTITIONS) if get_state(p) is State.BACKUP)
    ledger.mark_orphaned(partition)
    store.backups.since[partition] = 3 if is_later else 1
    theirs = pack([partition]), bytes([BackupState.COMPLETE]), encode_words([2])

    replies = mesh.deliver(0, CompareBackups(1, 0, 7, 8, 1, *theirs))

    assert [partition] * is_later == unpack(replies[0].obsolete)


@pytest.mark.parametrize(("is_draining", "emptied"), [(False, [5]), (True, [])])
def test_a_host_that_drains_before_a_merge_is_not_taken_for_lost(is_draining, emptied):
    lost, returned = 7, 8
    cursors = {
        lost: Cursor(lost, met_at=1.0, absent=False),
        returned: Cursor(returned, lost_at=10.0, met_at=31.0, absent=False),
    }
    nodes = [SimpleNamespace(store=lost)]
    manager = SimpleNamespace(
        ownership=SimpleNamespace(
            replication_enabled=False, list_owned=lambda *_, **__: [5]
        ),
        outbox=SimpleNamespace(cursors=SimpleNamespace(read=lambda: cursors)),
    )
    cluster = SimpleNamespace(
        peers=SimpleNamespace(list_on_host=lambda _: nodes * is_draining, contacts={}),
        router=SimpleNamespace(table=SimpleNamespace(members=[])),
    )

    assert emptied == find_unmerged(SimpleNamespace(now=32), manager, cluster, lost, 30)


def get_store_id(mesh, host):
    return mesh.places[host].store.shared.host


def find_row(mesh, host, other):
    """Return what *host* has recorded about *other*."""
    return mesh.places[host].store.backups.find_row(get_store_id(mesh, other))


def test_a_write_goes_to_the_backup_that_its_owner_names(mesh, key, monkeypatch):
    stop_stream(monkeypatch)
    monkeypatch.setattr(Ownership, "find_backups", lambda *_: [NO_HOST])

    call(mesh, "host-0", "aset", key, "new")

    stored = read_stores(mesh, encode(key))
    assert stored["host-1"] == stored["host-2"]


def test_a_third_host_learns_that_a_backup_has_missed_a_write(mesh, key):
    mesh.simulator.pause(mesh.node_on("host-2"), 2.5)

    call(mesh, "host-1", "aset", key, "new")

    failed_term = find_row(mesh, "host-0", "host-1").failed_term
    assert failed_term > find_row(mesh, "host-2", "host-1").current_term


def test_a_backup_that_cannot_be_told_of_a_removal_is_skipped(mesh, key):
    Hold(mesh, RemoveEntries)
    terms = get_engine(mesh, "host-1").replication.terms
    term = mesh.places["host-1"].store.backups.term

    done = mesh.run_task(1, terms.remove_entries({encode(key): 1}))
    mesh.simulator.advance_until(lambda: done, within=5.0)

    assert term < find_row(mesh, "host-0", "host-1").term


def test_an_orphan_stays_unchecked_until_every_host_has_answered(mesh):
    lost, ownership = (
        Hold(mesh, BackupsCompared, to="host-0"),
        get_engine(mesh, "host-0").ownership,
    )
    mesh.stop_host("host-1")

    mesh.simulator.advance_until(lambda: len(lost.held) > 1, within=15.0)
    assert ownership.review().unchecked

    lost.held.clear()
    lost.release()
    mesh.simulator.advance_until(lambda: not ownership.review().unchecked, within=2.0)


def test_a_backup_is_void_once_its_host_has_replaced_the_owner(mesh, key):
    engine, partition = get_engine(mesh, "host-1"), partition_of(key_hash(encode(key)))
    token = engine.recovery.ledger.read_token(partition)
    version = engine.manager.store.new_version(engine.context.wall_ns)

    for host, is_void in ("host-0", False), ("host-2", True):
        message = HostReplaced(1, 0, get_store_id(mesh, host), version, ())
        mesh.deliver(1, message)
        assert is_void == (token != engine.recovery.ledger.read_token(partition))


def test_the_backups_of_a_dead_host_are_refused_until_they_are_orphaned(mesh, key):
    engine, partition = get_engine(mesh, "host-2"), partition_of(key_hash(encode(key)))
    claimant = get_store_id(mesh, "host-0")
    departures = Departures(engine.context, engine.manager, engine.cluster)
    departures._peers = Mock(host_ids=())
    engine.manager.store.shared.write_hosts({claimant: 1})
    find_row(mesh, "host-2", "host-1").dead_version = 1
    claim = ClaimPartitions(1, 0, claimant, pack([partition]))

    assert [partition] == unpack(finish(departures._release(claim)).refused)


def test_a_large_store_gets_time_to_make_room_for_backups(world, monkeypatch):
    monkeypatch.setattr(backup_sender, "SWEEP_BYTES_PER_SECOND", 100_000)

    mesh = start(world, replicas=1)

    tables = [place.store.backups for place in mesh.places.values()]
    assert PARTITIONS == sum(table.protected for table in tables)


def test_a_dead_hosts_backups_are_kept_only_while_its_death_is_in_doubt(mesh):
    engine, row = get_engine(mesh, "host-0"), find_row(mesh, "host-0", "host-1")

    plan = engine.replication.backups.plan

    def is_kept(seconds, rejoin, lag=Lag.SKIPPED):
        row.dead_version = version_at(engine.context.wall_ns - seconds * 10**9)
        row.rejoin = rejoin
        row.lag = lag
        return plan._may_live(plan.backups[get_engine(mesh, "host-1").me.host_id])

    assert is_kept(1, Rejoin.AT_FAULT, Lag.REPAIRING)  # No term has failed.
    assert not is_kept(60, Rejoin.AT_FAULT, Lag.REPAIRING)
    assert is_kept(1, 0)
    assert not is_kept(60, 0)
    assert not is_kept(1, Rejoin.AT_FAULT)
    mesh.places["host-0"].store.backups.unconfirmed_loss = row.store
    assert is_kept(1, Rejoin.AT_FAULT)
    assert not is_kept(60, Rejoin.AT_FAULT)


def test_backups_do_not_count_until_a_host_with_a_new_node_confirms_them(mesh):
    cluster = get_engine(mesh, "host-0").cluster
    table = mesh.places["host-0"].store.backups
    member = get_engine(mesh, "host-1").me

    cluster.member_changed.emit(member._replace(node_id=bytes(16)))
    assert table.protected < mesh.held("host-0")

    mesh.simulator.advance(1.5)
    assert table.protected == mesh.held("host-0")


def test_batches_shrink_when_a_backup_is_slow_to_take_them(mesh, key):
    sender = get_engine(mesh, "host-1").replication.backups
    backup = sender.plan.backups[get_engine(mesh, "host-2").me.host_id]
    mesh.simulator.pause(mesh.node_on("host-2"), 0.85)

    cache = mesh.cache(mesh.simulator.seats[1], "c", wait_for_backup=False)
    mesh.do(1, lambda _seat: cache.aset(key, "new"))
    mesh.simulator.advance(1.0)

    assert backup.flow.batch_bytes < FIRST_BATCH_BYTES


def test_a_separation_counts_from_the_last_contact_and_not_from_the_verdict(mesh, key):
    engine, row = get_engine(mesh, "host-1"), find_row(mesh, "host-1", "host-0")
    store = engine.manager.store
    row.lost_version = store.read_version(encode(key), key_hash(encode(key))) - 1
    store.backups.unconfirmed_loss = row.store
    version, side = store.new_version(engine.context.wall_ns), (row.store, 7, 8)

    mesh.deliver(1, HostReplaced(1, 0, row.store, version, side))

    assert row.lost_version == store.backups.alone_since


def test_a_skip_is_refused_while_no_known_node_sends_the_backups(mesh):
    engine = get_engine(mesh, "host-0")
    engine.manager.store.shared.write_role(Role.BACKUP, 7, engine.context.now + 2)

    skip = engine.replication.terms.skip(get_store_id(mesh, "host-1"))

    assert [False] == mesh.run_task(0, skip)


def test_no_witness_confirms_a_host_that_has_yet_to_learn_of_its_replacement(mesh):
    engine, row = get_engine(mesh, "host-0"), find_row(mesh, "host-0", "host-1")
    cursors = engine.recovery.outbox.cursors
    cursors.write(cursors.read()[row.store]._replace(met_at=engine.context.now))

    for row.rejoin, kind in (Rejoin.NOT_FENCED, Refused), (0, Acknowledged):
        (reply,) = mesh.deliver(0, AskWitness(1, 0, row.store, 0))
        assert kind is type(reply)


def test_a_count_fails_if_its_backup_is_neither_reached_nor_skipped(
    mesh, key, monkeypatch
):
    call(mesh, "host-0", "adelete", key)
    monkeypatch.setattr(Terms, "skip", returning(False))
    mesh.simulator.pause(mesh.node_on("host-2"), 3.0)

    with pytest.raises(PeerTimeout):
        call(mesh, "host-0", "aincr", key)


def test_a_value_that_must_be_read_for_the_backup_can_be_on_this_host(mesh, key):
    owner, backup = (get_store_id(mesh, host) for host in ("host-1", "host-2"))
    write = ExecutedWrite(encode(key), key_hash(encode(key)), owner, [backup])
    write.must_read, doubtful = True, set()

    def update(seat):
        write.written_at = mesh._now(seat)
        return update_backups(
            mesh.runtime(seat), [write], doubtful, are_conditional=False
        )

    mesh.do(1, update)

    assert not doubtful
    assert read_stores(mesh, encode(key))["host-1"] == write.value


def count_promoted_after_drain(mesh):
    """Shut host-1 down; return how many of its backups took over without a refill."""
    hosts = "host-0", "host-2"
    before = sum(read_stat(mesh, host, "backups_promoted") for host in hosts)
    mesh.drain_host("host-1")
    mesh.simulator.advance_until(
        lambda: sum(map(mesh.held, hosts)) == PARTITIONS, within=10.0
    )
    return sum(read_stat(mesh, host, "backups_promoted") for host in hosts) - before


def test_a_lost_claim_is_not_repeated_for_backups_that_are_taking_over(
    world, monkeypatch
):
    claim, deaf_until = Departures.claim, 0.0

    def lose(departures, route, request):
        if not deaf_until or mesh.simulator.now >= deaf_until:
            claim(departures, route, request)

    def fail(promotions, partitions, peers):
        is_early = mesh.simulator.now < deaf_until
        return start_streams(promotions, set() if is_early else partitions, peers)

    monkeypatch.setattr(Departures, "claim", lose)
    mesh, start_streams = start(world, replicas=1), Promotions.start
    call(mesh, "host-1", "aset_many", dict.fromkeys(range(20), "old"))
    monkeypatch.setattr(Promotions, "start", fail)
    deaf_until = mesh.simulator.now + 0.8

    assert mesh.held("host-1") == count_promoted_after_drain(mesh)


@pytest.mark.release
def test_backups_stay_while_their_owner_briefly_refuses_to_release(
    mesh, key, monkeypatch
):
    until = mesh.simulator.now + 0.8
    monkeypatch.setattr(source, "_owes_backlog", lambda *_: mesh.simulator.now < until)

    assert mesh.held("host-1") == count_promoted_after_drain(mesh)


def test_an_earlier_silence_does_not_shorten_the_wait_for_a_stream(mesh, monkeypatch):
    monkeypatch.setattr(promotion, "OPENING_TIMEOUT", 2.0)
    ask = Calls.ask

    def open_no_stream(calls, peer, build, **options):
        if isinstance(build(0, 0), OpenStream):
            return Loss.SILENT
        return (yield from ask(calls, peer, build, **options))

    monkeypatch.setattr(Calls, "ask", open_no_stream)
    engine = get_engine(mesh, "host-0")
    promotions, peers = engine.replication.arrivals.promotions, [*engine.cluster.peers]
    for missing in {5}, set():
        mesh.run_task(0, promotions.start(missing, peers))
    mesh.simulator.advance(2.5)
    held = mesh.held("host-1")

    mesh.drain_host("host-1")
    mesh.simulator.advance(1.5)

    assert held == mesh.held("host-1")


def test_an_entry_that_has_waited_for_its_backup_expires_there_on_time(
    mesh, monkeypatch
):
    first, *_, last = sorted(
        find_keys(mesh, "host-1", "host-2"), key=lambda key: key_hash(encode(key))
    )
    monkeypatch.setattr(StreamReader, "is_at_risk", lambda *_: True)
    cache = mesh.cache(mesh.simulator.seats[1], "c", wait_for_backup=False)
    mesh.simulator.advance(0.5)
    mesh.simulator.partition([1], [2])
    mesh.do(1, lambda _seat: cache.aset(first, "new"))  # Its batch is lost.
    mesh.simulator.advance(0.2)
    mesh.do(1, lambda _seat: cache.aset(last, "new", ttl=5.0))
    mesh.simulator.advance(0.5)
    mesh.simulator.heal()

    mesh.simulator.advance(3.5)
    stored = read_stores(mesh, encode(last))
    assert stored["host-1"] == stored["host-2"]

    mesh.simulator.advance(1.5)
    assert {} == read_stores(mesh, encode(last))


def test_void_backups_do_not_count_while_their_host_is_silent(mesh):
    engine, table = get_engine(mesh, "host-0"), mesh.places["host-0"].store.backups
    silent = get_store_id(mesh, "host-2")
    void = table.list_backups()[silent, BackupState.COMPLETE]
    version = engine.manager.store.new_version(engine.context.wall_ns)
    mesh.simulator.pause(mesh.node_on("host-2"), 2.0)

    engine.manager.forget_backups_on(silent, version)
    engine.replication.backups.poll()

    assert mesh.held("host-0") - len(void) == table.protected


def test_a_skipped_delete_reaches_a_backup_that_was_adopted_after_it(
    world, monkeypatch
):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    call(mesh, "host-0", "aset_many", dict.fromkeys(range(20), "old"))
    with monkeypatch.context() as patch:
        stop_backups(patch)
        mesh.simulator.start(1, hosts=3)
        mesh.find_each_other()
        mesh.simulator.advance(2.0)
        engine, store = get_engine(mesh, "host-2"), mesh.places["host-2"].store
        full = next(k for k in map(encode, range(20)) if store.holds(key_hash(k)))
        version = store.new_version(engine.context.wall_ns)
        finish(store.write(full, key_hash(full), None, 0.0, *engine.context.clock))
    with monkeypatch.context() as patch:
        patch.setattr(StreamReader, "is_lost", lambda *_: True)
        mesh.simulator.advance(1.5)
    (backup,) = read_stores(mesh, full)

    partitions = frozenset([partition_of(key_hash(full))])
    skip = ops.SkipBackup(
        store.shared.host, get_store_id(mesh, backup), version, partitions, Writer.LOCAL
    )
    mesh.runtime(mesh.simulator.seats[2])._driver.submit(object(), skip)
    mesh.simulator.advance(2.0)

    assert {} == read_stores(mesh, full)


def test_a_dead_host_frees_its_place_among_the_backups_of_a_partition(mesh):
    table = mesh.places["host-0"].store.backups

    mesh.stop_host("host-2")
    settle(mesh)

    assert {get_store_id(mesh, "host-1")} == {host for host, _ in table.list_backups()}


def test_the_stream_goes_on_if_the_row_of_another_backup_host_is_reused(mesh, key):
    sender = get_engine(mesh, "host-1").replication.backups
    cache = mesh.cache(mesh.simulator.seats[1], "c", wait_for_backup=False)
    find_row(mesh, "host-1", "host-0").store = 7

    sender.plan._update_hosts(sender.plan._list_running())
    mesh.do(1, lambda _seat: cache.aset(key, "new"))
    mesh.simulator.advance(0.5)

    stored = read_stores(mesh, encode(key))
    assert stored["host-1"] == stored["host-2"]


def test_a_backup_that_followed_an_earlier_log_cannot_resume(mesh):
    engine, host = get_engine(mesh, "host-0"), get_engine(mesh, "host-1").me
    sender, ledger = engine.replication.backups, engine.recovery.ledger
    backup = sender.plan.backups[host.host_id]
    tokens = {partition: ledger.read_token(partition) for partition in backup.kept}
    assert backup.kept == ledger.find_resumable(host.store, tokens)[0]

    for segment, cursor in backup.cursors.items():
        backup.cursors[segment] = cursor._replace(log_id=cursor.log_id + 1)
    sender.plan.record_progress()

    assert set() == ledger.find_resumable(host.store, tokens)[0]


@pytest.mark.parametrize(
    "is_later", [False, pytest.param(True, marks=pytest.mark.release)]
)
@pytest.mark.parametrize(
    "is_leaving", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_backup_is_obsolete_if_another_host_has_received_its_partition_since(
    mesh, is_leaving, is_later
):
    engine, dead = get_engine(mesh, "host-0"), get_store_id(mesh, "host-1")
    manager = engine.manager
    partitions = manager.ownership.list_assigned()[:1]
    finish(manager.release(partitions * is_leaving, 7, 0))
    manager.store.backups.since[partitions[0]] = 3 if is_later else 1
    theirs = pack(partitions), bytes([BackupState.COMPLETE]), encode_words([2])

    (reply,) = mesh.deliver(0, CompareBackups(1, 0, 7, dead, 1, *theirs))

    assert partitions * is_later == unpack(reply.obsolete)
    assert partitions * (not is_later) == unpack(reply.unmerged)


@pytest.mark.parametrize(
    "was_paused", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_paused_host_yields_even_to_a_smaller_side(mesh, was_paused):
    engine, other = get_engine(mesh, "host-1"), get_store_id(mesh, "host-0")
    store = engine.manager.store
    version = store.new_version(engine.context.wall_ns)
    if was_paused:
        store.shared.trusted_until = engine.context.now - 1.0

    message = HostReplaced(1, 0, other, version, (other,))
    mesh.deliver(1, message)

    assert was_paused == (mesh.held("host-1") == 0)


def test_a_paused_backup_drops_what_it_missed_although_no_third_host_knows(mesh, key):
    mesh.simulator.pause(mesh.node_on("host-2"), 2.5)
    mesh.simulator.partition([1], [0, 2])  # The write is lost, but not the new term.
    mesh.simulator.after(0.1, mesh.simulator.heal)
    mesh.simulator.after(0.101, lambda: mesh.simulator.partition([1], [0]))
    call(mesh, "host-1", "aset", key, "new")
    mesh.stop_host("host-1")
    settle(mesh)

    assert call(mesh, "host-0", "aget", key) in {None, "new"}


@pytest.mark.parametrize(
    "replication_enabled", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_restart_orphans_backups_only_if_every_host_can_check_them(
    mesh, replication_enabled
):
    engine, row = get_engine(mesh, "host-0"), find_row(mesh, "host-0", "host-1")
    engine.manager.ownership.replication_enabled, term = (
        replication_enabled,
        row.term + 1,
    )
    message = AnnounceTerm(
        *(1, 0, row.store, term),
        is_current=True,
        silent=0,
        has_failed=False,
        first_term=term,
    )

    mesh.deliver(0, message)

    assert replication_enabled == any(engine.recovery.ledger.find_orphaned())
