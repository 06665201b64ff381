"""Sampling the most read near entries."""

from __future__ import annotations

from array import array

import pytest

from meshcache.hashing import PARTITION_SHIFT
from meshcache.store.generations import NearStamp
from meshcache.store.near import VISITED_MAX, Near, count_reads
from tests.store.conftest import OneShelf

TABLE = array("Q", [1] * 16)


@pytest.fixture
def near():
    made = OneShelf(Near(100, 10_000))
    for key in range(10):
        put(made, key)
    return made


def put(near, key):
    stamp = NearStamp(TABLE, 3, 1, TABLE, -1, hashed=5 << PARTITION_SHIFT)
    near.put(key, key, expires=1e9, stamp=stamp, weight=1, now=0.0)


def read(near, **times):
    for key, count in times.items():
        for _ in range(count):
            assert int(key[1:]) == near.get(int(key[1:]), 1.0)


def test_sampling_counts_reads_beyond_the_visited_limit(near):
    read(near, k1=9)

    found = count_reads([near.entries], lambda: read(near, k1=1000, k2=2))

    assert {1: 1000, 2: 2} == {each.key: each.reads for each in found}
    assert {5} == {each.hashed >> PARTITION_SHIFT for each in found}


def test_sampling_preserves_visited_counts(near):
    read(near, k1=1, k2=9, k3=1)

    count_reads([near.entries], lambda: read(near, k3=1, k4=9))

    visited = [near.entries[key].visited for key in range(5)]
    assert [0, 1, VISITED_MAX, 2, VISITED_MAX] == visited


def test_an_entry_replaced_during_sampling_keeps_its_visited_count(near):
    read(near, k1=2)

    def replaced():
        read(near, k1=5)
        put(near, 1)
        put(near, 50)

    (found,) = count_reads([near.entries], replaced)

    assert (1, 5) == (found.key, found.reads)
    assert VISITED_MAX == near.entries[1].visited
    assert 0 == near.entries[50].visited
