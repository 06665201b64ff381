"""Memoized batch functions, which are called with only the missing keys.

    @users.memoize_many(ttl=60)
    def load_users(ids: list[int]) -> dict[int, User]: ...

    load_users([1, 2, 3])    # {1: ..., 2: ..., 3: ...}

Each key has its own entry and lease, so overlapping batches share loads. A key that the
function omits is also omitted from the result, and is not cached.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import update_wrapper
from inspect import Parameter, iscoroutinefunction
from typing import Any, Generic, TypeVar, cast, final

from meshcache.codec.keys import encode_key
from meshcache.errors import ConfigError
from meshcache.memoized.aliases import Aliases
from meshcache.memoized.arguments import POSITIONAL, Bound, signature_of
from meshcache.memoized.function import RegionHandles, RegionRecipe
from meshcache.memoized.identity.dependencies import VERSION_ATTRIBUTE
from meshcache.memoized.identity.fingerprint import FunctionIdentity
from meshcache.memoized.names import loader_name
from meshcache.operations.bypass import is_bypassed
from meshcache.operations.loads.batch import Batch, load_many
from meshcache.operations.loads.objects import contains_objects
from meshcache.operations.lookups import PLAIN_TYPES
from meshcache.operations.options import Settings
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, arun, run
from meshcache.operations.writes import delete_many
from meshcache.runtime.runtime import Runtime

K = TypeVar("K")
V = TypeVar("V")


class _BatchFunction(RegionHandles, Generic[K]):
    """The base of synchronous and asynchronous batch functions."""

    def __init__(
        self, function: Callable[..., Any], cache: Region, settings: Settings
    ) -> None:
        update_wrapper(cast("Callable[..., Any]", self), function)
        identity = FunctionIdentity(function, settings, cache)
        name = loader_name(function, settings.name)
        region = RegionRecipe(name, function, cache, settings, identity).create()
        super().__init__(region, identity, Aliases(region, None))
        vars(self)[VERSION_ATTRIBUTE] = settings.version
        self._object_region = RegionRecipe(
            name, function, cache, settings, identity, region
        ).create()
        self._function = function
        tags = settings.tags
        static, tags_of = ((), tags) if callable(tags) else (tags, None)
        policy = settings.policy._replace(tags=region.tag_hashes(static))
        self._batch = Batch(
            (),
            function,
            policy,
            settings.load_timeout,
            tags_of,
            settings.freshness.wait_timeout,
            self._register,
        )

    def _choose_region(self, keys: list[K]) -> Region:
        """Return the region whose fingerprint covers the classes of *keys*."""
        return self._object_region if contains_objects(keys) else self._region

    async def _prepare_region(self, keys: list[K]) -> Region:
        region = self._choose_region(keys)
        if region.runtime is None and not is_bypassed():
            await self._identity.prepare(has_objects=region is self._object_region)
        return region

    def _load(
        self, region: Region, keys: list[K]
    ) -> tuple[Runtime | None, Steps[dict[K, Any]]]:
        runtime = region.runtime or region.bind()
        return runtime, load_many(region, runtime, self._batch._replace(keys=keys))

    def _register(
        self, runtime: Runtime, keys: list[K], steps: Steps[None]
    ) -> Steps[None]:
        encoded = (encode_key(key) for key in keys if type(key) not in PLAIN_TYPES)
        return self._aliases.register_before(runtime, encoded, steps)

    def _delete(
        self, region: Region, keys: Iterable[K]
    ) -> tuple[Runtime | None, Steps[int]]:
        runtime = region.attached()
        full = region.encode_keys(runtime, keys)
        return runtime, self._aliases.delete_after(
            runtime, full, delete_many(region, runtime, full)
        )

    def _encode_call(self, runtime: Runtime | None, args: Bound) -> list[bytes]:
        return self._region.encode_keys(runtime, args)

    def invalidate(self, *keys: K) -> int:
        """Invalidate the results for *keys*; return how many were cached."""
        return run(*self._delete(self._choose_region([*keys]), keys))

    async def ainvalidate(self, *keys: K) -> int:
        """Invalidate the results for *keys*; see `invalidate`."""
        return await arun(*self._delete(await self._prepare_region([*keys]), keys))


@final
class ManyMemoized(_BatchFunction[K], Generic[K, V]):
    """A memoized batch function. Thread-safe."""

    @property
    def uncached(self) -> Callable[[list[K]], Mapping[K, V]]:
        """The undecorated function."""
        return self._function

    def __call__(self, keys: Iterable[K], /) -> dict[K, V]:
        """Return the values of *keys* in order, omitting keys that do not exist."""
        keys = list(keys)
        return run(*self._load(self._choose_region(keys), keys))


@final
class AsyncManyMemoized(_BatchFunction[K], Generic[K, V]):
    """A memoized async batch function. It is thread-safe and works on any loop."""

    @property
    def uncached(self) -> Callable[[list[K]], Coroutine[Any, Any, Mapping[K, V]]]:
        """The undecorated function."""
        return self._function

    async def __call__(self, keys: Iterable[K], /) -> dict[K, V]:
        """Return the values of *keys* in order, omitting keys that do not exist."""
        keys = list(keys)
        return await arun(*self._load(await self._prepare_region(keys), keys))


def memoized_many(
    function: Callable[..., Any], cache: Region, settings: Settings
) -> Any:
    """Memoize a batch function in its own region of *cache*.

    Raises:
        ConfigError: the function's signature or name is not supported.
    """
    _check_one_list(function)
    is_async = iscoroutinefunction(function)
    return (AsyncManyMemoized if is_async else ManyMemoized)(function, cache, settings)


def _check_one_list(function: Callable[..., Any]) -> None:
    if not callable(function):
        raise ConfigError(
            f"{function!r} is not a function; pass options as keywords, as "
            "in @cache.memoize_many(ttl=60)"
        )
    parameters = list(signature_of(function).parameters.values())
    required = [p for p in parameters if p.default is Parameter.empty]
    if (
        len(required) != 1
        or required[0] is not parameters[0]
        or parameters[0].kind not in POSITIONAL
    ):
        raise ConfigError(
            f"{function!r} must take one list of keys as its only required "
            "argument; memoize_many passes the missing keys and expects a dict"
        )
