"""The calls that the workers make, and what they record of each result.

The clock stands for the database: a loader returns the time at which it ran, and each
later write of its key stands for an update. So the test has no lock of its own that a
fault could leave held.
"""

from __future__ import annotations

import asyncio
import random
import time
from functools import partial
from time import monotonic

from meshcache.codec.keys import full_key
from meshcache.hashing import key_hash
from tests.fleet.history import TAGS, Call, Hold, Value

UNTOUCHED_KEYS = 600
EXACT_KEYS = 12
LOCK_TTL = 4.0
LOAD_SECONDS = 0, 0, 0.002, 0.02, 0.15
HOLD_SECONDS = 0, 0.003, 0.03, 0.25

WEIGHTS = {
    "get": 25,
    "get_many": 4,
    "get_or_load": 12,
    "get_or_load_many": 2,
    "memoized": 8,
    "set": 10,
    "set_many": 2,
    "delete": 6,
    "delete_many": 1,
    "invalidate": 3,
    "invalidate_tags": 1,
    "clear": 0.15,
    "incr": 8,
    "add": 4,
    "set_if_version": 4,
    "lock": 4,
}


def choose_burst(rng, *, is_task):
    """Yield the kind, cache and keys of a few calls, most of them for one key."""
    cache = rng.choice(("plain", "plain", "tagged"))
    key = rng.randrange(rng.choice((4, 4, 40, 400)))
    for kind in rng.choices([*WEIGHTS], [*WEIGHTS.values()], k=4):
        if kind in {"memoized", "invalidate"}:
            # Threads and tasks call different functions, so their keys differ too.
            yield kind, "memoized", [key - key % 2 + is_task]
        elif kind == "invalidate_tags":
            yield kind, "tagged", [key]
        elif kind == "clear":
            yield kind, rng.choice(("tagged", "memoized")), [key]
        elif kind == "add":
            yield kind, "exact", [int(monotonic() * 2) - rng.randrange(8)]
        elif kind in {"incr", "set_if_version", "lock"}:
            yield kind, "exact", [rng.randrange(EXACT_KEYS)]
        else:
            count = 6 if kind.endswith("many") else 1
            yield kind, cache, [key + TAGS * index for index in range(count)]


def make_value(cache, key, set_by=None, loaded_at=None):
    padding = f"{key}/{set_by}/{loaded_at};" * (300 if key % 7 == 3 else 1)
    return cache, key, set_by, loaded_at, padding


def identify_values(cache, found):
    """Return the origin of each value; none for a torn value or another key's."""
    values = []
    for key, value in found.items():
        origin = value[2:4] if isinstance(value, tuple) else ()
        if value == make_value(cache, key, *origin):
            values.append(Value(key, *origin))
        elif value is not None:
            values.append(Value(key))
    return values


def load(cache, key):
    value = make_value(cache, key, loaded_at=monotonic())
    time.sleep(random.choice(LOAD_SECONDS))
    return value


async def aload(cache, key):
    value = make_value(cache, key, loaded_at=monotonic())
    return await asyncio.sleep(random.choice(LOAD_SECONDS), value)


def load_many(cache, keys):
    return {key: make_value(cache, key, loaded_at=monotonic()) for key in keys}


async def aload_many(cache, keys):
    return await asyncio.sleep(random.choice(LOAD_SECONDS), load_many(cache, keys))


def list_tags(call: Call):
    return [f"t{call.keys[0] % TAGS}"] if call.cache == "tagged" else []


class Client:
    """Has a coroutine for each kind of call. Those of a thread never suspend."""

    def __init__(self, node, journal, *, is_task):
        names = "plain", "tagged", "memoized", "exact"
        self.caches = {name: node.cache(name, ttl=None) for name in names}
        self.is_task = is_task
        self._journal = journal
        self._load = aload if is_task else load
        self._load_many = aload_many if is_task else load_many
        self._memoized = self.caches["memoized"].memoize(self._load)

    def hash_keys(self, cache, keys):
        if cache != "memoized":
            return [full_key(f"{cache}\0".encode(), key)[1] for key in keys]
        handles = self._memoized.invalidate.__self__
        runtime = handles._region.attached()
        return [key_hash(*handles._encode_call(runtime, (cache, k))) for k in keys]

    async def sleep(self, seconds):
        await asyncio.sleep(seconds) if self.is_task else time.sleep(seconds)  # noqa: ASYNC251

    async def _invoke(self, target, method, *args, **options):
        if self.is_task:
            return await getattr(target, f"a{method}")(*args, **options)
        return getattr(target, method)(*args, **options)

    def _forward(self, call, *args, **options):
        return self._invoke(self.caches[call.cache], call.kind, *args, **options)

    async def get(self, call):
        (key,) = call.keys
        return identify_values(call.cache, {key: await self._forward(call, key)})

    async def get_many(self, call):
        return identify_values(call.cache, await self._forward(call, call.keys))

    async def get_or_load(self, call):
        (key,) = call.keys
        loader = partial(self._load, call.cache, key)
        value = await self._forward(call, key, loader, tags=list_tags(call))
        return identify_values(call.cache, {key: value})

    async def get_or_load_many(self, call):
        loader = partial(self._load_many, call.cache)
        found = await self._forward(call, call.keys, loader, tags=list_tags(call))
        return identify_values(call.cache, found)

    async def memoized(self, call):
        (key,) = call.keys
        value = self._memoized(call.cache, key)
        return identify_values(
            call.cache, {key: await value if self.is_task else value}
        )

    async def set(self, call):
        (key,) = call.keys
        value = make_value(call.cache, key, call.id)
        await self._forward(call, key, value, tags=list_tags(call))

    async def set_many(self, call):
        """Return the keys that failed."""
        values = {key: make_value(call.cache, key, call.id) for key in call.keys}
        return await self._forward(call, values, tags=list_tags(call))

    async def delete(self, call):
        await self._forward(call, *call.keys)

    async def delete_many(self, call):
        await self._forward(call, call.keys)

    async def invalidate(self, call):
        await self._invoke(self._memoized, "invalidate", call.cache, *call.keys)

    async def invalidate_tags(self, call):
        await self._forward(call, *list_tags(call))

    async def clear(self, call):
        await self._forward(call)

    async def incr(self, call):
        return await self._forward(call, ("count", *call.keys))

    async def add(self, call):
        return await self._forward(call, ("once", *call.keys), call.id, 600)

    async def set_if_version(self, call):
        """Return the version that was replaced, if one was."""
        cache, key = self.caches[call.cache], ("version", *call.keys)
        entry = await self._invoke(cache, "get_entry", key)
        version = entry.version if entry else 0
        is_set = await self._invoke(cache, "set", key, call.id, if_version=version)
        return version if is_set else None

    async def lock(self, call):
        lock = self.caches[call.cache].lock(*call.keys, ttl=LOCK_TTL)
        if await self._invoke(lock, "acquire", blocking=False):
            start = monotonic()
            await self.sleep(random.choice(HOLD_SECONDS))
            self._journal.write("held", call.id, *Hold(start, monotonic(), lock.token))
            await self._invoke(lock, "release")
