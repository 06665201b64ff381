"""Collect the invalidations of a commit, and send them together.

One write deletes the keys of all functions. Then one broadcast has all tags and clears.
"""

# ruff: noqa: SLF001 - a public method of the handles would become a helper of the function

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, final

from meshcache.errors import ConfigError
from meshcache.memoized.aliases.aliases import Aliases
from meshcache.memoized.aliases.ids import encode_other_spellings
from meshcache.memoized.calls import has_object_arguments
from meshcache.memoized.function import RegionHandles
from meshcache.operations.commits import Repeat
from meshcache.operations.invalidations import (
    MAX_CLEARED,
    clear,
    invalidate_hashes,
    share_broadcasts,
)
from meshcache.operations.keys.deletions import delete_again
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, arun, run
from meshcache.operations.writes import delete_many
from meshcache.redaction import describe_callable
from meshcache.runtime.runtime import Runtime


@final
class WatchedFunction:
    """A memoized function, as `depends_on` uses it.

    Attributes:
        whole: the tag of the results that are built from it.

    Raises:
        ConfigError: it is not memoized.
    """

    def __init__(self, function: Any) -> None:
        handles = getattr(getattr(function, "invalidate_all", None), "__self__", None)
        if not isinstance(handles, RegionHandles):
            raise ConfigError(
                f"{describe_callable(function)} is not memoized; put depends_on "
                "directly above memoize"
            )
        self._handles: Final = handles
        self.region: Final = handles._region
        self.whole: Final = handles._aliases.family.whole

    def tag_shorter_calls(self) -> None:
        """Let a call without its optional arguments stand for those with them."""
        self._handles._tag_shorter_calls()

    def may_have_set_results(self, runtime: Runtime) -> Steps[bool]:
        """Return False if its record shows that it has no result from `set`."""
        return self._handles._aliases.has_set_results(runtime)

    async def prepare(self, calls: Iterable[tuple[Any, ...]]) -> None:
        """Compute the identity that `add_calls` needs, off the event loop."""
        await self.region.prepare()
        if any(map(has_object_arguments, calls)):
            await self._handles._identity.prepare(has_objects=True)


@dataclass
class _Group:
    """The invalidations for one node. *region* reports their failures.

    Attributes:
        calls: the keys from `depends_on`. Each says whether it also stands for the
            calls with more arguments.
        keys: those that the application has invalidated.
    """

    region: Region
    runtime: Runtime | None
    calls: dict[Aliases, dict[bytes, bool]] = field(default_factory=dict)
    keys: dict[Aliases, Collection[bytes]] = field(default_factory=dict)
    cleared: dict[str, Region] = field(default_factory=dict)
    tags: set[int] = field(default_factory=set)

    def list_stored_keys(self) -> list[bytes]:
        listed = (*self.calls.values(), *self.keys.values())
        return [*{self.region.shorten_key(key): 0 for own in listed for key in own}]

    def list_operations(self) -> Iterator[Steps[Any]]:
        """Yield what follows the deletion of the keys."""
        runtime, cleared = self.runtime, [*self.cleared.values()]
        for aliases, own in self.calls.items():
            leading = [key for key, is_leading in own.items() if is_leading]
            yield aliases.delete(runtime, [*own], any_further=True, leading=leading)
        for aliases, keys in self.keys.items():
            yield aliases.delete(runtime, [*keys])
        for at in range(0, len(cleared), MAX_CLEARED):
            first, *others = cleared[at : at + MAX_CLEARED]
            yield clear(first, runtime, *others)
        if self.tags:
            yield invalidate_hashes(self.region, runtime, self.tags)


class BatchedWrite(NamedTuple):
    """One write of a batch, which can run once."""

    runtime: Runtime | None
    steps: Steps[Any]

    def __call__(self) -> None:
        """Run it on this thread."""
        run(self.runtime, self.steps)

    async def arun(self) -> None:
        """Run it on the event loop."""
        await arun(self.runtime, self.steps)


@final
class InvalidationBatch:
    """Invalidations that share their round trips. Confined to one thread."""

    def __init__(self) -> None:
        self._groups: dict[tuple[Runtime | None, bool], _Group] = {}
        self._deletes: list[BatchedWrite] = []

    def _open_group(self, region: Region, runtime: Runtime | None) -> _Group:
        key = runtime, region.lenient
        if key not in self._groups:
            self._groups[key] = _Group(region, runtime)
        group = self._groups[key]
        if group.region.identity is None:  # Only a function's region shortens keys.
            group.region = region
        return group

    def add_calls(
        self, function: WatchedFunction, calls: Iterable[tuple[Any, ...]] | None
    ) -> None:
        """Add some *calls* of a function, or all for None.

        A call includes the other spellings of its ids (`ids`).

        Raises:
            TooManyKeys: a call has too many of those.
        """
        region, handles = function.region, function._handles
        group = self._open_group(region, region.attached())
        if calls is None:
            group.cleared[region.name] = region
            return
        encoded = [*_encode_calls(handles, group.runtime, calls)]
        keys = group.calls.setdefault(handles._aliases, {})
        for key, is_leading in encoded:
            keys[key] = is_leading or keys.get(key, False)

    def add_repeat(self, repeat: Repeat, items: Collection[Any] | None) -> None:
        """Add an invalidation of the application."""
        region = repeat.region
        if repeat.is_delete:
            runtime = region.attached()
            steps = delete_again(region, runtime, [*(items or ())])
            self._deletes.append(BatchedWrite(runtime, steps))
            return
        group = self._open_group(region, region.attached())
        if items is None:
            group.cleared[region.name] = region
        elif repeat.aliases is None:
            group.tags.update(items)
        else:
            group.keys[repeat.aliases] = items

    def add_tags(
        self, region: Region, runtime: Runtime | None, tags: Collection[int]
    ) -> None:
        """Add the hashes of some tags."""
        if tags:
            self._open_group(region, runtime).tags.update(tags)

    def list_writes(self) -> Iterator[BatchedWrite]:
        """Yield the writes to call. Each one may fail without affecting the others."""
        yield from self._deletes  # First, since a result can be built from such a key.
        for group in self._groups.values():
            region, runtime = group.region, group.runtime
            if keys := group.list_stored_keys():
                yield BatchedWrite(runtime, delete_many(region, runtime, keys))
            steps = share_broadcasts(region, runtime, [*group.list_operations()])
            yield BatchedWrite(runtime, steps)


def _encode_calls(
    handles: RegionHandles, runtime: Runtime | None, calls: Iterable[tuple[Any, ...]]
) -> Iterator[tuple[bytes, bool]]:
    encode = partial(handles._encode_call, runtime)
    for call in calls:
        for args in handles._split_call(call):
            yield from encode(args)
            yield from encode_other_spellings(args, encode, needs_all=True)
