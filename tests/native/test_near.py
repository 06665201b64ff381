"""A near hit has the same result and effects in compiled code and in Python."""

from __future__ import annotations

from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache import Cache
from meshcache.clock import monotonic
from meshcache.model import MISSING
from meshcache.operations import lookups
from meshcache.runtime.loading.chain import ActiveLoad
from meshcache.store.generations import NearStamp
from meshcache.store.near import Near
from meshcache.store.tags import Sketch

pytestmark = pytest.mark.usefixtures("compiled")

CALLS = st.sampled_from([(), (1,), ("a",), (None,), (1, "a"), (True,), (1.0, "a")])
TAGS = st.sampled_from([(), (5,), (5, 6 << 32), tuple(range(40))])
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), CALLS, TAGS, st.sampled_from([0.5, 1.5, 60.0])),
        st.tuples(st.just("call"), CALLS, st.booleans()),
        st.tuples(st.just("call"), CALLS, st.booleans()),
        st.tuples(st.just("write"), st.integers(0, 2)),
        st.tuples(st.just("mark"), TAGS),
        st.tuples(st.just("wait"), st.sampled_from([0.5, 1.0])),
    ),
    min_size=20,
    max_size=40,
)


class Process:
    """A near cache with its own generations, tags and clock."""

    def __init__(self, view=memoryview):
        self.near = Near(100, 10_000)
        self.region = Cache("near", node=lambda: None).region
        self.shelf = self.near.shelf("near")
        self.region.entries = self.shelf.entries
        self.table = view(array("Q", [2**64 - 99] * 3))
        self.sketch = Sketch([0, 0], view(array("Q", [0] * 8)))
        self.now = 0.0

    def put(self, call, tags, seconds):
        key, at = call[0] if len(call) == 1 else call, len(call)
        stamp = NearStamp(
            self.table, at, self.table[at], self.sketch, self.sketch.moves
        )
        stamp.read_until = lambda: 3.0
        stamp = stamp.tagged(tags) if tags else stamp
        expires = self.now + seconds
        self.near.put(key, [self.now], expires, stamp, 1, self.now, self.shelf, tags)

    def call(self, call, is_loading):
        scope = ActiveLoad((1,))
        if is_loading:
            scope.__enter__()
        value = lookups.find_near_call(self.region, lambda: self.now, *call)
        if is_loading:
            scope.__exit__()
        entries = [(e.visited, e.expires) for e in self.shelf.entries.values()]
        return value, scope.tag_hashes, self.region.counters.as_dict(), entries

    def write(self, partition):
        self.table[partition] += 1

    def mark(self, tags):
        self.sketch.mark(tags, self.sketch.moves + 2**63)

    def wait(self, seconds):
        self.now += seconds


@given(STEPS, st.sampled_from(["plain", "fenced"]))
def test_hits_and_their_effects_are_those_of_python(compiled, steps, memory):
    def run():
        process = Process(memoryview if memory == "plain" else compiled.FencedView)
        return [getattr(process, name)(*more) for name, *more in steps]

    with pytest.MonkeyPatch.context() as patch:
        for name in ("find_near", "find_near_call"):
            patch.setattr(lookups, name, getattr(lookups, name).__self__.__wrapped__)
        expected = run()

    assert expected == run()


@pytest.mark.parametrize(("seconds", "is_hit"), [(60, True), (-0.001, False)])
def test_the_system_clock_ends_an_entry(seconds, is_hit):
    process = Process()
    process.put((1,), (), 0.5)
    process.shelf.entries[1].expires = monotonic() + seconds

    assert is_hit == (lookups.find_near(process.region, monotonic, 1) is not MISSING)


def test_a_hit_keeps_no_reference(check_leaks):
    process, clock = Process(), lambda: 0.0
    process.put((1, "a"), (5,), 60)
    entry = process.shelf.entries[1, "a"]

    def work():
        assert entry.value is lookups.find_near_call(process.region, clock, 1, "a")
        assert MISSING is lookups.find_near_call(process.region, clock, 2, "a")

    check_leaks(work, entry, entry.value, entry.table, entry.tags, process.table)
