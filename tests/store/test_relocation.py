"""A writer that is killed while it compacts the main ring loses no other entry."""

from __future__ import annotations

from contextlib import suppress

import pytest

from meshcache.store.counters import Counted
from meshcache.store.layout import Words
from tests.store.conftest import Bench
from tests.store.test_eviction import VALUE, counter, fill, header
from tests.store.test_segment import Killed, killed_at


@pytest.mark.slow
def test_a_kill_at_any_line_of_a_relocation_keeps_the_entries():
    bench = Bench("pure")
    kept = fill(bench, b"kept", 2) + fill(bench, b"meshcache.locks", 1)
    fill(bench, b"deleted", 100)
    fill(bench, b"deleted", 100, None)
    for number in range(1000):
        header(bench)[Words.SURVEY_CREDIT] = 0  # A survey has many lines and no moves.
        saved = bench.memory[:]
        with killed_at(0) as lines:
            bench.put(b"new\0%d" % number, VALUE)
        if counter(bench, Counted.REINSERTED):
            break
    assert 3 == counter(bench, Counted.REINSERTED)

    for step in range(1, lines[0] + 1):
        bench.memory[:] = saved
        with suppress(Killed), killed_at(step):
            bench.put(b"new\0%d" % number, VALUE)
        bench.segment = bench.enter("pure")
        after = fill(bench, b"after", 5)

        assert [VALUE] * 8 == [bench.get(key) for key in kept + after], step
        assert 0 == counter(bench, Counted.RESETS)
