"""The writes and loads of a `Cache`, while there are `watches`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, TypeVar

from meshcache.clock import monotonic
from meshcache.operations.keys.deletions import cancel_deletes, get_deletions
from meshcache.operations.keys.following import (
    abandon_readers,
    follow_keys,
    invalidate_readers,
    is_following,
    may_be_followed,
)
from meshcache.operations.reads import read_undecoded
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, run
from meshcache.operations.writes import run_write, write_one
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import WriteResult
from meshcache.wire.fields import expiry_of
from meshcache.wire.messages import Change, Status, Verb, When

Result = TypeVar("Result")


def is_watched(region: Region, key: bytes) -> bool:
    """Return False if `finish_write` has nothing to do for a full key."""
    return bool(get_deletions()) or may_be_followed(region, (key,))


def finish_write(
    region: Region, runtime: Runtime | None, written: Mapping[bytes, bytes | None]
) -> Steps[None] | None:
    """Return what is left to do for these full keys. Deleted ones have no bytes."""
    cancel_deletes(key for key, stored in written.items() if stored is not None)
    if not may_be_followed(region, [*written]):
        return None
    return invalidate_readers(region, runtime, written)


def watch_writes(
    region: Region,
    runtime: Runtime | None,
    written: Mapping[bytes, bytes | None],
    steps: Steps[Result],
) -> Steps[Result]:
    """Run *steps*, which write these keys, and then `finish_write`."""
    try:
        result = yield from steps
    except BaseException:
        abandon_readers(region, runtime, [*written])
        raise
    yield from finish_write(region, runtime, written) or ()
    return result


def _finish_one(
    region: Region, runtime: Runtime | None, item: Change, result: WriteResult
) -> Steps[None] | None:
    # The value that a load has read may have been evicted before its delete.
    if result.status is not Status.HIT and item.when != When.ANYTHING:
        return None
    if not is_watched(region, item.key):
        return None
    return finish_write(region, runtime, {item.key: item.value or None})


def write_watched(
    region: Region, runtime: Runtime | None, verb: Verb, item: Change
) -> Steps[WriteResult]:
    """Do `write_one`, and then `finish_write`."""
    if verb is Verb.TOUCH and not (yield from _may_shorten(region, runtime, item)):
        return (yield from write_one(region, runtime, verb, item))
    try:
        result = yield from write_one(region, runtime, verb, item)
    except BaseException:
        abandon_readers(region, runtime, [item.key])
        raise
    yield from _finish_one(region, runtime, item, result) or ()
    return result


def run_watched(
    region: Region, runtime: Runtime | None, verb: Verb, item: Change, hashed: int = 0
) -> WriteResult:
    """Do `run_write`, and then `finish_write`."""
    if verb is Verb.TOUCH and may_be_followed(region, [item.key]):
        return run(runtime, write_watched(region, runtime, verb, item))
    try:
        result = run_write(region, runtime, verb, item, hashed)
    except BaseException:
        abandon_readers(region, runtime, [item.key])
        raise
    if (steps := _finish_one(region, runtime, item, result)) is not None:
        run(runtime, steps)
    return result


def _may_shorten(region: Region, runtime: Runtime | None, item: Change) -> Steps[bool]:
    """Return whether a result may outlive a key after its `touch`."""
    if runtime is None or not may_be_followed(region, [item.key]):
        return False
    (got,) = yield from read_undecoded(region, runtime, [item.key])
    if not got:
        return got is not None
    return expiry_of(item.ttl_ms, monotonic()) < got.expires


def watch_loader(
    loader: Callable[..., Any], keys: Iterable[Any], filled: list[Any]
) -> Callable[..., Any]:
    """Return *loader*, which now adds its argument, or else *keys*, to *filled*."""

    def load(*wanted: list[Any]) -> Any:
        filled.extend(wanted[0] if wanted else keys)
        return loader(*wanted)

    async def aload(*wanted: list[Any]) -> Any:
        return await load(*wanted)

    return wraps(loader)(aload if iscoroutinefunction(loader) else load)


def watch_fills(
    region: Region,
    runtime: Runtime | None,
    keys: Iterable[Any],
    filled: list[Any],
    steps: Steps[Result],
) -> Steps[Result]:
    """Run *steps*, which read or load *keys*.

    The caller may follow those, and other results may have missed the *filled* ones.
    """
    if is_following(region):
        yield from follow_keys(region, runtime, keys, has_loader=True)
    result = yield from steps
    names = dict.fromkeys(region.encode_keys(runtime, filled))
    if names and may_be_followed(region, [*names]):
        yield from invalidate_readers(region, runtime, names, is_fill=True)
    return result
