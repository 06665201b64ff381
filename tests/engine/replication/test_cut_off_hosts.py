"""With backups, a host that is cut off does not undo what the others confirm."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest

from meshcache import model
from meshcache.atomic.program import Program
from meshcache.atomic.record import ProgramContext
from meshcache.cli.checks import check_reports
from meshcache.codec.keys import full_key
from meshcache.engine.engine import Engine
from meshcache.engine.partitions.ownership import digest_stores
from meshcache.engine.replication import backup_receiver
from meshcache.engine.replication.backfills import Backfills
from meshcache.errors import PeerTimeout, PeerUnavailable
from meshcache.hashing import PARTITIONS
from meshcache.operations import writes
from meshcache.store.backups import WithdrawReason
from meshcache.store.partitions import State
from meshcache.store.recovery import purge
from meshcache.wire.handover import HostReplaced
from meshcache.wire.messages import Reason, Refused, Status, Verb, When
from meshcache.wire.outgoing import Reply
from meshcache.wire.replication import Acknowledged, AskWitness
from tests.engine.calls import bind, call, settle, start
from tests.engine.histories import History, find_names
from tests.engine.replication.test_two_holders import (
    HOSTS,
    find_keys,
    read_stat,
    read_stores,
    stop_stream,
    time_call,
)
from tests.engine.stalls import fail_on_lock
from tests.writes import WRITES, Effect, get_plain_writes

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh(world):
    return start(world, replicas=1)


def cut_off(mesh):
    alone = {mesh.node_on("host-2")}
    mesh.simulator.partition(alone, {s.index for s in mesh.simulator.running()} - alone)


def await_takeover(mesh, *hosts):
    mesh.simulator.advance_until(
        lambda: sum(map(mesh.held, hosts)) == PARTITIONS, within=60.0, every=0.05
    )


def heal(mesh):
    mesh.simulator.heal()
    mesh.find_each_other()
    settle(mesh)


def test_no_kind_of_write_builds_on_the_entries_of_a_host_that_is_cut_off(world):
    history = History(world, 0, hosts=3, replicas=1, waits=False)
    mesh, keys = history.mesh, [k for k in history.changing if not (k.inner or k.ttl)]
    keys = [key for key in keys if get_plain_writes(key.shape)[0] in key.actions]
    for key in keys:
        mesh.do(0, history.write, [key], get_plain_writes(key.shape)[0])
    before = [mesh.do(0, history.fetch, key) for key in keys]
    cut_off(mesh)
    await_takeover(mesh, "host-2")
    edits = [
        (key, action)
        for key in keys
        for action in key.actions
        if WRITES[action].effect in {Effect.EDITS, Effect.KEEPS}
    ]

    done = {a for key, a in edits if mesh.do(2, history.write, [key], a) is True}
    heal(mesh)

    assert len({action for _, action in edits}) > 20
    assert set() == done
    assert before == [mesh.do(0, history.fetch, key) for key in keys]


@pytest.mark.release
def test_a_host_does_not_count_before_it_has_noticed_that_it_was_replaced(mesh):
    key = find_keys(mesh, "host-2", "host-0")[0]
    call(mesh, "host-2", "aset", key, 100)
    assert 101 == call(mesh, "host-2", "aincr", key)
    cut_off(mesh)
    mesh.begin(0, bind(mesh, "aget", key))
    await_takeover(mesh, "host-0", "host-1")
    assert 111 == call(mesh, "host-0", "aincr", key, 10)
    assert 3 == mesh.places["host-2"].store.shared.host_count

    counted = mesh.begin(2, bind(mesh, "aincr", key))
    mesh.simulator.advance(0.1)
    heal(mesh)

    assert [112] == counted


def test_a_count_that_no_other_host_has_heard_of_is_not_confirmed(mesh):
    key = find_keys(mesh, "host-2", "host-0")[0]
    call(mesh, "host-2", "aset", key, 100)
    call(mesh, "host-2", "aincr", key)
    cut_off(mesh)

    with pytest.raises(PeerTimeout):
        call(mesh, "host-2", "aincr", key)


@pytest.mark.parametrize("owners", [3, pytest.param(2, marks=pytest.mark.release)])
def test_a_host_that_is_back_does_not_confirm_writes_without_its_backup(
    mesh, monkeypatch, owners
):
    if owners == 2:  # The third host is only a client.
        seat = mesh.simulator.seats[1]
        mesh._apply(seat, seat.machine.retire(mesh._now(seat)))
        mesh.simulator.advance(3.0)
    first, second, *_ = find_keys(mesh, "host-2", "host-0")
    stop_stream(monkeypatch)
    cut_off(mesh)
    call(mesh, "host-2", "aset", first, "alone")
    mesh.simulator.heal()

    call(mesh, "host-1", "aset", second, "new")
    mesh.stop_host("host-2")

    assert "new" == call(mesh, "host-1", "aget", second)


def test_a_count_waits_for_a_backup_that_only_its_owner_has_yet_to_reach(
    mesh, monkeypatch
):
    key = find_keys(mesh, "host-2", "host-0")[0]
    call(mesh, "host-2", "aset", key, 100)
    stop_stream(monkeypatch)
    mesh.simulator.partition([2], [0])
    mesh.simulator.after(0.6, mesh.simulator.heal)

    assert 101 == call(mesh, "host-2", "aincr", key)
    mesh.stop_host("host-2")

    assert 101 == call(mesh, "host-1", "aget", key)


def test_a_backup_that_answers_but_takes_no_writes_delays_them_once(mesh, monkeypatch):
    key = find_keys(mesh, "host-2", "host-0")[0]
    call(mesh, "host-2", "aset", key, 100)

    monkeypatch.setattr(purge, "update_backup", fail_on_lock)
    monkeypatch.setattr(backup_receiver, "store_blocks", fail_on_lock)
    first, second = (time_call(mesh, "host-2", "aincr", key) for _ in range(2))

    assert (101, 102) == (first[0], second[0])
    assert second[1] < 0.1 < first[1] < 1.5


def test_a_write_that_was_confirmed_alone_reaches_the_backup_afterwards(mesh):
    key = find_keys(mesh, "host-2", "host-0")[0]
    cut_off(mesh)
    call(mesh, "host-2", "aset", key, "alone")
    assert read_stat(mesh, "host-2", "partitions_unprotected") > 0

    heal(mesh)

    one, other = read_stores(mesh, full_key(b"c\0", key)[0]).values()
    assert one == other


def test_the_later_set_wins_and_a_load_replaces_nothing(mesh):
    names = find_names("c", "key", 120)  # They share their partitions.
    both, loaded, later = names[:30], names[30:60], names[60:]
    cut_off(mesh)
    await_takeover(mesh, "host-2")
    await_takeover(mesh, "host-0", "host-1")
    call(mesh, "host-0", "aset_many", dict.fromkeys(both + loaded, "first"))
    call(mesh, "host-2", "aset_many", dict.fromkeys(both + later, "alone"))
    for key, ttl in zip(loaded, [0.1, 60] * 15, strict=True):
        call(mesh, "host-2", "aget_or_load", key, lambda: "default", ttl=ttl)
    mesh.simulator.advance(0.2)
    call(mesh, "host-0", "aset_many", dict.fromkeys(later[:30], "last"))
    call(mesh, "host-0", "adelete_many", later[30:])

    heal(mesh)

    expected = dict.fromkeys(both, "alone") | dict.fromkeys(loaded, "first")
    expected |= dict.fromkeys(later[:30], "last")
    for host in HOSTS:
        assert expected == call(mesh, host, "aget_many", names)
    mesh.simulator.advance(0.2)  # The old backups are dropped last.
    for key in expected:
        one, other = read_stores(mesh, full_key(b"c\0", key)[0]).values()
        assert one == other


def test_the_last_host_serves_after_the_timeout_though_its_worker_is_replaced(world):
    mesh = start(world, replicas=1, outage_timeout=0)
    key = find_keys(mesh, "host-0", "host-1")[0]
    call(mesh, "host-0", "aset", key, 100)
    mesh.stop_host("host-1", silent=True)
    mesh.stop_host("host-2", silent=True)
    await_takeover(mesh, "host-0")
    mesh.simulator.advance(9.0)
    mesh.add_worker("host-0")
    mesh.simulator.advance(3.0)
    mesh.simulator.leave(0)
    mesh.simulator.advance(1.0)
    with pytest.raises(PeerUnavailable, match="witness_timeout"):
        call(mesh, "host-0", "aincr", key)

    mesh.simulator.advance(2.5)

    assert 101 == call(mesh, "host-0", "aincr", key)
    assert [0, 1] == [
        read_stat(mesh, "host-0", n) for n in ("cut_off", "serving_alone")
    ]


@pytest.mark.release
def test_a_host_that_has_served_alone_merges_and_refuses_again_the_next_time(world):
    mesh = start(world, replicas=1, witness_timeout=4, outage_timeout=1)
    key = find_keys(mesh, "host-2", "host-0")[0]
    cut_off(mesh)
    await_takeover(mesh, "host-2")
    mesh.simulator.advance(5.0)
    call(mesh, "host-0", "adelete", key)
    assert call(mesh, "host-2", "aadd", "session", "Ada")

    heal(mesh)

    for host in HOSTS:
        assert {"session": "Ada"} == call(mesh, host, "aget_many", [key, "session"])
    mesh.simulator.advance(4.0)
    cut_off(mesh)
    await_takeover(mesh, "host-2")
    with pytest.raises(PeerUnavailable):
        call(mesh, "host-2", "aincr", "visits")


def test_without_a_timeout_the_last_host_counts_only_once_another_has_joined(world):
    mesh = start(world, replicas=1, witness_timeout="never")
    key = find_keys(mesh, "host-0", "host-1")[0]
    call(mesh, "host-0", "aset", key, 100)
    mesh.stop_host("host-1", silent=True)
    mesh.stop_host("host-2", silent=True)
    settle(mesh)
    mesh.simulator.advance(20.0)
    stats = mesh.simulator.seats[0].machine.stats() | {"store": {"max_bytes": 0}}
    (problem,) = check_reports({"host-0": {"stats": stats}}, 0.0, 0.0)
    assert "refuses incr" in str(problem)
    with pytest.raises(PeerUnavailable, match="when another host answers"):
        call(mesh, "host-0", "aincr", key)

    mesh.add_worker("host-3")
    settle(mesh)

    assert 0 == read_stat(mesh, "host-0", "cut_off")
    assert 101 == call(mesh, "host-0", "aincr", key)


@pytest.mark.release_unless(how=["in_turn"])
@pytest.mark.parametrize(
    "how", ["in_turn", "stop", "crash_and_stop", "zone", "restart"]
)
def test_the_last_host_counts_if_the_others_cannot_be_serving(world, how):
    mesh = world(replicas=1)
    if how == "zone":
        mesh.zones = {"host-0": "a", "host-1": "b", "host-2": "b"}
    mesh.start(3, hosts=3)

    (mesh.drain_host if how == "stop" else mesh.stop_host)("host-1")
    if how == "in_turn":
        settle(mesh)
    (mesh.drain_host if "stop" in how else mesh.stop_host)("host-2")
    await_takeover(mesh, "host-0")
    if how == "restart":
        mesh.stop_host("host-0")
        mesh.add_worker("host-0")
        settle(mesh)

    assert 1 == call(mesh, "host-0", "aincr", "visits")


@pytest.mark.release
def test_partitions_that_a_withdrawn_host_never_got_are_soon_served_again(
    mesh, monkeypatch
):
    key = find_keys(mesh, "host-2", "host-0")[0]
    cut_off(mesh)
    await_takeover(mesh, "host-0", "host-1")
    mesh.simulator.advance(1.0)
    accept, own = Backfills.accept, mesh.simulator.seats[2].machine

    def lose_partitions(backfills, host_id, release, but):
        # An early claim is refused, and must be repeated.
        if host_id != own.me.host_id and release.histories:
            yield 3600.0
        return (yield from accept(backfills, host_id, release, but))

    with monkeypatch.context() as patch:
        patch.setattr(Backfills, "accept", lose_partitions)
        mesh.simulator.heal()
        mesh.find_each_other()
        mesh.simulator.advance_until(
            lambda: mesh.states("host-0")[State.LEAVING], within=9.0, every=0.05
        )
        mesh.simulator.advance(0.1)
    own.withdrawal.withdraw(WithdrawReason.FAILING)

    is_touched, seconds = time_call(mesh, "host-0", "atouch", key, 60)

    assert is_touched
    assert seconds < 5.0


def test_one_witness_is_enough(mesh):
    key = find_keys(mesh, "host-0", "host-1")[0]
    call(mesh, "host-0", "aset", key, 100)
    cut_off(mesh)

    count, seconds = time_call(mesh, "host-0", "aincr", key)

    assert 101 == count
    assert seconds < 0.1


def test_a_command_follows_a_key_that_moves_while_it_awaits_a_witness(
    mesh, monkeypatch
):
    full, store = mesh.key_on("host-2"), mesh.places["host-2"].store
    program = Program(ProgramContext(2, 0, 1000), [[b"incr", b"key"]])

    def hand_over(_runtime):
        mesh.drain_host("host-2")
        while store.holds(mesh.hash(full)):
            yield 0.001
        return True

    monkeypatch.setattr("meshcache.operations.remote.writes.find_witness", hand_over)
    monkeypatch.setattr(mesh.simulator, "leave", lambda _index: None)

    result = mesh.do(2, mesh.write, full, program.encode(), Verb.SET, When.PROGRAM)

    assert Status.HIT is result.status


@pytest.mark.parametrize(
    "is_paused", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_write_that_is_repeated_waits_for_one_timeout_in_all(
    mesh, monkeypatch, is_paused
):
    key = find_keys(mesh, "host-2", "host-1")[0]
    runtime = mesh.runtime(mesh.simulator.seats[0])

    def fail_late(_runtime, executed, doubtful, **_options):
        monkeypatch.undo()
        yield 9.0
        cut_off(mesh)
        if is_paused:  # The caller's host does not catch up.
            distrust = property(lambda _: 0.0, lambda *_: None)
            monkeypatch.setattr(type(runtime.store.shared), "trusted_until", distrust)
        doubtful.update(each.key for each in executed)
        mesh.simulator.after(0.1, runtime.outages.clear)  # Another call has succeeded.

    monkeypatch.setattr(writes, "update_backups", fail_late)
    started = mesh.simulator.now

    with pytest.raises(PeerTimeout):
        call(mesh, "host-0", "aset", key, 1)
    assert 10.0 <= mesh.simulator.now - started < 12.0


@pytest.mark.parametrize(
    "doubt",
    [
        None,
        pytest.param("suspect", marks=pytest.mark.release),
        pytest.param("other hosts", marks=pytest.mark.release),
    ],
)
def test_a_witness_confirms_only_a_live_host_with_the_same_list(mesh, doubt):
    witness, _, asker = (seat.machine for seat in mesh.simulator.seats)
    me, hosts = asker.context.me, {*asker.manager.ownership.hosts()}
    if doubt == "suspect":
        peer = witness.cluster.peers.get(me.node_id)
        peer.member = peer.member._replace(state=model.State.SUSPECT)
    digest = digest_stores({me.store} if doubt == "other hosts" else hosts)

    replies = mesh.deliver(0, AskWitness(1, 0, me.store, digest))

    assert (doubt is None) == (replies == [Acknowledged(1)])


@pytest.mark.parametrize("hosts", [2, 3])
def test_a_host_alone_counts_only_if_no_two_others_could_replace_it(world, hosts):
    mesh = world(replicas=1, outage_timeout=0)
    mesh.start(hosts, hosts=hosts)
    key = find_keys(mesh, "host-0", "host-1")[0]
    call(mesh, "host-0", "aset", key, 100)
    mesh.simulator.partition([0], range(1, hosts))
    mesh.simulator.advance(1.5)

    with pytest.raises(PeerUnavailable) if hosts == 3 else nullcontext():
        assert 101 == call(mesh, "host-0", "aincr", key)


@pytest.mark.release
def test_an_owner_that_dies_as_a_split_heals_loses_no_key_and_revives_none(mesh):
    call(mesh, "host-0", "aset_many", dict.fromkeys(range(60), "old"))
    cut_off(mesh)
    await_takeover(mesh, "host-0", "host-1")
    mesh.simulator.advance(5.0)
    call(mesh, "host-0", "adelete_many", range(30, 60))
    mesh.stop_host("host-1", silent=True)
    heal(mesh)

    found = call(mesh, "host-0", "aget_many", range(60))
    assert dict.fromkeys(range(30), "old") == found


@pytest.mark.parametrize(("seconds", "fence_delay"), [(6, 0), (15, 0), (15, 1.5)])
def test_counts_stay_exact_if_a_returning_host_is_late_to_reach_the_others(
    world, monkeypatch, seconds, fence_delay
):
    receive, listed_at = Engine.receive, {}

    def refuse_at_first(engine, message, route, now):
        """Let the fence arrive that much later than host-2 lists its sender."""
        if (
            isinstance(message, HostReplaced)
            and engine.me.host == "host-2"
            and message.store in engine.ownership.hosts()
            and now < listed_at.setdefault(message.store, now) + fence_delay
        ):
            return [Reply(route, Refused(message.rid, Reason.TIMED_OUT))]
        return receive(engine, message, route, now)

    monkeypatch.setattr(Engine, "receive", refuse_at_first)
    mesh = start(world, replicas=1, outage_timeout=1.0, witness_timeout=None)
    keys = [find_keys(mesh, "host-2", backup)[0] for backup in ("host-0", "host-1")]
    for key in keys:
        call(mesh, "host-0", "aset", key, 100)
    cut_off(mesh)
    await_takeover(mesh, "host-0", "host-1")
    await_takeover(mesh, "host-2")
    assert [110, 110] == [call(mesh, "host-0", "aincr", key, 10) for key in keys]
    mesh.simulator.heal()
    mesh.simulator.firewall([0, 1], [2])  # Only its own connections still fail.
    mesh.find_each_other()
    mesh.simulator.advance(seconds)
    assert [3, 3, 1] == [mesh.places[h].store.shared.host_count for h in HOSTS]
    counts = {key: [] for key in keys}

    async def count(seat):
        for key in keys:
            with suppress(PeerUnavailable):
                counts[key].append(await mesh.cache(seat, "c").aincr(key))

    mesh.simulator.heal()
    mesh.find_each_other()
    for _ in range(60):
        mesh.begin(2, count)
        mesh.simulator.advance(0.05)
    settle(mesh)

    for key in keys:
        last = call(mesh, "host-1", "aincr", key)
        assert counts[key]
        assert [*range(111, last)] == sorted(counts[key])


def test_a_job_soon_calls_a_host_that_has_returned_although_nobody_lists_the_job(mesh):
    key = find_keys(mesh, "host-2", "host-0")[0]
    mesh.lazy_hosts.add("job")
    mesh.add_worker("job")
    mesh.simulator.advance(5.0)
    cut_off(mesh)
    await_takeover(mesh, "host-0", "host-1")
    call(mesh, "job", "aset", key, 100)

    heal(mesh)
    mesh.simulator.advance(4.0)

    assert 101 == call(mesh, "job", "aincr", key)
