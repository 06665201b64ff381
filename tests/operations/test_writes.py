"""How clears and tag invalidations handle the scripted replies of other hosts."""

from __future__ import annotations

import pytest

import meshcache
from meshcache.engine.cluster.upstreams import Upstreams
from meshcache.engine.ops import Closed, SelectUpstreams, Unresponsive, WriteResults
from meshcache.errors import PeerTimeout, PeerUnavailable
from meshcache.operations import invalidations
from meshcache.operations import writes as changes
from meshcache.operations.remote.broadcasts import QUEUE_RETRY_DELAY
from meshcache.results import Unreached
from meshcache.store.changes import NOTHING, WriteResult
from meshcache.testing import isolated, time_travel
from meshcache.transport.streams import PeerRequest
from meshcache.wire.messages import Change, Status, Verb, When
from meshcache.wire.requests import (
    AWAY,
    BUSY,
    HIT,
    WRITE,
    WRITE_WAIT,
    decode_write,
    encode_change,
)
from tests.operations.conftest import advance, away

DONE = WriteResult(Status.HIT, b"")
ANN = Unreached("ann:2", unknown=False)
BOB = Unreached("bob:2", unknown=True)

FORGET = pytest.mark.parametrize(
    "forget",
    [
        invalidations.clear,
        lambda region, runtime: invalidations.invalidate_tags(region, runtime, ["t"]),
    ],
)


@pytest.fixture
def unconnected(monkeypatch):
    """Other hosts, which only the engine can reach."""
    monkeypatch.setattr(Upstreams, "is_alone", False)
    monkeypatch.setattr(Upstreams, "find_all", lambda _: None)


@pytest.fixture
def told(unconnected):
    """Take the steps of an operation, and tell it how it went."""
    with isolated():
        region = meshcache.Cache("c").region

        def one(forget, outcome):
            steps = forget(region, region.bind())
            advance(steps)
            with pytest.raises(StopIteration):
                steps.send(outcome)

        yield one


@FORGET
def test_a_broadcast_succeeds_when_every_host_confirms(told, forget):
    told(forget, WriteResults((DONE, DONE)))


@FORGET
@pytest.mark.parametrize(
    ("missed", "kind"),
    [((ANN,), PeerUnavailable), ((BOB,), PeerTimeout), ((ANN, BOB), PeerTimeout)],
)
def test_the_error_names_each_unreached_host_once(told, forget, missed, kind):
    with pytest.raises(PeerUnavailable) as raised:
        told(forget, WriteResults((*missed, *missed, DONE)))

    assert kind is type(raised.value)
    assert [1] * len(missed) == [str(raised.value).count(m.address) for m in missed]


@FORGET
def test_a_broadcast_interrupted_by_a_stop_raises_peer_timeout(told, forget):
    with pytest.raises(PeerTimeout, match="some members"):
        told(forget, Closed())


def test_a_broadcast_is_resubmitted_while_the_queue_is_full(unconnected):
    with isolated():
        region = meshcache.Cache("c").region
        steps = invalidations.clear(region, region.bind())

        asked = advance(steps)
        assert QUEUE_RETRY_DELAY == steps.send(Closed(accepted=False))
        assert asked == advance(steps)
        with pytest.raises(StopIteration):
            steps.send(WriteResults((DONE,)))


def test_a_broadcast_refused_by_a_stopped_node_raises_peer_unavailable(unconnected):
    with isolated() as node:
        region = meshcache.Cache("c").region
        steps = invalidations.clear(region, region.bind())
        advance(steps)
        node.stop(0)

        with pytest.raises(PeerUnavailable) as raised:
            steps.send(Closed(accepted=False))

        assert not isinstance(raised.value, PeerTimeout)


@pytest.mark.parametrize("lost", [ANN, BOB])
def test_an_ignored_failure_gives_the_result_of_an_empty_cache(lost):
    region = meshcache.Cache("c", on_unreachable="ignore").region
    item = Change(b"c\0n", b"\3", 1000, delta=2)

    assert NOTHING == changes.resolve_result(region, Verb.SET, item, lost)
    assert NOTHING == changes.resolve_result(region, Verb.DELETE, item, lost)
    assert b"\5" == changes.resolve_result(region, Verb.INCR, item, lost).number
    assert 3 == region.counters.as_dict()["unwritten"]


def test_an_unconfirmed_write_raises_by_default():
    region = meshcache.Cache("c").region

    with pytest.raises(PeerTimeout, match="may or may not"):
        changes.resolve_result(region, Verb.SET, Change(b"c\0n", b"\3", 1000), BOB)


# --- keys of other hosts ------------------------------------------------------------

ITEMS = [Change(b"c\0%d" % number, b"v", 1000) for number in range(3)]


@pytest.fixture
def writing(monkeypatch):
    """Begin a write of keys that another host holds, and return what it is asked."""
    monkeypatch.setattr(PeerRequest, "may_run", lambda *_: False)  # As if expired.
    with isolated():
        region = meshcache.Cache("c").region
        runtime = away(region)
        (upstream,) = runtime.upstreams.by_host.values()

        def begin(verb, *items):
            steps = changes.write(region, runtime, verb, items)
            (part,) = advance(steps).parts
            assert (upstream, WRITE) == (part.upstream, part.kind)
            assert (verb, [*items]) == decode_write(part.strings)
            return steps, upstream

        yield begin


def end(steps, answer):
    with pytest.raises(StopIteration) as done:
        advance(steps, answer)
    return list(done.value.value)


def went(status, generation=0):
    return int(status), b"", 0, generation, 0.0


def test_a_remote_write_takes_one_round_trip(writing):
    steps, _ = writing(Verb.SET, *ITEMS)

    assert [DONE] * 3 == end(steps, [[went(HIT)] * 3])


def test_only_the_writes_that_were_not_executed_are_sent_again(writing):
    steps, _ = writing(Verb.INCR, *ITEMS)
    (part,) = advance(steps, [[went(AWAY), went(HIT), went(BUSY)]]).parts

    assert (WRITE_WAIT, [*map(encode_change, ITEMS[::2])]) == (
        part.kind,
        part.strings[1:],
    )
    assert [NOTHING, DONE, DONE] == end(steps, [[went(Status.MISS), went(HIT)]])


@pytest.mark.parametrize(
    ("verb", "when"), [(Verb.INCR, When.ANYTHING), (Verb.SET, When.NOTHING)]
)
def test_a_write_that_is_not_idempotent_is_never_resent(writing, verb, when):
    steps, upstream = writing(verb, ITEMS[0]._replace(when=when))
    upstream.gone = True

    assert [Unreached(upstream.address, unknown=True, store=1)] == end(steps, [None])


def test_an_idempotent_write_is_retried_and_its_outcome_stays_unknown(writing):
    steps, upstream = writing(Verb.SET, ITEMS[0])
    upstream.gone = True
    with time_travel() as time:
        step = advance(steps, [None])
        assert isinstance(step, SelectUpstreams)
        time.advance(5)
        results = end(steps, Unresponsive(dict.fromkeys(step.hosts, "sibling:2")))

    assert [Unreached(upstream.address, unknown=True, store=1)] == results
