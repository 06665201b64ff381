"""Copying a segment while it changes, in Python and compiled."""

from __future__ import annotations

import mmap
import random
from array import array

import pytest

from meshcache import native
from meshcache.hashing import key_hash
from meshcache.store.entries import Entries
from meshcache.store.layout import Layout, Words
from meshcache.store.mirror import Round
from meshcache.store.segment import Code, Segment, format_segment
from tests.native.test_segment import Twins
from tests.store.conftest import KINDS, Bench
from tests.store.test_eviction import count_stored, fill
from tests.store.test_shares import reserve


class Copy:
    """A new segment of another size for the store of *source*."""

    def __init__(self, source, kind, max_bytes):
        self.source, self.bench = source, Bench.__new__(Bench)
        vars(self.bench).update(vars(source))
        layout = Layout.for_bytes(max_bytes)
        self.bench.memory = mmap.mmap(-1, layout.total)
        format_segment(self.bench.memory, layout, reserved=True)
        self.bench.segment = self.bench.enter(kind)
        self.since = source.segment_words[Words.STAMPED]
        self.placed = array("I", bytes(4)) * source.layout.slots

    def run_round(self, now, wanted=b"", *, is_last=False):
        """Run a round, and return how many entries it has lost."""
        slot = lost = 0
        while slot < len(self.placed):
            step = (
                self.source.segment,
                self.placed,
                Round(wanted, self.since, now, is_last),
            )
            slot, code, more = self.bench.segment.mirror(*step, slot)
            is_lock_lost = code == Code.TOO_LARGE  # A resize would give up here.
            assert is_lock_lost or not code
            slot, lost = slot + is_lock_lost, lost + more + is_lock_lost
        return lost


def read_all(bench, keys, now):
    return [bench.segment.get_left(key, key_hash(key), now) for key in keys]


@pytest.mark.parametrize("kind", KINDS)
def test_a_copy_has_the_entries_that_a_growing_index_moves_between_rounds(kind):
    source = Bench(kind, 8_000_000, grows=True)
    copy, written = Copy(source, kind, 16_000_000), []
    for number, is_last in enumerate([False, False, True]):
        written += fill(source, b"c%d" % number, 100 << number, b"value")
        assert 0 == copy.run_round(source.now, is_last=is_last)

    assert len(written) == count_stored(copy.bench, written)


@pytest.mark.skipif(not native.built, reason="nothing was compiled")
@pytest.mark.parametrize("size", [1_600_000, 16_000_000])
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 5))]
)
def test_the_last_round_leaves_an_exact_copy_with_the_same_bytes_in_both(seed, size):
    twins = Twins(rng := random.Random(seed))
    kinds = "pure", "compiled"
    copies = [Copy(*pair, size) for pair in zip(twins.both, kinds, strict=True)]
    for is_last in (False, False, False, True):
        for _ in range(400):
            twins.step()
        retired, wanted = rng.sample(twins.keys, 10), b""
        for bench in twins.both:  # A purge does this, and leaves no trace in the log.
            entries = Entries(bench.shared, bench.memory)
            for offset in filter(
                None, (entries.find(k, key_hash(k))[1] for k in retired)
            ):
                entries.retire(offset)
        if not is_last and rng.random() < 0.5:
            wanted = bytes(rng.choices(range(2), k=len(copies[0].placed)))
        lost = [copy.run_round(twins.now, wanted, is_last=is_last) for copy in copies]

    pure, compiled = copies
    assert (lost[0], pure.placed) == (lost[1], compiled.placed)
    assert pure.bench.memory[:] == compiled.bench.memory[:]
    assert pure.source.shared_memory[:] == compiled.source.shared_memory[:]
    keys = sorted({*twins.keys})
    old, new = (read_all(b, keys, twins.now) for b in (pure.source, pure.bench))
    differences = [copy for entry, copy in zip(old, new, strict=True) if entry != copy]
    assert any(old)
    assert not any(differences)
    assert len(differences) <= (lost[0] if size < 2_000_000 else 0)


def make_copy(source, max_bytes):
    is_pure = isinstance(source.segment, Segment)
    return Copy(source, "pure" if is_pure else "compiled", max_bytes)


def test_an_entry_that_a_round_has_seen_in_two_slots_is_kept(make):
    source = make()
    (key,) = fill(source, b"c", 1)
    copy, entries = make_copy(source, 2_000_000), Entries(source.shared, source.memory)
    slot, offset = entries.find(key, key_hash(key))
    entries.offsets[slot + 1] = offset  # As if read just before a writer reused it.
    copy.run_round(source.now)
    entries.offsets[slot + 1] = 0

    copy.run_round(source.now, is_last=True)

    assert 1 == count_stored(copy.bench, [key])


def test_a_cache_that_exceeds_its_reservation_leaves_room_for_new_entries(make):
    source = make(8_000_000)
    reserve(source, b"catalog", 0.1)
    reserve(source, b"sessions", 0.1, row=1)
    fill(source, b"catalog", 600)
    source.segment.survey(source.now)
    copy = make_copy(source, 1_600_000)
    copy.run_round(source.now)
    fill(source, b"pages", 100)
    copy.run_round(source.now)
    kept = fill(source, b"sessions", 15, b"") + fill(
        source, b"meshcache.locks", 30, b""
    )

    copy.run_round(source.now, is_last=True)

    assert 45 == count_stored(copy.bench, kept)


def test_a_session_that_is_written_during_the_copy_finds_a_slot_in_a_full_index(make):
    source = make(8_000_000)
    reserve(source, b"sessions", 0.4)
    flags = fill(source, b"flags", 2600, b"")
    copy = make_copy(source, 1_600_000)
    copy.run_round(source.now)
    sessions = fill(source, b"sessions", 50, b"")

    lost = copy.run_round(source.now, is_last=True)

    assert 50 == count_stored(copy.bench, sessions)
    assert 0 < lost == len(flags) - count_stored(copy.bench, flags)
