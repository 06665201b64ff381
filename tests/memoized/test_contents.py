"""Arguments of any size, plain data by its content, and classes with one name."""

from __future__ import annotations

import asyncio
import gc
import io
import os
import re
import subprocess
import sys
import threading
from array import array
from collections import UserList, deque, namedtuple
from dataclasses import InitVar, dataclass, make_dataclass
from enum import Enum, StrEnum
from functools import lru_cache
from types import SimpleNamespace

import pytest

from meshcache import MISSING, KeyRefused, ValueTooLarge
from meshcache.codec.keys import encode_argument, encode_key
from meshcache.testing import isolated, time_travel
from tests.memoized import generated_calls
from tests.memoized.generated_calls import Box

LONG = ["t" * 5000, "茶" * 30_000, tuple(range(20_000)), 1 << 40_000]
each_long = pytest.mark.parametrize("long", LONG, ids=["text", "book", "ids", "number"])


@pytest.fixture
def cache():
    with isolated() as node:
        yield node.cache("c")


def memoize(cache, function, **options):
    return cache.memoize(name="f", identity="code", **options)(function)


def memoize_many(cache, function, **options):
    return cache.memoize_many(name="many", identity="code", **options)(function)


def check_separate(cache, observe, make_arguments):
    """Each argument gets its own answer, and one that is built again is a hit."""
    cached = memoize(cache, lambda value: repr(observe(value)))
    expected = [*map(cached.uncached, make_arguments())]

    assert len(expected) == len(set(expected))
    assert expected == [*map(cached, make_arguments())]
    assert expected == [*map(cached.peek, make_arguments())]


@pytest.mark.parametrize("seed", range(30))
def test_generated_calls_answer_as_the_plain_function(cache, seed):
    assert 2 == generated_calls.check_seed(cache, seed, max_size=70_000)


@pytest.mark.slow
@pytest.mark.processes
def test_a_process_with_another_hash_seed_gets_hits(tmp_path):
    def count_misses(hash_seed, native):
        command = sys.executable, generated_calls.__file__, tmp_path, "200"
        environ = os.environ | {"PYTHONHASHSEED": hash_seed, "MESHCACHE_NATIVE": native}
        return int(subprocess.check_output(command, env=environ))

    assert [400, 0] == [count_misses("1", "yes"), count_misses("2", "no")]


class Model(StrEnum):
    SMALL = "small"


class Shop:
    def __init__(self, city="Oslo"):
        self.city = city

    def __cache_key__(self):
        return self.city

    def price(self, teas):
        return dict.fromkeys(teas, self.city)


@each_long
def test_a_long_call_is_invalidated_in_another_form(cache, long):
    cached = memoize(cache, lambda request: 1)
    cached(Box({"prompt": long, "model": Model.SMALL}))

    cached.invalidate(Box({"model": "small", "prompt": long}))

    assert MISSING is cached.peek(Box({"prompt": long, "model": Model.SMALL}))


def test_the_keys_of_a_cache_keep_their_limits(cache):
    with pytest.raises(ValueTooLarge):
        cache.get(LONG[0])
    with pytest.raises(KeyRefused, match="mutable"):
        cache.get(Box(1))


@dataclass(frozen=True)
class Scaled:
    factor: InitVar[int]

    def __post_init__(self, factor):
        vars(self).update(scale=factor, lock=threading.Lock())


@pytest.mark.parametrize(
    ("make", "observe"),
    [
        (lambda n: re.compile("tea", n), repr),
        (lambda n: array("i", [n]), repr),
        (lambda n: UserList([n]), repr),
        (lambda n: SimpleNamespace(**{f"a{n}": 1}), repr),
        (Scaled, lambda value: value.scale),
    ],
)
def test_all_state_counts(cache, make, observe):
    check_separate(cache, observe, lambda: [make(0), make(2)])


def test_hidden_state_is_refused_with_its_path(cache):
    box = Box(1)
    box.lock = threading.Lock()

    with pytest.raises(KeyRefused, match=r"\.lock is of type .*ignore="):
        memoize(cache, lambda box: 1)(box)


def make_handler(n):
    return type("Handler", (Shop,), {"read": lambda self: n})


@pytest.mark.parametrize(
    ("make", "observe"),
    [
        (lambda n: Enum("Label", {"A": n}), lambda cls: cls.A.value),
        (lambda n: frozenset(Enum("Label", {"A": n})), repr),
        (lambda n: make_dataclass("Row", [("a", int, n)]), lambda cls: cls.a),
        (lambda n: make_dataclass("Row", [], namespace={"a": n})(), lambda x: x.a),
        (lambda n: namedtuple("Row", "a", defaults=[n])(0), lambda x: type(x)()),  # noqa: PYI024
        (lambda n: type("Text", (str,), {"a": n})(), lambda x: x.a),
        (lambda n: make_handler(n)(), lambda x: x.read()),
    ],
)
def test_classes_with_one_name_are_told_apart(cache, make, observe):
    check_separate(cache, observe, lambda: [make(1), make(2)])


def test_a_name_that_is_bound_again_means_another_class(cache, monkeypatch):
    cached = memoize(cache, lambda self: self.read())
    for number in range(3):
        monkeypatch.setitem(globals(), "Handler", cls := make_handler(number))
        assert number == cached(cls()) == cached(cls())
    assert 3 == cached.cache_info().misses


def test_a_class_that_cannot_be_described_shares_with_no_other(cache):
    classes = [make_handler(threading.Lock()) for _ in range(3)]

    check_separate(cache, lambda cls: cls().read(), lambda: classes)


@pytest.mark.parametrize("is_batch", [False, True])
def test_an_argument_that_changes_during_the_load_stores_nothing(
    cache, caplog, is_batch
):
    async def read(keys, box):
        await asyncio.sleep(0)
        return dict.fromkeys(keys, box.item)

    async def main():
        await cached([0], box := Box("first"))
        call = asyncio.create_task(cached([1], box))
        await asyncio.sleep(0)
        box.item = "second"
        return await call, await cached([1], Box("first"))

    cached = (memoize_many if is_batch else memoize)(cache, read)

    assert ({1: "second"}, {1: "first"}) == asyncio.run(main())
    assert 1 == caplog.text.count("an argument changed")


@pytest.mark.parametrize("options", [{}, {"key": lambda ids, opts: (ids, opts)}])
@pytest.mark.parametrize("pauses", [None, 0, 150])
def test_a_function_may_change_its_own_containers(cache, options, pauses):
    def head(ids, opts):
        ids.sort()
        return ids[: opts.pop("limit")]

    async def ahead(ids, opts):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Future()
        result = head(ids, opts)
        for _ in range(pauses):
            await asyncio.sleep(0)
        return result

    cached = memoize(cache, head if pauses is None else ahead, **options)
    finish = list if pauses is None else asyncio.run

    assert [1] == finish(cached(ids := [2, 1], {"limit": 1}))
    assert [1] == finish(cached([2, 1], {"limit": 1}))
    assert ([1, 2], 1) == (ids, cached.cache_info().misses)


@dataclass(frozen=True)
class Report:
    year: int = 2026


@pytest.mark.parametrize(
    ("make", "change", "loads"),
    [
        (Report, lambda self: vars(self).update(total=1), 1),
        (Shop, lambda self: vars(self).clear(), 1),
        (Shop, lambda self: vars(self).update(city="Rome"), 2),
    ],
)
def test_a_method_is_stored_unless_self_gets_another_key(cache, make, change, loads):
    cached = memoize(cache, change)
    cached(make()), cached(make())

    assert loads == cached.cache_info().misses


@lru_cache
class Singleton(Shop):
    lock = threading.Lock()


def test_a_decorated_class_counts_by_its_name():
    assert encode_key(Singleton()) == encode_argument(Singleton())


def test_an_attribute_of_a_frozen_dataclass_counts_by_its_own_key():
    reports = [Report(), Report()]
    for report, city in zip(reports, ("Oslo", "Rome"), strict=True):
        vars(report).update(shop=Shop(city))

    assert 2 == len({*map(encode_argument, reports)})


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_pydantic_dataclass_may_have_a_model_config(cache, is_frozen):
    pydantic = pytest.importorskip("pydantic")

    @pydantic.dataclasses.dataclass(frozen=is_frozen)
    class Query:
        __qualname__ = f"Query{is_frozen}"
        model_config = pydantic.ConfigDict(extra="forbid")
        text: str

    check_separate(cache, lambda query: query.text, lambda: [Query("a"), Query("b")])


def test_a_function_may_use_up_what_its_key_reads(cache):
    cached = memoize(cache, lambda file: file.close(), key=io.BytesIO.getvalue)

    assert cached(io.BytesIO(b"tea")) is cached.peek(io.BytesIO(b"tea"))


def test_an_async_function_may_change_the_objects_that_its_key_reads(cache):
    async def chat(request, history):
        request.item += "!"
        history.append(request)
        await asyncio.sleep(0)

    cached = memoize(cache, chat, key=lambda *args: repr(args))
    for _ in range(2):
        asyncio.run(cached(Box("tea"), [Box("hello")]))

    assert 1 == cached.cache_info().misses


@pytest.mark.parametrize(("size", "reply"), [(40_000, "yes"), (10, Box("yes"))])
def test_an_async_function_may_add_to_the_list_that_its_key_reads(cache, size, reply):
    async def chat(history, documents):
        history.append(reply)
        await asyncio.sleep(0)

    cached = memoize(cache, chat, key=lambda history, _: len(history))
    for _ in range(2):
        asyncio.run(cached(["a" * size], ["b" * size]))

    assert 1 == cached.cache_info().misses


@pytest.mark.parametrize("key", [None, tuple])
@pytest.mark.parametrize("pauses", [0, 99, 150])
def test_a_list_that_another_task_changes_stores_nothing(cache, pauses, key):
    async def count(messages):
        for _ in range(pauses):
            await asyncio.sleep(0)
        asyncio.get_running_loop().call_soon(messages.append, "second")
        await asyncio.sleep(0)
        return len(messages)

    cached = memoize(cache, count, key=key)

    assert 2 == asyncio.run(cached(["first"])) == asyncio.run(cached(["first"]))
    assert 2 == cached.cache_info().misses


@pytest.mark.parametrize("decorate", [memoize, memoize_many])
def test_a_background_refresh_has_its_own_copy(until, decorate):
    moved_on, ages = threading.Event(), ["new", "old"]

    def read(keys, box):
        assert len(ages) == 2 or moved_on.wait(10)
        return dict.fromkeys(keys, (box.item[0].item, ages.pop()))

    with time_travel() as time, isolated() as node:
        cached = decorate(node.cache("c"), read, ttl=10, stale=60)
        cached([1], box := Box(deque([Box("first")])))
        time.advance(11)
        cached([1], box)
        box.item[0].item = "second"
        moved_on.set()
        until(lambda: not node.stats()["refreshes"]["flying"])

        assert {1: ("first", "new")} == cached([1], Box(deque([Box("first")])))


@each_long
def test_a_batch_has_results_for_each_further_argument(cache, long):
    loads = []

    def embed(texts, model="large"):
        loads.append(len(texts))
        return dict.fromkeys(texts, str(model))

    cached, keys = memoize_many(cache, embed), [long, "tea"]
    assert {"tea": "large"} == cached(["tea"])
    assert dict.fromkeys(keys, "large") == cached(keys)
    assert dict.fromkeys(keys, "small") == cached(keys, Model.SMALL)
    cached.invalidate(long, model="small")
    cached(keys), cached(keys, model=Model.SMALL)

    assert [1, 1, 2, 1] == loads


@pytest.mark.parametrize("identity", ["auto", "code"])
def test_a_batch_with_a_new_default_gets_new_results(cache, identity):
    for default in ("small", "large"):
        cached = cache.memoize_many(name="f", identity=identity)(
            lambda keys, model=default: {1: model}
        )
        assert {1: default} == cached([1], default)
    cached.invalidate(1)
    cached([1], default)
    assert 2 == cached.cache_info().misses


def test_a_batch_function_can_be_a_method(cache, monkeypatch):
    assert {"a": "Rome"} == cache.memoize_many(identity="code")(Shop("Rome").price)("a")
    monkeypatch.setattr(Shop, "price", memoize_many(cache, Shop.price))

    assert {"a": "Oslo"} == Shop().price(["a"]) == Shop().price.uncached(["a"])
    assert {"a": "Bern"} == Shop.price(Shop("Bern"), ["a"])
    assert [1, 0] == [Shop(city).price.invalidate("a") for city in ("Bern", "Riga")]


# --- Several hosts. They come last, since `time_travel` would disturb them ---


@each_long
@pytest.mark.parametrize("kind", ["function", "key", "method"])
def test_every_helper_takes_a_long_argument_and_lets_go_of_it(pair, name, long, kind):
    def define(node):
        if kind == "method":
            return memoize(node.cache(name), lambda self, x: "loaded").__get__(Shop())
        key = (lambda x: x) if kind == "key" else None
        return memoize(node.cache(name), lambda x: "loaded", key=key)

    here, there = map(define, pair)
    gc.collect()  # Garbage of earlier tests may refer to it.
    references = sys.getrefcount(long)
    found = [here(long), here(long), there(long), there(long)]
    kept = sys.getrefcount(long) - references

    assert (["loaded"] * 4, 0, 0) == (found, kept, there.cache_info().misses)
    here.set("set", long)
    assert "set" == there.peek(long) == there(long)
    assert "loaded" == there.refresh(long) == here(long)
    assert here.invalidate(long)
    assert MISSING is there.peek(long)


@pytest.fixture(scope="module")
def nodes(make_standing):
    return make_standing({"max_key_bytes": 64}, {"max_key_bytes": "64KiB"})


@pytest.mark.slow
def test_invalidations_cross_between_different_key_limits(nodes, name):
    both = [memoize(node.cache(name), lambda text: 1) for node in nodes]
    overhead = len(both[1].key_for("t" * 300)) - 300

    for size in (500, 4096, 4097, 20_000, 65_535, 65_536, 65_537, 70_000):
        text = "t" * (size - overhead)
        for loader, other in (both, both[::-1]):
            assert 1 == loader(text) == loader.peek(text)
            other.invalidate(text)
            assert MISSING is loader.peek(text)
