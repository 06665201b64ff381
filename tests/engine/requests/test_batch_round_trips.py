"""A batch costs a few round trips, and its values reach their owners and backups."""

from __future__ import annotations

from asyncio import CancelledError

import pytest

from meshcache.engine.cluster.stability import STABLE_DELAY
from meshcache.engine.requests.immediate import RequestHandler
from meshcache.errors import SerializationError
from meshcache.operations.steps import SendRequests
from meshcache.wire.requests import FILL, MAX_POSTED_BYTES, REPLICATE
from tests.engine.invalidation.test_outbox import call, operation

pytestmark = pytest.mark.slow


def load(keys):
    return {key: f"value {key}" for key in keys}


def load_nothing(_keys):
    return {}


def start_hosts(world, **settings):
    mesh = world(replicas=None, **settings)
    mesh.start(3, hosts=3)
    mesh.simulator.advance(STABLE_DELAY + 2)
    call(mesh, 0, "aset_many", load(range(-30, 0)))  # It learns the others' clocks.
    return mesh


def record_waits(mesh, monkeypatch):
    """Return a list that gets the requests of each round trip."""
    waits, ask = [], mesh._ask_hosts

    def record(seat, step, finish):
        waits.append(step.parts)
        ask(seat, step, finish)

    monkeypatch.setattr(mesh, "_ask_hosts", record)
    return waits


@pytest.mark.parametrize("size", [20, 600])
def test_a_batch_of_any_size_waits_twice(world, monkeypatch, size):
    mesh, keys = start_hosts(world), range(size)
    waits = record_waits(mesh, monkeypatch)

    for arguments, result in [
        (("aget_or_load_many", keys, load), load(keys)),
        (("aset_many", load(keys)), []),
        (("adelete_many", keys), size),
    ]:
        mesh.requests.clear()
        waits.clear()

        assert result == call(mesh, 0, *arguments, mode="raise")
        assert (2, 4) == (len(waits), mesh.requests[REPLICATE])


@pytest.mark.parametrize("dead", [0, 1, 2])
def test_loaded_values_outlive_a_host_that_dies_just_after_the_batch(world, dead):
    mesh, keys = start_hosts(world), range(90)
    call(mesh, 0, "aget_or_load_many", keys, load)
    mesh.simulator.advance(0.02)

    mesh.stop_host(mesh.simulator.seats[dead].host)
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.5)

    assert load(keys) == call(mesh, (dead + 1) % 3, "aget_many", keys)


def test_large_values_are_sent_within_the_limits_of_a_request(world, monkeypatch):
    mesh = start_hosts(world, max_batch_bytes=65536)
    values, sizes, ask = dict.fromkeys(range(30), "x" * 12_000), [], mesh._ask_host

    def record(seat, part, *rest):
        sizes.append((part.kind, sum(map(len, part.strings))))
        ask(seat, part, *rest)

    monkeypatch.setattr(mesh, "_ask_host", record)
    call(mesh, 0, "aget_or_load_many", values, lambda _: values)

    assert 60_000 < max(size for kind, size in sizes if kind == FILL) <= 65536
    posts = [size for kind, size in sizes if kind == REPLICATE]
    assert 24_000 < max(posts) <= MAX_POSTED_BYTES
    assert values == call(mesh, 1, "aget_or_load_many", values, load_nothing)


def test_the_rest_of_a_short_reply_is_sent_again(world, monkeypatch):
    fill = RequestHandler._fill

    def fill_four(self, route, request, now):
        return fill(self, route, request._replace(strings=request.strings[:12]), now)

    monkeypatch.setattr(RequestHandler, "_fill", fill_four)
    mesh, keys = start_hosts(world), range(60)

    call(mesh, 0, "aget_or_load_many", keys, load)

    assert mesh.requests[FILL] >= 6
    assert load(keys) == call(mesh, 1, "aget_many", keys)


def test_a_batch_waits_once_for_an_owner_that_stops_answering_during_its_load(world):
    mesh, keys, stalled_at = start_hosts(world), range(60), []

    def load_and_stall(wanted):
        mesh.closed_ports.add(mesh.simulator.seats[2].host)
        stalled_at.append(mesh.simulator.now)
        return load(wanted)

    assert load(keys) == call(mesh, 0, "aget_or_load_many", keys, load_and_stall)
    assert mesh.simulator.now - stalled_at[0] < 1.3 * mesh.config.request_timeout
    mesh.closed_ports.clear()
    mesh.simulator.advance(1.0)
    assert load(keys) == call(mesh, 1, "aget_many", keys)


def test_a_value_that_is_refused_leaves_no_key_waiting(world):
    mesh, keys = start_hosts(world, strict=True), range(40)

    def load_one_wrong(wanted):
        return load(wanted) | {20: lambda: None}

    with pytest.raises(SerializationError):
        mesh.do(0, operation(mesh, "aget_or_load_many", keys, load_one_wrong))
    mesh.simulator.advance(0.1)
    started = mesh.simulator.now

    assert load(range(20)) == call(mesh, 1, "aget_many", keys)
    assert load(keys) == call(mesh, 1, "aget_or_load_many", keys, load)
    assert mesh.simulator.now - started < 0.5


def test_the_values_of_a_batch_that_fails_reach_their_backups(world):
    mesh, keys = start_hosts(world, strict=True), range(40)

    def load_last_wrong(wanted):
        return load(wanted) | {40: lambda: None}

    with pytest.raises(SerializationError):
        mesh.do(0, operation(mesh, "aget_or_load_many", range(41), load_last_wrong))
    mesh.simulator.advance(0.5)
    mesh.stop_host(mesh.simulator.seats[0].host)
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.5)

    assert load(keys) == call(mesh, 1, "aget_many", keys)


@pytest.mark.parametrize("dead", [1, 2])
def test_the_values_of_a_batch_that_is_cancelled_reach_their_backups(world, dead):
    mesh, keys = start_hosts(world), range(40)

    def cancel_after_fill(seat):
        steps, answer = operation(mesh, "aget_or_load_many", keys, load)(seat), None
        while True:
            answer = yield (step := steps.send(answer))
            if type(step) is SendRequests and step.parts[0].kind == FILL:
                with pytest.raises(CancelledError):
                    steps.throw(CancelledError())
                return

    mesh.do(0, cancel_after_fill)
    mesh.simulator.advance(0.5)
    mesh.stop_host(mesh.simulator.seats[dead].host)
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.5)

    assert load(keys) == call(mesh, 0, "aget_many", keys)
