"""Seeded functions, with pairs of calls that differ slightly.

As a script, it makes the calls of some seeds, and prints how many were misses.
"""

from __future__ import annotations

import sys
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, make_dataclass
from enum import Enum
from hashlib import sha256
from random import Random

import meshcache

SIZES = [0, 3, 250, 4000, 4090, 5000, 65_530, 70_000, 1_000_000]
SIGNATURES = {
    "a, b": "a, b",
    "a, /, b=None": "a, b=b",
    "*, a, b=7": "b=b, a=a",
    "*args": "a, b",
    "a, **more": "a, z=b, y=1",
}
"""Parameters, and a way to pass `a` and `b` to them."""


@dataclass
class Box:
    item: object


@dataclass(frozen=True)
class Sealed:
    item: object


WRAPPERS = [
    *(Box, Sealed),
    lambda item: [item, 1],
    lambda item: (item, 1),
    lambda item: deque([item, 1]),
    lambda item: deque([item, 1], 5),
    lambda item: {"a": item, "b": {"x", "y", "z"}},
    lambda item: {"b": {"x", "y", "z"}, "a": item},
    lambda item: OrderedDict(a=item, b=1),
    lambda item: OrderedDict(b=1, a=item),
    lambda item: defaultdict(list, a=item),
    lambda item: defaultdict(int, a=item),
    lambda item: ChainMap({"a": item}, {"a": 1}),
]


def observe(value):
    """Return all that a function can see of an argument."""
    if isinstance(value, type):
        return [*(getattr(value, "__members__", None) or value.__annotations__)]
    if isinstance(value, set):
        return sorted(map(repr, value))
    if isinstance(value, Box | Sealed | ChainMap):
        parts = vars(value).values()
    elif isinstance(value, dict):
        parts = [*value.items(), repr(getattr(value, "default_factory", None))]
    elif isinstance(value, list | tuple | deque):
        parts = [*value, getattr(value, "maxlen", None)]
    else:
        return value
    return type(value), [*map(observe, parts)]


def summarize(arguments):
    return sha256(ascii(observe(arguments)).encode()).hexdigest()


def make_leaves(random, max_size):
    size = min(random.choice(SIZES), max_size)
    at = random.randint(0, size)
    texts = [f"{'t' * at}{letter}{'t' * (size - at)}" for letter in "ab"]
    before, after = [0.5] * (at // 10), [7] * ((size - at) // 10)
    return random.choice(
        [
            lambda: texts,
            lambda: [text.encode() for text in texts],
            lambda: [bytearray(text, "ascii") for text in texts],
            lambda: [texts[0], texts[0].encode()],
            lambda: [[texts[0], ""], ["", texts[0]]],
            lambda: [[*before, n, *after] for n in random.sample([1, 1.0, True], 2)],
            lambda: [Counter("ab"), Counter("ba")],
            lambda: [{Sealed(text), Sealed("c"), "d", "e"} for text in texts],
            lambda: [Enum("Label", [name]) for name in "ab"],
            lambda: [make_dataclass("Row", [(name, int)]) for name in "ab"],
        ]
    )()


def make_pair(random, max_size):
    pair = make_leaves(random, max_size)
    if random.random() < 0.3:
        at = random.randrange(len(WRAPPERS))
        pair = [WRAPPERS[at - 1](pair[0]), WRAPPERS[at](pair[0])]
    for wrap in random.choices(WRAPPERS, k=random.randrange(4)):
        pair = [*map(wrap, pair)]
    return pair


def check_seed(cache, seed, max_size=SIZES[-1]):
    """Compare two calls with those of the plain function; return the misses."""
    random, scope = Random(seed), {"summarize": summarize, "__name__": "generated"}
    parameters, passing = random.choice([*SIGNATURES.items()])
    exec(f"def plain({parameters}): return summarize(dict(locals()))", scope)
    call, plain = eval(f"lambda f, a, b: f({passing})"), scope["plain"]
    cached = cache.memoize(name=f"seed {seed}", identity="code")(plain)
    other, order = make_pair(random, 250)[0], random.choice([1, -1])
    calls = [(each, other)[::order] for each in make_pair(random, max_size)]
    expected = [call(plain, *arguments) for arguments in calls]

    assert expected[0] != expected[1], seed
    assert expected * 2 == [call(cached, *arguments) for arguments in calls * 2], seed
    return cached.cache_info().misses


if __name__ == "__main__":
    meshcache.start(runtime_dir=sys.argv[1], linger=600)
    shared = meshcache.Cache("generated", ttl=None)
    print(sum(check_seed(shared, seed) for seed in range(int(sys.argv[2]))))
