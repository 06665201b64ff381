from __future__ import annotations

import random
from itertools import combinations, product
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.clock import time_ns
from meshcache.codec.envelope import Envelope
from meshcache.host.stores import open_private_store
from meshcache.store.near import Near
from meshcache.store.store import LockUnavailable, Store
from meshcache.store.tags import NEWEST, Sketch
from tests.store.conftest import Generations, OneShelf

U64 = 2**64 - 1
RED, BLUE, GREEN = 0x1111_0000_0001, 0x2222_0000_0002, 0x3333_0000_0003
versions = st.one_of(st.integers(0, 50), st.sampled_from([U64 - 1, U64]))
# All the slots of a small table, and many a tag that shares one of its two.
hashes = st.builds(lambda low, high: low | high << 32, *[st.integers(0, 7)] * 2)


def make(slots=8):
    words = memoryview(bytearray(16)).cast("Q")
    table = memoryview(bytearray(8 * slots)).cast("Q")
    return Sketch(words, table)


def tagged(*tags, body=b"value"):
    return Envelope(body, tags=tags).wrap()


# --- the table --------------------------------------------------------------------


def test_nothing_is_covered_before_the_first_mark():
    assert not make().covers(0, (RED, BLUE))


def test_a_tag_is_covered_up_to_its_mark_and_others_are_not():
    tags = make(1024)
    tags.mark((RED,), 5)

    assert tags.covers(5, (RED,))
    assert tags.covers(5, (BLUE, RED))
    assert not tags.covers(6, (RED,))
    assert not tags.covers(0, (BLUE,))
    assert not tags.covers(0, ())


def test_an_older_mark_does_not_lower_a_newer_one():
    tags = make()
    tags.mark((RED,), 5)
    tags.mark((RED,), 3)

    assert tags.covers(5, (RED,))


def test_a_collision_in_one_slot_invalidates_nothing():
    tags, mine = make(), 1 | 2 << 32
    tags.mark((1 | 3 << 32,), 9)

    assert not tags.covers(0, (mine,))


def test_collisions_in_both_slots_invalidate_older_versions():
    tags, mine = make(), 1 | 2 << 32
    tags.mark((1 | 3 << 32,), 9)
    tags.mark((4 | 2 << 32,), 7)

    assert tags.covers(7, (mine,))
    assert not tags.covers(8, (mine,))


@given(st.lists(st.tuples(hashes, versions)), hashes, versions)
def test_marked_versions_are_covered_and_newer_ones_are_not(made, tag, version):
    tags = make()
    for marked, at in made:
        tags.mark((marked,), at)
    bound = max((at for marked, at in made if marked == tag), default=-1)

    if version <= bound and version < U64:
        assert tags.covers(version, (tag,))
    if version > max((at for _, at in made), default=-1):
        assert not tags.covers(version, (tag,))


@pytest.mark.slow
@pytest.mark.parametrize(("slots", "others"), [(1024, 50), (1024, 200), (4096, 1500)])
def test_the_false_positive_rate_matches_the_formula(slots, others):
    rng, dead, rounds, asked = random.Random(slots + others), 0, 10, 2000
    for _ in range(rounds):
        tags = make(slots)
        tags.mark([rng.getrandbits(64) for _ in range(others)], 5)
        dead += sum(tags.covers(5, (rng.getrandbits(64),)) for _ in range(asked))
    expected = (1 - (1 - 1 / slots) ** (2 * others)) ** 2

    assert expected == pytest.approx(dead / (rounds * asked), rel=0.25)
    assert expected <= (2 * others / slots) ** 2


def test_slots_are_written_before_the_newest_mark():
    seen = []

    class Words(list):
        """The words, as one sees them who asks whenever they change."""

        def __setitem__(self, at, number):
            super().__setitem__(at, number)
            if at == NEWEST:
                seen.append(tags.covers(5, (RED,)) and tags.covers(5, (BLUE,)))

    tags = Sketch(Words([0, 0]), [0] * 1024)
    tags.mark((RED, BLUE), 5)

    assert [True] == seen


def test_the_sequence_number_is_odd_only_during_a_mark():
    seen = []

    class Slots(list):
        def __setitem__(self, at, number):
            seen.append(tags.moves)
            super().__setitem__(at, number)

    tags = Sketch([0, 0], Slots([0] * 1024))
    tags.mark((RED,), 5)
    tags.mark((BLUE,), 6)

    assert [1, 1, 3, 3] == seen
    assert 4 == tags.moves


def test_the_next_mark_repairs_the_sequence_number_after_an_interruption():
    class Slots(list):
        fails = True

        def __setitem__(self, at, number):
            if self.fails:
                raise KeyboardInterrupt
            super().__setitem__(at, number)

    slots = Slots([0] * 1024)
    tags = Sketch([0, 0], slots)
    with pytest.raises(KeyboardInterrupt):
        tags.mark((RED,), 5)
    interrupted = tags.moves
    slots.fails = False
    tags.mark((RED,), 6)

    assert not tags.quiet_since(interrupted)
    assert tags.quiet_since(tags.moves)


# --- near -------------------------------------------------------------------------


class Kept:
    """A partition's counters and marks, and a near entry made under them."""

    def __init__(self, *tags):
        self.generations = Generations()
        self.marks = self.generations.tags
        self.stamp = self.generations.stamp(7).tagged(tags)


def test_a_stamp_is_invalidated_by_its_key_or_any_of_its_tags():
    assert Kept(RED, BLUE).stamp.is_current

    for fall in (
        lambda kept: kept.marks.mark((RED,), 5),
        lambda kept: kept.marks.mark((GREEN, BLUE), 5),
        lambda kept: kept.generations.bump(7),
    ):
        kept = Kept(RED, BLUE)
        fall(kept)

        assert not kept.stamp.is_current


def test_a_stamp_survives_unrelated_invalidations():
    kept = Kept(RED, BLUE)
    kept.marks.mark((GREEN,), 5)
    kept.generations.bump(8)

    assert kept.stamp.is_current


def test_an_invalidated_stamp_never_becomes_current_again():
    kept = Kept(RED)
    kept.generations.bump(7)
    for number in range(20):
        kept.marks.mark((RED,), number)
        kept.generations.bump(7)

        assert not kept.stamp.is_current


def test_a_read_that_spans_a_tag_invalidation_gets_no_stamp():
    kept = Kept(RED)
    early = kept.generations.stamp(7)
    kept.marks.mark((GREEN,), 5)

    assert early.tagged((RED,)) is None
    assert kept.generations.stamp(7).tagged((RED,)).is_current


def test_a_read_during_a_tag_invalidation_gets_no_stamp():
    found = []

    class Slots(list):
        stamp = None

        def __setitem__(self, at, number):
            stamp = self.stamp or generations.stamp(7)
            super().__setitem__(at, number)
            found.append(stamp.tagged((RED,)))

    slots = Slots([0] * 1024)
    marks = Sketch([0, 0], slots)
    generations = Generations(marks)
    slots.stamp = generations.stamp(7)
    marks.mark((RED,), 5)
    slots.stamp = None
    marks.mark((RED,), 6)

    assert [None] * 4 == found


def test_adding_tags_keeps_an_outdated_stamp_outdated():
    kept = Kept(RED)
    stamp = kept.generations.stamp(7)
    kept.generations.bump(7)

    assert not stamp.tagged((RED,)).is_current


def test_a_near_entry_is_served_until_its_tag_is_invalidated():
    kept, near = Kept(RED), OneShelf(Near(10, 1000))
    near.put("key", "value", expires=9.0, stamp=kept.stamp, weight=1, now=0.0)

    assert "value" == near.get("key", 1.0)

    kept.marks.mark((RED,), 5)

    assert not near.get("key", 1.0)


def test_maximal_words_do_not_overflow_the_sum():
    kept = Kept(RED)
    kept.generations.table[7] = U64
    stamp = kept.generations.stamp(7).tagged((RED,))
    kept.marks.mark((RED,), U64)

    assert not stamp.is_current

    kept.generations.bump(7)

    assert not stamp.is_current


TAG, SHARER = 1 | 2 << 32, 2 | 3 << 32


class Shared(list):
    """Words of a memory in which somebody writes just when they are looked at."""

    def __init__(self, words, look):
        super().__init__(words)
        self.look = look

    def __getitem__(self, at):
        self.look()
        return super().__getitem__(at)


class Race:
    """A writer who makes so many stores just before a reader's look of that number."""

    def __init__(self, plan, marked):
        self.plan = plan
        self.looks = 0
        self.words, self.slots = (Shared([0] * n, self.look) for n in (2, 8))
        self.marks = Sketch(self.words, self.slots)
        self.stores = []
        words, slots = Logged([0] * 2, self.stores), Logged([0] * 8, self.stores)
        self.real = {id(words): self.words, id(slots): self.slots}
        for version, tag in enumerate(marked, 5):
            Sketch(words, slots).mark((tag,), version)
        self.all = len(self.stores)

    def look(self):
        self.looks += 1
        self.store(self.plan.get(self.looks, 0))

    def store(self, number):
        for words, at, value in self.stores[:number]:
            self.real[id(words)][at] = value
        del self.stores[:number]


class Logged(list):
    """Words of which it is noted what was stored."""

    def __init__(self, words, stores):
        super().__init__(words)
        self.stores = stores

    def __setitem__(self, at, value):
        super().__setitem__(at, value)
        self.stores.append((self, at, value))


def read_in_memory(race, generations, tag):
    """Read as a process does that sees the owner's memory, and its marks."""
    stamp = generations.stamp(7)
    return None if race.marks.covers(1, (tag,)) else stamp.tagged((tag,))


def read_by_wire(race, generations, tag):
    """Read from an owner who is told before this process is told for the last time."""
    stamp = generations.stamp(7)
    told = len(race.stores) < race.all
    race.look()
    return None if told else stamp.tagged((tag,))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("read", "marked"),
    [
        (read_by_wire, (TAG,)),
        (read_in_memory, (TAG,)),
        (read_in_memory, (SHARER, TAG)),
    ],
)
def test_no_interleaving_of_a_read_and_a_mark_keeps_a_stale_stamp(read, marked):
    """Each two places of a reader's course, with each two numbers of stores there."""
    ends = set()
    stores = Race({}, marked).all
    for first, second in combinations(range(1, 14), 2):
        for one, two in product(range(stores + 1), repeat=2):
            race = Race({first: one, second: two}, marked)
            found = read(race, Generations(race.marks), TAG)
            ends.add((found is not None, race.looks > first))
            race.store(stores)

            assert found is None or not found.is_current, (first, one, second, two)
    assert {(True, True), (False, True)} <= ends


def test_emptying_the_store_for_a_blocked_mark_warns_once(caplog):
    store = open_private_store(2_000_000).store

    def block(*_):
        raise LockUnavailable

    with patch.object(Store, "with_shared_lock", block):
        for tag in (1, 2):
            assert [] == [*store.invalidate_tags([tag], time_ns())]

    assert 1 == caplog.text.count("store was emptied")
