"""Memoized functions of many keys: only the missing ones reach the loader.

    @users.memoize_many(ttl=60)
    def load_users(ids: list[int]) -> dict[int, User]: ...

    load_users([1, 2, 3])    # {1: ..., 2: ..., 3: ...}, one load for what is missing

Each key has an entry and a load of its own, which all callers of any of them share.
What the loader leaves out of its dict does not exist: it is left out of the answer,
and nothing is stored.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import update_wrapper
from inspect import Parameter, iscoroutinefunction
from typing import Any, Generic, TypeVar, cast, final

from meshcache.errors import ConfigError
from meshcache.memoized.arguments import POSITIONAL, signature_of
from meshcache.memoized.function import RegionHandles, region_of
from meshcache.operations.load_many import Batch, load_many
from meshcache.operations.options import Settings
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, arun, run
from meshcache.operations.writes import delete_many
from meshcache.runtime.runtime import Runtime

__all__ = ["AsyncManyMemoized", "ManyMemoized", "memoized_many"]

K = TypeVar("K")
V = TypeVar("V")


class _Many(RegionHandles, Generic[K]):
    """What both kinds have: the region, and how to forget."""

    def __init__(
        self, function: Callable[..., Any], region: Region, settings: Settings
    ) -> None:
        update_wrapper(cast("Callable[..., Any]", self), function)
        super().__init__(region)
        self._function = function
        policy = settings.policy._replace(tags=region.tag_hashes(_fixed(settings)))
        self._batch = Batch((), function, policy, settings.load_timeout)

    def _load(self, runtime: Runtime | None, keys: Iterable[K]) -> Steps[dict[K, Any]]:
        return load_many(self._region, runtime, self._batch._replace(keys=list(keys)))

    def invalidate(self, *keys: K) -> int:
        """Forget the values of *keys*; return how many were stored."""
        runtime = self._region.attached()
        names = self._region.names(runtime, keys)
        return run(runtime, delete_many(self._region, runtime, names))

    async def ainvalidate(self, *keys: K) -> int:
        """Forget the values of *keys*; see `invalidate`."""
        runtime = self._region.attached()
        names = self._region.names(runtime, keys)
        return await arun(runtime, delete_many(self._region, runtime, names))


@final
class ManyMemoized(_Many[K], Generic[K, V]):
    """A memoized function of many keys. Thread-safe."""

    @property
    def uncached(self) -> Callable[[list[K]], Mapping[K, V]]:
        """The function itself."""
        return self._function

    def __call__(self, keys: Iterable[K], /) -> dict[K, V]:
        """Return the values of *keys*, in order; those that do not exist left out."""
        runtime = self._region.runtime or self._region.bind()
        return run(runtime, self._load(runtime, keys))


@final
class AsyncManyMemoized(_Many[K], Generic[K, V]):
    """A memoized `async def` function of many keys. Thread-safe, on any loop."""

    @property
    def uncached(self) -> Callable[[list[K]], Coroutine[Any, Any, Mapping[K, V]]]:
        """The function itself."""
        return self._function

    async def __call__(self, keys: Iterable[K], /) -> dict[K, V]:
        """Return the values of *keys*, in order; those that do not exist left out."""
        runtime = self._region.runtime or self._region.bind()
        return await arun(runtime, self._load(runtime, keys))


def memoized_many(
    function: Callable[..., Any], cache: Region, settings: Settings
) -> Any:
    """Return *function* memoized key by key in a region of its own, within *cache*.

    Raises:
        ConfigError: it cannot be memoized so, or not by that name.
    """
    _check_one_list(function)
    region = region_of(function, cache, settings)
    is_async = iscoroutinefunction(function)
    return (AsyncManyMemoized if is_async else ManyMemoized)(function, region, settings)


def _check_one_list(function: Callable[..., Any]) -> None:
    if not callable(function):
        raise ConfigError(
            f"{function!r} is no function to memoize; options go by name, as in "
            "@cache.memoize_many(ttl=60)"
        )
    known = list(signature_of(function).parameters.values())
    needed = [p for p in known if p.default is Parameter.empty]
    if len(needed) != 1 or needed[0] is not known[0] or known[0].kind not in POSITIONAL:
        raise ConfigError(
            f"{function!r} does not take one list of keys and nothing else; "
            "memoize_many gives it those that are missing, and wants a dict back"
        )


def _fixed(settings: Settings) -> Any:
    if callable(settings.tags):
        raise ConfigError(
            "tags of a function of many keys are the same for all of its keys: words, "
            "not a function"
        )
    return settings.tags
