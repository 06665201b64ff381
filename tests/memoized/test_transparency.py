"""Generated functions answer the same with and without the cache.

Each seed makes a signature, decorators and a sequence of calls from two hosts. The
function returns what it received, so any difference in the arguments shows.
"""

from __future__ import annotations

import os
from collections import OrderedDict
from copy import deepcopy
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import wraps
from inspect import isawaitable
from pathlib import PurePosixPath
from random import Random
from typing import Any, NamedTuple

import pytest

import meshcache

CALLS_PER_SEED = 40


class Pair(NamedTuple):
    left: Any
    right: Any


@meshcache.register
@dataclass(frozen=True)
class Query:
    terms: Any


class Rejected(Exception):
    def __init__(self, *, reason):
        super().__init__(f"rejected: {reason}")


NOON = datetime(2025, 10, 26, 12, tzinfo=UTC)
LOOKALIKES = [
    [1, True, 1.0, Decimal("1.0"), Decimal("1.00")],
    [0, False, 0.0, -0.0, None],
    ["a", b"a", PurePosixPath("a"), "{"],
    [NOON, NOON.replace(fold=1), NOON.date()],
]
RESULTS = [lambda seen: seen, repr, list, lambda seen: OrderedDict(z=seen, a=NOON)]


def make_value(rng, scalars, depth=0):
    if depth == 2 or rng.random() < 0.5:
        return rng.choice(scalars)
    x, y = (make_value(rng, scalars, depth + 1) for _ in "xy")
    mapping = {"x": x, "y": y}
    return rng.choice([[x, y], (x, y), Pair(x, y), Query(x), mapping, mapping])


def reorder(rng, value):
    """Return an equal copy whose dicts have a random order."""
    match value:
        case dict():
            return {k: reorder(rng, value[k]) for k in rng.sample([*value], len(value))}
        case Query(terms):
            return Query(reorder(rng, terms))
        case Pair():
            return Pair(*reorder(rng, list(value)))
        case list() | tuple():
            return type(value)(reorder(rng, item) for item in value)
    return value


def mutate(values):
    for value in values:
        if isinstance(value, dict | list):
            value.clear()


def make_function(rng, body, prefix):
    words = ["a", rng.choice(["type", "type=1"])][: rng.randint(0, 2)]
    if words and rng.random() < 0.2:
        words.insert(1, "/")
    words += rng.choice([[], ["*rest"], ["*", "k=0"], ["*rest", "k=None"]])
    words += rng.choice([[], ["**extra"]])
    names = [word.strip("*/").partition("=")[0] for word in words]
    values = ", ".join(filter(None, names))
    scope = {"body": body, "__name__": __name__}
    exec(f"{prefix}def f({', '.join(words)}): return body({values})", scope)
    return scope["f"]


def decorate(rng, function, prefix):
    change = rng.choice(
        [
            lambda args, kwargs: (args, kwargs),
            lambda args, kwargs: (("connection", *args), kwargs),
            lambda args, kwargs: (args, {"type": "session"} | kwargs),
            lambda args, kwargs: (args, {k: v for k, v in kwargs.items() if k != "p"}),
        ]
    )

    def plain(*args, **kwargs):
        positional, named = change(args, kwargs)
        return len(args), list(kwargs), function(*positional, **named)

    async def awaited(*args, **kwargs):
        *form, result = plain(*args, **kwargs)
        return *form, await result

    return wraps(function)(awaited if prefix else plain)


def make_call(rng, values):
    args = tuple(rng.choices(values, k=rng.randint(0, 3)))
    names = rng.sample(["a", "type", "k", "p", "q"], rng.choice([0, 0, 1, 2, 3]))
    return args, {name: rng.choice(values) for name in names}


def observe(runner, function, call):
    """Return the outcome as text, which shows types and order; reuse the arguments."""
    args, kwargs = deepcopy(call)
    try:
        result = function(*args, **kwargs)
        return repr(runner.run(result) if isawaitable(result) else result)
    except Rejected as error:
        return repr(error)
    except TypeError as error:
        return type(error).__name__
    finally:
        mutate([*args, *kwargs.values()])


def compare(seed, nodes, name, runner):
    """Run one seed, and return the number of cache hits."""
    rng, database = Random(seed), {"revision": 0}
    shape, consumes = rng.choice(RESULTS), rng.random() < 0.2

    def body(*received):
        if len(repr(received)) % 11 == 0:
            raise Rejected(reason=received)
        seen = deepcopy(received) if consumes else received
        mutate(received if consumes else ())
        return database["revision"], shape(seen)

    prefix = rng.choice(["", "async "])
    function = make_function(rng, body, prefix)
    for _ in range(rng.choice([0, 0, 1, 2])):
        function = decorate(rng, function, prefix)
    options = {"name": f"f{seed}", "fill": rng.choice(["caller", "caller", "owner"])}
    copies = [node.cache(name).memoize(**options)(function) for node in nodes]
    scalars = rng.choice(LOOKALIKES)
    values = [make_value(rng, scalars) for _ in range(3)]
    calls = [make_call(rng, values) for _ in range(30)]
    valid = [c for c in calls if observe(runner, function, c) != "TypeError"]
    calls = [*valid[:5], calls[0]]
    for step in range(CALLS_PER_SEED):
        cached, call = rng.choice(copies), reorder(rng, rng.choice(calls))
        if step == CALLS_PER_SEED * 3 // 4:
            copies = [cached]  # The other host's near cache hears of it a moment later.
            database["revision"] += 1
            for args, kwargs in reorder(rng, valid[:5]):
                cached.invalidate(*args, **kwargs)
        target = cached.refresh if rng.random() < 0.05 else cached
        expected = observe(runner, function, call)
        assert expected == observe(runner, target, call), f"{seed=} {step=} {call=}"
    return copies[0].cache_info().hits


MANY_SEEDS = range(12, 3000 if os.environ.get("TESTS_LONG") else 150)


@pytest.mark.parametrize(
    "seeds",
    [
        range(12),
        pytest.param(MANY_SEEDS, marks=[pytest.mark.slow, pytest.mark.release]),
    ],
    ids=["few", "many"],
)
def test_results_are_the_same_with_and_without_the_cache(pair, name, runner, seeds):
    hits = sum(compare(seed, pair, name, runner) for seed in seeds)

    assert hits > len(seeds) * CALLS_PER_SEED // 10
