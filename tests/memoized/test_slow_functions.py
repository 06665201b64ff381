"""A slow function is stored, and one that is never stored says why."""

from __future__ import annotations

import asyncio
import io
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshcache import LoadTimeout
from meshcache.operations import unstored
from meshcache.operations.loads import single
from meshcache.results import UNSHARED_LOAD
from meshcache.runtime.loading.chain import skip_store
from meshcache.testing import isolated, time_travel
from tests.memoized.test_contents import memoize, memoize_many


@pytest.mark.parametrize("decorate", [memoize, memoize_many])
@pytest.mark.parametrize("limited", [None, "node", "function"])
def test_only_a_chosen_timeout_cancels_a_call(caplog, decorate, limited):
    async def ask(keys):
        loop = asyncio.get_running_loop()
        loop.time = lambda now=loop.time: now() + 32
        time.advance(32)
        await asyncio.sleep(0.001)
        return dict.fromkeys(keys, "answer")

    options = {"node": {}, "function": {}, limited: {"load_timeout": 30}}
    with time_travel() as time, isolated(**options["node"]) as node:
        cached = decorate(node.cache("c"), ask, **options["function"])
        if limited:
            with pytest.raises(LoadTimeout):
                asyncio.run(cached([1]))
            return
        for key in (1, 2, 1):
            assert {key: "answer"} == asyncio.run(cached([key]))
        assert 2 == cached.cache_info().misses
    assert 1 == caplog.text.count("took longer than 30 s")


@pytest.mark.slow
@pytest.mark.parametrize("host", [0, 1], ids=["owner", "other host"])
def test_a_load_that_blocks_in_a_child_task_is_stored(pair, name, owned_by, host):
    cache, key = pair[host].cache(name), owned_by(pair[0], name)
    has_taken_over, is_checked = threading.Event(), threading.Event()

    def load_second():
        has_taken_over.set()
        return is_checked.wait(20)

    async def block():
        thread.submit(cache.get_or_load, key, load_second)
        return has_taken_over.wait(20) and "first"

    async def load_first():
        return await asyncio.create_task(block())

    with ThreadPoolExecutor(1) as thread:
        asyncio.run(cache.aget_or_load(key, load_first))
        stored = pair[0].cache(name).get(key)
        is_checked.set()

    assert "first" == stored


@pytest.mark.parametrize(
    ("body", "options", "reason"),
    [
        (lambda cache: cache.invalidate_tags("t"), {"tags": "t"}, "was invalidated"),
        (lambda cache: skip_store(), {}, "uncommitted"),
        (lambda cache: 0, {"cache_if": bool}, "cache_if="),
        (lambda cache: object(), {}, "of type object"),
        (lambda cache: io.BytesIO(), {}, "getvalue"),
        (lambda cache: 0, {"ttl": 0}, None),
    ],
)
def test_a_function_that_is_never_stored_says_why(caplog, body, options, reason):
    with isolated() as node:
        cached = memoize(node.cache("c"), body, ignore="cache", **options)
        for _ in range(12):
            cached(node.cache("c"))

    assert [True] * bool(reason) == [reason in line for line in caplog.messages]


def test_a_function_that_is_sometimes_stored_says_nothing(solo, name, caplog):
    cached = memoize(solo.cache(name), lambda n: n, cache_if=bool)

    assert 1 == sum(map(cached, [0, 1] + [0] * 12))
    assert "not cached" not in caplog.text


def test_only_a_lasting_silence_of_the_owner_is_reported(
    solo, name, caplog, monkeypatch
):
    def get_no_answer(*_):
        yield from ()
        return UNSHARED_LOAD

    monkeypatch.setattr(single, "acquire", get_no_answer)
    cached = memoize(solo.cache(name), lambda n: n)

    assert 45 == sum(map(cached, range(10)))
    assert "not cached" not in caplog.text

    monkeypatch.setattr(unstored, "MIN_SILENCE", 0.0)
    assert 45 == sum(map(cached, range(10)))
    assert 1 == caplog.text.count("its key's host did not answer")


def test_each_host_says_why_whether_or_not_it_owns_the_key(pair, name, caplog):
    for node in pair:
        cached = memoize(node.cache(name), lambda c: c.clear(), ignore="c")
        for _ in range(6):
            cached(node.cache(name))

    assert 2 == caplog.text.count("were not cached")


def test_a_batch_that_returns_other_keys_says_so(solo, name, caplog):
    cached = memoize_many(solo.cache(name), lambda ids: {int(n): n for n in ids})

    assert [{7: "7"}] * 6 == [cached(["7"]) for _ in range(6)]
    assert 1 == caplog.text.count("the same type")
