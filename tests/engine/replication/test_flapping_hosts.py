"""A flapping host loses no write that it has confirmed to the others.

The healthy hosts are slow to declare a host dead. So the flapping one can give them up
and be back, while they still trust it. `tests.engine.flaps` leaves that to chance.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from meshcache.codec.keys import full_key
from meshcache.config.timers import DOUBT_SECONDS, MAX_CLAIM_DELAY
from meshcache.engine.cluster.fences import MAX_UNFENCED_SECONDS
from meshcache.hashing import PARTITIONS, partition_of
from meshcache.membership.machine import Swim
from meshcache.model import State as MemberState
from meshcache.store.backups import Lag, WithdrawReason
from meshcache.store.partitions import State
from meshcache.wire.handover import Carried, ClaimMissing, ClaimPartitions
from meshcache.wire.messages import Ack, BackupsAssigned, Gossip, Ping, PushPull
from meshcache.wire.recovery import PartitionsReleased
from meshcache.wire.replication import (
    AssignBackups,
    OpenStream,
    PushVersioned,
    ReadStream,
    StreamData,
    StreamOpened,
)
from tests.engine.calls import KEYS, OLD, bind, call, settle
from tests.engine.sweep import Hold
from tests.simulation.network import Way

pytestmark = pytest.mark.slow

LOOSE, HEALTHY, THIRD = "host-0", "host-1", "host-2"
CLAIMS = ClaimPartitions, ClaimMissing
ENTRIES = StreamData, Carried
PATIENT = {"suspicion_alpha": 20, "suspicion_unlinked": 20}
NEW = dict.fromkeys(KEYS[::2], "new")
"""What `change` leaves of the keys."""


@pytest.fixture(autouse=True)
def _keep_lost_connections_from_hastening_verdicts(monkeypatch):
    monkeypatch.setattr(Swim, "expire_unlinked", lambda *_: None)


class Cluster:
    """Hosts of one worker that have stored `OLD`."""

    def __init__(self, world, *hosts: str, has_zones: bool = False) -> None:
        self.mesh = world(replicas=None)
        if has_zones:  # The loose host then needs no witness.
            self.mesh.zones = {LOOSE: "a", HEALTHY: "b", THIRD: "b"}
        self.simulator = self.mesh.simulator
        self._config = self.mesh.config
        for host in hosts:
            self.add(host)
        settle(self.mesh)
        call(self.mesh, hosts[0], "aset_many", OLD)

    def add(self, host: str) -> None:
        self.mesh.config = replace(self._config, **({} if host == LOOSE else PATIENT))
        self.mesh.runtime(self.mesh.add_worker(host))

    def store(self, host: str):
        return self.mesh.places[host].store

    def engine(self, host: str):
        return self.simulator.seats[self.mesh.node_on(host)].machine

    def count(self, host: str, state: State) -> int:
        return self.mesh.states(host)[state]

    def list_healthy(self) -> list[str]:
        return sorted(self.mesh.places.keys() - {LOOSE})

    def list_stored_on_healthy_hosts(self) -> set[int]:
        """Return the keys of which those hosts have an entry, in any state."""
        return {
            key
            for host in self.list_healthy()
            for key in KEYS
            if self.store(host).get_any_state(
                full_key(b"c\0", key)[0], self.engine(host).context.now
            )
        }

    def wait(self, is_reached, every: float = 0.002) -> None:
        self.simulator.advance_until(is_reached, within=60.0, every=every)

    def cut(self, *hosts: str) -> None:
        """Part the loose host from some others; by default, from all."""
        others = [*map(self.mesh.node_on, hosts or self.list_healthy())]
        self.simulator.partition([self.mesh.node_on(LOOSE)], others)

    def heal(self) -> None:
        self.simulator.heal()
        self.mesh.find_each_other()

    def await_own_verdict(self) -> None:
        """Wait until the loose host has given up all others, and none of them it."""
        loose = self.store(LOOSE)
        self.wait(lambda: not loose.backups.list_living(), every=0.05)
        self.simulator.advance(0.3)
        assert loose.shared.host in self.store(HEALTHY).backups.list_living()

    def await_takeover(self) -> None:
        hosts = self.list_healthy()
        self.wait(lambda: sum(map(self.mesh.held, hosts)) == PARTITIONS, every=0.1)

    def withdraw(self) -> None:
        def withdraw():
            self.engine(LOOSE).withdrawal.withdraw(WithdrawReason.FAILING)
            yield 0.0

        self.mesh.run_task(self.mesh.node_on(LOOSE), withdraw())

    def change(self) -> None:
        """Have a healthy host overwrite half of the keys, and delete the rest."""
        assert not call(self.mesh, HEALTHY, "aset_many", NEW)
        call(self.mesh, HEALTHY, "adelete_many", KEYS[1::2])

    def change_without_loose_host(self) -> None:
        """Cut the loose host off, and do `change` once the others have replaced it."""
        self.cut()
        self.await_takeover()
        self.change()

    def write_own_keys(self, count: int = 40, value: object = "its own") -> None:
        """Have the loose host write those of some further keys that it serves."""
        accepts_writes = self.store(LOOSE).accepts_writes
        keys = [key for key in range(100, 100 + count) if accepts_writes(hash_key(key))]
        call(self.mesh, LOOSE, "aset_many", dict.fromkeys(keys, value))

    def read_during(self, *holds: Hold, seconds: float = 0.2) -> dict:
        """Begin a read on a healthy host, and release *holds* some time later."""
        reading = bind(self.mesh, "aget_many", KEYS)
        found = self.mesh.begin(self.mesh.node_on(HEALTHY), reading)
        self.simulator.advance(seconds)
        for hold in holds:
            hold.release()
        self.wait(lambda: found, every=0.02)
        return found[0]

    def read_without_loose_host(self) -> dict:
        """Kill the loose host, and return what the others have left."""
        self.mesh.stop_host(LOOSE)
        self.await_takeover()
        return call(self.mesh, HEALTHY, "aget_many", KEYS)

    def await_release(self, by: str, to: str) -> Hold:
        """Wait until a host has released partitions, and hold that reply back."""
        replies = Hold(self, PartitionsReleased, by=by, to=to)
        self.wait(lambda: any(any(reply.given) for reply in replies.messages))
        return replies


def hash_key(key: int) -> int:
    return full_key(b"c\0", key)[1]


def find_partition(key: int) -> int:
    return partition_of(hash_key(key))


# --- the flapping host's backups ---------------------------------------------------


def test_its_own_verdict_does_not_let_a_host_skip_its_backups(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    loose = cluster.store(LOOSE)
    keys = [key for key in KEYS if loose.holds(hash_key(key))]
    cluster.cut()
    cluster.await_own_verdict()

    cluster.write_own_keys()

    awaited = [loose.backups.list_awaited(find_partition(key)) for key in keys]
    assert {1} == {*map(len, awaited)}


def test_a_verdict_that_a_third_host_does_not_share_empties_no_backup(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD, has_zones=True)
    seat = cluster.simulator.seats[cluster.mesh.node_on(LOOSE)]
    row = cluster.store(LOOSE).backups.find_row(cluster.store(HEALTHY).shared.host)
    Hold(cluster, PushVersioned, by=LOOSE)
    # As if a suspicion from before a cut had ended just when the link was back.
    verdict = Gossip(
        cluster.engine(THIRD).me,
        (cluster.engine(HEALTHY).me._replace(state=MemberState.DEAD),),
    )
    gossip = Hold(cluster, Gossip, Ping, Ack, PushPull, to=LOOSE)
    effects = seat.machine.receive(verdict, Way("nobody", 0), cluster.mesh._now(seat))
    cluster.mesh._apply(seat, effects)
    cluster.wait(lambda: row.is_dead)
    cluster.simulator.advance(0.1)

    gossip.release()
    cluster.simulator.advance(3.0)

    assert OLD == cluster.read_without_loose_host()


def test_the_survivor_of_two_hosts_skips_its_backups_at_the_first_write(world):
    cluster = Cluster(world, LOOSE, HEALTHY)
    cluster.cut()
    cluster.await_own_verdict()

    call(cluster.mesh, LOOSE, "aset_many", OLD)

    assert not cluster.store(LOOSE).backups.awaits_any()


def test_a_caller_writes_to_the_backup_that_the_owner_has_given_up(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    cluster.cut()
    cluster.await_own_verdict()
    cluster.wait(lambda: not cluster.store(LOOSE).backups.list_backups(), every=0.1)
    Hold(cluster, AssignBackups, PushVersioned, by=LOOSE)
    cluster.heal()
    cluster.simulator.advance(0.5)

    cluster.change()

    assert NEW == cluster.read_without_loose_host()


@pytest.mark.release
def test_a_caller_writes_to_the_heir_of_a_withdrawn_owner_that_names_no_backup(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    Hold(cluster, OpenStream, *CLAIMS, to=LOOSE)
    Hold(cluster, PushVersioned, by=LOOSE)
    cluster.withdraw()
    cluster.simulator.advance(0.1)
    table = cluster.store(LOOSE).backups
    for store in table.list_stores():
        table.find_row(store).lag = Lag.SKIPPED

    cluster.change()

    assert NEW == cluster.read_without_loose_host()


def test_a_backup_stays_if_its_handover_is_called_off(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    ledger, loose = cluster.engine(HEALTHY).recovery.ledger, cluster.store(LOOSE)
    cluster.withdraw()
    cluster.wait(lambda: 1 in ledger.find_switching(), every=0.0005)
    Hold(cluster, ReadStream, to=LOOSE)
    Hold(cluster, PushVersioned, by=LOOSE)
    before = cluster.count(HEALTHY, State.BACKUP)

    loose.backups.out_until_ms = 0  # Its absence is over.
    cluster.wait(lambda: cluster.store(HEALTHY).shared.host_count == 3)

    assert 1 not in ledger.find_stranded()
    assert before == cluster.count(HEALTHY, State.BACKUP)


@pytest.mark.parametrize("state", [State.ARRIVING, State.HELD], ids=lambda s: s.name)
@pytest.mark.release_unless(state=[State.ARRIVING])
def test_its_own_writes_do_not_empty_the_hosts_that_it_has_merged_with(world, state):
    cluster = Cluster(world, LOOSE, HEALTHY)
    cluster.change_without_loose_host()
    holds = [Hold(cluster, AssignBackups, by=LOOSE)]
    if state is State.ARRIVING:
        holds.append(Hold(cluster, *ENTRIES, to=LOOSE))
    cluster.heal()
    cluster.await_release(by=HEALTHY, to=LOOSE).release()
    cluster.simulator.advance(0.3)
    assert cluster.count(LOOSE, state)
    cluster.cut()
    cluster.write_own_keys()

    Hold(cluster, PushVersioned, by=LOOSE)
    cluster.heal()
    for hold in holds:
        hold.release()
    cluster.simulator.advance(3.0)

    assert NEW == cluster.read_without_loose_host()


def test_its_own_verdict_does_not_empty_the_host_that_it_has_merged_with(world):
    cluster = Cluster(world, LOOSE, HEALTHY)
    cluster.change_without_loose_host()
    entries = Hold(cluster, StreamData, to=LOOSE)
    cluster.heal()
    cluster.wait(lambda: len(entries.held) > 1)
    entries.held.pop()  # So the merge ends only with the verdict.
    entries.release()
    cluster.simulator.advance(0.1)
    cluster.cut()
    cluster.await_own_verdict()

    Hold(cluster, PushVersioned, by=LOOSE)
    cluster.heal()
    cluster.simulator.advance(3.0)

    assert NEW == cluster.read_without_loose_host()


@pytest.mark.parametrize("state", [State.ARRIVING, State.HELD], ids=lambda s: s.name)
@pytest.mark.release_unless(state=[State.ARRIVING])
def test_a_last_owner_that_has_missed_deletes_does_not_take_over_with_them(
    world, state
):
    cluster = Cluster(world, HEALTHY, THIRD)
    assignments = Hold(cluster, AssignBackups, by=LOOSE, to=HEALTHY)
    if state is State.ARRIVING:
        Hold(cluster, StreamOpened, *ENTRIES, to=LOOSE)
        assignments.release()
    cluster.add(LOOSE)
    cluster.wait(lambda: cluster.count(HEALTHY, State.LEAVING), every=0.05)
    cluster.wait(lambda: cluster.count(LOOSE, state))
    cluster.simulator.advance(0.2)
    get_state = cluster.store(HEALTHY).shared.get_state
    keys = [key for key in KEYS if get_state(find_partition(key)) is State.LEAVING]
    cluster.cut(HEALTHY)
    cluster.simulator.partition(*([cluster.mesh.node_on(h)] for h in (HEALTHY, THIRD)))
    call(cluster.mesh, LOOSE, "adelete_many", keys)
    if state is State.HELD:  # These overwrite the log.
        cluster.write_own_keys(3000, bytes(1000))

    cluster.heal()
    assignments.release()
    cluster.simulator.advance(2.0)

    assert keys
    assert cluster.read_without_loose_host().keys().isdisjoint(keys)


@pytest.mark.release
def test_a_withdrawn_host_hands_back_partitions_whose_backups_need_repair(world):
    cluster = Cluster(world, HEALTHY, THIRD)
    cluster.add(LOOSE)
    cluster.wait(lambda: cluster.mesh.held(LOOSE))
    assignments = Hold(cluster, BackupsAssigned, to=LOOSE)
    cluster.simulator.advance(2.5)
    cluster.cut()
    cluster.write_own_keys()
    cluster.withdraw()
    cluster.await_own_verdict()
    assignments.release()

    cluster.heal()
    cluster.simulator.advance(2.0)

    assert 0 == cluster.mesh.held(LOOSE)


# --- what the flapping host serves -------------------------------------------------


def test_a_host_does_not_give_up_the_entries_that_it_has_yet_to_fetch(world):
    cluster = Cluster(world, HEALTHY)
    entries = Hold(cluster, StreamOpened, *ENTRIES, to=LOOSE)
    cluster.add(LOOSE)
    cluster.await_release(by=HEALTHY, to=LOOSE).release()
    cluster.wait(lambda: cluster.count(LOOSE, State.ARRIVING))
    cluster.cut()
    cluster.await_own_verdict()
    entries.held.clear()
    cluster.heal()

    assert OLD == cluster.read_during(entries, seconds=2.0)


def test_the_survivor_of_two_hosts_soon_gives_up_what_has_not_arrived(world):
    cluster = Cluster(world, HEALTHY)
    Hold(cluster, StreamOpened, *ENTRIES, to=LOOSE)
    cluster.add(LOOSE)
    cluster.await_release(by=HEALTHY, to=LOOSE).release()
    cluster.wait(lambda: cluster.count(LOOSE, State.ARRIVING))
    cluster.cut()

    cluster.simulator.advance(cluster.mesh.config.outage_timeout - 0.5)

    assert PARTITIONS == cluster.mesh.held(LOOSE)


def kill_others_before_merge(world, *, is_silent: bool) -> Cluster:
    """Let the loose host return, and lose both others before it has claimed a thing."""
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    cluster.change_without_loose_host()
    claims = Hold(cluster, *CLAIMS, by=LOOSE)
    cluster.heal()
    cluster.wait(lambda: claims.held and not cluster.mesh.held(LOOSE))
    for host in HEALTHY, THIRD:
        cluster.mesh.stop_host(host, silent=is_silent)
    return cluster


@pytest.mark.release
def test_a_write_outlasts_the_death_of_both_other_hosts_before_a_merge(world):
    cluster = kill_others_before_merge(world, is_silent=False)

    assert [] == call(cluster.mesh, LOOSE, "aset_many", OLD)


@pytest.mark.release
def test_a_host_waits_only_briefly_after_a_late_verdict_of_its_own(world):
    cluster = kill_others_before_merge(world, is_silent=True)
    cluster.wait(lambda: cluster.store(LOOSE).shared.host_count == 1, every=0.1)

    cluster.simulator.advance(cluster.mesh.config.probe_interval + MAX_CLAIM_DELAY)

    assert PARTITIONS == cluster.mesh.held(LOOSE)


def test_a_replaced_host_does_not_serve_its_old_entries_on_its_own_verdict(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    cluster.change_without_loose_host()
    claims = Hold(cluster, *CLAIMS, by=LOOSE)
    cluster.heal()
    cluster.wait(lambda: claims.held and not cluster.mesh.held(LOOSE))
    cluster.simulator.advance(0.5)
    cluster.cut()
    cluster.await_own_verdict()
    claims.held.clear()
    claims.release()
    replies = Hold(cluster, PartitionsReleased, to=LOOSE)

    cluster.heal()
    healthy = cluster.store(HEALTHY).shared
    cluster.wait(
        lambda: cluster.count(HEALTHY, State.LEAVING) or healthy.host_count < 3
    )

    assert NEW == cluster.read_during(replies)


def test_a_withdrawn_host_returns_alone_only_after_the_others_verdict(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    cluster.withdraw()
    cluster.cut()
    cluster.await_own_verdict()

    cluster.simulator.advance(DOUBT_SECONDS - 2)
    assert not cluster.engine(LOOSE).me.weight
    cluster.simulator.advance(5.0)
    assert cluster.engine(LOOSE).me.weight


def test_a_withdrawn_host_goes_on_handing_over_as_soon_as_it_is_back(world):
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    streams = Hold(cluster, ReadStream, to=LOOSE)
    cluster.withdraw()
    cluster.wait(lambda: streams.held)
    cluster.cut()
    loose = cluster.store(LOOSE)
    cluster.wait(lambda: len(loose.backups.list_living()) < 2, every=0.05)
    streams.release()
    cluster.heal()
    began = cluster.simulator.now

    cluster.await_takeover()

    assert cluster.simulator.now - began < MAX_UNFENCED_SECONDS - 1


# --- two hosts, of which neither knows that it was cut off -------------------------


def test_a_caller_does_not_overtake_the_release_of_its_own_host_s_side(world):
    cluster = Cluster(world, LOOSE, HEALTHY)
    cluster.change_without_loose_host()
    cluster.heal()

    replies = cluster.await_release(by=HEALTHY, to=LOOSE)

    assert NEW == cluster.read_during(replies)


def test_a_fetch_before_the_release_of_that_side_does_not_end_the_wait(world):
    cluster = Cluster(world, LOOSE, HEALTHY)
    cluster.change_without_loose_host()
    claims = Hold(cluster, *CLAIMS, by=LOOSE)
    cluster.heal()
    cluster.wait(lambda: claims.held)
    fences = cluster.engine(HEALTHY).cluster.fences
    fences.record_fetch(cluster.store(LOOSE).shared.host)
    claims.release()

    replies = cluster.await_release(by=HEALTHY, to=LOOSE)

    assert NEW == cluster.read_during(replies)


def test_a_caller_waits_only_until_the_other_host_fetches_that_side(world):
    cluster = Cluster(world, LOOSE, HEALTHY)
    cluster.change_without_loose_host()
    entries = Hold(cluster, StreamData, to=LOOSE)
    cluster.heal()
    cluster.wait(lambda: entries.held)
    began = cluster.simulator.now

    assert NEW == call(cluster.mesh, HEALTHY, "aget_many", KEYS)
    assert cluster.simulator.now - began < 0.2


def test_callers_do_not_wait_for_the_merge_of_a_host_that_has_restarted(world):
    cluster = Cluster(world, LOOSE, HEALTHY)
    cluster.mesh.stop_host(LOOSE)
    cluster.await_takeover()
    claims = Hold(cluster, *CLAIMS, by=LOOSE)
    cluster.add(LOOSE)
    cluster.wait(lambda: claims.held)
    cluster.simulator.advance(0.3)

    fences = cluster.engine(HEALTHY).cluster.fences
    assert fences.may_connect(cluster.engine(LOOSE).me)


def test_the_other_side_of_a_merge_does_not_answer_as_a_backup(world):
    cluster = Cluster(world, LOOSE, HEALTHY)
    keys = [key for key in KEYS if cluster.store(HEALTHY).holds(hash_key(key))]
    cluster.cut()
    call(cluster.mesh, HEALTHY, "adelete_many", keys)
    cluster.await_own_verdict()
    claims = Hold(cluster, *CLAIMS, by=HEALTHY)
    cluster.heal()
    cluster.wait(lambda: cluster.count(HEALTHY, State.ARRIVING))

    assert OLD.keys() - keys == cluster.read_during(claims).keys()


# --- merges that the flapping host breaks off --------------------------------------


@pytest.mark.release
@pytest.mark.parametrize("has_deleted", [False, True])
def test_a_read_does_not_guess_from_the_half_of_a_merge(world, has_deleted):
    """The healthy hosts have the same entries either way, so only a miss is safe."""
    cluster = Cluster(world, LOOSE, HEALTHY, THIRD)
    keys = [key for key in KEYS if cluster.store(LOOSE).holds(hash_key(key))]
    cluster.cut()
    cluster.await_takeover()
    if has_deleted:
        call(cluster.mesh, LOOSE, "adelete_many", keys)
    entries = Hold(cluster, StreamOpened, *ENTRIES, to=LOOSE)
    cluster.heal()
    loose = cluster.store(LOOSE).shared
    states = partial(map, loose.get_state, [*map(find_partition, keys)])
    cluster.wait(lambda: {State.ARRIVING} == {*states()})
    cluster.cut()

    assert {*keys} <= cluster.list_stored_on_healthy_hosts()
    assert {} == call(cluster.mesh, HEALTHY, "aget_many", keys)

    entries.release()
    cluster.heal()
    settle(cluster.mesh)
    found = call(cluster.mesh, HEALTHY, "aget_many", keys)
    assert found == dict.fromkeys([] if has_deleted else keys, "old")


def break_off_merge(cluster: Cluster) -> dict:
    """Kill the loose host before its side has arrived, and return what is left."""
    Hold(cluster, *ENTRIES, by=LOOSE)
    cluster.await_release(by=LOOSE, to=HEALTHY).release()
    cluster.simulator.advance(0.1)
    return cluster.read_without_loose_host()


@pytest.mark.parametrize("hosts", [2, pytest.param(3, marks=pytest.mark.release)])
def test_a_host_keeps_its_entries_if_their_last_owner_offers_them_again(world, hosts):
    cluster = Cluster(world, *[LOOSE, THIRD][: hosts - 1])
    assignments = Hold(cluster, AssignBackups, by=HEALTHY, to=LOOSE)
    cluster.add(HEALTHY)
    cluster.wait(lambda: cluster.count(LOOSE, State.LEAVING), every=0.05)
    cluster.simulator.advance(1.0)
    cluster.cut()
    cluster.await_own_verdict()
    if hosts == 3:  # One of two hosts could not tell that these may be lost.
        call(cluster.mesh, LOOSE, "aset_many", OLD)
    assignments.held.clear()
    cluster.heal()

    assert OLD == break_off_merge(cluster)


def test_a_host_keeps_what_it_takes_back_from_one_that_has_withdrawn(world):
    cluster = Cluster(world, HEALTHY, THIRD)
    Hold(cluster, AssignBackups, by=LOOSE)
    cluster.add(LOOSE)
    cluster.wait(lambda: cluster.count(HEALTHY, State.LEAVING), every=0.05)
    cluster.simulator.advance(1.0)

    cluster.withdraw()

    assert OLD == break_off_merge(cluster)
