"""`Cache`: a named key space with its own defaults.

Each operation has an async version with the prefix `a`. Both run the same generator
from `operations`.

Reads fail open: if the cluster cannot answer, the result is a miss or a local load. A
write that failed, or may have failed, raises an error.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial
from typing import (
    Any,
    Final,
    ParamSpec,
    Protocol,
    TypeVar,
    Unpack,
    cast,
    final,
    overload,
)

from meshcache.codec.compression import compression
from meshcache.codec.values import Codec, codec
from meshcache.config.gateways import is_for_clients
from meshcache.engine.ops import LoadKey
from meshcache.errors import ConfigError
from meshcache.memoized.function import memoized
from meshcache.memoized.handles import AsyncMemoized, Memoized
from meshcache.memoized.many import AsyncManyMemoized, ManyMemoized, memoized_many
from meshcache.model import MISSING, UNSET, Unset
from meshcache.operations.audit import add_audit
from meshcache.operations.entry import CacheEntry, entry
from meshcache.operations.freshness import StorePolicy, TtlOf
from meshcache.operations.load_many import Batch, load_many
from meshcache.operations.loads import LoadRequest, load, patience
from meshcache.operations.options import (
    ManyOptions,
    MemoizeOptions,
    Options,
    Tags,
    checked_known,
    freshness_of,
    settings_of,
)
from meshcache.operations.reads import ABSENT, contains, read, read_local, read_many
from meshcache.operations.region import Home, Region
from meshcache.operations.steps import arun, run
from meshcache.operations.ttl import Seconds, checked_timeout, checked_ttl
from meshcache.runtime.chain import current
from meshcache.runtime.failures import BUILTIN
from meshcache.runtime.lifecycle import Lifecycle as Node
from meshcache.runtime.runtime import Runtime
from meshcache.writing import Writing

__all__ = ["Cache", "Options"]

DEFAULT_TTL: Final = 300.0
DEFAULT_JITTER: Final = 0.1
MAX_NAME: Final = 512

Key = TypeVar("Key")
Value = TypeVar("Value")
P = ParamSpec("P")
R = TypeVar("R")


class Memoizer(Protocol):
    """The decorator that `memoize(...)` returns."""

    # A coroutine function matches both overloads, and the first one wins.
    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncMemoized[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Memoized[P, R]: ...


class ManyMemoizer(Protocol):
    """The decorator that `memoize_many(...)` returns."""

    @overload
    def __call__(
        self,
        function: Callable[[list[Key]], Coroutine[Any, Any, Mapping[Key, Value]]],
        /,
    ) -> AsyncManyMemoized[Key, Value]: ...
    @overload
    def __call__(
        self, function: Callable[[list[Key]], Mapping[Key, Value]], /
    ) -> ManyMemoized[Key, Value]: ...


@final
class Cache(Writing):
    """A named region with its own keys and defaults. Thread-safe.

    Two caches of the same name, in this process or another, are one and the same
    data. Constructing one starts nothing; the first use starts its node.

    Args:
        name: 1 to 512 bytes of printable text without `|`.
        ttl: seconds to live for what is stored without saying otherwise. None never
            expires (what is not used may still be evicted).
        near_ttl: seconds for which this process may answer from its own memory. Writes
            are noticed at once in the usual case; this bounds what a lost message can
            cost. None is the node's setting, which also is the most; 0 turns it off.
        jitter: up to this share is taken off each ttl, at random, so that what was
            stored together does not expire together. 0 to 1.
        codec: how values become bytes: "msgpack" (exact for many types), "json",
            "bytes", "pickle" (all who can write to the cluster can then run code in
            this process), or your own `Codec`.
        copy: give each caller a decoded object of its own, which it may change.
            By default those of one process share what is near, and must not change it.
        compress: "zlib", or "zstd" (before Python 3.14 an extra), packs values of over
            1,024 bytes where that makes them smaller. Every process reads them.
        stale: seconds beyond its ttl for which a loaded value is given all the same,
            while one caller in the cluster refreshes it behind its readers.
        stale_if_error: seconds beyond its ttl for which it is given if the load fails.
        early: how eagerly a fresh value is loaded again before its ttl is over, by
            chance and by what its load took, so that a popular one is never missing.
            0 is not at all, 1 as its authors have it (XFetch: Vattani, Chierichetti
            and Lowenstein, VLDB 8(8), 2015).
        soft_timeout: seconds to wait for a load where `stale_if_error` has an old
            value to give in its place; the load goes on. None is to its end.
        none_ttl: seconds to live for a loaded `None`. Unset, as for any other value.
        on_unreachable: "raise", or "ignore" for pages that must not fail: a write that
            does not reach its owner is counted and logged, and returns as if nothing
            had been stored: `incr` counts from its `initial`, all else is False. It
            does not wait for an owner that is known to be silent either.
        audit: the share of hits, such as 0.001, that also run their loader in the
            background. An outdated entry is counted, logged and invalidated.
        node: the node to use. None is the default node; a callable returns one.

    Raises:
        ConfigError: an option is unknown or out of its bounds.
    """

    def __init__(
        self, name: str, *, node: Home = None, **options: Unpack[Options]
    ) -> None:
        checked_known(dict(options), Options, "a cache")
        none_ttl = options.get("none_ttl", UNSET)
        if not isinstance(none_ttl, Unset):
            none_ttl = checked_ttl(none_ttl, "none_ttl")
        self._none_ttl: Final = none_ttl
        self._plain: Final = StorePolicy(none_ttl=none_ttl)
        region = Region(
            _checked_name(name),
            codec=_checked_codec(name, codec(options.get("codec", "msgpack"))),
            ttl=checked_ttl(options.get("ttl", DEFAULT_TTL), "ttl"),
            near_ttl=checked_ttl(options.get("near_ttl"), "near_ttl"),
            jitter=_checked_jitter(options.get("jitter", DEFAULT_JITTER)),
            copy=_checked_copy(options.get("copy", False)),
            compression=compression(options.get("compress")),
            home=node,
            freshness=freshness_of(dict(options)),
            lenient=_is_lenient(options.get("on_unreachable", "raise")),
        )
        super().__init__(region)
        self._made_by: Final = partial(Cache, name, node=node, **options)
        if region.freshness.audit:  # Wrapped here, so that other caches pay nothing.
            for call in (self.get_or_load, self.aget_or_load):
                setattr(
                    self, call.__name__, add_audit(call, region, self._make_request)
                )

    def __copy__(self) -> Cache:
        """Return this cache, which is an immutable handle."""
        return self

    def __deepcopy__(self, _memo: object) -> Cache:
        """Return this cache, which is an immutable handle."""
        return self

    def __reduce__(self) -> tuple[Callable[[], Cache], tuple[()]]:
        """Pickle the name and the options. The entries stay in the cluster."""
        if isinstance(self._made_by.keywords["node"], Node):
            raise TypeError(
                f"{self!r} is bound to a node of this process and cannot be "
                "pickled; pass as node= a function that returns the node"
            )
        return self._made_by, ()

    def __repr__(self) -> str:
        return f"<Cache {self.name!r}, ttl={self.region.ttl}>"

    @property
    def name(self) -> str:
        """The cache's name. Caches with the same name share their entries."""
        return self.region.name

    @property
    def node(self) -> Node:
        """The node that this cache uses."""
        return self.region.node

    # --- reading -----------------------------------------------------------------

    def get(self, key: object, default: Any = None) -> Any:
        """Return the value stored under *key*, else *default*.

        Raises:
            KeyRefused: the key has no stable encoding.
            ValueTooLarge: the key is over `max_key_bytes`.
        """
        region = self.region
        runtime = region.runtime or region.bind()
        found = read_local(region, runtime, key)
        if found is ABSENT:
            region.counters.miss()
            return default
        if found is not MISSING:
            return found
        held = run(runtime, read(region, runtime, key))
        return held.value if held is not None and held.fresh else default

    async def aget(self, key: object, default: Any = None) -> Any:
        """Return the value stored under *key*, else *default*; see `get`."""
        region = self.region
        runtime = region.runtime or region.bind()
        found = read_local(region, runtime, key)
        if found is ABSENT:
            region.counters.miss()
            return default
        if found is not MISSING:
            return found
        held = await arun(runtime, read(region, runtime, key))
        return held.value if held is not None and held.fresh else default

    def get_many(self, keys: Iterable[object]) -> dict[Any, Any]:
        """Return a dict with the values of the keys that exist.

        Keys on other hosts are fetched with one request per host.
        """
        runtime = self.region.bind()
        return run(runtime, read_many(self.region, runtime, list(keys)))

    async def aget_many(self, keys: Iterable[object]) -> dict[Any, Any]:
        """Return a dict with the values of the keys that exist; see `get_many`."""
        runtime = self.region.bind()
        return await arun(runtime, read_many(self.region, runtime, list(keys)))

    def __contains__(self, key: object) -> bool:
        runtime = self.region.bind()
        return run(runtime, contains(self.region, runtime, key))

    async def acontains(self, key: object) -> bool:
        """Return whether *key* exists. This is the async form of `key in cache`."""
        runtime = self.region.bind()
        return await arun(runtime, contains(self.region, runtime, key))

    def get_entry(self, key: object) -> CacheEntry | None:
        """Return the value of *key* with its metadata, or None.

        Unlike `get`, this also returns a stale entry, marked as stale.
        """
        runtime = self.region.bind()
        return run(runtime, entry(self.region, runtime, key))

    async def aget_entry(self, key: object) -> CacheEntry | None:
        """Return the value of *key* with its metadata; see `get_entry`."""
        runtime = self.region.bind()
        return await arun(runtime, entry(self.region, runtime, key))

    # --- loading -----------------------------------------------------------------

    def get_or_load(
        self,
        key: object,
        loader: Callable[[], Value],
        *,
        ttl: TtlOf = UNSET,
        tags: Tags = (),
        load_timeout: Seconds | None = None,
    ) -> Value:
        """Return the value of *key*, loaded by *loader* if nobody has it.

        One loader runs in the whole cluster, in the context of one of those who ask;
        the others wait for what it brings.

        Args:
            key: anything with a stable encoding.
            loader: takes nothing and returns the value.
            ttl: seconds to live, None for ever, 0 not stored; unset, the cache's own.
                Or what returns them for the value.
            tags: words by which `invalidate_tags` forgets it, up to 16.
            load_timeout: seconds to wait for somebody else's load; None is the node's
                setting.

        Raises:
            Exception: the loader's own, also in a caller that waited for it.
            LoadTimeout: a load took too long.
            RecursiveLoad: called by the loader of the same key.
            SerializationError: the value would not come back the same.
        """
        runtime = self.region.runtime or self.region.bind()
        value: Value = read_local(self.region, runtime, key)
        if value is not MISSING and value is not ABSENT:
            return value
        request = self._make_request(runtime, key, loader, ttl, tags, load_timeout)
        loaded: Value = run(runtime, load(self.region, runtime, request))
        return loaded

    @overload
    async def aget_or_load(
        self,
        key: object,
        loader: Callable[[], Awaitable[Value]],
        *,
        ttl: TtlOf = ...,
        tags: Tags = ...,
        load_timeout: Seconds | None = ...,
    ) -> Value: ...
    @overload
    async def aget_or_load(
        self,
        key: object,
        loader: Callable[[], Value],
        *,
        ttl: TtlOf = ...,
        tags: Tags = ...,
        load_timeout: Seconds | None = ...,
    ) -> Value: ...
    async def aget_or_load(
        self,
        key: object,
        loader: Callable[[], Any],
        *,
        ttl: TtlOf = UNSET,
        tags: Tags = (),
        load_timeout: Seconds | None = None,
    ) -> Any:
        """Return the value of *key*, loading it on a miss; see `get_or_load`.

        *loader* is a coroutine function, or a plain one, which runs in a thread. A
        coroutine that takes longer than *load_timeout* is cancelled.
        """
        runtime = self.region.runtime or self.region.bind()
        value = read_local(self.region, runtime, key)
        if value is not MISSING and value is not ABSENT:
            return value
        request = self._make_request(runtime, key, loader, ttl, tags, load_timeout)
        return await arun(runtime, load(self.region, runtime, request))

    def _make_policy(self, ttl: TtlOf, tags: Tags) -> StorePolicy:
        if ttl is UNSET and not tags:
            return self._plain
        if not callable(ttl):
            self.region.ttl_ms(ttl)
        return StorePolicy(ttl, self._none_ttl, tags=self.region.tag_hashes(tags))

    def _make_request(  # noqa: PLR0917
        self,
        runtime: Runtime | None,
        key: object,
        loader: Callable[[], Any],
        ttl: TtlOf = UNSET,
        tags: Tags = (),
        load_timeout: Seconds | None = None,
    ) -> LoadRequest:
        region, timeout = self.region, patience(runtime, checked_timeout(load_timeout))
        policy = self._make_policy(ttl, tags)
        full, hashed = region.full(runtime, key)
        op = LoadKey(full, hashed, "", 0, b"", current(), timeout, 0, policy.tags)
        return LoadRequest(region.near_key(key), op, loader, policy, BUILTIN)

    def get_or_load_many(
        self,
        keys: Iterable[Key],
        loader: Callable[[list[Key]], Mapping[Key, Value]],
        *,
        ttl: TtlOf = UNSET,
        tags: Tags = (),
        load_timeout: Seconds | None = None,
    ) -> dict[Key, Value]:
        """Return the values of *keys*, loading the missing ones in one call.

        One request goes to each owner. Each key's load is shared with concurrent
        callers in the cluster, including single reads. The cache's stale options apply
        per key. With `soft_timeout`, keys that have a stale value are loaded in a
        separate call. Errors are raised as in `get_or_load`.

        Args:
            keys: the keys to read.
            loader: takes a list of the missing keys that no other caller is loading,
                and returns a dict. Keys that it omits are neither returned nor cached.
            ttl: the TTL of each loaded value, as in `get_or_load`.
            tags: the tags of each loaded value.
            load_timeout: seconds to wait for another caller's load.

        Raises:
            KeyRefused: two different cache keys are equal as dict keys, like 1 and
                True.
        """
        runtime = self.region.runtime or self.region.bind()
        batch = self._make_batch(
            keys, loader, self._make_policy(ttl, tags), load_timeout
        )
        return run(runtime, load_many(self.region, runtime, batch))

    async def aget_or_load_many(
        self,
        keys: Iterable[Key],
        loader: Callable[[list[Key]], Awaitable[Mapping[Key, Value]]],
        *,
        ttl: TtlOf = UNSET,
        tags: Tags = (),
        load_timeout: Seconds | None = None,
    ) -> dict[Key, Value]:
        """Return the values of *keys*, loading misses; see `get_or_load_many`."""
        runtime = self.region.runtime or self.region.bind()
        batch = self._make_batch(
            keys, loader, self._make_policy(ttl, tags), load_timeout
        )
        return await arun(runtime, load_many(self.region, runtime, batch))

    def _make_batch(
        self,
        keys: Iterable[Any],
        loader: Callable[..., Any],
        policy: StorePolicy,
        load_timeout: Seconds | None,
    ) -> Batch:
        return Batch(list(keys), loader, policy, checked_timeout(load_timeout))

    # --- memoizing ---------------------------------------------------------------

    @overload
    def memoize(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncMemoized[P, R]: ...
    @overload
    def memoize(self, function: Callable[P, R], /) -> Memoized[P, R]: ...
    @overload
    def memoize(
        self,
        size: int | None = ...,
        _typed: bool = ...,  # noqa: FBT001
        /,
        **options: Unpack[MemoizeOptions],
    ) -> Memoizer: ...
    def memoize(
        self,
        function: Callable[..., Any] | int | None = None,
        _typed: bool = False,  # noqa: FBT001, FBT002 - as `lru_cache` takes it
        /,
        **options: Unpack[MemoizeOptions],
    ) -> Any:
        """Keep a function's results in this cache, by its arguments.

        Use it bare, `@users.memoize`, or with options. The function may be `async
        def`. What the decorated function has beside itself, `invalidate`, `refresh`,
        `peek` and so on, is described by `Memoized`.

        Args:
            function: the loader; its arguments need a stable encoding.
            **options:
                ttl: seconds to live, None for ever, 0 not stored; unset, the cache's
                    own. Or what returns them for a value: `lambda token: token.life`.
                key: makes the key from the arguments, in place of all of them.
                ignore: names of arguments that do not tell calls apart, such as a
                    connection.
                name: what all processes call this function. By default its module and
                    qualified name, within the folder of its project; needed for lambdas
                    and for functions that take values from a function around them.
                version: raise it when the function's results change and its source
                    does not. An edited function has values of its own anyway.
                tags: words by which `invalidate_tags` forgets values, up to 16; or
                    what returns them for the arguments of a call.
                fill: "caller" runs the function where it was called, in the caller's
                    context. "owner" has a process of the host that holds the key run
                    it, if that has it too: for loads that take much and need nothing
                    but their arguments.
                stale, stale_if_error, early, soft_timeout, audit: as for `Cache`;
                    unset, the cache's own.
                none_ttl: seconds to live for `None`; unset, the cache's own, else as
                    for any other value.
                errors, error_ttl: exceptions of these classes are cached for so many
                    seconds. A cached error never replaces a value.
                maxsize, typed: accepted as by `lru_cache`, also by position. A maxsize
                    of 0 stores nothing; other values have no effect.
                cache_if: takes a value and returns whether to store it.
                load_timeout: seconds to wait for a load elsewhere; None is the node's.

        Raises:
            ConfigError: the function cannot be memoized, or an option is wrong.
        """
        region = self.region
        if isinstance(function, int):
            function, options["maxsize"] = None, function
        settings = settings_of(options, region.freshness, self._none_ttl)
        if function is None:
            return lambda loader: memoized(loader, region, settings)
        return memoized(function, region, settings)

    @overload
    def memoize_many(
        self,
        function: Callable[[list[Key]], Coroutine[Any, Any, Mapping[Key, Value]]],
        /,
    ) -> AsyncManyMemoized[Key, Value]: ...
    @overload
    def memoize_many(
        self, function: Callable[[list[Key]], Mapping[Key, Value]], /
    ) -> ManyMemoized[Key, Value]: ...
    @overload
    def memoize_many(self, /, **options: Unpack[ManyOptions]) -> ManyMemoizer: ...
    def memoize_many(
        self,
        function: Callable[..., Any] | None = None,
        /,
        **options: Unpack[ManyOptions],
    ) -> Any:
        """Keep the results of a function of many keys in this cache, key by key.

        The function takes a list of keys and returns a dict of their values; called
        through the cache it gets those that are missing. See `get_or_load_many`.

        Args:
            function: the loader.
            **options: those of `memoize` that make sense here: ttl, name, version,
                tags (words alone), stale, stale_if_error, early, soft_timeout,
                audit, none_ttl, cache_if and load_timeout.

        Raises:
            ConfigError: the function cannot be memoized so, or an option is wrong.
        """
        checked_known(dict(options), ManyOptions, "a memoized function of many keys")
        region = self.region
        chosen = cast("MemoizeOptions", options)
        settings = settings_of(chosen, region.freshness, self._none_ttl)
        if function is None:
            return lambda loader: memoized_many(loader, region, settings)
        return memoized_many(function, region, settings)


def _is_lenient(on_unreachable: object) -> bool:
    if on_unreachable not in {"raise", "ignore"}:
        raise ConfigError(
            f'on_unreachable={on_unreachable!r} is neither "raise" nor "ignore"'
        )
    return on_unreachable == "ignore"


def _checked_codec(name: str, chosen: Codec) -> Codec:
    """Return the codec, rejecting pickle for a cache that gateway clients can write."""
    if chosen.name == "pickle" and is_for_clients(name):
        raise ConfigError(
            f'cache {name!r}, codec="pickle": clients of Redis and Memcached '
            "can write to this cache, and unpickling runs code; give the "
            "cache another name"
        )
    return chosen


def _checked_copy(copy: object) -> bool:
    if not isinstance(copy, bool):
        raise ConfigError(f"copy={copy!r} must be True or False")
    return copy


def _checked_jitter(jitter: object) -> float:
    if isinstance(jitter, bool) or not isinstance(jitter, int | float):
        raise ConfigError(f"jitter={jitter!r} must be a number")
    if not 0 <= jitter <= 1:
        raise ConfigError(
            f"jitter={jitter!r} must be a fraction of the TTL, from 0 to 1"
        )
    return float(jitter)


def _checked_name(name: object) -> str:
    if not isinstance(name, str) or not name.isprintable() or "|" in name:
        raise ConfigError(
            f"a cache's name must be printable text without '|', not {name!r}"
        )
    if not 1 <= len(name.encode()) <= MAX_NAME:
        raise ConfigError(
            f"a cache's name must have 1 to {MAX_NAME} bytes, not {name!r:.60}"
        )
    return name
