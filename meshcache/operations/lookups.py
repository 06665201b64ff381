"""What reading takes for each key, in one call where that is compiled."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from meshcache import native
from meshcache.codec.envelope import MARK
from meshcache.codec.keys import encode_key, full_key
from meshcache.codec.requests import HIT, Item
from meshcache.errors import SerializationError
from meshcache.hashing import PARTITION_SHIFT, key_hash
from meshcache.operations.region import too_long
from meshcache.store.layout import INCOMPLETE
from meshcache.store.near import admits
from meshcache.store.record import Entry
from meshcache.store.segment import Segment
from meshcache.store.shared import Shared

__all__ = ["Keys", "Shares", "Stamped", "find", "find_one", "share", "take"]

Keys: TypeAlias = Sequence[tuple[bytes, int]]
"""Full keys with their hashes."""

Stamped: TypeAlias = tuple[Entry, int, int, int]
"""An entry, its key's hash, and the generation and `Tags.moves` before it was read."""

Shares: TypeAlias = dict[bytes, tuple[list[int], list[bytes]]]
"""For each host the indexes of its keys, and these."""


@native.find_one
def find_one(  # noqa: PLR0917 - as the compiled one
    segments: tuple[Segment, ...],
    shared: Shared,
    prefix: bytes,
    key: object,
    now: float,
    most: int,
    door: array[int] | None,
) -> bytes | tuple[bytes, int] | Stamped | None:
    """Return what this host's store knows of a key.

    Args:
        segments: of the store, all of them.
        shared: what they share.
        prefix: of the keys of one region.
        key: as the application has it; None if *prefix* is the full key.
        now: monotonic seconds.
        most: the greatest length of a full key.
        door: that of the near cache; None if nothing is kept.

    Returns:
        the bytes of its value, or None for a miss. If another host may have it, the
        full key and its hash. `Stamped` if it has an envelope or is to be kept near.

    Raises:
        KeyRefused: it has no stable encoding.
        ValueTooLarge: it is too long.
    """
    full, hashed = (prefix, key_hash(prefix)) if key is None else full_key(prefix, key)
    if len(full) > most:
        raise too_long(full, most)
    partition = hashed >> PARTITION_SHIFT
    generation, moves = shared.generations[partition], shared.tags.moves
    entry = segments[hashed * len(segments) >> 64].get(full, hashed, now)
    if entry is None:
        return (full, hashed) if shared.floors[partition] & INCOMPLETE else None
    asked = hashed, generation, len(entry.value)
    if entry.value[:1] == MARK or (door is not None and admits(door, *asked)):
        return entry, hashed, generation, moves
    return entry.value


@native.find
def find(  # noqa: PLR0913, PLR0917 - as the compiled one
    values: dict[Any, Any],
    segments: tuple[Segment, ...],
    shared: Shared,
    prefix: bytes,
    keys: list[object],
    now: float,
    most: int,
    door: array[int] | None,
    decode: Callable[[bytes], object],
) -> tuple[list[object], list[tuple[bytes, int]], list[object], int]:
    """Put into *values* what this host has stored of *keys*, decoded; see `find_one`.

    Returns:
        the keys that other hosts may have; the same, as the cluster knows them, with
        their hashes; those that are to be read alone, as they are worth keeping near
        or take more than decoding; and how many were put into *values*.
    """
    names: list[object] = []
    elsewhere: list[tuple[bytes, int]] = []
    rest: list[object] = []
    count = 0
    for key in keys:
        full = prefix + encode_key(key)
        match find_one(segments, shared, full, None, now, most, door):
            case bytes(encoded):
                try:
                    values[key] = decode(encoded)
                    count += 1
                except SerializationError:
                    rest.append(key)
            case (_, hashed):
                names.append(key)
                elsewhere.append((full, hashed))
            case tuple():
                rest.append(key)
    return names, elsewhere, rest, count


@native.share
def share(
    keys: Keys,
    indexes: list[int],
    routes: list[bytes],
    generations: Sequence[int],
    heard: Sequence[int],
) -> tuple[Shares, bytes, bool]:
    """Sort some of *keys* by the hosts that are asked for them.

    Args:
        keys: all that are asked for.
        indexes: those that are to be sorted.
        routes: of each partition the host that is asked.
        generations: of this host's store.
        heard: `Upstreams.heard`.

    Returns:
        what each host is asked for; the generations that the partitions of all keys
        have, as words of 8 bytes; and whether all that were sorted were heard of.
    """
    partitions = [hashed >> PARTITION_SHIFT for _, hashed in keys]
    by_host: Shares = {}
    for index in indexes:
        at, full = by_host.setdefault(routes[partitions[index]], ([], []))
        at.append(index)
        full.append(keys[index][0])
    known = all(heard[partitions[index]] for index in indexes)
    before = array("Q", map(generations.__getitem__, partitions))
    return by_host, before.tobytes(), known


@native.take
def take(  # noqa: PLR0917 - as the compiled one
    values: dict[Any, Any],
    names: list[object],
    keys: Keys,
    indexes: list[int],
    items: Sequence[Item],
    heard: Sequence[int],
    decode: Callable[[bytes], object],
) -> list[int]:
    """Put into *values* what of an answer needs no more than decoding.

    Args:
        values: by the names of their keys.
        names: of all keys, as the application has them.
        keys: all of them, as the cluster knows them.
        indexes: which of them were asked for.
        items: what came of these; of the last ones maybe nothing.
        heard: `Upstreams.heard`: what comes after an unknown write is left.
        decode: the codec's.

    Returns:
        the places of all other items.
    """
    rest = []
    for place, (status, stored, _, generation, _) in enumerate(items):
        index = indexes[place]
        plain = status == HIT and stored[:1] != MARK
        if plain and heard[keys[index][1] >> PARTITION_SHIFT] == generation:
            try:
                values[names[index]] = decode(stored)
            except SerializationError:
                pass
            else:
                continue
        rest.append(place)
    return rest
