"""Argument order, decorators, snapshots and the arguments of `lru_cache`."""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass
from functools import lru_cache, wraps
from inspect import signature
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NewType, Protocol, TypeVar

import pytest

import meshcache
from meshcache.hashing import strip_variant
from meshcache.testing import isolated, time_travel


@pytest.fixture
def cache():
    with isolated():
        yield meshcache.Cache("c", ttl=10, jitter=0)


def pass_on(function, *first):
    @wraps(function)
    def inner(*args, **kwargs):
        return function(*first, *args, **kwargs)

    return inner


def read_row(connection, number, column="name"):
    return connection.name, number, column


def join_keys(sort=(), **more):
    return "".join([*sort, *more])


def test_each_order_is_cached_and_one_invalidation_removes_all(cache):
    cached = cache.memoize(join_keys)
    ab, ba = {"a": 1, "b": 1}, {"b": 1, "a": 1}
    for _ in range(2):
        assert ["ab", "ba"] == [cached(ab), cached(ba)] == [cached(**ab), cached(**ba)]
    assert (4, 4) == cached.cache_info()[:2]

    cached.invalidate(ab)
    cached.invalidate(**ab)
    assert meshcache.MISSING is cached.peek(ba) is cached.peek(**ba)


def test_spellings_keep_the_key_that_earlier_releases_invalidate(cache):
    for function in (join_keys, pass_on(join_keys)):
        key = cache.memoize(name="f")(function).key_for(sort={"b": 1, "a": 1})
        assert b"c|f|1\0(\r{\x02sa\x02i1\x02sb\x02i1\x01(" == strip_variant(key)


def test_a_function_may_call_itself_with_another_order(cache):
    @cache.memoize(name="f")
    def normalize(sort):
        ordered = dict(sorted(sort.items()))
        return list(sort) if list(sort) == list(ordered) else normalize(ordered)

    assert ["a", "b"] == normalize({"b": 1, "a": 1})


def test_a_decorated_function_has_near_hits_unless_bypassed(cache):
    connection = SimpleNamespace(name="old")
    cached = cache.memoize(pass_on(read_row, connection))
    cached(1)
    connection.name = "new"

    assert ["old", "new"] == [cached(1)[0], cached(True)[0]]
    with meshcache.bypass():
        assert "new" == cached(1)[0]


def test_two_wrappers_of_one_function_do_not_share(cache):
    one, two = (cache.memoize(pass_on(read_row, SimpleNamespace(name=n))) for n in "12")

    assert ["1", "2"] == [one(7)[0], two(7)[0]]


def test_an_injected_argument_does_not_shift_what_is_ignored_or_invalidated(cache):
    function = pass_on(read_row, SimpleNamespace(name="db"))
    cached = cache.memoize(ignore="connection")(function)

    assert [7, 8] == [cached(7, "id")[1], cached(8, "id")[1]]
    assert cached(7) == cached.peek(7) == ("db", 7, "name")
    cached.invalidate(number=7)
    assert meshcache.MISSING is cached.peek(7)


@dataclass
class Visitor:
    name: str


@dataclass
class Customer(Visitor):
    pass


@pytest.mark.parametrize("cls", [Visitor, Customer])
def test_an_annotated_object_stays_ignored_beneath_a_decorator(cache, cls):
    def search(visitor: Visitor | None, text: str, limit: int = 10):
        return text

    cached = cache.memoize(name="f", ignore="visitor")(pass_on(search))

    assert ["tea", "tea"] == [cached(cls(name), "tea") for name in "ab"]
    assert 1 == cached.cache_info().misses


def search_page(visitor: Visitor, text: str, sort=None):
    return text


def search_pages(visitor: Visitor, text: str, limit=10, offset=0):
    return text


def search_where(
    visitor: Visitor, text: str, filters: dict[str, Any] | None = None, n=0
):
    return text


@pytest.mark.parametrize("search", [search_page, search_pages, search_where])
def test_an_object_stays_ignored_if_it_cannot_reach_a_parameter_for_it(
    cache, caplog, search
):
    cached = cache.memoize(ignore="visitor")(pass_on(search))

    assert ["tea", "tea"] == [cached(Visitor(name), "tea") for name in "ab"]
    assert (1, "") == (cached.cache_info().misses, caplog.text)


def test_an_object_counts_if_two_injected_arguments_may_have_shifted_it(cache):
    def greet(host: Visitor, greeting: str = "", *guests):
        return guests[0].name

    function = pass_on(greet, Visitor("host"), "hello")
    cached = cache.memoize(name="f", ignore="host")(function)

    assert ["a", "b"] == [cached(Visitor(name)) for name in "ab"]


def test_a_warning_says_how_to_ignore_an_object_that_counts(cache, caplog):
    def find(visitor, text, sort=None):
        return "found"

    cached = cache.memoize(name="f", ignore="visitor")(pass_on(find))
    injected = cache.memoize(name="g", ignore="visitor")(pass_on(find, None))
    injected(Customer("a"))
    for name in "ab":
        cached(visitor=Visitor(name), text="tea")
    assert (1, "") == (cached.cache_info().misses, caplog.text)

    for name in "ab":
        cached(Visitor(name), "tea")

    assert 1 == caplog.text.count(
        "find: the positional argument in the place of visitor"
    )


class Named(Protocol):
    name: str


T = TypeVar("T")
Guest = Annotated[Visitor, "from the session"]
Number = NewType("Number", int)


@pytest.mark.parametrize("text", [str, "Number | None", Literal["tea"], list[Visitor]])
@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        ("Guest", lambda visitor: visitor),
        ("Visitor | Undefined", lambda visitor: visitor),
        ("dict[str, Any]", lambda visitor: {"user": visitor}),
        ("tuple[str, ...]", lambda visitor: (visitor.name,) * 50_000),
    ],
)
def test_an_alias_or_a_container_that_is_no_key_stays_ignored(
    cache, caplog, hint, wrap, text
):
    def search(visitor, text, limit=10):
        return text

    search.__annotations__.update(visitor=hint, text=text)
    cached = cache.memoize(name="f", ignore="visitor")(pass_on(search))

    assert ["tea", "tea"] == [cached(wrap(Visitor(name)), "tea") for name in "ab"]
    assert (1, "") == (cached.cache_info().misses, caplog.text)


@pytest.mark.parametrize("hint", [Named, T, "Undefined"])
def test_an_annotation_that_does_not_tell_gets_a_warning(cache, caplog, hint):
    def search(visitor, text: str, limit: int = 10):
        return text

    search.__annotations__["visitor"] = hint
    search.__qualname__ = f"search_for_{hint}"  # A warning appears only once.
    cache.memoize(name="f", ignore="visitor")(pass_on(search))(Visitor("a"), "tea")

    assert "if it is meant for visitor, pass it by keyword" in caplog.text


@pytest.mark.parametrize(
    ("default", "hints"), [(1, {}), (1.0, {}), (False, {}), (1.0, {"weights": float})]
)
def test_an_array_counts_if_it_may_have_replaced_a_scalar(cache, default, hints):
    numpy = pytest.importorskip("numpy")

    def scale(base, weights=default):
        return float((base * weights).sum())

    scale.__annotations__.update(hints, base=numpy.ndarray)
    cached = cache.memoize(name="f", ignore="base")(pass_on(scale, numpy.ones(2)))

    assert [0.0, 2.0] == [cached(numpy.zeros(2)), cached(numpy.ones(2))]


@pytest.mark.parametrize(
    "guest",
    ["Customer | None", "Guest", "Undefined", Visitor, Named, T, "Any", object, None],
)
def test_an_object_counts_if_an_injected_argument_may_have_shifted_it(cache, guest):
    def greet(host: Customer, guest=None):
        return guest.name

    if guest:
        greet.__annotations__["guest"] = guest
    cached = cache.memoize(name="f", ignore="host")(pass_on(greet, Visitor("host")))

    assert ["a", "b"] == [cached(Customer(name)) for name in "ab"]


@dataclass(frozen=True)
class Search:
    filters: dict


class Cursor:
    def __init__(self, filters):
        self.filters = filters

    def __cache_key__(self):
        return self.filters["page"]


@pytest.mark.parametrize(("kind", "expected"), [(Search, "0 new"), (Cursor, "0 old")])
def test_a_background_refresh_never_stores_a_later_argument(kind, expected, until):
    """A container is copied. Another object cannot be, so its refresh is discarded."""
    moved_on, ages = threading.Event(), ["old", "new"]

    def fetch(query, ages):
        if len(ages) == 1:
            moved_on.wait(10)
        return f"{query.filters['page']} {ages.pop(0)}"

    with time_travel() as time, isolated() as node:
        cached = meshcache.memoize(name="f", ttl=10, stale=60, ignore="ages")(fetch)
        query = kind({"page": 0})
        cached(query, ages)
        time.advance(11)
        assert "0 old" == cached(query, ages)
        query.filters["page"] = 1
        moved_on.set()
        until(lambda: not node.stats()["refreshes"]["flying"])

        assert expected == cached(kind({"page": 0}), ["unused"])


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        ((128,), {}),
        ((None, True), {}),
        ((), {"maxsize": None, "typed": False}),
        ((0,), {}),
        ((), {"maxsize": -1}),
    ],
)
def test_the_arguments_of_lru_cache_are_accepted(args, kwargs):
    ours, theirs = (
        d(*args, **kwargs)(join_keys) for d in (meshcache.memoize, lru_cache)
    )

    with isolated():
        assert [theirs("a"), theirs("a")] == [ours("a"), ours("a")]
    assert theirs.cache_info()[:2] == ours.cache_info()[:2]


def test_maxsize_must_be_an_integer(cache):
    with pytest.raises(meshcache.ConfigError, match="maxsize"):
        cache.memoize(maxsize="128")


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs deferred annotations")
def test_annotations_may_contain_undefined_names(cache):
    scope = {"__name__": __name__}
    source = "def f(self: Later) -> Later: return dict.fromkeys(self)"
    exec(compile(source, "shop.py", "exec", dont_inherit=True), scope)
    method = cache.memoize(scope["f"]).__get__((1,))

    assert {1: None} == method() == cache.memoize_many(scope["f"])([1])
    assert not signature(method).parameters
