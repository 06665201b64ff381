"""A broadcast in flight keeps only the loads that it covers from being stored."""

from __future__ import annotations

import random

import pytest

from meshcache.clock import version_at
from meshcache.codec.envelope import Envelope
from meshcache.host.stores import open_private_store
from meshcache.store.closures import CLOSURE_SECONDS
from meshcache.wire.recovery import Extent, Invalidation

NOW, WALL = 1000.0, 1_800_000_000.0
TAGS = tuple(map(random.Random(1).getrandbits, [64] * 500))
CLOSED, OTHERS = TAGS[:6], TAGS[6:]


@pytest.fixture
def shared():
    handle = open_private_store(8_000_000)
    yield handle.store.shared
    handle.leave()


def find_version(seconds):
    return version_at(int((WALL + seconds) * 1e9))


def close(shared, marked_at=0.0, **options):
    shared.closures.close(Invalidation(7, Extent.TAGS, b"", CLOSED), NOW, **options)
    shared.mark_tags(CLOSED, find_version(marked_at))


def is_covered(shared, tags, began=0.5, ends=1.0):
    value = Envelope(b"v", 0, 0, tags).wrap()
    clock = NOW + ends, int((WALL + ends) * 1e9)
    return shared.closures.covers_load(b"c\0key", value, find_version(began), *clock)


def test_a_load_with_many_other_tags_is_stored(shared):
    shared.mark_tags(OTHERS, find_version(-5))
    close(shared)

    assert shared.closures.covers(b"c\0key", Envelope(b"v", 0, 0, OTHERS).wrap(), NOW)
    assert not is_covered(shared, OTHERS)


@pytest.mark.parametrize("ends", [1.0, CLOSURE_SECONDS, 60.0])
@pytest.mark.parametrize("marked_at", [0.0, 3600.0], ids=["in time", "clock ahead"])
def test_a_load_that_began_while_its_tag_was_closed_is_not(shared, marked_at, ends):
    close(shared, marked_at)

    assert is_covered(shared, (*OTHERS, CLOSED[0]), ends=ends)


def test_a_dated_record_closes_its_tags_although_their_marks_are_old(shared):
    close(shared, marked_at=-600, is_dated=True)

    assert is_covered(shared, CLOSED[:1])


def test_a_load_that_began_after_the_closure_is_stored(shared):
    close(shared)

    assert not is_covered(shared, CLOSED, CLOSURE_SECONDS + 1, CLOSURE_SECONDS + 2)
