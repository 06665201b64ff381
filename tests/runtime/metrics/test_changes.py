"""Each cache counts what replaces or removes its entries."""

from __future__ import annotations

import pytest

from meshcache.clock import monotonic
from meshcache.testing import time_travel

pytestmark = pytest.mark.slow

KINDS = "writes", "deletes", "invalidations", "expiries", "evictions"


def count_changes(stats, name):
    figures = stats["caches"][name]
    return {kind: figures[kind] for kind in KINDS if figures[kind]}


def test_each_change_is_counted_once_wherever_its_key_is(spot, do):
    cache, (one, two, three) = spot.cache(), spot.keys(3)
    do(cache, "set", one, 1)
    do(cache, "add", two, 1)
    do(cache, "incr", one)
    do(cache, "touch", one, 60)
    do(cache, "set_many", {two: 2, three: 3})
    do(cache, "delete", one)
    do(cache, "set", one, 1, 0)
    do(cache, "delete_many", [two, three])
    do(cache, "invalidate_tags", "a", "b")
    do(cache, "clear")

    expected = {"writes": 6, "deletes": 4, "invalidations": 3}
    assert expected == count_changes(spot.writer.stats(), spot.name)
    assert expected == count_changes(spot.writer.host_stats(), spot.name)


@pytest.mark.parametrize("found_by", ["a load", "a survey", "eviction"])
def test_an_expired_entry_is_counted_once(make_node, found_by):
    node = make_node(directory=False, max_bytes="2MB")
    brief, tagged = node.cache("brief", ttl=60), node.cache("tagged", ttl=600)
    with time_travel() as clock:
        for cache in brief, tagged:
            cache.set_many(dict.fromkeys(range(20), "page"), tags=["all"])
        tagged.invalidate_tags("all")
        clock.advance(61)
        if found_by == "a survey":
            for segment in brief.region.bind().store.segments * 2:
                segment.survey(monotonic() + clock.moved)
        elif found_by == "eviction":
            node.cache("other").set_many(dict.fromkeys(range(300), bytes(5000)))
        if found_by != "a load":
            assert 20 == count_changes(node.stats(), "brief")["expiries"]
        for cache in brief, tagged:
            cache.get_or_load_many(range(20), dict.fromkeys)
        stats = node.stats()

    assert {"writes": 20, "expiries": 20} == count_changes(stats, "brief")
    assert {"writes": 20, "invalidations": 1} == count_changes(stats, "tagged")
