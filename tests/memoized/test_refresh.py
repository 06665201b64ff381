"""`refresh()` beside other loads and invalidations, and inherited tags."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event

import pytest

import meshcache
from meshcache import MISSING
from meshcache.hashing import key_hash
from meshcache.runtime.loading.chain import skip_store
from meshcache.wire.fields import MAX_TAGS


@pytest.fixture(params=["local", "remote"])
def subject(request, pair, name):
    """A cache, a function that runs its second argument, and a key on either host."""
    cache = pair[0].cache(name)
    cached = cache.memoize(name="f", ignore="body", cache_if=bool)(
        lambda _key, body=None: body()
    )
    holds, is_local = cache.region.bind().store.holds, request.param == "local"
    key = next(n for n in range(999) if holds(key_hash(cached.key_for(n))) == is_local)
    return cache, cached, key


def test_the_previous_value_is_served_meanwhile_and_survives_a_failure(subject):
    _, cached, key = subject
    cached(key, lambda: "old")
    with pytest.raises(ZeroDivisionError):
        cached.refresh(key, lambda: 1 / 0)

    assert "old!" == cached.refresh(key, lambda: cached.peek(key) + "!") == cached(key)


def test_a_refreshed_value_has_its_tags(subject):
    cache, cached, key = subject
    cached.refresh(key, lambda: meshcache.tag("row") or "old")
    assert "old" == cached.peek(key)
    cache.invalidate_tags("row")

    assert MISSING is cached.peek(key)


def test_a_write_during_a_refresh_wins(subject):
    _, cached, key = subject
    cached.refresh(key, lambda: cached.invalidate(key) or "old")
    assert MISSING is cached.peek(key)

    cached.refresh(key, lambda: cached.set("new", key) or "old")
    assert "new" == cached(key)


@pytest.mark.parametrize("earlier", ["__call__", "refresh"])
def test_a_refresh_overrides_an_earlier_load(subject, earlier):
    _, cached, key = subject
    started, may_finish = Event(), Event()

    def slow():
        started.set()
        assert may_finish.wait(10)
        return "old"

    with ThreadPoolExecutor() as pool:
        first = pool.submit(getattr(cached, earlier), key, slow)
        started.wait(10)
        cached.refresh(key, lambda: "new")
        may_finish.set()

    assert ("old", "new") == (first.result(), cached(key))


@pytest.mark.parametrize("body", [str, lambda: skip_store() or "uncommitted"])
def test_a_refresh_that_is_not_stored_removes_the_previous_value(subject, body):
    _, cached, key = subject
    cached(key, lambda: "old")

    assert body() == cached.refresh(key, body)
    assert MISSING is cached.peek(key)


@pytest.mark.parametrize("argument", [7, 7.5, {"a": 1, "b": 2}], ids=repr)
@pytest.mark.parametrize("near_ttl", [None, 0])
def test_an_outer_value_inherits_tags_on_loads_and_hits(subject, argument, near_ttl):
    cache, outer, key = subject
    other = cache.node.cache(f"{cache.name}-inner", near_ttl=near_ttl)
    inner = other.memoize(name="g", tags="declared")(lambda _: meshcache.tag("added"))
    middle = cache.memoize_many(name="m")(
        lambda keys: dict.fromkeys(keys, inner(argument))
    )
    for tag in ("declared", "added"):
        for earlier_calls in (0, 2):
            for _ in range(earlier_calls):
                inner(argument)
            outer(key, lambda: middle([1]))
            other.invalidate_tags("unrelated")
            # Unlike `peek`, a call waits for a result that is still on its way.
            assert {1: None} == outer(key, lambda: "loaded again")
            other.invalidate_tags(tag)
            assert MISSING is outer.peek(key)


def test_tags_are_inherited_from_an_inner_call_that_raised(subject):
    cache, outer, key = subject

    def page():
        with suppress(ZeroDivisionError):
            cache.get_or_load("row", lambda: 1 / 0, tags="row")
        return "not found"

    assert outer(key, page) == outer.peek(key)
    cache.invalidate_tags("row")
    assert MISSING is outer.peek(key)


@pytest.mark.parametrize(("rows", "stored"), [(20, True), (MAX_TAGS + 1, False)])
def test_a_value_is_not_stored_without_all_of_its_tags(subject, rows, stored):
    cache, outer, key = subject

    def page():
        meshcache.tag(*map(str, range(20, rows)))
        return [cache.get_or_load(n, int, tags=f"row:{n}") for n in range(20)]

    assert [0] * 20 == outer(key, page)
    assert stored == (outer.peek(key) is not MISSING)


@pytest.mark.parametrize("method", ["refresh", "set"])
@pytest.mark.parametrize(
    ("make", "error"),
    [
        (lambda: bytes(9_000_000), meshcache.ValueTooLarge),
        (object, meshcache.SerializationError),
    ],
    ids=["too large", "no encoding"],
)
def test_a_new_result_that_cannot_be_stored_removes_the_old_one(
    solo, name, method, make, error
):
    cache, database = solo.cache(name), ["old"]
    report = cache.memoize(name="report", identity="code")(lambda: database.copy()[0])
    page = cache.memoize(name="page", identity="code")(lambda: report() == "old")
    assert page()
    database[0] = new = make()

    with pytest.raises(error):
        report.refresh() if method == "refresh" else report.set(new)

    assert report() is new
    assert not page()
