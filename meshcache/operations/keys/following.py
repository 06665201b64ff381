"""Invalidate the results under `depends_on` that have read a key, when that is written.

It works as for tables. A result has the tag of the key, and the cluster's record lists
the key's shape. So a write takes a broadcast only if a load has read a key like it.

    1. A load adds the shape to the record, and then reads the key.
    2. A writer writes the key, and then invalidates its tag if the shape is recorded.

A loader's fill changes a key only for those that have found it absent. They have a
second tag for that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar

from meshcache.codec.families import find_family
from meshcache.errors import NodeClosed, PeerUnavailable
from meshcache.operations.invalidations import abandon_hashes, invalidate_hashes
from meshcache.operations.keys.shapes import MAX_SHAPES, find_shape, has_sessions
from meshcache.operations.reads import (
    CachedValue,
    check_distinct,
    inherit_rest,
    read_entries,
    read_undecoded,
)
from meshcache.operations.region import NodeSource, Region
from meshcache.operations.steps import Steps
from meshcache.runtime.loading.chain import ActiveLoad, get_dependent
from meshcache.runtime.runtime import Runtime

Result = TypeVar("Result")

_ABSENT: Final = b"\0"
"""No full key begins with it."""
_UNRECORDED: Final = "its keys could not be recorded; run `meshcache doctor`"


class KeyRecord(Protocol):
    """The shapes that loads have read in the caches of one node.

    A number from `MAX_SHAPES` on stands for a shape that was read with a loader.
    """

    def get_runtime(self) -> Runtime | None:
        """Return that of its node, if it has been used."""

    def add(self, runtime: Runtime, cache: str, shapes: set[int]) -> Steps[bool]:
        """Do step 1, and return whether it has succeeded."""

    def get_near(self, cache: str) -> Collection[int] | None:
        """Return the shapes of a cache, if this process has a valid copy."""

    def read(self, runtime: Runtime, cache: str) -> Steps[Collection[int]]:
        """Return the shapes of a cache, and make up later for any that it misses."""


key_records: Final[dict[NodeSource, KeyRecord]] = {}
"""Empty in a process that knows of no `depends_on`."""


def _find_record(region: Region) -> KeyRecord | None:
    if has_sessions(region) or region.runtime is None:
        return None
    if (found := key_records.get(region.node_source)) is not None:
        return found
    others = [*key_records.values()]  # They may name the same node in another way.
    return next((x for x in others if x.get_runtime() is region.runtime), None)


# --- step 1 --------------------------------------------------------------------------


def is_following(region: Region) -> bool:
    """Return whether the caller is a load that follows the keys of *region*."""
    return get_dependent() is not None and not has_sessions(region)


def follow_keys(
    region: Region,
    runtime: Runtime | None,
    keys: Iterable[Any],
    *,
    has_loader: bool = False,
) -> Steps[list[bytes]]:
    """Make the running load depend on *keys* before it reads them; return full keys."""
    load, record = get_dependent(), _find_record(region)
    names = region.encode_keys(runtime, keys)
    if load is None or load.given is None or record is None or runtime is None:
        return names
    load.given.add_source(f"keys of the cache {region.label!r}")
    shapes = {find_shape(region, name) + has_loader * MAX_SHAPES for name in names}
    if not (yield from record.add(runtime, region.name, shapes)):
        load.keep_private(_UNRECORDED)
    family = find_family(region.name)
    tags = family.whole, *map(family.make_tag, names)
    load.add_calls(tags, runtime.store.shared.tag_version)
    return names


def read_followed(
    region: Region, runtime: Runtime | None, keys: list[Any]
) -> Steps[list[CachedValue | None]]:
    """Return the fresh entry of each key, or None, to a load that `is_following`."""
    names = yield from follow_keys(region, runtime, keys)
    version = 0 if runtime is None else runtime.store.shared.tag_version
    entries = yield from read_entries(region, runtime, keys)
    load, family = get_dependent(), find_family(region.name)
    for name, cached in zip(names, entries, strict=True):
        if cached is None and load is not None and load.given is not None:
            load.given.missed.add(family.make_tag(name))
            load.add_calls((family.whole, family.make_tag(_ABSENT + name)), version)
    inherit_rest(*(cached.got for cached in entries if cached is not None))
    return entries


def get_followed(
    region: Region, runtime: Runtime | None, key: object, default: Any
) -> Steps[Any]:
    """Do `Cache.get` for such a load."""
    (cached,) = yield from read_followed(region, runtime, [key])
    return default if cached is None else cached.value


def get_many_followed(
    region: Region, runtime: Runtime | None, keys: list[Any]
) -> Steps[dict[Any, Any]]:
    """Do `Cache.get_many` for such a load."""
    check_distinct(region.near_key, keys)
    entries = yield from read_followed(region, runtime, keys)
    found = zip(keys, entries, strict=True)
    return {key: cached.value for key, cached in found if cached is not None}


# --- step 2 --------------------------------------------------------------------------


def may_be_followed(region: Region, keys: Sequence[bytes]) -> bool:
    """Return False if it is known at once that no load has read such keys."""
    if (record := _find_record(region)) is None:
        return False
    shapes = record.get_near(region.name)
    return shapes is None or bool(shapes and _select(region, keys, shapes))


def _select(
    region: Region,
    keys: Sequence[bytes],
    shapes: Collection[int],
    *,
    is_fill: bool = False,
) -> list[bytes]:
    """Return the keys with those *shapes*. Those with a loader never miss one."""
    return [
        key
        for key in keys
        if (shape := find_shape(region, key)) in shapes
        or (not is_fill and shape + MAX_SHAPES in shapes)
    ]


def invalidate_readers(
    region: Region,
    runtime: Runtime | None,
    written: Mapping[bytes, bytes | None],
    *,
    is_fill: bool = False,
) -> Steps[None]:
    """Do step 2 for some full keys, each with the bytes that it has got, if known."""
    if runtime is None or (record := _find_record(region)) is None:
        return
    family = find_family(region.name)
    try:
        shapes = yield from record.read(runtime, region.name)
    except BaseException:
        abandon_readers(region, runtime, [*written])
        raise
    if not (keys := _select(region, [*written], shapes, is_fill=is_fill)):
        return
    tags = {family.make_tag(_ABSENT + key if is_fill else key): key for key in keys}
    with suppress(PeerUnavailable, NodeClosed):  # The engine keeps trying.
        yield from invalidate_hashes(region, runtime, [family.any_call, *tags])
    if (load := get_dependent()) is not None and load.given is not None:
        filled = {tag: tags[tag] for tag in load.given.missed.intersection(tags)}
        yield from _keep_filler(load, region, runtime, filled, written)


def _keep_filler(
    load: ActiveLoad,
    region: Region,
    runtime: Runtime,
    filled: Mapping[int, bytes],
    written: Mapping[bytes, bytes | None],
) -> Steps[None]:
    """Have a load count as reading the keys that it has missed and then written."""
    version = runtime.store.shared.tag_version
    found = yield from read_undecoded(region, runtime, [*filled.values()])
    for (tag, key), got in zip(filled.items(), found, strict=True):
        if got and got.value == written[key]:  # No other write has come between.
            load.read_at[tag] = version
            inherit_rest(got)


def abandon_readers(
    region: Region, runtime: Runtime | None, keys: Sequence[bytes]
) -> None:
    """Leave step 2 to the outbox, after a write whose outcome is unknown."""
    if runtime is None or runtime.closed or not may_be_followed(region, keys):
        return
    family = find_family(region.name)
    abandon_hashes(runtime, [family.any_call, *map(family.make_tag, keys)])


def follow_pattern(
    region: Region, runtime: Runtime | None, steps: Steps[Result]
) -> Steps[Result]:
    """Run *steps*, which delete unknown keys; invalidate all that has read any key."""
    if runtime is None or (record := _find_record(region)) is None:
        return (yield from steps)
    tags = [find_family(region.name).whole]
    try:
        result = yield from steps
        is_read = yield from record.read(runtime, region.name)
    except BaseException:
        if not runtime.closed:
            abandon_hashes(runtime, tags)
        raise
    if is_read:
        yield from invalidate_hashes(region, runtime, tags)
    return result
