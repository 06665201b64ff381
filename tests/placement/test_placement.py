# The expected value stands on the left here.

import random
from itertools import pairwise

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from meshcache.hashing import PARTITIONS
from meshcache.model import Member, NodeId, State
from meshcache.placement.placement import MAX_HOSTS, Placement
from meshcache.placement.table import find_moved

SIZES = [2, 3, 4, 8, 16, 32, 64]
SWAPS = 8


def member(node_id, epoch=1, **news):
    plain = Member(node_id, epoch, 0, State.ALIVE, "tcp://a", "tcp://d", "host", 1)
    return plain._replace(**news)


def members(n, rng):
    return [member(NodeId(rng.randbytes(16))) for _ in range(n)]


def fullest(table):
    return max(map(table.owners.count, range(len(table.members))))


def test_a_single_member_owns_every_partition():
    (alone,) = members(1, random.Random(1))

    assert PARTITIONS == Placement().update([alone]).count(alone.node_id)


def test_the_order_of_members_does_not_matter():
    rng = random.Random(2)
    known = members(40, rng)
    here, there = (
        Placement().update(known),
        Placement().update(rng.sample(known, len(known))),
    )

    assert here.epoch == there.epoch
    assert here.members == there.members
    assert here.owners == there.owners


def test_scoring_new_hosts_incrementally_gives_the_same_table():
    known = members(41, random.Random(4))
    placement = Placement()
    before = placement.update(known[:1])

    steps = 1
    while not placement.ready(known):
        steps += 1
        assert before is placement.table

    assert 10 == steps
    assert Placement().update(known).owners == placement.update(known).owners


def test_the_same_members_give_the_same_table_object():
    known = members(3, random.Random(3))
    placement = Placement()

    table = placement.update(known)
    assert table is placement.update(reversed(known))
    assert table is placement.table


@pytest.mark.parametrize(
    "news",
    [{"address": "tcp://b"}, {"incarnation": 5}, {"state": State.SUSPECT}],
)
def test_a_member_update_keeps_owners_and_epoch_and_appears_in_the_table(news):
    a, b = members(2, random.Random(4))
    placement = Placement()
    old = placement.update([a, b])

    changed = a._replace(**news)
    new = placement.update([changed, b])
    assert new is not old
    assert {changed, b} == set(new.members)
    assert (old.epoch, old.owners) == (new.epoch, new.owners)
    assert [] == find_moved(old.host_ids, new.host_ids)


@pytest.mark.parametrize(
    "news",
    [{"weight": 0}, {"state": State.DEAD}, {"state": State.LEFT}],
)
def test_observers_and_departed_members_own_nothing(news):
    a, b, c = members(3, random.Random(5))
    placement = Placement()
    table = placement.update([a, b])

    assert table is placement.update([a, b, c._replace(**news)])
    assert PARTITIONS == placement.update([a, b._replace(**news)]).count(a.node_id)


def test_a_simultaneous_join_and_leave_equals_the_two_in_sequence():
    a, b, c = members(3, random.Random(10))
    at_once, in_turn = Placement(), Placement()
    for placement in (at_once, in_turn):
        placement.update([a, b])

    in_turn.update([a, b, c])
    in_turn.update([a, c])
    assert in_turn.table.members == at_once.update([a, c]).members
    assert in_turn.table.owners == at_once.table.owners


def test_the_table_empties_without_members_and_can_be_refilled():
    (a,) = members(1, random.Random(6))
    placement = Placement()
    full = placement.update([a])

    assert (0, None) == (placement.update([]).epoch, placement.table.owner(0))
    assert full.epoch == placement.update([a]).epoch
    assert a == placement.table.owner(0)


def test_a_restart_with_the_same_id_changes_the_epoch_and_moves_nothing():
    a, b = members(2, random.Random(7))
    placement = Placement()
    old = placement.update([a, b])

    new = placement.update([a, b._replace(epoch=2)])
    assert old.epoch != new.epoch
    assert [] == find_moved(old.host_ids, new.host_ids)


def test_the_latest_epoch_wins_for_a_duplicate_id():
    a, b = members(2, random.Random(8))
    later = b._replace(epoch=2)
    dead = b._replace(epoch=3, state=State.DEAD)

    assert {a, later} == set(Placement().update([later, a, b]).members)
    assert (a,) == Placement().update([dead, a, b]).members


def test_too_many_members_are_refused_and_nothing_changes():
    placement = Placement()
    many = [member(NodeId(n.to_bytes(16, "big"))) for n in range(MAX_HOSTS + 1)]

    with pytest.raises(AssertionError):
        placement.update(many)
    assert () == placement.table.members
    assert not placement._choices.hosts


@pytest.mark.slow
@pytest.mark.release_unless(n=[3, 16])
@pytest.mark.parametrize("n", SIZES)
def test_load_is_balanced_within_a_tenth_and_a_change_moves_little(n):
    rng = random.Random(n)
    known = members(n, rng)
    placement = Placement()
    tables = [placement.update(known)]
    for _ in range(SWAPS):
        known.remove(rng.choice(known))
        tables.append(placement.update(known))
        known += members(1, rng)
        tables.append(placement.update(known))

    full = max(fullest(t) * len(t.members) for t in tables) / PARTITIONS
    share = PARTITIONS / n
    most = (
        max(
            len(find_moved(old.host_ids, new.host_ids)) for old, new in pairwise(tables)
        )
        / share
    )
    assert full <= 1.10
    assert most <= 1.2


class Path(RuleBasedStateMachine):
    """Members come and go; what is left must be a table that knows no history."""

    pool = members(60, random.Random(9))

    @initialize(n=st.sampled_from([0, 1, 5, 40]))
    def start(self, n):
        self.placement = Placement()
        self.known = set(self.pool[:n])
        self.placement.update(self.known)

    @rule(one=st.sampled_from(pool))
    def join_or_leave(self, one):
        self.known ^= {one}
        self.placement.update(self.known)

    @rule(some=st.sets(st.sampled_from(pool), min_size=2, max_size=20))
    def several_at_once(self, some):
        self.known ^= some
        self.placement.update(self.known)

    @rule(data=st.data(), state=st.sampled_from([State.SUSPECT, State.DEAD]))
    def one_changes_state(self, data, state):
        if self.known:
            one = data.draw(st.sampled_from(sorted(self.known)))
            self.placement.update(self.known - {one} | {one._replace(state=state)})
            self.placement.update(self.known)

    def teardown(self):
        if hasattr(self, "placement"):
            fresh = Placement().update(self.known)
            table = self.placement.table
            assert (fresh.epoch, fresh.members) == (table.epoch, table.members)
            assert fresh.owners == table.owners


Path.TestCase.settings = settings(
    max_examples=20, stateful_step_count=10, deadline=None, derandomize=True
)
test_any_path_to_the_same_members_ends_in_the_same_table = pytest.mark.slow(
    Path.TestCase
)


# --- hosts ------------------------------------------------------------------------


def crew(store, count, rng, weight=4):
    """Some members that share one store."""
    return [
        member(NodeId(rng.randbytes(16)), store=store, weight=weight)
        for _ in range(count)
    ]


def hosts_of(table):
    return [table.members[owner].store for owner in table.owners]


def test_adding_or_removing_a_worker_moves_no_partition_between_hosts():
    rng = random.Random(7)
    here, there = crew(1, 4, rng), crew(2, 3, rng)
    before = hosts_of(Placement().update(here + there))

    for fewer in (here[1:] + there, here + there[:1], here + there + crew(2, 2, rng)):
        assert before == hosts_of(Placement().update(fewer))


def test_the_share_of_a_host_follows_its_weight():
    rng = random.Random(8)
    table = Placement().update(crew(1, 2, rng, 4) + crew(2, 5, rng, 12))
    share = hosts_of(table).count(2) / PARTITIONS

    assert 0.72 < share < 0.78


def test_raising_a_weight_moves_partitions_only_to_that_host():
    rng = random.Random(9)
    hosts = [crew(number, 1, rng, 4) for number in (1, 2, 3)]
    before = hosts_of(Placement().update([member for host in hosts for member in host]))
    grown = [one._replace(weight=8) for one in hosts[0]]
    after = hosts_of(Placement().update(grown + hosts[1] + hosts[2]))
    moves = [pair for pair in zip(before, after, strict=True) if pair[0] != pair[1]]
    strays = [pair for pair in moves if pair[1] != 1]

    assert PARTITIONS / 8 < len(moves) < PARTITIONS / 4
    # A bound on each host's share turns a few away.
    assert len(strays) < PARTITIONS / 100


def test_every_member_of_a_host_owns_some_of_its_partitions():
    rng = random.Random(10)
    here = crew(1, 3, rng)
    table = Placement().update(here + crew(2, 1, rng))

    assert all(table.count(one.node_id) > PARTITIONS / 8 for one in here)
