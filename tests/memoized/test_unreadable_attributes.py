"""An argument with an attribute that no key can hold runs without the cache."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import wraps
from io import StringIO

import pytest

from meshcache import MISSING
from tests.memoized import test_contents
from tests.memoized.test_contents import Box, memoize, memoize_many

cache = test_contents.cache


@dataclass(frozen=True)
class Shop:
    city: str = "Oslo"
    branches: tuple[Shop, ...] = ()


@dataclass(frozen=True)
class Closed(Exception):
    code: int = 1


class Unsaved:
    def __cache_key__(self):
        raise LookupError


def attach(value, **attributes):
    vars(value).update(attributes)
    return value


def connect(answer, city="Oslo"):
    return attach(Shop(city), client=StringIO(answer))


def ask(shop):
    return shop.client.getvalue() if hasattr(shop, "client") else "no client"


async def ask_later(shop):
    return ask(shop)


def pass_on(function):
    return wraps(function)(lambda shop: function(shop=shop))


def call_async(cache):
    cached = memoize(cache, ask_later)
    return lambda shop: asyncio.run(cached(shop))


def call_in_record(cache):
    cached = memoize(cache, lambda box: ask(box.item[0]))
    return lambda shop: cached(Box([shop]))


def call_as_batch_key(cache):
    cached = memoize_many(cache, lambda shops: {shop: ask(shop) for shop in shops})
    return lambda shop: cached([shop, shop])[shop]


def call_beside_batch(cache):
    default = connect("default")
    cached = memoize_many(cache, lambda ids, shop=default: {1: ask(shop)})
    return lambda shop: cached([1], shop)[1]


CALLS = {
    "plain": lambda cache: memoize(cache, ask),
    "decorated": lambda cache: memoize(cache, pass_on(ask)),
    "key=": lambda cache: memoize(cache, ask, key=lambda shop: [shop]),
    "audited": lambda cache: memoize(cache, ask, audit=1),
    "on the owner": lambda cache: memoize(cache, ask, fill="owner"),
    "refresh": lambda cache: memoize(cache, ask).refresh,
    "async": call_async,
    "in a record": call_in_record,
    "key of a batch": call_as_batch_key,
    "beside a batch": call_beside_batch,
}


@pytest.mark.parametrize("kind", CALLS)
def test_each_call_runs_and_one_warning_gives_the_remedy(cache, caplog, kind):
    call = CALLS[kind](cache)

    assert ["no client", "a", "b"] == [*map(call, (Shop(), connect("a"), connect("b")))]
    assert "no client" == call(Shop())
    (warning,) = caplog.messages
    assert "runs the loader: the attribute 'client' of a" in warning
    assert "cached_property" in warning


def make_tree():
    root = Shop(branches=tuple(Shop(f"{number}") for number in range(50)))
    for branch in root.branches:
        attach(branch, parent=root)
    return root


@pytest.mark.parametrize(
    "make", [make_tree, Closed, lambda: attach(Shop(), row=Unsaved())]
)
def test_cycles_hidden_state_and_failing_keys_do_not_raise(cache, make):
    cached, value = memoize(cache, lambda value: 1), make()

    assert [1, 1, MISSING] == [cached(value), cached(value), cached.peek(value)]
    assert 2 == cached.cache_info().misses


@pytest.mark.parametrize("write", ["invalidate", "refresh", "set"])
def test_a_write_removes_the_result_that_the_fields_name(cache, write):
    cached = memoize(cache, ask)
    cached(Shop())
    cached(Shop("Bern"))

    getattr(cached, write)(*["value"] * (write == "set"), connect("a"))

    assert MISSING is cached.peek(Shop()) is cached.peek(connect("a"))
    assert "no client" == cached.peek(Shop("Bern"))


def test_a_batch_is_invalidated_by_the_fields(cache):
    cached = memoize_many(cache, lambda shops: dict.fromkeys(shops, len(shops)))
    cached([Shop(), Shop("Bern")])

    cached.invalidate(connect("a"))

    assert [1, 2] == [*cached([Shop(), Shop("Bern")]).values()]


def test_an_outer_result_inherits_the_tags_of_such_a_call(cache):
    inner = memoize(cache, ask, tags=["shops"])
    outer = cache.memoize(name="outer", identity="code")(lambda: inner(connect("a")))
    outer()
    assert "a" == outer.peek()

    cache.invalidate_tags("shops")

    assert MISSING is outer.peek()


def test_it_counts_by_its_fields_if_a_decorator_shifts_it_past_ignore(cache):
    def name(session, shop=None):
        return shop.city

    supplied = wraps(name)(lambda *args: name("session", *args))
    cached = memoize(cache, supplied, ignore=["session"])
    cities = ["Oslo", "Bern", "Oslo"]

    assert cities == [cached(connect("a", city)) for city in cities]
    assert 2 == cached.cache_info().misses
