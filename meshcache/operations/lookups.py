"""The lookups of reads. Each has a compiled equivalent in `native`."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

from meshcache import native
from meshcache.clock import SYSTEM_CLOCK
from meshcache.codec.envelope import MARK
from meshcache.codec.keys import encode_key, full_key
from meshcache.errors import SerializationError
from meshcache.hashing import PARTITION_SHIFT, key_hash
from meshcache.model import MISSING
from meshcache.operations.region import Region, key_too_long
from meshcache.runtime.loading.chain import current_load, inherit_tags
from meshcache.runtime.metrics.counters import ReadCounters
from meshcache.store.near import VISITED_MAX, NearEntry, should_admit
from meshcache.store.record import Entry
from meshcache.store.segment import Segment, look_in_segment
from meshcache.store.shared import Shared
from meshcache.store.tags import Summed
from meshcache.wire.requests import HIT, ReplyItem

Keys: TypeAlias = Sequence[tuple[bytes, int]]
"""Full keys with their hashes."""

Stamped: TypeAlias = tuple[Entry, int, int, int]
"""An entry, its key's hash, and the generation and `Tags.moves` before it was read."""

KeysByHost: TypeAlias = dict[bytes, tuple[list[int], list[bytes]]]
"""For each host, the positions of its keys and those keys."""

PLAIN_TYPES: Final = frozenset({int, str, type(None)})
"""Types that need no encoding in the near cache. `True == 1 == 1.0` rules out more."""

are_plain: Final = PLAIN_TYPES.issuperset

_ENTRY_SLOTS: Final = "value expires table partition generation tags visited"
_NEAR_SUPPORT: Final = (
    MISSING,
    *SYSTEM_CLOCK,
    current_load,
    VISITED_MAX,
    *(vars(Region)[name] for name in ("entries", "counters")),
    vars(ReadCounters)["near_hits"],
    *(vars(NearEntry)[name] for name in _ENTRY_SLOTS.split()),
    *(vars(Summed)[name] for name in ("_numbers", "_slots", "_places")),
)
"""What native/near.h needs, in the order that it lists."""


@native.near(_NEAR_SUPPORT, takes_arguments=False)
def find_near(region: Region, clock: Callable[[], float], key: object, /) -> Any:
    """Return what the near cache keeps for *key*, and count the hit; or MISSING."""
    entry = region.entries.get(key)
    if not (
        entry is not None
        and (entry.table[entry.partition] == entry.generation or entry.revalidate())
        and (entry.expires > (now := clock()) or entry.extend(now))
    ):
        return MISSING
    if entry.visited < VISITED_MAX:
        entry.visited += 1
    if entry.tags:
        inherit_tags(entry.tags)
    region.counters.near()
    return entry.value


@native.near(_NEAR_SUPPORT, takes_arguments=True)
def find_near_call(
    region: Region, clock: Callable[[], float], *arguments: object
) -> Any:
    """Do `find_near` for a call's *arguments*; MISSING unless all are plain."""
    for argument in arguments:
        if type(argument) not in PLAIN_TYPES:
            return MISSING
    key = arguments[0] if len(arguments) == 1 else arguments
    return find_near(region, clock, key)


@native.find_one
def find_one(  # noqa: PLR0917 - as the compiled one
    segments: tuple[Segment, ...],
    shared: Shared,
    prefix: bytes,
    key: object,
    now: float,
    max_key_bytes: int,
    doorkeeper: array[int] | None,
) -> bytes | tuple[bytes, int] | Stamped | None:
    """Look up one key in this host's store.

    Args:
        segments: all segments of the store.
        shared: the store's shared part.
        prefix: the region's key prefix.
        key: the application's key; None if *prefix* is the full key.
        now: monotonic seconds.
        max_key_bytes: the limit for a full key.
        doorkeeper: the near cache's admission filter; None if it is disabled.

    Returns:
        the value's bytes; None for a miss; the full key and its hash if the key is
            remote, or this host was paused; `Stamped` if the value has an envelope
            or should be cached near.

    Raises:
        KeyRefused: the key has no stable encoding.
        ValueTooLarge: the key is too long.
    """
    full, hashed = (prefix, key_hash(prefix)) if key is None else full_key(prefix, key)
    if len(full) > max_key_bytes:
        raise key_too_long(full, max_key_bytes)
    partition = hashed >> PARTITION_SHIFT
    generation, moves = shared.generations[partition], shared.tags.moves
    if now >= shared.trusted_until:
        return full, hashed
    entry = look_in_segment(segments, shared, full, hashed, now)
    if not entry:
        return None if entry is None else (full, hashed)
    candidate = hashed, generation, len(entry.value)
    if entry.value[:1] == MARK or (
        doorkeeper is not None and should_admit(doorkeeper, *candidate)
    ):
        return entry, hashed, generation, moves
    return entry.value


@native.find
def find_many(  # noqa: PLR0913, PLR0917 - as the compiled one
    values: dict[Any, Any],
    segments: tuple[Segment, ...],
    shared: Shared,
    prefix: bytes,
    keys: list[object],
    now: float,
    max_key_bytes: int,
    doorkeeper: array[int] | None,
    decode: Callable[[bytes], object],
) -> tuple[list[object], list[tuple[bytes, int]], list[object], int]:
    """Decode this host's values of *keys* into *values*; see `find_one`.

    Returns:
        the remote keys; their full keys with hashes; the keys that must be read one by
            one; and the number of values added.
    """
    names: list[object] = []
    remote: list[tuple[bytes, int]] = []
    rest: list[object] = []
    count = 0
    for key in keys:
        full = prefix + encode_key(key)
        match find_one(segments, shared, full, None, now, max_key_bytes, doorkeeper):
            case bytes(encoded):
                try:
                    values[key] = decode(encoded)
                    count += 1
                except SerializationError:
                    rest.append(key)
            case (_, hashed):
                names.append(key)
                remote.append((full, hashed))
            case tuple():
                rest.append(key)
    return names, remote, rest, count


def group_keys(keys: Keys, indexes: list[int], routes: list[bytes]) -> KeysByHost:
    """Group the keys at *indexes* by the host that *routes* has for their partition."""
    by_host: KeysByHost = {}
    for index in indexes:
        key, hashed = keys[index]
        at, full = by_host.setdefault(routes[hashed >> PARTITION_SHIFT], ([], []))
        at.append(index)
        full.append(key)
    return by_host


@native.decode_plain_items
def decode_plain_items(
    values: dict[Any, Any],
    names: list[object],
    indexes: list[int],
    items: Sequence[ReplyItem],
    decode: Callable[[bytes], object],
) -> list[int]:
    """Decode the plain values of a reply into *values*.

    Args:
        values: the results, by the application's keys.
        names: the application's keys for the whole batch.
        indexes: the positions that were requested.
        items: the reply, which may end early.
        decode: the codec's function.

    Returns:
        the positions in *items* that were skipped.
    """
    rest = []
    for position, (status, stored, _, _, _) in enumerate(items):
        index = indexes[position]
        if status == HIT and stored[:1] != MARK:
            try:
                values[names[index]] = decode(stored)
            except SerializationError:
                pass
            else:
                continue
        rest.append(position)
    return rest
