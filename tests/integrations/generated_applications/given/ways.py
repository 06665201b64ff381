"""The ways to get data that both ORMs share, and the plan of an application."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import NamedTuple

import meshcache

NUMBERS = 1, 2, 3
TTL = 3600


class Way(NamedTuple):
    """The view calls *prepare*, and the function calls *read* with the result."""

    inputs: str  # The tables and keys whose writes may invalidate it, by the manual.
    prepare: Callable
    read: Callable


class Function(NamedTuple):
    name: str
    ways: tuple[str, ...]
    form: str
    has_rows: bool


def list_key_ways(cache, fetch_rate):
    """Return those that read a cache. `rate` keys have the values of *fetch_rate*."""

    def fill(number):
        if (found := cache.get(f"rate:{number}")) is None:
            cache.set(f"rate:{number}", found := fetch_rate(number), TTL)
        return found

    def load(number):
        return cache.get_or_load(f"rate:{number}", lambda: fetch_rate(number), ttl=TTL)

    def load_many(number):
        def fetch(keys):
            return {key: fetch_rate(int(key[-1])) for key in keys}

        return cache.get_or_load_many([f"rate:{number}"], fetch, ttl=TTL)

    helper = meshcache.memoize(
        lambda number: fetch_rate(number),  # noqa: PLW0108 - a method needs a key
        name="helper",
        identity="code",
        ttl=TTL,
    )
    readers = {
        "get": ("flag", lambda number: cache.get(f"flag:{number}")),
        "get_many": ("flag", lambda number: cache.get_many(["x", f"flag:{number}"])),
        "contains": ("flag", lambda number: f"flag:{number}" in cache),
        "fill": ("rate", fill),
        "load": ("rate", load),
        "load_many": ("rate", load_many),
        "helper": ("rate", helper),
    }
    ways = {name: Way(key, lambda n: n, read) for name, (key, read) in readers.items()}
    return ways, helper


def draw_functions(seed, ways, forms):
    """Return functions that have each way alone, and some that have several."""
    random = Random(seed)
    groups = [(way,) for way in ways]
    groups += [tuple(random.sample(ways, random.randint(2, 3))) for _ in range(6)]
    return [
        Function(f"f{at}", group, random.choice(forms), random.random() < 0.5)
        for at, group in enumerate(groups)
    ]
