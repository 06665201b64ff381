"""A host that was declared dead is not trusted until it knows that it was replaced."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.fences import (
    MAX_UNFENCED_SECONDS,
    FenceState,
    begin_return,
    end_return,
    record_backlog_end,
)
from meshcache.engine.partitions.ownership import Ownership
from meshcache.store.backups import Rejoin
from tests.engine.calls import start

pytestmark = pytest.mark.slow


class Pair:
    """What one host of a cluster has recorded about another."""

    def __init__(self, mesh, number=0):
        engine, self.mesh = mesh.simulator.seats[number].machine, mesh
        self.context, self.fences = engine.context, engine.cluster.fences
        self.manager = engine.manager
        self.other = mesh.simulator.seats[1].machine.me
        self.row = self.manager.store.backups.find_row(self.other.store)

    @property
    def state(self):
        return self.fences.read_state(self.row)

    @property
    def cursor(self):
        return self.manager.outbox.cursors.read()[self.other.store]

    def declare_dead(self):
        self.row.dead_version = 1

    def meet(self, lost_at=0.0):
        met = self.cursor._replace(met_at=self.context.now, lost_at=lost_at)
        self.manager.outbox.cursors.write(met._replace(synced=False))

    def list_again(self):
        begin_return(self.row, Rejoin.AT_FAULT)
        self.row.dead_version = 0
        self.meet(lost_at=1.0)

    def receive_backlog(self):
        list(record_backlog_end(self.manager, self.other.store, self.context.now))

    def wait(self, seconds):
        self.context.now += seconds

    def list_allowed(self):
        answers = {
            "calls": self.fences.may_connect(self.other),
            "witness": self.fences.may_witness(self.other.store),
            "backlog": self.fences.may_send_backlog(self.other, self.cursor.met_at),
        }
        return {name for name, is_allowed in answers.items() if is_allowed}


EVERYTHING = {"calls", "witness", "backlog"}


@pytest.fixture
def pair(world):
    mesh = start(world, replicas=1)
    mesh.simulator.advance(MAX_UNFENCED_SECONDS)
    return Pair(mesh)


def test_a_host_is_not_trusted_from_its_death_until_it_confirms(pair):
    assert (FenceState.TRUSTED, EVERYTHING) == (pair.state, pair.list_allowed())

    pair.declare_dead()
    assert FenceState.REPLACED is pair.state
    assert not {"calls", "witness"} & pair.list_allowed()

    pair.list_again()
    assert (FenceState.RETURNING, set()) == (pair.state, pair.list_allowed())

    end_return(pair.row)
    assert (FenceState.TRUSTED, EVERYTHING) == (pair.state, pair.list_allowed())


def test_the_limit_starts_when_the_returning_host_has_listed_this_one(pair):
    pair.list_again()
    pair.wait(10 * MAX_UNFENCED_SECONDS)
    assert (FenceState.RETURNING, {"backlog"}) == (pair.state, pair.list_allowed())

    pair.receive_backlog()
    pair.wait(MAX_UNFENCED_SECONDS - 0.1)
    assert FenceState.RETURNING is pair.state

    pair.wait(0.2)
    assert (FenceState.OVERDUE, EVERYTHING) == (pair.state, pair.list_allowed())


def test_a_host_without_partitions_counts_from_the_first_contact(pair, monkeypatch):
    monkeypatch.setattr(Ownership, "hosts", lambda _: {pair.other.store: 1})
    pair.list_again()
    assert FenceState.RETURNING is pair.state

    pair.wait(MAX_UNFENCED_SECONDS)
    assert FenceState.OVERDUE is pair.state


def test_only_an_owner_in_a_cluster_with_backups_needs_a_fence(pair):
    pair.list_again()
    assert pair.fences.may_connect(pair.other._replace(weight=0))

    pair.manager.ownership.replication_enabled = False
    assert pair.list_allowed() == EVERYTHING


@pytest.mark.parametrize("was_replaced", [False, True])
def test_a_third_host_is_asked_about_one_that_is_new_here(pair, was_replaced):
    third = Pair(pair.mesh, 2)
    assert [] == pair.fences.choose_witnesses(pair.other)
    pair.meet()
    if was_replaced:
        third.list_again()

    witnesses = pair.fences.choose_witnesses(pair.other)
    verdicts = pair.mesh.run_task(
        0, pair.fences.ask_witnesses(witnesses, pair.other.store)
    )
    pair.mesh.simulator.advance(1.5)

    assert [third.context.me.store] == [peer.member.store for peer in witnesses]
    assert [not was_replaced] == verdicts
