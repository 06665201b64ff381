"""Requests that a node serves for other hosts directly from its store."""

from __future__ import annotations

from array import array

import pytest

from meshcache import native
from meshcache.clock import NEVER, monotonic
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.store.layout import ARRIVING_BIT, CLOSED, SEGMENT_SHIFT
from meshcache.testing import isolated
from meshcache.wire.messages import Cancel, Change, LoadLease, Status, Verb, When
from meshcache.wire.requests import (
    AWAY,
    BUSY,
    FILL,
    HIT,
    LEASED,
    MISS,
    READ,
    TAKE,
    WRITE,
    decode_lease,
    decode_reply,
    encode_change,
    encode_fill,
    encode_lease_request,
    encode_request,
    encode_verb,
    encode_want,
)
from tests.native.office import ROUTE, Office

KEY = b"c\0k"
CALLER, OTHER = b"a" * 16, b"b" * 16


class Host:
    """A node, of which others ask by connections with names."""

    def __init__(self, node, *, compiled=False):
        self.cache = node.cache("c", ttl=None)
        self.runtime = self.cache.region.bind()
        self.engine = self.runtime._engine
        self.number = 0
        self.office = (
            Office(self.engine.request_handler.get_context()) if compiled else None
        )

    def ask(self, kind, *strings, by=ROUTE, epoch=None):
        self.number += 1
        meant = self.runtime.me.epoch if epoch is None else epoch
        frame = encode_request(kind, self.number, meant, strings)
        came = by == ROUTE and self.office and self.office.ask(frame)
        found = decode_reply(
            came or self.engine.request_handler.answer(by, frame, monotonic())
        )
        assert (self.number, self.runtime.me.epoch) == found[:2]
        return found.items

    def take(self, caller=CALLER, key=KEY, newer_than=0, **how):
        asked = encode_lease_request(caller, 60.0, ()), encode_want(key, newer_than)
        (item,) = self.ask(TAKE, *asked, **how)
        return item[0], item[1]

    def fill(self, leased, value, seconds=60.0):
        return self.ask(FILL, encode_fill(decode_lease(leased), seconds), KEY, value)

    def write(self, verb, *items):
        results = []
        while rest := items[len(results) :]:  # A reply may end before the last item.
            reply = self.ask(WRITE, encode_verb(verb), *map(encode_change, rest))
            assert reply
            results += [(Status(status), number) for status, number, *_ in reply]
        return results

    def read(self, key=KEY):
        (item,) = self.ask(READ, key)
        return item[0], item[1]


@pytest.fixture(params=["Python", "compiled"])
def host(request):
    compiled = request.param == "compiled"
    if compiled and not hasattr(native._compiled, "Desk"):
        pytest.skip("all is answered in Python here")
    with isolated() as node:
        made = Host(node, compiled=compiled)
        yield made
        if made.office is not None:
            made.office.close()


def test_a_read_returns_hits_and_misses(host):
    host.cache.set("k", 1)
    stored, missing = host.ask(
        READ, host.cache.region.locate_key(None, "k")[0], b"c\0none"
    )

    assert (HIT, b"\x01", NEVER) == (*stored[:2], stored[4])
    assert (MISS, b"") == missing[:2]


def test_a_write_changes_the_generation_in_replies(host):
    keys = [host.cache.region.locate_key(None, key)[0] for key in ("k", "other")]
    before = [item[3] for item in host.ask(READ, *keys)]
    host.cache.set("k", 1)
    after = [item[3] for item in host.ask(READ, *keys)]

    assert before[0] != after[0]
    assert before[1] == after[1]


def test_a_key_of_another_host_is_redirected(host):
    host.runtime.store.shared.floors[:] = array("Q", [CLOSED]) * PARTITIONS

    assert (AWAY, b"") == host.read()
    assert (AWAY, b"") == host.take()


def test_one_caller_gets_the_lease_and_the_other_its_value(host):
    status, lease = host.take()
    assert LEASED == status
    status, running = host.take(OTHER, by=b"two")
    assert BUSY == status
    assert decode_lease(lease)._replace(version=0) == decode_lease(running)

    assert host.fill(lease, b"v")
    assert (HIT, b"v") == host.read()
    assert (HIT, b"v") == host.take(OTHER, by=b"two")


def test_a_value_that_is_too_old_is_leased_again(host):
    _, lease = host.take()
    host.fill(lease, b"old")
    version = host.ask(READ, KEY)[0][2]

    assert (HIT, b"old") == host.take(newer_than=version - 1)
    assert LEASED == host.take(newer_than=version)[0]


def test_a_fill_after_its_lease_has_ended_is_not_stored(host):
    _, first = host.take()
    host.engine.receive(Cancel(host.number), ROUTE, monotonic())
    _, second = host.take(OTHER, by=b"two")
    host.fill(first, b"late")

    assert (MISS, b"") == host.read()
    host.fill(second, b"v")
    assert (HIT, b"v") == host.read()


def test_a_cancelled_request_releases_its_lease(host):
    assert LEASED == host.take()[0]
    host.engine.receive(Cancel(host.number), b"two", monotonic())
    assert BUSY == host.take(OTHER)[0]
    host.engine.receive(Cancel(host.number - 1), ROUTE, monotonic())

    assert LEASED == host.take(OTHER)[0]


def test_leases_of_a_departed_member_are_released(host):
    assert LEASED == host.take()[0]
    host.engine.requests.loads.drop_member(CALLER)

    assert LEASED == host.take(OTHER)[0]


def test_a_batch_of_writes_has_a_result_for_each_key(host):
    other = KEY + b"2"
    stored = Change(KEY, b"v", 60_000), Change(other, b"w", -1)

    assert [(Status.HIT, b"")] * 2 == host.write(Verb.SET, *stored)
    assert [(HIT, b"v"), (HIT, b"w")] == [host.read(), host.read(other)]
    assert [(Status.HIT, b""), (Status.MISS, b"")] == host.write(
        Verb.DELETE, Change(other, b"", 0), Change(other, b"", 0)
    )
    assert (MISS, b"") == host.read(other)


def test_writes_to_a_locked_segment_are_reported_busy(host):
    items = [Change(b"c\0%d" % number, b"v", -1) for number in range(20)]
    locked = [key_hash(item.key) >> SEGMENT_SHIFT == 1 for item in items]
    segment = host.runtime.store.segments[1]
    assert segment.enter()
    try:
        told = host.write(Verb.SET, *items)
    finally:
        segment.leave()

    assert locked == [Status.BUSY is status for status, _ in told]
    assert locked == [host.read(item.key) == (MISS, b"") for item in items]


def test_a_conditional_write_checks_its_condition(host):
    first, second = (Change(KEY, value, -1, 0, When.NOTHING) for value in (b"1", b"2"))

    assert [(Status.HIT, b"")] == host.write(Verb.SET, first)
    assert [(Status.MISS, b"")] == host.write(Verb.SET, second)
    assert (HIT, b"1") == host.read()


def test_incr_replies_with_the_new_number(host):
    more = Change(KEY, b"\x05", -1, 2)

    assert [(Status.HIT, b"\x07"), (Status.HIT, b"\x09")] == host.write(
        Verb.INCR, more, more
    )


def test_remote_and_oversized_writes_are_refused():
    with isolated(max_value_bytes="64KiB") as node:
        host = Host(node)
        large = Change(KEY, bytes(70_000), -1)

        assert [(Status.TOO_LARGE, b"")] == host.write(Verb.SET, large)
        host.runtime.store.shared.floors[:] = array("Q", [CLOSED]) * PARTITIONS
        assert [(Status.NOT_OWNER, b"")] == host.write(Verb.SET, Change(KEY, b"v", -1))


def test_arrived_entries_are_served_during_a_handover(host):
    host.write(Verb.SET, Change(KEY, b"v", -1))
    host.runtime.store.shared.floors[:] = array("Q", [ARRIVING_BIT]) * PARTITIONS

    assert (HIT, b"v") == host.take()
    assert AWAY == host.take(newer_than=2**63)[0]
    assert AWAY == host.take(key=KEY + b"else")[0]


def test_a_reply_ends_at_the_batch_limit():
    with isolated(max_batch_bytes="64KiB") as node:
        host = Host(node)
        for key in "abcdef":
            host.cache.set(key, bytes(30_000))
        keys = [host.cache.region.locate_key(None, key)[0] for key in "abcdef"]

        assert 3 == len(host.ask(READ, *keys))


def test_a_request_for_another_epoch_is_not_executed(host):
    assert [] == [*host.ask(READ, KEY, epoch=1)]


@pytest.mark.parametrize(
    "strings",
    [
        (),
        (b"short",),
        (encode_fill(LoadLease(2**40, 1, 1), 1.0), KEY, b"v"),
        (b"", b"", b"", b""),
    ],
)
def test_malformed_requests_change_nothing(host, strings):
    for kind in (TAKE, FILL, WRITE):
        frame = encode_request(kind, 1, host.runtime.me.epoch, strings)
        found = host.engine.request_handler.answer(ROUTE, frame, monotonic())
        assert found is None or not len(decode_reply(found).items)

    assert (MISS, b"") == host.read()
