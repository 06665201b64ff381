"""Memoized functions: a decorator that makes a loader's results the cluster's.

    @users.memoize(ttl=60)
    def load_user(user_id: int) -> dict: ...

A call is answered from memory if any process has loaded the same arguments; else one
loader runs in the whole cluster: this call, in its own context. With `fill="owner"` it
is the copy of this function that a node of the key's host has.

The decorated function is a function still: it works as a method, it has the same
signature and it is `async def` if it was. Its handles are attributes of it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial, update_wrapper
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any, Final, final

from meshcache.clock import monotonic
from meshcache.codec.keys import decode_key, encode_key
from meshcache.codec.messages import Item, LoaderName, Verb
from meshcache.engine.ops import LoadKey
from meshcache.errors import KeyRefused, SerializationError
from meshcache.hashing import bare, key_hash
from meshcache.memoized.arguments import OBJECTS, RESERVED, Binder, Bound
from meshcache.memoized.handles import CacheInfo
from meshcache.memoized.methods import method, rewrap
from meshcache.memoized.names import check_kind, code_of, loader_name, variant_of, wraps
from meshcache.memoized.returned import codec_for
from meshcache.model import MISSING
from meshcache.operations.around import around
from meshcache.operations.freshness import StorePolicy
from meshcache.operations.loads import ALONE_TIMEOUT, LoadRequest, load, patience
from meshcache.operations.options import Settings
from meshcache.operations.reads import ABSENT, look_up, near_value, read_host
from meshcache.operations.region import Region
from meshcache.operations.steps import RunHere, Steps, arun, run
from meshcache.operations.writes import clear, delete_many, write_one
from meshcache.runtime.chain import current, inherit_tags, loading
from meshcache.runtime.failures import failure_of, known
from meshcache.runtime.loaders import CannotRun, Loaded
from meshcache.runtime.runtime import Runtime
from meshcache.runtime.tracing import continued, unpack
from meshcache.store.near import VISITED_MAX

if TYPE_CHECKING:
    import asyncio

__all__ = ["Whole", "memoized", "region_of"]

# Arguments that are their own near key: of these exact types, none of which has a
# value that equals one of another. `True == 1 == 1.0` must not meet in a dict.
_PLAIN: Final = frozenset({int, str, type(None)})
NO_SUCH: Final = (AttributeError, TypeError)
"""What becomes of calling a `__cache_key__` that is no method, or is not there. All
else, such as what a signal handler raises at that moment, is the caller's."""

# The source calls no builtin by its own name: an argument may be called `type`.
_IS_PLAIN: Final = (
    "((_mesh_type := _mesh_type_of({name})) is _mesh_int or _mesh_type is _mesh_str"
    " or {name} is None)"
)


# The hits of a memoized function, written out in the signature of the function
# itself: so the interpreter names the arguments and applies defaults, which it does
# faster than `*args` are looked through. The budget is in tests/benchmarks. A near hit
# takes no lock and allocates nothing, with several arguments a tuple.
_NEAR: Final = """\
    {told}if {plain}:
        _mesh_entry = _mesh_region.entries.get({near_key})
        if (
            _mesh_entry is not None
            and _mesh_entry.table[_mesh_entry.partition] == _mesh_entry.generation
            and _mesh_entry.expires > _mesh_now()
        ):
            if _mesh_entry.visited < _mesh_visited_max:
                _mesh_entry.visited += 1
            if _mesh_entry.tags:
                _mesh_inherit_tags(_mesh_entry.tags)
            _mesh_hit()
            return {value}
        if (_mesh_runtime := _mesh_region.runtime) is not None:
            _mesh_value = _mesh_read_host(
                _mesh_region, _mesh_runtime, {near_key}, ({bound}), _mesh_now()
            )
            if _mesh_value is not _mesh_absent and _mesh_value is not _mesh_missing:
                return _mesh_value
"""


# What an object says of itself. What cannot be had so is for `near_key` to find out.
_TOLD: Final = """\
try:
        _mesh_told = {name}.__cache_key__()
    except _mesh_no_such:
        _mesh_told = _mesh_no_such
    """


def _anything(*args: Any, **kwargs: Any) -> Any:
    """Take what any function takes."""


@final
class Memo:
    """One memoized function: its keys, its loads and its handles. Thread-safe.

    It is also the `Loader` by which peers have the function run here.
    """

    def __init__(
        self, function: Callable[..., Any], region: Region, settings: Settings
    ) -> None:
        self.function: Final = function
        self.region: Final = region
        self.binder: Final = Binder(function, settings.ignore)
        self.is_async: Final = iscoroutinefunction(code_of(function))
        self.loop: asyncio.AbstractEventLoop | None = None
        self.has_key: Final = settings.key is not None
        # What makes the key takes the arguments as they are given.
        self.called: Final = Binder(_anything, ()) if self.has_key else self.binder
        kept = self.binder.kept
        self.of_object: Final = bool(kept) and kept[0] in OBJECTS
        self._settings = settings
        self._errors = known(settings.policy.errors)
        tags = () if callable(settings.tags) else settings.tags
        self._recipe = settings.policy._replace(tags=region.tag_hashes(tags))
        self._by_owner = settings.fill == "owner" and self.binder.whole

    @property
    def loader_name(self) -> LoaderName:
        """The name by which peers run this function. Their key identifies the code."""
        return LoaderName(self.region.name, self._settings.version)

    # --- keys --------------------------------------------------------------------

    def near_key(self, bound: Bound) -> object:
        """Return what stands for a call in the near cache of this function's region."""
        if self.of_object:
            with suppress(*NO_SUCH):  # The encoding raises it, with advice.
                parts = bound[0].__cache_key__(), *bound[1:]
                if _PLAIN.issuperset(map(type, parts)):
                    return (type(bound[0]), *parts)
        for argument in bound:
            if type(argument) not in _PLAIN:
                return self.binder.encode(bound)
        return bound[0] if len(bound) == 1 else bound

    def local(self, runtime: Runtime | None, bound: Bound, values: Bound) -> Any:
        """Return what this process or this host has of a call, or MISSING.

        It is given by its canonical tuple and the values of all arguments.
        """
        if runtime is None:
            return MISSING
        region = self.region
        if self.has_key:
            near_key, _, _ = self._keys(*self.called.spread(values))
        else:
            near_key = self.near_key(bound)
        if type(near_key) is bytes:
            # It is the encoding, for which `_NEAR` has not looked.
            value = near_value(region, near_key)
            if value is not MISSING:
                return value
        value = read_host(region, runtime, near_key, bound, monotonic())
        return MISSING if value is ABSENT else value

    def _keys(self, args: Bound, kwargs: dict[str, Any]) -> tuple[object, bytes, Bound]:
        """Return what a call goes by near and encoded, and its canonical tuple."""
        bound, make = self.binder.bind(*args, **kwargs), self._settings.key
        if make is not None:
            key = encode_key(make(*args, **kwargs), name="what key= returned")
            return key, key, bound
        near_key = self.near_key(bound)
        encoded = near_key if type(near_key) is bytes else self.binder.encode(bound)
        return near_key, encoded, bound

    def _located(
        self, runtime: Runtime | None, args: Bound, kwargs: dict[str, Any]
    ) -> tuple[object, bytes, int, Bound]:
        """Return the same, with the whole key and its hash in place of its encoding."""
        near_key, encoded, bound = self._keys(args, kwargs)
        located = self.region.checked_key(runtime, self.region.prefix + encoded)
        return near_key, *located, bound

    # --- calls -------------------------------------------------------------------

    def answer(self, bound: Bound, values: Bound) -> Any:
        """Answer a call by its canonical tuple and the values of all arguments.

        They are spread out only where the function is to be called.
        """
        runtime = self.region.runtime or self.region.bind()
        value = self.local(runtime, bound, values)
        if value is not MISSING:
            return value
        return run(runtime, self.call(runtime, *self.called.spread(values)))

    async def aanswer(self, bound: Bound, values: Bound) -> Any:
        """Answer a call of an `async def` function; see `answer`."""
        runtime = self.region.runtime or self.region.bind()
        value = self.local(runtime, bound, values)
        if value is not MISSING:
            return value
        from asyncio import get_running_loop  # noqa: PLC0415 - only tasks need it

        # Peers may have this function run here from now on, on this very loop.
        self.loop = get_running_loop()
        return await arun(runtime, self.call(runtime, *self.called.spread(values)))

    def call(
        self, runtime: Runtime | None, args: Bound, kwargs: dict[str, Any]
    ) -> Steps[Any]:
        """Answer a call that was not answered near."""
        near_key, full, hashed, bound = self._located(runtime, args, kwargs)
        name, carried = self._carried(bound)
        policy = self._recipe_for(args, kwargs)
        op = LoadKey(
            full,
            hashed,
            name,
            self._settings.version,
            carried,
            current(),
            patience(runtime, self._settings.load_timeout),
            tags=policy.tags,
        )
        wanted = LoadRequest(
            near_key,
            op,
            partial(self.function, *args, **kwargs),
            policy,
            self._errors,
        )
        return load(self.region, runtime, wanted)

    def _recipe_for(self, args: Bound, kwargs: dict[str, Any]) -> StorePolicy:
        """Return what is stored of a call's value, with its own tags."""
        tags = self._settings.tags
        if not callable(tags):
            return self._recipe
        return self._recipe._replace(tags=self.region.tag_hashes(tags(*args, **kwargs)))

    def _carried(self, bound: Bound) -> tuple[str, bytes]:
        """Return the loader's name for the owner, and the arguments it cannot know.

        The name is empty where the owner shall not, or could not, run the function.
        """
        if not self._by_owner:
            return "", b""
        name = self.loader_name.name
        if self._settings.key is None:
            return name, b""
        try:
            return name, encode_key(bound)
        except KeyRefused:
            return "", b""

    # --- for peers ---------------------------------------------------------------

    def _arguments(
        self, key: bytes, args: bytes
    ) -> tuple[Bound, dict[str, Any], AbstractContextManager[object]]:
        """Return the arguments of a peer's call, and what belongs around its load."""
        self.region.resolve_variant()
        if not key.startswith(self.region.prefix):
            raise CannotRun("this process has another version of the function")
        try:
            headers, args = unpack(args)
            bound = decode_key(args or bare(key).partition(b"\0")[2])
            called = self.binder.call(bound if isinstance(bound, tuple) else ())
        except (KeyRefused, ValueError, TypeError) as error:
            raise CannotRun(str(error)) from error
        return *called, continued(self.region.name, headers)

    def load(self, key: bytes, args: bytes) -> Loaded:
        """Run the function for a peer; see `Loader`."""
        return run(None, self._serve(key, args))

    async def aload(self, key: bytes, args: bytes) -> Loaded:
        """Run the function for a peer; see `Loader`."""
        return await arun(None, self._serve(key, args))

    def _serve(self, key: bytes, args: bytes) -> Steps[Loaded]:
        positional, named, trace = self._arguments(key, args)
        policy = self._recipe_for(positional, named)
        self.region.counters.loads()
        began = monotonic()
        function = partial(around(self.function), *positional, **named)
        chain = current() or (key_hash(key),)
        scope = loading(chain, cache=self.region.name, declared=policy.tags)
        try:
            with trace:
                value = yield RunHere(function, scope, ALONE_TIMEOUT)
        except policy.errors as error:
            if not policy.remembers(error):
                raise
            return self.region.encode_error(failure_of(error), policy)
        try:
            policy = policy._replace(tags=scope.stored_tags())
            return self.region.encode_loaded(value, policy, monotonic() - began)
        except SerializationError as error:
            raise CannotRun(str(error)) from error  # The caller has it anyway.

    # --- handles -----------------------------------------------------------------

    def peek(
        self, runtime: Runtime | None, args: Bound, kwargs: dict[str, Any]
    ) -> Steps[Any]:
        """Return the stored value, or MISSING."""
        near_key, full, hashed, _ = self._located(runtime, args, kwargs)
        held = yield from look_up(self.region, runtime, near_key, full, hashed)
        return MISSING if held is None or not held.fresh else held.value

    def delete(
        self, runtime: Runtime | None, args: Bound, kwargs: dict[str, Any]
    ) -> Steps[bool]:
        """Forget the value of one call; return whether there was one."""
        _, full, _, _ = self._located(runtime, args, kwargs)
        return bool((yield from delete_many(self.region, runtime, [full])))

    def store(
        self, runtime: Runtime | None, value: Any, args: Bound, kwargs: dict[str, Any]
    ) -> Steps[None]:
        """Store *value* as if this call had returned it."""
        region = self.region
        stored, ttl_ms = region.encode_loaded(value, self._recipe_for(args, kwargs), 0)
        _, full, _, _ = self._located(runtime, args, kwargs)
        region.check_size(runtime, full, stored)
        yield from write_one(region, runtime, Verb.SET, Item(full, stored, ttl_ms))

    def key_for(self, *args: Any, **kwargs: Any) -> bytes:
        """Return the key that the cluster knows this call by."""
        return self._located(self.region.bind(), args, kwargs)[1]


class Whole:
    """The handles that concern all values of a memoized function. Thread-safe."""

    def __init__(self, region: Region) -> None:
        self._region = region

    def invalidate_all(self) -> None:
        """Forget all values, on all members."""
        runtime = self._region.attached()
        run(runtime, clear(self._region, runtime))

    async def ainvalidate_all(self) -> None:
        """Forget all values; see `invalidate_all`."""
        runtime = self._region.attached()
        await arun(runtime, clear(self._region, runtime))

    def cache_info(self) -> CacheInfo:
        """Return hits, misses and sizes, as `functools.lru_cache` does."""
        region, now = self._region, monotonic()
        counts, runtime = region.counters.as_dict(), region.runtime
        return CacheInfo(
            counts["near"] + counts["host"] + counts["peer"],
            counts["fill"] + counts["local"] + counts["raised"],
            None if runtime is None else runtime.config.near_entries,
            sum(entry.lives(now) for entry in list(region.entries.values())),
        )

    def cache_clear(self) -> None:
        """Forget everything and count from nothing."""
        self.invalidate_all()
        self._region.counters.reset()


def region_of(
    function: Callable[..., Any], cache: Region, settings: Settings
) -> Region:
    """Return the region of a function's own, within *cache*."""
    name = loader_name(function, settings.name)
    variant = partial(variant_of, function, settings)
    part, codec = f"{name}|{settings.version}", codec_for(function, cache.codec)
    return cache.part(part, settings.freshness, variant, codec)


def memoized(
    function: Callable[..., Any], cache: Region, settings: Settings
) -> Callable[..., Any]:
    """Return *function* memoized in a region of its own, within *cache*.

    Raises:
        ConfigError: it cannot be memoized, or not by that name.
    """
    if wraps(function, settings):
        inner = memoized(function.__func__, cache, settings)
        around: Callable[..., Any] = rewrap(function, inner)
        return around
    check_kind(function)
    memo = Memo(function, region_of(function, cache, settings), settings)
    wrapper = _wrapper(memo)
    update_wrapper(wrapper, function)
    vars(wrapper).update(_handles(memo))
    if settings.fill == "owner":
        memo.region.register(memo)
    return method(wrapper, memo.binder.first)


def _wrapper(memo: Memo) -> Callable[..., Any]:
    """Return the function that is called in place of the memoized one."""
    binder = memo.called
    answer = f"_mesh_answer(({binder.bound}), ({binder.values}))"
    body = f"    return {'await ' if memo.is_async else ''}{answer}\n"
    if binder.named:
        body = _near(memo) + body
    scope = {
        "no_such": NO_SUCH,
        "type_of": type,
        "int": int,
        "str": str,
        "region": memo.region,
        "now": monotonic,
        "read_host": read_host,
        "inherit_tags": inherit_tags,
        "absent": ABSENT,
        "missing": MISSING,
        "visited_max": VISITED_MAX,
        "hit": memo.region.counters.near,
        "decode": memo.region.codec.decode,
        "answer": memo.aanswer if memo.is_async else memo.answer,
    }
    named = {RESERVED + name: value for name, value in scope.items()}
    return binder.define(body, named, is_async=memo.is_async)


def _near(memo: Memo) -> str:
    """Return the source of a near hit."""
    plain = parts = memo.binder.kept
    told = ""
    value = "_mesh_entry.value"
    if memo.of_object:
        told = _TOLD.format(name=plain[0])
        plain = "_mesh_told", *plain[1:]
        parts = f"_mesh_type_of({parts[0]})", *plain
    return _NEAR.format(
        told=told,
        bound=memo.binder.bound,
        plain=" and ".join(_IS_PLAIN.format(name=name) for name in plain) or "True",
        near_key=parts[0] if len(parts) == 1 else f"({', '.join(parts)})",
        value=f"_mesh_decode({value})" if memo.region.copy else value,
    )


@final
class _Operations(Whole):
    """The attributes of a memoized function; `Memoized` describes them."""

    def __init__(self, memo: Memo) -> None:
        super().__init__(memo.region)
        self._memo = memo
        self.uncached = memo.function
        self.key_for = memo.key_for

    def cache_parameters(self) -> dict[str, Any]:
        return {"maxsize": self.cache_info().maxsize, "typed": True}

    def invalidate(self, *args: Any, **kwargs: Any) -> bool:
        runtime = self._region.attached()
        return run(runtime, self._memo.delete(runtime, args, kwargs))

    async def ainvalidate(self, *args: Any, **kwargs: Any) -> bool:
        runtime = self._region.attached()
        return await arun(runtime, self._memo.delete(runtime, args, kwargs))

    def peek(self, *args: Any, **kwargs: Any) -> Any:
        runtime = self._region.attached()
        return run(runtime, self._memo.peek(runtime, args, kwargs))

    async def apeek(self, *args: Any, **kwargs: Any) -> Any:
        runtime = self._region.attached()
        return await arun(runtime, self._memo.peek(runtime, args, kwargs))

    def set(self, value: Any, /, *args: Any, **kwargs: Any) -> None:
        runtime = self._region.attached()
        run(runtime, self._memo.store(runtime, value, args, kwargs))

    async def aset(self, value: Any, /, *args: Any, **kwargs: Any) -> None:
        runtime = self._region.attached()
        await arun(runtime, self._memo.store(runtime, value, args, kwargs))

    def refresh(self, *args: Any, **kwargs: Any) -> Any:
        value = self.uncached(*args, **kwargs)
        self.set(value, *args, **kwargs)
        return value

    async def arefresh(self, *args: Any, **kwargs: Any) -> Any:
        value = await self.uncached(*args, **kwargs)
        await self.aset(value, *args, **kwargs)
        return value


def _handles(memo: Memo) -> dict[str, Any]:
    operations = _Operations(memo)
    names = (name for name in dir(operations) if not name.startswith("_"))
    handles = {name: getattr(operations, name) for name in names}
    refresh = handles.pop("arefresh")
    return handles | ({"refresh": refresh} if memo.is_async else {})
