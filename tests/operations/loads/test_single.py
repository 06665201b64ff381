"""How a load handles each scripted reply of the engine."""

from __future__ import annotations

from dataclasses import replace

import pytest

import meshcache
from meshcache.clock import monotonic
from meshcache.codec.envelope import MARK, Envelope, Kind, unwrap
from meshcache.codec.failure import Failure, encode_failure
from meshcache.codec.values import codec
from meshcache.errors import LoadError, RecursiveLoad
from meshcache.memoized.identity.fingerprint import FunctionIdentity
from meshcache.memoized.memo import Memo
from meshcache.operations.freshness import Freshness, StorePolicy
from meshcache.operations.loads.batch import Batch, load_many
from meshcache.operations.loads.single import (
    NO_NODE_TIMEOUT,
    LoadRequest,
    load,
    resolve_load_timeout,
)
from meshcache.operations.options import settings_of
from meshcache.operations.reads import contains
from meshcache.operations.steps import PENDING, CallLoader, Refresh, SendRequests
from meshcache.results import LoadKey, ReadResult, Tier
from meshcache.runtime.loading.chain import MAX_DEPTH
from meshcache.testing import isolated, time_travel
from meshcache.wire.requests import (
    BUSY,
    HIT,
    LOAD,
    MISS,
    LoadSpec,
    decode_load,
    status_item,
)
from tests.operations.conftest import advance, away

TIMEOUT = 10.0


@pytest.fixture
def region():
    with isolated():
        yield meshcache.Cache("c", jitter=0, ttl=60).region


def found(stored, late=-100.0, version=7):
    """What an owner has: over its ttl for some seconds, and kept for 300."""
    expires = monotonic() - late + 300.0
    return ReadResult(stored, expires, version, Tier.PEER, None)


def kept(value):
    return Envelope(codec("msgpack").encode(value), 300_000).wrap()


def error():
    """A remembered error, kept for as long as a value is."""
    failure = Failure("builtins:KeyError", "nobody", "", b"")
    return Envelope(encode_failure(failure), 300_000, kind=Kind.ERROR).wrap()


def loading(region, *, timeout=TIMEOUT, chain=(), node=True):
    """The steps of a load of one key, of which nothing is here."""
    full, hashed = region.locate_key(None, "k")
    runtime = away(region) if node else None
    op = LoadKey(full, hashed, resolve_load_timeout(runtime, timeout), chain)
    return load(region, runtime, LoadRequest("k", op, lambda: "new", StorePolicy(), {}))


def counted(region, *names):
    counts = region.counters.as_dict()
    return [counts[name] for name in names]


def go_on(steps, answer=None):
    """Send *answer*, and return the next step; a `LOAD` is returned decoded.

    Every `TAKE` finds a load in progress.
    """
    if isinstance(answer, ReadResult):
        answer = [
            [(HIT, answer.value, answer.version, 0, answer.expires - monotonic())]
        ]
    step = advance(steps, answer)
    while isinstance(step, SendRequests):
        if step.parts[0].kind == LOAD:
            return decode_load(step.parts[0].strings)
        step = advance(steps, [[(BUSY, b"", 0, 1, 0.0)]])
    return step


def answered(steps, *outcomes):
    """Send *outcomes*; return the last step that was asked for."""
    step = go_on(steps)
    for outcome in outcomes:
        step = go_on(steps, outcome)
    return step


def result(steps, sent):
    """Send the last answer; return what the steps return."""
    with pytest.raises(StopIteration) as done:
        go_on(steps, sent)
    return done.value.value


def test_entry_too_old_for_this_reader_is_requested_again(region):
    steps = loading(region)
    again = answered(steps, found(kept("old"), late=100.0))

    assert isinstance(again, LoadSpec)
    assert 7 == again.newer_than
    newer = found(kept("newer"), version=8)
    assert "newer" == result(steps, newer)


def test_second_expired_reply_causes_a_local_load(region):
    steps = loading(region)
    old = found(kept("old"), late=100.0)
    step = answered(steps, old, replace(old, version=8))

    assert isinstance(step, CallLoader)
    assert "new" == result(steps, step.loader())


@pytest.mark.parametrize("window", ["stale", "stale_if_error"])
def test_expired_error_is_never_served_as_stale(window):
    """It may have ended on its way here."""
    with isolated():
        steps = loading(meshcache.Cache("c", **{window: 300}).region)
        again = answered(steps, found(error(), late=100.0))

        assert isinstance(again, LoadSpec)
        assert 7 == again.newer_than
        with pytest.raises(OSError, match="down"):
            steps.throw(OSError("down"))


def test_refresh_that_finds_a_cached_error_fails():
    with isolated():
        steps = loading(meshcache.Cache("c", stale=300).region)
        behind = answered(steps, found(kept("old"), late=100.0))
        assert isinstance(behind, Refresh)
        refresh = behind.steps()
        assert 7 == go_on(refresh).newer_than
        with pytest.raises(LoadError, match="nobody"):
            go_on(refresh, found(error(), version=8))

        assert "old" == result(steps, PENDING)


def test_twice_undecodable_entry_causes_a_local_load(region):
    steps = loading(region)
    step = answered(steps, found(MARK + b"junk"), found(MARK + b"junk", version=8))

    assert isinstance(step, CallLoader)
    assert "new" == result(steps, step.loader())
    assert [1, 1, 0] == counted(region, "loads", "local", "raised")


def test_without_a_node_the_loader_runs_at_once_and_counts(region):
    steps = loading(region, node=False)
    step = advance(steps)

    assert TIMEOUT == step.timeout
    assert "new" == result(steps, step.loader())
    assert [1, 1, 0] == counted(region, "loads", "local", "raised")


def test_load_timeout_defaults_to_the_node_setting():
    with isolated(load_timeout=7):
        region = meshcache.Cache("c").region

        assert pytest.approx(TIMEOUT, abs=1) == go_on(loading(region)).lease.seconds
        default = go_on(loading(region, timeout=0)).lease.seconds
        assert pytest.approx(7, abs=1) == default
        assert NO_NODE_TIMEOUT == next(loading(region, timeout=0, node=False)).timeout


@pytest.mark.parametrize("depth", [MAX_DEPTH - 1, MAX_DEPTH])
def test_loader_nesting_is_bounded(region, depth):
    steps = loading(region, chain=tuple(range(depth)))
    if depth < MAX_DEPTH:
        assert isinstance(go_on(steps), LoadSpec)
    else:
        with pytest.raises(RecursiveLoad, match="within 1000 other loaders"):
            advance(steps)


def test_load_error_is_counted_by_the_caller_that_raises_it(region):
    steps = loading(region, node=False)
    advance(steps)
    with pytest.raises(OSError, match="down"):
        steps.throw(OSError("down"))

    assert [1, 0, 1] == counted(region, "loads", "local", "raised")


def test_waiting_does_not_shorten_the_lease():
    with time_travel() as time, isolated():
        steps = loading(meshcache.Cache("c").region)
        go_on(steps)
        time.advance(3)
        step = steps.send([[status_item(MISS)]])

        assert TIMEOUT == step.timeout
        steps.close()


def test_load_on_a_stopped_node_does_not_wait_for_the_store():
    with isolated() as node:
        region = meshcache.Cache("c").region
        runtime, (full, hashed) = region.bind(), region.locate_key(None, "k")
        node.stop()
        op = LoadKey(full, hashed, TIMEOUT)
        wanted = LoadRequest("k", op, lambda: "new", StorePolicy(), {})
        steps = load(region, runtime, wanted)

        assert isinstance(advance(steps), CallLoader)
        assert "new" == result(steps, "new")


def test_caller_loads_after_one_timeout_on_a_silent_owner():
    with time_travel() as time, isolated():
        region = meshcache.Cache("c").region
        runtime, (full, hashed) = away(region), region.locate_key(None, "k")
        op = LoadKey(full, hashed, TIMEOUT, (), "a loader that may run there", 1)
        wanted = LoadRequest("k", op, lambda: "new", StorePolicy(), {})
        steps = load(region, runtime, wanted)
        assert isinstance(advance(steps), SendRequests)
        time.advance(runtime.config.request_timeout)

        assert isinstance(steps.send([None]), CallLoader)
        steps.close()


def test_expired_key_of_a_batch_is_requested_individually(region):
    batch = Batch(
        ["k"], lambda keys: dict.fromkeys(keys, "new"), StorePolicy(), TIMEOUT
    )
    steps = load_many(region, away(region), batch)
    asked = advance(steps)
    old = found(kept("old"), late=100.0)
    item = HIT, old.value, old.version, 1, old.expires - monotonic()
    alone = go_on(steps, [[item]])

    assert isinstance(asked, SendRequests)
    assert isinstance(alone, LoadSpec)
    assert asked.parts[0].strings[1].endswith(alone.key)
    anew = found(kept("anew"))
    assert {"k": "anew"} == result(steps, anew)


@pytest.mark.parametrize(
    ("stored", "late", "expected"),
    [
        (kept("fresh"), -100.0, True),
        (kept("old"), 100.0, False),
        (error(), -100.0, False),
        (MARK + b"junk", -100.0, False),
    ],
)
def test_contains_reports_only_fresh_remote_entries(region, stored, late, expected):
    steps = contains(region, away(region), "k")
    step = advance(steps)
    got = found(stored, late)
    item = HIT, got.value, got.version, 1, got.expires - monotonic()

    assert isinstance(step, SendRequests)
    assert expected is result(steps, [[item]])


# --- for a peer -------------------------------------------------------------------


@pytest.fixture(params=["sync", "async"])
def loaded_for_a_peer(request, runner):
    """Have a function run as a peer would; return what is to be stored, and its counts.

    It takes three seconds of a clock that is moved by hand.
    """
    with time_travel() as time:

        def run(error=None, **options):
            def load(number):
                time.advance(3)
                if error is not None:
                    raise error
                return number

            async def aload(number):
                return load(number)

            is_async = request.param == "async"
            settings = settings_of(options, Freshness(), meshcache.UNSET)
            whole = meshcache.Cache("c", ttl=60, jitter=0).region
            region = whole.create_subregion("f", settings.freshness)
            function = aload if is_async else load
            memo = Memo(
                function, region, settings, FunctionIdentity(function, settings, region)
            )
            key = memo.key_for(7)
            stored, ttl_ms = (
                runner.run(memo.aload(key, b"")) if is_async else memo.load(key, b"")
            )
            return (
                unwrap(stored),
                ttl_ms,
                region.counters.as_dict()["loads"],
            )

        with isolated():
            yield run


def test_load_for_a_peer_reports_its_duration_and_is_counted(loaded_for_a_peer):
    envelope, ttl_ms, loads = loaded_for_a_peer(early=1)

    assert 3_000 == pytest.approx(envelope.cost_ms, abs=500)
    assert (60_000, 1, Kind.VALUE) == (ttl_ms, loads, envelope.kind)


def test_cacheable_error_is_returned_to_the_peer_for_storing(loaded_for_a_peer):
    options = {"errors": LookupError, "error_ttl": 5, "tags": lambda number: "red"}
    envelope, ttl_ms, _ = loaded_for_a_peer(KeyError("nobody"), **options)

    assert (Kind.ERROR, 3, 5_000) == (envelope.kind, len(envelope.tags), ttl_ms)


@pytest.mark.parametrize("options", [{}, {"error_ttl": 5, "errors": OSError}])
def test_any_other_error_is_raised_to_a_peer(loaded_for_a_peer, options):
    with pytest.raises(KeyError, match="nobody"):
        loaded_for_a_peer(KeyError("nobody"), **{"errors": LookupError} | options)


def test_unread_loads_do_not_evict_from_a_full_near_cache():
    with isolated(near_entries=10) as node:
        cache = meshcache.Cache("c")
        for key in range(100):
            cache.get_or_load(key, lambda: "loaded")
        assert 1 == node.stats()["near"]["evictions"]  # By which it knew it was full.

        assert ["loaded"] * 2 == [cache.get(99), cache.get(99)]
        assert [1, 1] == counted(cache.region, "host", "near")
