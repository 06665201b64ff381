"""How a read handles each scripted reply of another host."""

from __future__ import annotations

import pytest

import meshcache
from meshcache.clock import NEVER
from meshcache.engine.ops import SelectUpstreams, Unresponsive
from meshcache.hashing import PARTITION_SHIFT
from meshcache.operations.remote.leases import acquire_remote
from meshcache.operations.remote.reads import (
    read_one,
    read_remote,
)
from meshcache.operations.steps import SendRequests
from meshcache.results import UNANSWERED, UNSHARED_LOAD, Granted, LoadKey, OwnerChanged
from meshcache.testing import isolated, time_travel
from meshcache.transport.streams import PeerRequest
from meshcache.wire.requests import AWAY, HIT, MISS, READ, READ_WAIT
from tests.operations.conftest import away

KEYS = [b"c\0a", b"c\0b", b"c\0c"]


@pytest.fixture
def runtime():
    with isolated():
        yield away(meshcache.Cache("c").region)


def hashed(key):
    """All of one partition."""
    return 5 << 50 | key[-1]


def reading(runtime, *keys):
    steps = read_remote(runtime, [(key, hashed(key)) for key in keys])
    return steps, next(steps)


def hit(value, generation=1):
    return HIT, value, 7, generation, 60.0


def end(steps, answer):
    with pytest.raises(StopIteration) as done:
        steps.send(answer)
    return [got.value if got else None for got in done.value.value]


def upstream(runtime):
    (found,) = runtime.upstreams.by_host.values()
    return found


def test_keys_of_one_host_are_read_in_one_request(runtime):
    steps, asked = reading(runtime, *KEYS)

    assert [PeerRequest(upstream(runtime), READ, KEYS)] == asked.parts
    missing = MISS, b"", 0, 1, 0.0
    assert [b"1", None, b"3"] == end(steps, [[hit(b"1"), missing, hit(b"3")]])


def test_keys_left_out_of_a_truncated_reply_are_requested_again(runtime):
    steps, _ = reading(runtime, *KEYS)
    asked = steps.send([[hit(b"1")]])

    assert KEYS[1:] == asked.parts[0].strings
    assert [b"1", b"2", b"3"] == end(steps, [[hit(b"2"), hit(b"3")]])


def test_a_batch_over_the_request_limits_is_split():
    with isolated(max_batch_keys=2, max_batch_bytes="64KiB"):
        runtime = away(meshcache.Cache("c").region)
        long = [b"c\0%d" % number + bytes(40_000) for number in range(2)]
        steps, asked = reading(runtime, *KEYS, *long)

        assert [KEYS[:2], [KEYS[2], long[0]], [long[1]]] == [
            part.strings for part in asked.parts
        ]
        answers = [[hit(b"1"), hit(b"2")], [hit(b"3"), hit(b"4")], [hit(b"5")]]
        assert [b"1", b"2", b"3", b"4", b"5"] == end(steps, answers)


def test_a_key_that_its_host_does_not_hold_yet_is_requested_with_a_wait(runtime):
    steps, _ = reading(runtime, *KEYS[:2])
    gone = AWAY, b"", 0, 0, 0.0

    asked = steps.send([[gone, hit(b"2")]])
    assert [PeerRequest(upstream(runtime), READ_WAIT, KEYS[:1])] == asked.parts
    assert [b"1", b"2"] == end(steps, [[hit(b"1")]])


@pytest.mark.slow
def test_redirects_are_retried_with_a_growing_delay_for_one_timeout(runtime):
    delays, not_yet = [], [[(AWAY, b"", 1, 0, 0.0)]]
    with time_travel() as time:
        steps, _ = reading(runtime, KEYS[0])
        while len(delays) < 8:
            delays.append(steps.send(not_yet))
            next(steps)
        time.advance(runtime.config.request_timeout)

        assert [None] == end(steps, not_yet)
    assert [0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.02, 0.02] == [
        getattr(each, "delay", each) for each in delays
    ]
    assert not upstream(runtime).gone


def acquire(runtime, key, hashed):
    op = LoadKey(key, hashed, 60.0)
    return acquire_remote(runtime, op, NEVER)


def test_a_host_that_times_out_is_not_asked_again(runtime):
    steps, _ = reading(runtime, *KEYS)
    silent = upstream(runtime)

    assert [None] * 3 == end(steps, [None])
    assert silent.gone
    assert {} == runtime.upstreams.by_host


@pytest.mark.parametrize(
    ("ask", "lost"),
    [
        (read_one, UNANSWERED),
        (acquire, UNSHARED_LOAD),
    ],
)
def test_an_unresponsive_host_costs_a_single_read_one_timeout(runtime, ask, lost):
    silent = upstream(runtime)
    with time_travel() as time:
        steps = ask(runtime, KEYS[0], hashed(KEYS[0]))
        assert isinstance(next(steps), SendRequests)
        time.advance(5.0)
        with pytest.raises(StopIteration) as done:
            steps.send([None])

    assert lost == done.value.value
    assert silent.gone


def test_a_lost_upstream_is_replaced(runtime):
    steps, _ = reading(runtime, *KEYS)
    upstream(runtime).gone = True

    assert isinstance(steps.send([None]), SelectUpstreams)


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_load_waits_for_a_new_owner_but_not_for_an_unresponsive_one(
    runtime, is_silent
):
    runtime.upstreams.by_host.clear()
    steps = acquire(runtime, KEYS[0], hashed(KEYS[0]))
    (host,) = next(steps).hosts
    answer = Unresponsive({host: "owner:2"})
    if not is_silent:
        assert isinstance(steps.send(Unresponsive({})), float)
        runtime.store.shared.floors[hashed(KEYS[0]) >> PARTITION_SHIFT] = 0
        answer = None
    with pytest.raises(StopIteration) as done:
        steps.send(answer)

    assert type(done.value.value) is (Granted if is_silent else OwnerChanged)
