"""Repeat a `delete` after the transaction in which it was called; see `commits`.

A key that is used with `add` may be a lock, which another caller can have taken since.
An entry does not show how it was written, and the process that releases a lock may
never have taken one. So `add` marks its key's shape in the cluster, and the keys of
such a shape are deleted only once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, final
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

from meshcache.clock import monotonic
from meshcache.errors import MeshCacheError
from meshcache.operations.commits import Repeat, iter_writers
from meshcache.operations.keys.following import abandon_readers, invalidate_readers
from meshcache.operations.keys.shapes import find_shape, has_sessions, watches
from meshcache.operations.reads import read_undecoded
from meshcache.operations.region import NodeSource, Region, open_internal_region
from meshcache.operations.steps import Steps
from meshcache.operations.writes import delete_many, write_one
from meshcache.runtime.runtime import Runtime
from meshcache.store.accounts import hash_name
from meshcache.wire.fields import NO_EXPIRY
from meshcache.wire.messages import Change, Verb

MARK_INTERVAL: Final = 600.0
"""Seconds after which a process writes a mark again, as that may have been lost."""
MAX_MARKS: Final = 16_384


@final
@dataclass(eq=False, slots=True, weakref_slot=True)
class Deletion:
    """A full key to delete again. Only the transactions refer to it."""

    key: bytes
    is_due: bool = True


_pending: Final = ContextVar[WeakValueDictionary[bytes, Deletion] | None](
    "meshcache_deletions", default=None
)
get_deletions: Final = _pending.get
_marked: Final = WeakKeyDictionary[Runtime, dict[tuple[str, int], float]]()
"""When each node of this process has marked the shapes of each cache."""


def repeat_deletes(region: Region, keys: Sequence[bytes]) -> None:
    """Have the caller's open transactions delete these full keys again."""
    if not (writers := [*iter_writers()]) or has_sessions(region):
        return
    if (pending := _pending.get()) is None:
        _pending.set(pending := WeakValueDictionary())
    deletions = [pending.setdefault(key, Deletion(key)) for key in keys]
    for deletion in deletions:
        deletion.is_due = True
        watches.add(ref(deletion, watches.discard))
    for writer in writers:
        writer.defer(Repeat(region, is_delete=True), deletions)


def cancel_deletes(keys: Iterable[bytes]) -> None:
    """Keep the values that the caller writes after it has deleted their keys."""
    if pending := _pending.get():
        for key in keys:
            if (deletion := pending.get(key)) is not None:
                deletion.is_due = False


def delete_again(
    region: Region, runtime: Runtime | None, deletions: Iterable[Deletion]
) -> Steps[None]:
    """Repeat the deletes of a transaction that has ended."""
    if runtime is None:
        return
    shapes = {x.key: find_shape(region, x.key) for x in deletions if x.is_due}
    unmarked = yield from _select_unmarked(region, runtime, {*shapes.values()})
    if keys := [key for key, shape in shapes.items() if shape in unmarked]:
        try:
            yield from delete_many(region, runtime, keys)
        except BaseException:
            abandon_readers(region, runtime, keys)
            raise
        yield from invalidate_readers(region, runtime, dict.fromkeys(keys))


@lru_cache(maxsize=16)
def _open_marks(node_source: NodeSource) -> Region:
    return open_internal_region(node_source)


def _name_mark(region: Region, shape: int) -> bytes:
    marks = _open_marks(region.node_source)
    return marks.locate_key(None, f"add {shape} {hash_name(region.prefix):x}")[0]


def _select_unmarked(
    region: Region, runtime: Runtime, shapes: set[int]
) -> Steps[set[int]]:
    """Return the shapes that are known to have no mark."""
    marked = _marked.get(runtime, {})
    asked = [each for each in shapes if (region.name, each) not in marked]
    names = [_name_mark(region, shape) for shape in asked]
    found = yield from read_undecoded(region, runtime, names)
    return {shape for shape, got in zip(asked, found, strict=True) if got is None}


def needs_mark(region: Region, runtime: Runtime, key: bytes) -> bool:
    """Return whether `mark_addition` should precede an `add` of a full *key*."""
    if has_sessions(region):
        return False
    marked_at = _marked.get(runtime, {}).get((region.name, find_shape(region, key)))
    return marked_at is None or monotonic() > marked_at + MARK_INTERVAL


def mark_addition(region: Region, runtime: Runtime, key: bytes) -> Steps[None]:
    """Tell the cluster that keys like this one are used with `add`."""
    marked = _marked.setdefault(runtime, {})
    if len(marked) >= MAX_MARKS:
        marked.clear()
    shape = find_shape(region, key)
    marked[region.name, shape] = monotonic()
    item = Change(_name_mark(region, shape), b"1", NO_EXPIRY)
    with suppress(MeshCacheError):
        yield from write_one(_open_marks(region.node_source), runtime, Verb.SET, item)
