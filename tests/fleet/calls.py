"""The calls that the workers make, and what they record of each result.

The clock stands for the database: a loader returns the time at which it ran, and each
later write of its key stands for an update. So the test has no lock of its own that a
fault could leave held.
"""

from __future__ import annotations

import asyncio
import random
import time
from functools import cache as remember
from functools import partial
from time import monotonic

from meshcache import tag
from meshcache.codec.keys import full_key
from meshcache.gateways.keyspace import Keyspace
from meshcache.hashing import key_hash
from tests.fleet.history import TAGS, Call, Hold, Value
from tests.writes import (
    CACHES,
    WRITES,
    Api,
    Target,
    encode_stamp,
    get_plain_writes,
    list_writes,
)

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
    "nested": 6,
    "untouched": 8,
    "set": 8,
    "any write": 16,
    "invalidate": 3,
    "count": 8,
    "add_once": 4,
    "swap": 4,
    "hold": 4,
    "save": 3,
    "find_saved": 3,
}
EXTENT_WEIGHTS = {"key": 1, "keys": 0.5, "tag": 0.7, "pattern": 0.1, "cache": 0.1}
SHAPED_SHARE = 0.35
"""The share of the bursts that use counters, locks or a gateway."""
BUSY_SHARE = 0.1
"""The share of the bursts that read and write a busy table. Its results are mostly
invalidated as they load, by a tag that only the loader names, as with `depends_on`."""
BUSY_READS = "get_or_load", "get_or_load_many", "nested"


def choose_write(rng, shape):
    kinds = list_writes(shape)
    return rng.choices(kinds, [EXTENT_WEIGHTS[WRITES[k].extent] for k in kinds])[0]


def list_keys(kind, key):
    has_many = (
        WRITES[kind].extent == "keys" if kind in WRITES else kind.endswith("many")
    )
    return [key + TAGS * index for index in range(6 if has_many else 1)]


def choose_shaped_burst(rng):
    shape, key = rng.choice([*CACHES]), rng.randrange(rng.choice((1, 4)))
    first = rng.choice(("read", get_plain_writes(shape)[0]))
    for kind in first, "read", choose_write(rng, shape), "read":
        yield kind, shape, list_keys(kind, key)


def choose_busy_burst(rng):
    read = rng.choice(BUSY_READS)
    for kind in *[read] * rng.randrange(2), "invalidate_tags", read:
        yield kind, "busy", list_keys(kind, 0)


def choose_burst(rng, *, is_task):
    """Yield the kind, cache and keys of a few calls, most of them for one key."""
    if rng.random() < BUSY_SHARE:
        yield from choose_busy_burst(rng)
        return
    if rng.random() < SHAPED_SHARE:
        yield from choose_shaped_burst(rng)
        return
    cache = rng.choice(("plain", "plain", "tagged"))
    key = rng.randrange(rng.choice((4, 4, 40, 400)))
    for choice in rng.choices([*WEIGHTS], [*WEIGHTS.values()], k=4):
        kind = choose_write(rng, "object") if choice == "any write" else choice
        if kind in {"memoized", "invalidate"}:
            # Threads and tasks call different functions, so their keys differ too.
            yield kind, "memoized", [key - key % 2 + is_task]
        elif kind in {"invalidate_tags", "nested"}:
            yield kind, "tagged", [key]
        elif kind == "clear":
            yield kind, rng.choice(("tagged", "memoized")), [key]
        elif kind == "untouched":
            yield (
                kind,
                "untouched",
                rng.sample(range(UNTOUCHED_KEYS), rng.choice((1, 3))),
            )
        elif kind == "add_once":
            yield kind, "exact", [int(monotonic() * 2) - rng.randrange(8)]
        elif kind in {"count", "swap", "hold", "save", "find_saved"}:
            yield kind, "exact", [rng.randrange(EXACT_KEYS)]
        else:
            yield kind, cache, list_keys(kind, key)


def name_key(cache, key):
    return f"{cache}{key % TAGS}:{key}"


def number_keys(found):
    return {int(name.partition(":")[2]): value for name, value in found.items()}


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


def query(cache, key):
    if cache == "busy":
        tag(f"busy{key % TAGS}")
    return make_value(cache, key, loaded_at=monotonic())


def choose_delay(cache):
    return max(LOAD_SECONDS) if cache == "busy" else random.choice(LOAD_SECONDS)


def load(cache, key):
    value = query(cache, key)
    time.sleep(choose_delay(cache))
    return value


async def aload(cache, key):
    return await asyncio.sleep(choose_delay(cache), query(cache, key))


def query_many(cache, names):
    return {
        n: query(cache, key) for key, n in number_keys({n: n for n in names}).items()
    }


def load_many(cache, names):
    values = query_many(cache, names)
    time.sleep(choose_delay(cache) if cache == "busy" else 0)
    return values


async def aload_many(cache, names):
    return await asyncio.sleep(choose_delay(cache), query_many(cache, names))


def make_target(call: Call) -> Target:
    cache, group = call.cache, f"{call.cache}{call.keys[0] % TAGS}"
    names = [name_key(cache, key) for key in call.keys]
    if cache in CACHES:
        values = [encode_stamp(int(call.id))] * len(names)
        return Target(cache, CACHES[cache], names, values, group)
    values = [make_value(cache, key, call.id) for key in call.keys]
    return Target("object", cache, names, values, group, [group] * (cache == "tagged"))


class Client:
    """Has a coroutine for each kind of call. Those of a thread never suspend."""

    def __init__(self, node, journal, *, is_task):
        self._get_cache = remember(partial(node.cache, ttl=None))
        get_keyspace = remember(partial(Keyspace, node=node))
        self._api = Api(node, self._get_cache, get_keyspace, is_task=is_task)
        self._invoke = self._api.invoke
        self._untouched = node.cache("untouched", ttl=None, near_ttl=0)
        self.is_task = is_task
        self._journal = journal
        self._load = aload if is_task else load
        self._load_many = aload_many if is_task else load_many
        self._memoized = self._get_cache("memoized").memoize(self._load)

    def perform(self, call):
        if call.kind in WRITES:
            return self._write(call)
        return getattr(self, call.kind)(call)

    async def _write(self, call):
        """Return `REFUSED`, or the keys that failed."""
        result = await WRITES[call.kind].run(self._api, make_target(call))
        return [*number_keys(dict.fromkeys(result))] if type(result) is list else result

    async def save(self, call):
        """Set a key that no call ever removes."""
        await self._forward(call, "set", f"saved:{call.keys[0]}", True)

    async def find_saved(self, call):
        return await self._forward(call, "get", f"saved:{call.keys[0]}", False)

    def hash_keys(self, cache, keys):
        if cache != "memoized":
            prefix, names = CACHES.get(cache, cache), [name_key(cache, k) for k in keys]
            if cache == "lock":
                prefix, names = "meshcache.locks", [(prefix, name) for name in names]
            return [full_key(f"{prefix}\0".encode(), name)[1] for name in names]
        handles = self._memoized.invalidate.__self__
        runtime = handles._region.attached()
        calls = (handles._encode_call(runtime, (cache, k)) for k in keys)
        return [key_hash(key) for ((key, _),) in calls]

    async def sleep(self, seconds):
        await asyncio.sleep(seconds) if self.is_task else time.sleep(seconds)  # noqa: ASYNC251

    def _forward(self, call, method, *args, **options):
        return self._invoke(self._get_cache(call.cache), method, *args, **options)

    async def get(self, call):
        value = await self._forward(call, "get", make_target(call).name)
        return identify_values(call.cache, {call.keys[0]: value})

    async def get_many(self, call):
        found = await self._forward(call, "get_many", make_target(call).names)
        return identify_values(call.cache, number_keys(found))

    async def read(self, call):
        found = await self._api.read(make_target(call))
        return (
            [Value(*call.keys, str(found.stamp), None, found.is_edited)]
            if found
            else []
        )

    async def untouched(self, call):
        """Return the keys that were missed."""
        if len(call.keys) > 1:
            found = await self._invoke(self._untouched, "get_many", call.keys)
        else:
            found = {
                call.keys[0]: await self._invoke(self._untouched, "get", *call.keys)
            }
        return [k for k in call.keys if found.get(k) != make_value("untouched", k)]

    def _make_load(self, call):
        cache, target = self._get_cache(call.cache), make_target(call)
        method = cache.aget_or_load if self.is_task else cache.get_or_load
        loader = partial(self._load, call.cache, *call.keys)
        return partial(method, target.name, loader, tags=target.tags)

    async def get_or_load(self, call):
        value = self._make_load(call)()
        return identify_values(
            call.cache, {call.keys[0]: await value if self.is_task else value}
        )

    async def nested(self, call):
        """Load a result through another from the call's cache, with its tag."""
        outer, (key,) = self._get_cache(f"outer {call.cache}"), call.keys
        method = outer.aget_or_load if self.is_task else outer.get_or_load
        middle = partial(method, ("middle", key), self._make_load(call))
        value = await self._invoke(outer, "get_or_load", key, middle)
        return identify_values(call.cache, {key: value})

    async def get_or_load_many(self, call):
        loader, target = partial(self._load_many, call.cache), make_target(call)
        found = await self._forward(
            call, call.kind, target.names, loader, tags=target.tags
        )
        return identify_values(call.cache, number_keys(found))

    async def memoized(self, call):
        (key,) = call.keys
        value = self._memoized(call.cache, key)
        return identify_values(
            call.cache, {key: await value if self.is_task else value}
        )

    async def invalidate(self, call):
        await self._invoke(self._memoized, "invalidate", call.cache, *call.keys)

    async def count(self, call):
        return await self._forward(call, "incr", ("count", *call.keys))

    async def add_once(self, call):
        return await self._forward(call, "add", ("once", *call.keys), call.id, 600)

    async def swap(self, call):
        """Return the version that was replaced, if one was."""
        cache, key = self._get_cache(call.cache), ("version", *call.keys)
        entry = await self._invoke(cache, "get_entry", key)
        version = entry.version if entry else 0
        is_set = await self._invoke(cache, "set", key, call.id, if_version=version)
        return version if is_set else None

    async def hold(self, call):
        lock = self._get_cache(call.cache).lock(*call.keys, ttl=LOCK_TTL)
        if await self._invoke(lock, "acquire", blocking=False):
            start = monotonic()
            await self.sleep(random.choice(HOLD_SECONDS))
            self._journal.write("held", call.id, *Hold(start, monotonic(), lock.token))
            await self._invoke(lock, "release")
