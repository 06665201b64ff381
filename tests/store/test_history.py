"""Near entries are invalidated by their own key, not by their partition's others."""

from __future__ import annotations

import pytest

from meshcache import native
from meshcache.clock import NEVER, time_ns
from meshcache.hashing import PARTITION_SHIFT
from meshcache.host.stores import open_private_store
from meshcache.store.history import (
    DEPTH,
    History,
)
from meshcache.store.near import Near
from tests.host.test_stores import done, opened
from tests.store.conftest import KINDS, OneShelf

PARTITION = 7
OWN, OTHER = (PARTITION << PARTITION_SHIFT | digest << 24 for digest in (1, 2))
TAG = 5 | 6 << 32


@pytest.fixture(params=KINDS)
def store(request, monkeypatch):
    if request.param == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    return opened(open_private_store(2_000_000)).store


def write(store, *hashes, value=b"v"):
    for hashed in hashes:
        done(store.write(b"c\0%d" % hashed, hashed, value, NEVER, 1.0, time_ns()))


def keep(stamp):
    """Cache a value under *stamp*; return a function that says if it is served."""
    near = OneShelf(Near(10, 1000))
    near.put("key", "value", expires=9.0, stamp=stamp, weight=1, now=0.0)
    return lambda: near.get("key", 1.0) == "value"


INVALIDATIONS = {
    "set": lambda store: write(store, OWN),
    "delete": lambda store: write(store, OWN, value=None),
    "forgotten": lambda store: write(store, OWN, *[OTHER] * DEPTH),
    "partition": lambda store: store.invalidate_near([PARTITION]),
    "drop": lambda store: store.invalidate_partitions([PARTITION], time_ns()),
    "clear": lambda store: done(store.clear(b"c", time_ns())),
    "tag": lambda store: done(store.invalidate_tags([TAG], time_ns())),
}


@pytest.mark.parametrize("how", INVALIDATIONS)
def test_only_its_own_invalidation_removes_a_near_entry(store, how):
    stamp = store.stamp(OWN)
    is_served = keep(stamp.tagged((TAG,)) if how == "tag" else stamp)
    for _ in range(3):
        write(store, *[OTHER] * DEPTH)
        assert is_served()

    INVALIDATIONS[how](store)

    for _ in range(2):
        write(store, OTHER)
        assert not is_served()


@pytest.mark.parametrize("step", range(3))
@pytest.mark.parametrize("whole", [False, True])
def test_a_value_cached_or_read_halfway_through_a_write_is_dropped(store, step, whole):
    stamp, real, stores = store.stamp(OWN), store.shared.history, []
    entries = [keep(stamp)]

    class Table:
        def __init__(self, words):
            self.words = words

        def __getitem__(self, at):
            return self.words[at]

        def __setitem__(self, at, word):
            self.words[at] = word
            if len(stores) == step:
                entries[0]()
                entries.append(keep(stamp))
            stores.append(word)

    history = History(*map(Table, (real.generations, real.histories, real.resets)))
    if whole:
        history.reset([PARTITION], 99)
    else:
        history.record(PARTITION, 1, 99)
    write(store, OTHER)

    assert [False, False] == [is_served() for is_served in entries]
