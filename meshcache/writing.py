"""The writing half of a cache: set, add, touch, delete, count, clear.

Writes fail loud: one that was not done, or may not have been, raises. Every operation
has an a-prefixed async twin.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any, Final

from meshcache.codec.counters import NUMBERS, start
from meshcache.codec.keys import full_key
from meshcache.codec.messages import Item, Status, Verb, When
from meshcache.engine.ops import Unreached
from meshcache.errors import ConfigError, KeyMissing, NotANumber, ValueTooLarge
from meshcache.model import UNSET
from meshcache.operations.lock import Lock, make_lock_region
from meshcache.operations.options import Tags
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, arun, run
from meshcache.operations.ttl import Seconds, Ttl
from meshcache.operations.writes import (
    clear,
    delete_many,
    untag,
    write_many,
    write_one,
)
from meshcache.redaction import redact_key
from meshcache.runtime.runtime import Runtime

__all__ = ["Writing"]


class Writing:
    """What changes the keys of a region. Thread-safe."""

    def __init__(self, region: Region) -> None:
        self.region: Final = region

    # --- writing -----------------------------------------------------------------

    def set(
        self,
        key: object,
        value: Any,
        ttl: Ttl = UNSET,
        *,
        tags: Tags = (),
        if_version: int | None = None,
    ) -> bool:
        """Store *value* under *key*; with `ttl=0`, forget what is there.

        Args:
            key: anything with a stable encoding.
            value: what to store.
            ttl: seconds to live, or a `timedelta`; None for ever, 0 or less not at all;
                unset, the cache's own.
            tags: words by which `invalidate_tags` forgets it, up to 16.
            if_version: store it only in place of that version, as `get_entry` tells it;
                0 is only where nothing is stored.

        Returns:
            whether it was done: False only if another version is there.

        Raises:
            SerializationError: the value would not come back the same.
            ValueTooLarge: the value is over `max_value_bytes`.
            ConfigError: *if_version* is no version.
            PeerUnavailable, PeerTimeout: it was not stored, or may not have been.
            NodeClosed: the node was stopped.
        """
        region = self.region
        runtime = region.runtime or region.attached()
        full, hashed = full_key(region.prefix, key)
        hashes = region.tag_hashes(tags) if tags else ()
        stored, ttl_ms = region.encode_value(region.codec.encode(value), ttl, hashes)
        # Mostly it is done at once, without a generator's detour.
        if (
            if_version is None
            and runtime is not None
            and runtime.set_now(full, hashed, stored, ttl_ms)
        ):
            return True
        when = When.ANYTHING if if_version is None else _checked_version(if_version)
        region.checked_key(runtime, full)
        region.check_size(runtime, full, stored)
        item = Item(full, stored, ttl_ms, 0, when)
        return run(runtime, self._write(runtime, Verb.SET, item))

    async def aset(
        self,
        key: object,
        value: Any,
        ttl: Ttl = UNSET,
        *,
        tags: Tags = (),
        if_version: int | None = None,
    ) -> bool:
        """Store *value* under *key*; see `set`."""
        runtime = self.region.attached()
        when = When.ANYTHING if if_version is None else _checked_version(if_version)
        item = self._item(runtime, key, value, ttl, tags, when)
        return await arun(runtime, self._write(runtime, Verb.SET, item))

    def add(
        self, key: object, value: Any, ttl: Ttl = UNSET, *, tags: Tags = ()
    ) -> bool:
        """Store *value* if nothing is stored under *key*; return whether it was.

        Raises:
            as `set` does.
        """
        runtime = self.region.attached()
        item = self._item(runtime, key, value, ttl, tags, When.NOTHING)
        return run(runtime, self._write(runtime, Verb.SET, item))

    async def aadd(
        self, key: object, value: Any, ttl: Ttl = UNSET, *, tags: Tags = ()
    ) -> bool:
        """Store *value* if nothing is stored under *key*; see `add`."""
        runtime = self.region.attached()
        item = self._item(runtime, key, value, ttl, tags, When.NOTHING)
        return await arun(runtime, self._write(runtime, Verb.SET, item))

    def _item(  # noqa: PLR0917
        self,
        runtime: Runtime | None,
        key: object,
        value: Any,
        ttl: Ttl,
        tags: Tags,
        when: int,
    ) -> Item:
        region = self.region
        hashes = region.tag_hashes(tags) if tags else ()
        stored, ttl_ms = region.encode_value(region.codec.encode(value), ttl, hashes)
        return region.item(runtime, key, stored, ttl_ms)._replace(when=when)

    def _write(self, runtime: Runtime | None, verb: Verb, item: Item) -> Steps[bool]:
        result = yield from write_one(self.region, runtime, verb, item)
        return result.status is Status.HIT

    def touch(self, key: object, ttl: Ttl = UNSET, *, if_value: Any = UNSET) -> bool:
        """Give what is stored under *key* a new ttl; return whether there was any.

        Args:
            key: where.
            ttl: as in `set`.
            if_value: do so only if that is stored there, as `delete` does.
        """
        runtime = self.region.attached()
        return run(runtime, self._bare(runtime, Verb.TOUCH, key, ttl, if_value))

    async def atouch(
        self, key: object, ttl: Ttl = UNSET, *, if_value: Any = UNSET
    ) -> bool:
        """Give what is stored under *key* a new ttl; see `touch`."""
        runtime = self.region.attached()
        return await arun(runtime, self._bare(runtime, Verb.TOUCH, key, ttl, if_value))

    def delete(self, key: object, *, if_value: Any = UNSET) -> bool:
        """Forget *key*; return whether anything was stored under it.

        A load of this key that is under way serves those who asked before, and what
        it brings is not stored.

        Args:
            key: where.
            if_value: do so only if that is stored there, and return whether it was: so
                a lock is freed by nobody but its owner. Encoded values are compared,
                which suits text, bytes and numbers; of sets and dicts the order counts.
        """
        runtime = self.region.attached()
        return run(runtime, self._bare(runtime, Verb.DELETE, key, 0, if_value))

    async def adelete(self, key: object, *, if_value: Any = UNSET) -> bool:
        """Forget *key*; see `delete`."""
        runtime = self.region.attached()
        return await arun(runtime, self._bare(runtime, Verb.DELETE, key, 0, if_value))

    def _bare(
        self, runtime: Runtime | None, verb: Verb, key: object, ttl: Ttl, same: Any
    ) -> Steps[bool]:
        region = self.region
        item = region.item(runtime, key, b"", region.ttl_ms(ttl))
        if same is not UNSET:
            item = item._replace(value=region.codec.encode(same), when=When.SAME)
        return self._write(runtime, verb, item)

    def incr(
        self,
        key: object,
        delta: int = 1,
        *,
        initial: int | None = 0,
        ttl: Ttl = UNSET,
    ) -> int:
        """Add *delta* to the integer under *key*, atomically; return the sum.

        It counts what `set` has stored too. With a codec of your own, which alone knows
        what it makes of integers, it counts only what it began.

        Args:
            key: where.
            delta: what to add, of either sign, within 64 bits.
            initial: what to count from where nothing is stored; None raises there.
            ttl: for a counter that starts now. One that exists keeps its own.

        Raises:
            KeyMissing: nothing is stored there, and *initial* is None.
            NotANumber: something else than an integer is stored there, or given here.
            ValueTooLarge: *delta* is not within 64 bits.
            PeerUnavailable, PeerTimeout: it was not done, or may not have been.
        """
        runtime = self.region.attached()
        return run(runtime, self._incr(runtime, key, delta, initial, ttl))

    async def aincr(
        self,
        key: object,
        delta: int = 1,
        *,
        initial: int | None = 0,
        ttl: Ttl = UNSET,
    ) -> int:
        """Add *delta* to the integer under *key*, atomically; see `incr`."""
        runtime = self.region.attached()
        return await arun(runtime, self._incr(runtime, key, delta, initial, ttl))

    def decr(
        self,
        key: object,
        delta: int = 1,
        *,
        initial: int | None = 0,
        ttl: Ttl = UNSET,
    ) -> int:
        """Subtract *delta* from the integer under *key*; see `incr`."""
        return self.incr(key, -delta, initial=initial, ttl=ttl)

    async def adecr(
        self,
        key: object,
        delta: int = 1,
        *,
        initial: int | None = 0,
        ttl: Ttl = UNSET,
    ) -> int:
        """Subtract *delta* from the integer under *key*; see `incr`."""
        return await self.aincr(key, -delta, initial=initial, ttl=ttl)

    def _incr(
        self,
        runtime: Runtime | None,
        key: object,
        delta: int,
        initial: int | None,
        ttl: Ttl,
    ) -> Steps[int]:
        region = self.region
        delta = _checked_number(delta, "delta")
        if not -(2**63) <= delta < 2**63:
            raise ValueTooLarge(f"delta={delta} is not within 64 bits; add it in parts")
        number = 0 if initial is None else _checked_number(initial, "initial")
        first = start(region.codec, number)
        item = region.item(runtime, key, first, region.ttl_ms(ttl))
        when = When.SOMETHING if initial is None else When.ANYTHING
        item = item._replace(delta=delta, when=when)
        result = yield from write_one(region, runtime, Verb.INCR, item)
        if result.status is Status.MISS:
            raise KeyMissing(
                f"nothing is stored under {redact_key(key)} in {region.name!r}, "
                "and initial=None; give a number to count from"
            )
        counted = NUMBERS.decode(result.number)
        assert isinstance(counted, int)
        return counted

    def lock(
        self,
        name: object,
        ttl: Seconds | None = 30.0,
        *,
        timeout: Seconds | None = None,
    ) -> Lock:
        """Return a cluster-wide lock for `with` or `async with`, not yet acquired.

        Locks are separate from the cache's keys: `delete` and `clear` leave them held.

        Args:
            name: identifies the lock within this cache; anything that can be a key.
            ttl: seconds after which the lock expires unless it is extended. With None,
                a holder that crashes keeps the lock until `release(force=True)`.
            timeout: seconds to wait for another holder; None waits without limit.
        """
        return Lock(self._lock_region, (self.region.name, name), ttl, timeout)

    @cached_property
    def _lock_region(self) -> Region:
        return make_lock_region(self.region)

    # --- many at once ------------------------------------------------------------

    def set_many(
        self, mapping: Mapping[Any, Any], ttl: Ttl = UNSET, *, tags: Tags = ()
    ) -> list[Any]:
        """Store every value of *mapping*; return the keys of those that were not.

        One request goes to each owner. The tags are those of each value.
        """
        runtime = self.region.attached()
        return run(runtime, self._set_many(runtime, mapping, ttl, tags))

    async def aset_many(
        self, mapping: Mapping[Any, Any], ttl: Ttl = UNSET, *, tags: Tags = ()
    ) -> list[Any]:
        """Store every value of *mapping*; see `set_many`."""
        runtime = self.region.attached()
        return await arun(runtime, self._set_many(runtime, mapping, ttl, tags))

    def _set_many(
        self, runtime: Runtime | None, mapping: Mapping[Any, Any], ttl: Ttl, tags: Tags
    ) -> Steps[list[Any]]:
        region = self.region
        # All is checked before anything is stored.
        columns = region.encode_many(runtime, mapping, ttl, region.tag_hashes(tags))
        _, told = yield from write_many(region, runtime, Verb.SET, *columns)
        keys = list(mapping) if told else []
        return [
            keys[index]
            for index, _, result in told
            if isinstance(result, Unreached) or result.status is not Status.HIT
        ]

    def delete_many(self, keys: Iterable[object]) -> int:
        """Forget all of *keys*; return how many were stored.

        Raises:
            PeerUnavailable, PeerTimeout: some were not reached. All others are done.
        """
        runtime = self.region.attached()
        names = self.region.names(runtime, keys)
        return run(runtime, delete_many(self.region, runtime, names))

    async def adelete_many(self, keys: Iterable[object]) -> int:
        """Forget all of *keys*; see `delete_many`."""
        runtime = self.region.attached()
        names = self.region.names(runtime, keys)
        return await arun(runtime, delete_many(self.region, runtime, names))

    def clear(self) -> None:
        """Forget everything in this cache, its memoized functions' values included.

        Raises:
            PeerUnavailable, PeerTimeout: some member was not reached. All others have
                forgotten.
        """
        runtime = self.region.attached()
        run(runtime, clear(self.region, runtime))

    async def aclear(self) -> None:
        """Forget everything in this cache; see `clear`."""
        runtime = self.region.attached()
        await arun(runtime, clear(self.region, runtime))

    def invalidate_tags(self, *tags: str) -> None:
        """Forget all values of this cache that bear one of *tags*.

        Those of its memoized functions too. It costs the same however many there are.
        A load under way of a value that will bear one serves those who asked before,
        and what it brings is not stored.

        Raises:
            PeerUnavailable, PeerTimeout: some member was not reached. All others have
                forgotten.
        """
        runtime = self.region.attached()
        run(runtime, untag(self.region, runtime, tags))

    async def ainvalidate_tags(self, *tags: str) -> None:
        """Forget all values of this cache that bear one of *tags*.

        See `invalidate_tags`.
        """
        runtime = self.region.attached()
        await arun(runtime, untag(self.region, runtime, tags))


def _checked_number(number: object, what: str) -> int:
    if isinstance(number, bool) or not isinstance(number, int):
        raise NotANumber(f"{what}={number!r} is no integer")
    return int(number)


def _checked_version(version: object) -> int:
    if type(version) is int and 0 <= version < When.SAME:
        return version
    raise ConfigError(
        f"if_version={version!r} is no version; take `get_entry(key).version`, or 0 "
        "for a key that is not stored"
    )
