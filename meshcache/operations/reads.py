"""Reading without loading: near, then this host's memory, then the owner.

What comes back may be old, an error that is remembered, or unreadable; `classify` says
what a reader may do with it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from meshcache.clock import NEVER, monotonic
from meshcache.codec.envelope import MARK, Envelope, Kind, unwrap
from meshcache.codec.failure import Failure, unpacked
from meshcache.codec.keys import encode_key
from meshcache.codec.requests import Item
from meshcache.engine.ops import Got, Tier
from meshcache.errors import KeyRefused, SerializationError
from meshcache.hashing import PARTITION_SHIFT
from meshcache.model import MISSING
from meshcache.operations.freshness import EARLIEST, Age
from meshcache.operations.lookups import Stamped, find, find_one, take
from meshcache.operations.region import Region
from meshcache.operations.remote import read_one, read_remote
from meshcache.operations.retry import IndexedItem
from meshcache.operations.steps import Steps
from meshcache.redaction import redact_key
from meshcache.runtime.chain import inherit_tags
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import current
from meshcache.store.generations import Stamp
from meshcache.store.near import VISITED_MAX, admits
from meshcache.store.record import Entry

__all__ = [
    "ABSENT",
    "UNSTORED",
    "CachedValue",
    "check_apart",
    "classify",
    "contains",
    "host_value",
    "keep_near",
    "look_up",
    "near_value",
    "read",
    "read_held",
    "read_host",
    "read_local",
    "read_many",
]

ABSENT: Final[Any] = object()
"""What `read_local` returns of a key that this host holds, and that is not stored."""

_WITHIN_TTL: Final = Age.FRESH, Age.REFRESH_AHEAD

UNSTORED: Final = Got(b"", NEVER, 0, Tier.LOCAL, None)
"""Where the value of a caller was found that has loaded it for itself."""


@dataclass(slots=True)
class CachedValue:
    """What was found of a key, decoded, and what it may be used for.

    Attributes:
        value: what is stored; nothing of use where there is a *failure*.
        age: how old it is for this region.
        got: where it was found, in which version and until when it is stored.
        failure: the error that is remembered in place of a value.
    """

    value: Any
    age: Age
    got: Got
    failure: Failure | None = None

    @property
    def fresh(self) -> bool:
        """Whether it is a value whose ttl is not over."""
        return self.failure is None and self.age in _WITHIN_TTL


def read_local(region: Region, runtime: Runtime | None, key: object) -> Any:
    """Return what this process or this host's shared memory holds, or MISSING.

    The hot path of every read: near, then the host's store if it has the key's
    partition, written out in one piece. Its budget is in tests/benchmarks.
    """
    if runtime is None:
        return MISSING
    kind = type(key)
    near_key = key if kind is str or kind is int else encode_key(key)
    now = monotonic()
    entry = region.entries.get(near_key)
    if (
        entry is not None
        and (entry.table[entry.partition] == entry.generation or entry.revalidate())
        and entry.expires > now
    ):
        if entry.visited < VISITED_MAX:
            entry.visited += 1
        if entry.tags:
            inherit_tags(entry.tags)
        region.counters.near()
        value = entry.value
        return region.codec.decode(value) if region.copy else value
    return read_host(region, runtime, near_key, key, now)


def read_host(  # noqa: PLR0917 - the hot path
    region: Region,
    runtime: Runtime,
    near_key: object,
    key: object,
    now: float,
    full: bytes = b"",
) -> Any:
    """Return the fresh value in this host's store, or `ABSENT`, or MISSING.

    A key whose variant is not the region's is passed as *full*.
    """
    store, prefix, most = runtime.store, region.prefix, runtime.max_key_bytes
    if full:
        prefix, key = full, None
    elif type(near_key) is bytes:
        prefix, key = prefix + near_key, None  # It is encoded already.
    door = runtime.near.door if region.near_seconds else None
    found = find_one(store.segments, store.shared, prefix, key, now, most, door)
    if found is None:
        return ABSENT
    try:
        if isinstance(found, bytes):
            value = region.codec.decode(found)
        elif len(found) == 2:  # noqa: PLR2004 - another host may have it
            return MISSING
        else:
            value = _kept(region, runtime, near_key, found, now)
    except SerializationError:
        return MISSING  # Stored by other code, with another codec.
    if value is not MISSING:
        region.counters.host()
    return value


def _kept(
    region: Region, runtime: Runtime, near_key: object, found: Stamped, now: float
) -> Any:
    """Return a value and keep it near; MISSING if it is old or may be refreshed."""
    entry, hashed, generation, moves = found
    encoded, expires, partition = entry.value, entry.expires, hashed >> PARTITION_SHIFT
    stamp = Stamp(
        runtime.generations,
        partition,
        generation,
        runtime.tags,
        moves,
        runtime.store.shared.history,
        hashed,
    )
    if encoded[:1] == MARK:
        got = Got(encoded, expires, entry.version, Tier.HOST, stamp)
        held = classify(region, runtime, near_key, got, chance=EARLIEST, hashed=hashed)
        if held is None or held.failure is not None or held.age is not Age.FRESH:
            return MISSING
        return held.value
    value, until = region.codec.decode(encoded), min(expires, now + region.near_seconds)
    kept = encoded if region.copy else value
    runtime.near.put(near_key, kept, until, stamp, len(encoded), now, region.shelf)
    return value


def near_value(region: Region, near_key: object) -> Any:
    """Return the near cache's value for *near_key*, or MISSING."""
    entry = region.shelf.entries.get(near_key)
    if entry is None or not entry.lives(monotonic()):
        return MISSING
    if entry.visited < VISITED_MAX:
        entry.visited += 1
    if entry.tags:
        inherit_tags(entry.tags)
    region.counters.near()
    return region.codec.decode(entry.value) if region.copy else entry.value


def host_value(
    region: Region, runtime: Runtime, near_key: object, full: bytes, hashed: int
) -> CachedValue | None:
    """Return what this host's store has, whatever its age."""
    stamp = runtime.store.stamp(hashed)  # Before the read: see `Stamp`.
    found = runtime.store.get(full, hashed, monotonic())
    if found is None:
        return None
    encoded, version, expires = found
    got = Got(encoded, expires, version, Tier.HOST, stamp)
    return classify(region, runtime, near_key, got, hashed=hashed)


def classify(
    region: Region,
    runtime: Runtime,
    near_key: object,
    got: Got,
    *,
    chance: float | None = None,
    hashed: int | None = None,
) -> CachedValue | None:
    """Decode what was found, and keep it near if it is fresh.

    Args:
        region: whose value it is.
        runtime: to keep it in.
        near_key: to keep it under.
        got: what was found.
        chance: as in `Freshness.age`; None draws one.
        hashed: of a key that can be read in this host's memory: such are kept
            near only when they are asked for more than once.

    Returns:
        None if it cannot be read: another version of the application may have
        stored it, with another codec.
    """
    now, body = monotonic(), got.value
    age, envelope = Age.FRESH, None  # As it is of a plain value.
    try:
        if body[:1] == MARK or got.expires <= now:
            drawn = region.random.random() if chance is None else chance
            envelope = unwrap(body)
            inherit_tags(envelope.tags)
            age = region.freshness.age(envelope, got.expires, now, drawn)
            if envelope.kind is Kind.ERROR:
                return CachedValue(None, age, got, unpacked(envelope.body))
            envelope = envelope.opened()
            body = envelope.body
        value = region.codec.decode(body)
    except SerializationError:
        return None
    if (
        region.near_seconds
        and age is Age.FRESH
        and got.stamp is not None
        and (
            hashed is None
            or admits(runtime.near.door, hashed, got.stamp.generation, len(body))
        )
    ):
        keep_near(region, runtime, near_key, value, got, envelope=envelope)
    return CachedValue(value, age, got)


def keep_near(
    region: Region,
    runtime: Runtime,
    near_key: object,
    value: object,
    got: Got,
    *,
    envelope: Envelope | None,
) -> None:
    """Keep a fresh value near, as long as it may be given unasked.

    One with tags falls with each of them. A plain one has no *envelope*.
    """
    stamp, body, until, now = got.stamp, got.value, got.expires, monotonic()
    if stamp is not None and envelope is not None:
        stamp = stamp.tagged(envelope.tags) if envelope.tags else stamp
        until = region.freshness.near_until(envelope, until, now)
        body = envelope.opened().body if region.copy else body
    if stamp is None:
        return
    kept, until = body if region.copy else value, min(until, now + region.near_seconds)
    size, tags = len(got.value), () if envelope is None else envelope.tags
    runtime.near.put(near_key, kept, until, stamp, size, now, region.shelf, tags)


def read(
    region: Region, runtime: Runtime | None, key: object
) -> Steps[CachedValue | None]:
    """Return what is stored of *key*, counted as a read."""
    full, hashed = region.full(runtime, key)
    return look_up(region, runtime, region.near_key(key), full, hashed)


def look_up(
    region: Region, runtime: Runtime | None, near_key: object, full: bytes, hashed: int
) -> Steps[CachedValue | None]:
    """Return what is stored of a key that is not near, counted as a read."""
    held = None
    if runtime is not None:
        if runtime.store.holds(hashed):
            held = host_value(region, runtime, near_key, full, hashed)
        else:
            got = yield from read_one(
                runtime, full, hashed, ask_owner=region.near_ttl == 0
            )
            held = None if got is None else classify(region, runtime, near_key, got)
    if held is None or not held.fresh:
        region.counters.miss()
    else:
        region.counters.at(held.got.tier)
    return held


def read_many(
    region: Region, runtime: Runtime | None, keys: list[object]
) -> Steps[dict[Any, Any]]:
    """Return the values of those of *keys* that are stored, by key.

    Raises:
        KeyRefused: two of them are two keys here and one in a dict.
    """
    check_apart(region, keys)
    values: dict[Any, Any] = {}
    if runtime is None:
        region.names(None, keys)  # Refused here as anywhere else.
    else:
        names, located, old = read_held(region, runtime, keys, values)
        for key in old:
            full, hashed = region.full(runtime, key)
            held = host_value(region, runtime, region.near_key(key), full, hashed)
            if held is None:
                names.append(key)
                located.append((full, hashed))
            elif held.fresh:
                region.counters.host()
                values[key] = held.value
        if names:
            yield from _read_there(region, runtime, values, names, located)
    if len(values) == len(keys):
        return values if [*values] == keys else {key: values[key] for key in keys}
    for key in keys:
        if key not in values:
            region.counters.miss()
    return {key: values[key] for key in keys if key in values}


def _read_near(
    region: Region, runtime: Runtime, keys: list[object], values: dict[Any, Any]
) -> list[object]:
    """Add to *values* what is near, and return the other keys."""
    entries = region.entries
    if not entries:
        return keys
    left: list[object] = []
    for key in keys:
        kind = type(key)
        if (kind is str or kind is int) and key not in entries:
            left.append(key)
            continue
        value = read_local(region, runtime, key)
        if value is MISSING:
            left.append(key)
        elif value is not ABSENT:
            values[key] = value
    return left


def read_held(
    region: Region, runtime: Runtime, keys: list[object], values: dict[Any, Any]
) -> tuple[list[object], list[tuple[bytes, int]], list[object]]:
    """Add to *values* what this process or this host's store has of many keys.

    It is `read_local` for many at once.

    Returns:
        the keys that others may have; the same, as the cluster knows them, with their
        hashes; and the keys of which something old is here, or may be.
    """
    left = _read_near(region, runtime, keys, values)
    where = runtime.store.segments, runtime.store.shared, region.prefix
    door = runtime.near.door if region.near_seconds else None
    now, most, decode = monotonic(), runtime.max_key_bytes, region.codec.decode
    found = find(values, *where, left, now, most, door, decode)
    names, elsewhere, rest, count = found
    region.counters.add("host", count)
    old: list[object] = []
    for key in rest:
        value = read_local(region, runtime, key)
        if value is MISSING:
            old.append(key)
        elif value is not ABSENT:
            values[key] = value
    return names, elsewhere, old


def _read_there(
    region: Region,
    runtime: Runtime,
    values: dict[Any, Any],
    names: list[object],
    located: list[tuple[bytes, int]],
) -> Steps[None]:
    """Add to *values* what other hosts have of some keys."""
    plainly = partial(_take_plain, region, runtime, values, names, located)
    found = yield from read_remote(
        runtime, located, plainly, ask_owner=region.near_ttl == 0
    )
    for key, got in zip(names, found, strict=True) if any(found) else ():
        if got is not None:
            held = classify(region, runtime, region.near_key(key), got)
            if held is not None and held.fresh:
                values[key] = held.value
                region.counters.at(held.got.tier)


def _take_plain(  # noqa: PLR0917 - bound once for many
    region: Region,
    runtime: Runtime,
    values: dict[Any, Any],
    names: list[object],
    located: list[tuple[bytes, int]],
    at: list[int],
    before: Sequence[int],
    items: Sequence[Item],
) -> list[IndexedItem]:
    """Take the values that need no more than decoding; return what else there is."""
    heard, decode = runtime.upstreams.heard, region.codec.decode
    rest = take(values, names, located, at, items, heard, decode)
    region.counters.add("peer", len(items) - len(rest))
    now = monotonic()
    until = now + region.near_seconds
    for place in set(range(len(items))).difference(rest) if until > now else ():
        index, (_, encoded, _, _, seconds) = at[place], items[place]
        key, hashed = names[index], located[index][1]
        state = hashed >> PARTITION_SHIFT, before[index], runtime.tags, -1
        stamp = Stamp(runtime.generations, *state, runtime.store.shared.history, hashed)
        kept, end = encoded if region.copy else values[key], min(now + seconds, until)
        near_key = region.near_key(key)
        runtime.near.put(near_key, kept, end, stamp, len(encoded), now, region.shelf)
    return [(at[place], items[place]) for place in rest] if rest else []


def check_apart(region: Region, keys: Sequence[object]) -> None:
    """Refuse `1` beside `True`: the dict that is returned has room for one."""
    if set(map(type, keys)) == {str}:
        return
    known: dict[Any, tuple[object, object]] = {}
    for key in keys:
        near_key = region.near_key(key)
        first, other = known.setdefault(key, (key, near_key))
        if other != near_key:
            raise KeyRefused(
                f"two keys, {redact_key(first)} and {redact_key(key)}, are equal in "
                "the returned dict, as 1 and True are; request them separately"
            )


def contains(region: Region, runtime: Runtime | None, key: object) -> Steps[bool]:
    """Return whether something is stored under *key*."""
    full, hashed = region.full(runtime, key)
    if runtime is None:
        return False
    found = runtime.store.get(full, hashed, monotonic())
    if found is None and not runtime.store.holds(hashed):
        got = yield from read_one(runtime, full, hashed, ask_owner=region.near_ttl == 0)
        found = None if got is None else Entry(got.value, got.version, got.expires)
    return current(found, monotonic()) is not None
