"""Memoized batch functions, which are called with only the missing keys.

    @users.memoize_many(ttl=60)
    def load_users(ids: list[int]) -> dict[int, User]: ...

    load_users([1, 2, 3])    # {1: ..., 2: ..., 3: ...}

Each key has its own entry and lease, so overlapping batches share loads. A key that the
function omits is also omitted from the result, and is not cached.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from functools import update_wrapper, wraps
from inspect import Parameter, iscoroutinefunction
from typing import Any, Generic, TypeVar, cast, final

from meshcache.codec.keys import ArgumentKey, encode_key
from meshcache.errors import ConfigError, KeyRefused
from meshcache.memoized.aliases import Aliases
from meshcache.memoized.arguments import POSITIONAL, Bound, signature_of
from meshcache.memoized.calls import has_object_arguments
from meshcache.memoized.function import RegionHandles, RegionRecipe
from meshcache.memoized.identity.dependencies import VERSION_ATTRIBUTE
from meshcache.memoized.identity.fingerprint import FunctionIdentity
from meshcache.memoized.names import loader_name
from meshcache.operations.bypass import is_bypassed
from meshcache.operations.loads.batch import Batch, load_many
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
        return self._object_region if has_object_arguments(keys) else self._region

    async def _prepare_region(self, keys: list[K]) -> Region:
        region = self._choose_region(keys)
        if region.runtime is None and not is_bypassed():
            await self._identity.prepare(has_objects=region is self._object_region)
        return region

    def _load(
        self, region: Region, keys: list[K]
    ) -> tuple[Runtime | None, Steps[dict[K, Any]]]:
        runtime = region.runtime or region.bind()
        load = load_many if region is self._region else _load_objects
        return runtime, load(region, runtime, self._batch._replace(keys=keys))

    def _register(
        self, runtime: Runtime, keys: list[K], steps: Steps[None]
    ) -> Steps[None]:
        encoded = (encode_key(key) for key in keys if type(key) not in PLAIN_TYPES)
        return self._aliases.register_before(runtime, encoded, steps)

    def _delete(
        self, region: Region, keys: Iterable[K]
    ) -> tuple[Runtime | None, Steps[int]]:
        runtime = region.attached()
        full = region.encode_keys(runtime, map(_wrap_key, keys))
        return runtime, self._aliases.delete_after(
            runtime, full, delete_many(region, runtime, full)
        )

    def _split_call(self, args: Bound) -> list[Bound]:
        return [(key,) for key in args]

    def _encode_call(self, runtime: Runtime | None, args: Bound) -> bytes:
        return self._region.locate_key(runtime, _wrap_key(args[0]))[0]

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


# --- Keys that a cache refuses but `memoize` accepts, such as Django's `SafeString` ---


def _load_objects(
    region: Region, runtime: Runtime | None, batch: Batch
) -> Steps[dict[Any, Any]]:
    """Do `load_many`, which checks all keys first; if it refuses any, wrap them."""
    try:
        return (yield from load_many(region, runtime, batch))
    except KeyRefused:
        keys = [_wrap_key(key) for key in batch.keys]
        if ArgumentKey not in map(type, keys):
            raise
    function, tags_of = batch.loader, batch.tags_of

    def load(missing: list[Any]) -> Any:
        return function([_unwrap_key(key) for key in missing])

    async def aload(missing: list[Any]) -> Any:
        return await load(missing)

    batch = batch._replace(
        keys=keys,
        loader=wraps(function)(aload if iscoroutinefunction(function) else load),
        tags_of=None if tags_of is None else lambda key: tags_of(_unwrap_key(key)),
    )
    found = yield from load_many(region, runtime, batch)
    return {_unwrap_key(key): value for key, value in found.items()}


def _wrap_key(key: object) -> object:
    with suppress(KeyRefused):
        encode_key(key)
        return key
    return ArgumentKey(key)


def _unwrap_key(key: object) -> object:
    return key.value if type(key) is ArgumentKey else key
