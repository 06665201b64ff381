"""Every way to change a key, for the simulated histories and the concurrent checker.

A key has a *shape*, which says what it holds and which API reads it. Each `WriteMethod`
names the shapes that it suits and what it promises about the values from before it.
`tests/test_writes.py` fails if a method of `Cache` or a gateway command is missing.

An "object" holds any value of the oracle. The other shapes hold a number that encodes
the oracle's *stamp*, and that stays recognizable after an increment or an append. No
shape is both incremented and decremented, so an edit never restores the stored value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any, NamedTuple

import meshcache.gateways.memcached.server
import meshcache.gateways.redis.server  # noqa: F401 - they register the commands
from meshcache.atomic.redis.scripts import RELEASE_LOCK
from meshcache.errors import KeyMissing, LockNotHeld, PeerTimeout
from meshcache.gateways.connection import Clients
from meshcache.gateways.memcached import session as memcached
from meshcache.gateways.redis import session as redis
from meshcache.gateways.redis.scripts import _LIMITS_RESET
from meshcache.operations import invalidations, steps
from meshcache.operations.lock import assign_holder

OBJECTS = ("object",)
NUMBERS = "number-up", "number-down"
STRINGS = "string-up", "string-down", "string-text"
REDIS = *STRINGS, "hash", "set"
ITEMS = "item-up", "item-down", "item-text"
CACHES = (
    dict.fromkeys(NUMBERS, "numbers")
    | dict.fromkeys(REDIS, "redis:0")
    | dict.fromkeys(ITEMS, "memcached")
    | {"lock": "locks"}
)
"""The cache of each shape other than "object"."""

REFUSED = "refused"
"""The result of a conditional write that has promised nothing."""


class Effect(Enum):
    STORES = "no earlier value remains, and the new one is stored"
    REPLACES = "no earlier value remains, and the new one may be stored"
    REMOVES = "no earlier value remains"
    EDITS = "no earlier value remains as it was stored"
    KEEPS = "the value remains"


class Stamped(NamedTuple):
    stamp: int
    is_edited: bool


def encode_stamp(stamp: int) -> int:
    return 10**13 + stamp * 1000 + 500


def decode_stamp(text: str) -> Stamped | None:
    """Return None for a miss, and for what an edit has made of a missing key."""
    match = re.search(r"1(\d{10})\d{3}", text)
    return match and Stamped(int(match[1]), text != str(encode_stamp(int(match[1]))))


class Target(NamedTuple):
    """The keys of one write. Their names start with `group`, which is also a tag."""

    shape: str
    cache: str
    names: Sequence[str]
    values: Sequence[Any] = (None,)
    group: str = ""
    tags: Sequence[str] = ()
    ttl: float | None = None

    @property
    def name(self) -> str:
        return self.names[0]

    @property
    def value(self) -> Any:
        return self.values[0]


class Api:
    """The caches and gateways of one node, for a task or else for a thread.

    Commands enter a gateway behind its parser, because the simulation has no sockets.
    """

    def __init__(self, node, get_cache, get_keyspace, *, is_task=True):
        self.get_cache, self.is_task = get_cache, is_task
        self._redis = SimpleNamespace(
            get_keyspace=lambda database: get_keyspace(f"redis:{database}"),
            clients=Clients(),
            password=None,
            client_ids=count(),
        )
        keyspace = get_keyspace("memcached")
        self._memcached = memcached.Gateway(node, Clients(), keyspace, 0.0)

    async def invoke(self, target, method, *args, **options):
        if self.is_task:
            return await getattr(target, f"a{method}")(*args, **options)
        return getattr(target, method)(*args, **options)

    def call(self, target: Target, method, *args, **options):
        return self.invoke(self.get_cache(target.cache), method, *args, **options)

    async def run(self, runtime, operation):
        if self.is_task:
            return await steps.arun(runtime, operation)
        return steps.run(runtime, operation)

    async def send(self, target: Target, *requests) -> str:
        """Send requests on a new connection, and return the last reply."""
        if target.shape in ITEMS:
            session = memcached.Session(self._memcached)
        else:
            session = redis.Session(self._redis)
        for request in requests:
            reply = session.execute([str(word).encode() for word in request])
            if not isinstance(reply, bytes):
                reply = await self.run(session.keyspace.runtime, reply)
        text = reply.decode()
        if text.startswith("-ERR key"):  # MSETNX returns this error.
            raise PeerTimeout(text)
        assert not re.match(r"-|\w*ERROR", text), (requests, text)
        return text

    def make_lock(self, target: Target, holder, *, is_held):
        lock = self.get_cache(target.cache).lock(target.name, ttl=None)
        assign_holder(lock, str(holder).encode(), is_held=is_held)
        return lock

    async def read_text(self, target: Target) -> str:
        """Return the value of a key that is not an object; "" for a miss."""
        shape, name = target.shape, target.name
        if shape in NUMBERS:
            return str(await self.call(target, "get", name, ""))
        if shape == "lock":
            lock = self.make_lock(target, "", is_held=False)
            runtime = lock._region.attached()
            entry = await self.run(runtime, lock._read(runtime))
            return entry.value.decode() if entry else ""
        request = {"hash": ["hget", name, "f"], "set": ["smembers", name]}
        lines = (await self.send(target, request.get(shape, ["get", name]))).split()
        if shape in ITEMS:
            return "".join(lines[4:5])
        words = {line for line in lines if line[0] not in "$*"}
        return "".join(sorted(words ^ {"a"} if shape == "set" else words))

    async def read(self, target: Target) -> Stamped | None:
        return decode_stamp(await self.read_text(target))


class WriteMethod(NamedTuple):
    """One way to write. `run` returns `REFUSED`, the names that failed, or None.

    Attributes:
        covers: the methods and commands that it uses to write.
        extent: "key", "keys", the "tag" or "pattern" of a group, or the whole "cache".
        is_queued: whether the outbox delivers it after a failure.
    """

    run: Callable[[Api, Target], Any]
    covers: tuple[str, ...]
    shapes: tuple[str, ...]
    effect: Effect
    extent: str = "key"
    is_queued: bool = False

    @property
    def is_bulk(self) -> bool:
        return self.extent not in {"key", "keys"}


WRITES: dict[str, WriteMethod] = {}
STORES, REPLACES, REMOVES, EDITS, KEEPS = Effect


def write(name, shapes, effect, extent="key", *, queued=False, covers=()):
    def register(run):
        covered = covers or (name.partition("(")[0],)
        WRITES[name] = WriteMethod(run, covered, tuple(shapes), effect, extent, queued)

    return register


def refuse_unless(is_done):
    return None if is_done else REFUSED


def list_writes(shape: str) -> list[str]:
    return [name for name, each in WRITES.items() if shape in each.shapes]


def get_plain_writes(shape: str) -> tuple[str, str]:
    """Return the ordinary ways to store and to remove a key of *shape*."""
    if shape in REDIS:
        stores = {"hash": "redis hset", "set": "redis exec"}
        return stores.get(shape, "redis set"), "redis del"
    if shape in ITEMS:
        return "memcached set", "memcached delete"
    if shape == "lock":
        return "lock.acquire", "lock.release(force)"
    return "set", "delete_many"


# --- Cache -----------------------------------------------------------------------

VALUES = OBJECTS + NUMBERS


@write("set", VALUES, STORES, queued=True)
async def _(api, t):
    await api.call(t, "set", t.name, t.value, t.ttl, tags=t.tags)


@write("set_many", VALUES, STORES, "keys", queued=True)
async def _(api, t):
    values = dict(zip(t.names, t.values, strict=True))
    return await api.call(t, "set_many", values, t.ttl, tags=t.tags)


@write("set(ttl=0)", VALUES, REMOVES, queued=True)
async def _(api, t):
    await api.call(t, "set", t.name, t.value, 0)


@write("set(if_version)", VALUES, STORES)
async def _(api, t):
    entry = await api.call(t, "get_entry", t.name)
    options = {"tags": t.tags, "if_version": entry.version if entry else 0}
    return refuse_unless(await api.call(t, "set", t.name, t.value, t.ttl, **options))


@write("add", VALUES, STORES)
async def _(api, t):
    return refuse_unless(await api.call(t, "add", t.name, t.value, t.ttl, tags=t.tags))


@write("delete", VALUES, REMOVES, queued=True)
async def _(api, t):
    await api.call(t, "delete", t.name)


@write("delete_many", VALUES, REMOVES, "keys", queued=True)
async def _(api, t):
    await api.call(t, "delete_many", t.names)


@write("delete(if_value)", VALUES, REMOVES)
async def _(api, t):
    seen = await api.call(t, "get", t.name)
    return refuse_unless(await api.call(t, "delete", t.name, if_value=seen))


@write("touch(0)", VALUES, REMOVES, queued=True)
async def _(api, t):
    await api.call(t, "touch", t.name, 0)


@write("touch(0, if_value)", VALUES, REMOVES)
async def _(api, t):
    seen = await api.call(t, "get", t.name)
    return refuse_unless(await api.call(t, "touch", t.name, 0, if_value=seen))


@write("touch", VALUES, KEEPS)
async def _(api, t):
    await api.call(t, "touch", t.name, 3600)


@write("incr", ["number-up"], EDITS)
async def _(api, t):
    await api.call(t, "incr", t.name)


@write("decr(initial=None)", ["number-down"], EDITS)
async def _(api, t):
    with suppress(KeyMissing):
        await api.call(t, "decr", t.name, initial=None)


@write("invalidate_tags", OBJECTS, REMOVES, "tag", queued=True)
async def _(api, t):
    await api.call(t, "invalidate_tags", t.group)


@write("clear", VALUES, REMOVES, "cache", queued=True)
async def _(api, t):
    await api.call(t, "clear")


@write("delete_pattern", VALUES, REMOVES, "pattern")
async def _(api, t):
    """Do what the framework backends do, which have no async form of it."""
    region = api.get_cache(t.cache).region
    runtime, prefix = region.attached(), region.prefix + b"s"
    globs = [prefix + f"{t.group}:*".encode()]
    await api.run(
        runtime, invalidations.delete_matching(region, runtime, prefix, globs)
    )


@write("lock.acquire", ["lock"], STORES, covers=("lock", "lock.acquire"))
async def _(api, t):
    lock = api.make_lock(t, t.value, is_held=False)
    return refuse_unless(await api.invoke(lock, "acquire", blocking=False))


async def call_as_holder(api, t, method):
    lock = api.make_lock(t, await api.read_text(t), is_held=True)
    try:
        return await api.invoke(lock, method)
    except LockNotHeld:
        return REFUSED


write("lock.release", ["lock"], REMOVES)(partial(call_as_holder, method="release"))
write("lock.extend", ["lock"], KEEPS)(partial(call_as_holder, method="extend"))


@write("lock.release(force)", ["lock"], REMOVES)
async def _(api, t):
    await api.invoke(api.make_lock(t, "", is_held=False), "release", force=True)


# --- gateways --------------------------------------------------------------------


def command(line, shapes, effect, extent="key", *, queued=False, done=""):
    """Register a command. Given *done*, any reply that starts otherwise is a refusal.

    In *line*, K is the key, V its value, N the value's length and P the pattern.
    """
    protocol = "memcached" if shapes[0] in ITEMS else "redis"
    verb, _, arguments = line.partition(" ")
    name = f"{protocol} {verb}"

    @write(
        f"{name}({arguments[:16]})" if name in WRITES else name,
        shapes,
        effect,
        extent,
        queued=queued,
    )
    async def _(api, t):
        pairs = [word for pair in zip(t.names, t.values, strict=False) for word in pair]
        words = {"K": [t.name], "V": [t.value], "N": [len(str(t.value))]}
        words |= {"KEYS": t.names, "PAIRS": pairs, "P": [f"{t.group}:*"]}
        if "SEEN" in line:
            words["SEEN"] = [await api.read_text(t)]
        if "CAS" in line:
            found = (await api.send(t, ["gets", t.name])).split()
            words["CAS"] = found[4:5] or [1]
        request = [word for each in line.split() for word in words.get(each, [each])]
        return refuse_unless((await api.send(t, request)).startswith(done))


for line in "set K V", "setex K 3600 V", "psetex K 3600000 V":
    command(line, STRINGS, STORES, queued=True)
command("mset PAIRS", STRINGS, STORES, "keys", queued=True)
command("getset K V", STRINGS, STORES)
command("set K V KEEPTTL", STRINGS, STORES)
command("set K V XX", STRINGS, REPLACES)
command("set K V NX", STRINGS, STORES, done="+OK")
for line in "setnx K V", "msetnx K V":
    command(line, STRINGS, STORES, done=":1")
for line in "getdel K", "getex K PXAT 1":
    command(line, STRINGS, REMOVES)
command(f"evalsha {RELEASE_LOCK} 1 K SEEN", STRINGS, REMOVES, done=":1")
for line in "append K x", "setrange K 14 x":
    command(line, ["string-text"], EDITS)
for line in "incr K", "incrby K 2", "incrbyfloat K 1":
    command(line, ["string-up"], EDITS)
for line in "decr K", "decrby K 2":
    command(line, ["string-down"], EDITS)

for line in "hset K f V", "hmset K f V":
    command(line, ["hash"], STORES)
command("hsetnx K f V", ["hash"], STORES, done=":1")
command("hdel K f", ["hash"], REMOVES)
for line in "hincrby K f 1", "hincrbyfloat K f 1":
    command(line, ["hash"], EDITS)
for line in "sadd K x", "srem K a":
    command(line, ["set"], EDITS)
command("spop K 9", ["set"], REMOVES)

for line in "del KEYS", "unlink KEYS":
    command(line, REDIS, REMOVES, "keys", queued=True)
for line in "expire K 0", "pexpire K -1", "expireat K 1", "pexpireat K 1":
    command(line, REDIS, REMOVES)
for line in "persist K", "expire K 3600":
    command(line, REDIS, KEEPS)
command(f"evalsha {_LIMITS_RESET.decode()} 1 P", REDIS, REMOVES, "pattern")
for line in "flushdb", "flushall":
    command(line, REDIS, REMOVES, "cache", queued=True)


@write("redis exec", ["set"], STORES)
async def _(api, t):
    queued = ["del", t.name], ["sadd", t.name, t.value, "a"]
    await api.send(t, ["multi"], *queued, ["exec"])


@write("redis exec(watch)", STRINGS, STORES)
async def _(api, t):
    requests = ["watch", t.name], ["multi"], ["set", t.name, t.value], ["exec"]
    return refuse_unless("+OK" in await api.send(t, *requests))


@write("redis eval", REDIS, REMOVES, "pattern")
async def _(api, t):
    loop = f"for i, name in ipairs(redis.call('KEYS', '{t.group}:*'))"
    await api.send(t, ["eval", f"{loop} do redis.call('DEL', name); end", 0])


for line in "set K 0 0 N V", "ms K N V":
    command(line, ITEMS, STORES, queued=True)
command("add K 0 0 N V", ITEMS, STORES, done="STORED")
command("cas K 0 0 N CAS V", ITEMS, STORES, done="STORED")
for line in "replace K 0 0 N V", "ms K N MR V":
    command(line, ITEMS, REPLACES)
for line in "append K 0 0 1 x", "prepend K 0 0 1 x":
    command(line, ["item-text"], EDITS)
for line in "incr K 1", "ma K":
    command(line, ["item-up"], EDITS)
command("decr K 1", ["item-down"], EDITS)
for line in "delete K", "md K":
    command(line, ITEMS, REMOVES, queued=True)
for line in "touch K -1", "gat -1 K", "mg K T-1":
    command(line, ITEMS, REMOVES)
command("gats 3600 K", ITEMS, KEEPS)
command("flush_all", ITEMS, REMOVES, "cache", queued=True)
