"""Collect the invalidations of several memoized functions, and send them together."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple, final

from meshcache.memoized.aliases import Aliases
from meshcache.memoized.function import RegionHandles
from meshcache.operations.invalidations import clear
from meshcache.operations.region import Region
from meshcache.operations.remote.broadcasts import MAX_BROADCAST_RECORDS
from meshcache.operations.steps import run
from meshcache.operations.writes import delete_many
from meshcache.runtime.runtime import Runtime


class _Group(NamedTuple):
    """The invalidations for one node. *region* reports their failures."""

    region: Region
    runtime: Runtime | None
    keys: dict[Aliases, list[bytes]]
    cleared: list[Region]


@final
class InvalidationBatch:
    """Invalidations that share their round trips. Confined to one thread."""

    def __init__(self) -> None:
        self._groups: dict[tuple[Runtime | None, bool], _Group] = {}

    def add(self, function: Any, calls: Iterable[tuple[Any, ...]] | None) -> bool:
        """Add some *calls* of a function, or all for None.

        Returns:
            False if *function* has invalidation methods of its own, which the caller
                must use instead.
        """
        method = function.invalidate_all if calls is None else function.invalidate
        handles = getattr(method, "__self__", None)
        if not isinstance(handles, RegionHandles):
            return False
        region, encode = handles._region, handles._encode_call  # noqa: SLF001
        runtime = region.attached()
        empty = _Group(region, runtime, {}, [])
        group = self._groups.setdefault((runtime, region.lenient), empty)
        if calls is None:
            group.cleared.append(region)
        else:
            keys = group.keys.setdefault(handles._aliases, [])  # noqa: SLF001
            keys.extend(key for args in calls for key in encode(runtime, args))
        return True

    def list_writes(self) -> Iterator[Callable[[], object]]:
        """Yield the writes to call. Each one may fail without affecting the others."""
        for region, runtime, keys, cleared in self._groups.values():
            if all_keys := [key for own in keys.values() for key in own]:
                yield partial(run, runtime, delete_many(region, runtime, all_keys))
            for aliases, own in keys.items():
                yield partial(run, runtime, aliases.delete(runtime, own))
            for at in range(0, len(cleared), MAX_BROADCAST_RECORDS):
                first, *others = cleared[at : at + MAX_BROADCAST_RECORDS]
                yield partial(run, runtime, clear(first, runtime, *others))
