"""The record of which remote member holds each lease."""

from __future__ import annotations

from array import array

import pytest

from meshcache.clock import monotonic, time_ns
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.stores import open_private_store
from meshcache.store.layout import ROW_WORDS, SEGMENT_SHIFT, Row
from meshcache.store.remote_leases import (
    list_member_leases,
    list_request_leases,
    record_holder,
)

ONE, OTHER = b"a" * 16, b"b" * 16
KEYS = [b"c\0%d" % number for number in range(20)]


@pytest.fixture
def store():
    place = open_private_store(2_000_000)
    place.store.shared.floors[:] = array("Q", [0]) * PARTITIONS
    yield place.store
    place.leave()


def take(store, key):
    hashed, now = key_hash(key), monotonic()
    asked = key, hashed, now, time_ns(), now + 60, store.me
    with pytest.raises(StopIteration) as taken:
        next(store.acquire_lease(*asked))
    return hashed, taken.value.value


def tokens(found):
    return {(hashed, lease.row, lease.token) for lease, hashed in found}


def test_leases_are_listed_by_member_and_by_request(store):
    lent = [take(store, key) for key in KEYS]
    for number, (hashed, lease) in enumerate(lent[:15]):
        record_holder(
            store, hashed, lease, (ONE, OTHER)[number % 2], b"route", number // 2
        )
    both = [tokens([(lease, hashed)]) for hashed, lease in lent]

    assert set().union(*both[:15:2]) == tokens(list_member_leases(store, ONE))
    assert set().union(*both[1:15:2]) == tokens(list_member_leases(store, OTHER))
    assert both[4] | both[5] == tokens(list_request_leases(store, b"route", 2))
    assert set() == tokens(list_request_leases(store, b"else", 2))


def test_a_lease_is_listed_in_its_segment_after_its_key_was_written(store):
    for key in KEYS:
        hashed, lease = take(store, key)
        record_holder(store, hashed, lease, ONE, b"route", 1)
        list(store.write(key, hashed, None, 0.0, monotonic(), time_ns()))
    for lease, hashed in [*list_member_leases(store, ONE)]:
        assert not store.has_load_ended(lease, hashed)
        list(store.finish(lease, b"", hashed, None, 0.0, monotonic(), time_ns(), None))

    assert set() == tokens(list_member_leases(store, ONE))


def test_an_ended_lease_is_not_listed(store):
    hashed, lease = take(store, KEYS[0])
    record_holder(store, hashed, lease, ONE, b"route", 1)
    ended = lease, KEYS[0], hashed, None, 0.0, monotonic(), time_ns(), None
    assert [] == list(store.finish(*ended))

    assert set() == tokens(list_member_leases(store, ONE))
    take(store, KEYS[0])
    assert set() == tokens(list_member_leases(store, ONE))


def test_a_sibling_lists_a_members_leases_but_not_other_requests(store):
    hashed, lease = take(store, KEYS[0])
    record_holder(store, hashed, lease, ONE, b"route", 1)
    at = lease.row * ROW_WORDS
    store.rows[hashed >> SEGMENT_SHIFT][at + Row.HOLDER] += 1

    assert set() == tokens(list_request_leases(store, b"route", 1))
    assert 1 == len(tokens(list_member_leases(store, ONE)))


def test_a_lease_granted_during_the_listing_is_not_listed(store):
    keys = [b"c\0%d" % number for number in range(100)]
    lent = {key: take(store, key) for key in keys}
    for hashed, lease in lent.values():
        record_holder(store, hashed, lease, ONE, b"route", 1)
    listing = list_member_leases(store, ONE)
    next(listing)

    # A sibling releases the same leases, and waiters take their rows.
    for key, (hashed, lease) in lent.items():
        list(store.finish(lease, key, hashed, None, 0.0, monotonic(), time_ns(), None))
        record_holder(store, *take(store, key), OTHER, b"route", 2)

    assert [] == list(listing)
