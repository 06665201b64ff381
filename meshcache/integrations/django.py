"""A cache for Django: `"BACKEND": "meshcache.integrations.django.MeshCache"`.

It does all that Django's documentation promises of a backend, its `a` methods on the
event loop and in no thread. Beyond that, `get_or_set` calls its default once in the
whole cluster.

**A cluster in trouble is an empty cache**, as Django's `DummyCache` is one: reads find
nothing, writes seem to succeed, and a warning is logged for each that was lost. Pages
are served.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, TypeAlias

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from meshcache.cache import Cache
from meshcache.errors import KeyMissing, LoadError
from meshcache.integrations.django_orm import depends_on
from meshcache.integrations.habits import (
    accustomed,
    astore,
    astore_many,
    lossy,
    store,
    store_many,
)
from meshcache.operations.ttl import MAX_TTL
from meshcache.redaction import redact_key

__all__ = ["MeshCache", "depends_on"]


Timeout: TypeAlias = Any
"""Seconds, None for ever, or Django's mark for the cache's default."""

_DEFAULT_NAME: Final = "django"
_MAX_CACHES: Final = 64
_OF_OTHER_BACKENDS: Final = {"MAX_ENTRIES", "CULL_FREQUENCY"}
"""Options that every backend of Django's takes. The node bounds what is kept here."""


class MeshCache(BaseCache):
    """Django's cache, on the default node of this process. Thread-safe.

    Args:
        location: `LOCATION`, the name of the cache: settings with equal ones share
            their data, and `clear` forgets all of it. By default "django".
        params: the other settings. `OPTIONS` are those of `meshcache.Cache`.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        chosen = ((k, v) for k, v in options.items() if k not in _OF_OTHER_BACKENDS)
        self._cache = _shared(location or _DEFAULT_NAME, tuple(sorted(chosen)))

    # --- reading -----------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value under *key*, else *default*."""
        return self._cache.get(self.make_and_validate_key(key, version), default)

    async def aget(
        self, key: Any, default: Any = None, version: int | None = None
    ) -> Any:
        """Return the value under *key*, else *default*."""
        full = self.make_and_validate_key(key, version)
        return await self._cache.aget(full, default)

    def get_many(
        self, keys: Iterable[Any], version: int | None = None
    ) -> dict[Any, Any]:
        """Return the values of those of *keys* that are stored."""
        names = self._names(keys, version)
        found = self._cache.get_many(names)
        return {names[full]: value for full, value in found.items()}

    async def aget_many(
        self, keys: Iterable[Any], version: int | None = None
    ) -> dict[Any, Any]:
        """Return the values of those of *keys* that are stored."""
        names = self._names(keys, version)
        found = await self._cache.aget_many(names)
        return {names[full]: value for full, value in found.items()}

    def _names(self, keys: Iterable[Any], version: int | None) -> dict[str, Any]:
        """Return the application's keys by those in the cluster."""
        return {self.make_and_validate_key(key, version): key for key in keys}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether something is stored under *key*."""
        return self.make_and_validate_key(key, version) in self._cache

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether something is stored under *key*."""
        return await self._cache.acontains(self.make_and_validate_key(key, version))

    def get_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> Any:
        """Return the value under *key*, stored from *default* if there is none.

        Args:
            key: where.
            default: the value, or what returns it, which is called once in the whole
                cluster while others wait for what it returns.
            timeout: seconds to live.
            version: that of the key.
        """
        full, ttl = self.make_and_validate_key(key, version), self._ttl(timeout)
        load = default if callable(default) else lambda: default
        try:
            with lossy:
                return self._cache.get_or_load(full, load, ttl=ttl)
        except LoadError:
            # Somebody else's call has failed, or takes too long. Django's users expect
            # the errors of their own.
            return load()

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> Any:
        """Return the value under *key*, stored from *default* if there is none.

        *default* may be a coroutine function, too. See `get_or_set`.
        """
        full, ttl = self.make_and_validate_key(key, version), self._ttl(timeout)

        async def load() -> Any:
            # On the loop, as Django does it: a database would refuse another thread.
            value = default() if callable(default) else default
            return await value if inspect.isawaitable(value) else value

        try:
            with lossy:
                return await self._cache.aget_or_load(full, load, ttl=ttl)
        except LoadError:
            return await load()

    # --- writing -----------------------------------------------------------------

    def _ttl(self, timeout: Timeout) -> Any:
        """Return seconds to live, None for ever."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else min(timeout, MAX_TTL)

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> None:
        """Store *value* under *key*."""
        full = self.make_and_validate_key(key, version)
        store(self._cache, full, value, self._ttl(timeout))

    async def aset(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> None:
        """Store *value* under *key*."""
        full = self.make_and_validate_key(key, version)
        await astore(self._cache, full, value, self._ttl(timeout))

    def add(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        """Store *value* if nothing is stored under *key*; return whether it was."""
        full = self.make_and_validate_key(key, version)
        with lossy:
            return self._cache.add(full, value, self._ttl(timeout))
        return True

    async def aadd(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> bool:
        """Store *value* if nothing is stored under *key*; return whether it was."""
        full = self.make_and_validate_key(key, version)
        with lossy:
            return await self._cache.aadd(full, value, self._ttl(timeout))
        return True

    def touch(
        self, key: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Give what is under *key* a new timeout; return whether there was any."""
        full = self.make_and_validate_key(key, version)
        with lossy:
            return self._cache.touch(full, self._ttl(timeout))
        return False

    async def atouch(
        self, key: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Give what is under *key* a new timeout; return whether there was any."""
        full = self.make_and_validate_key(key, version)
        with lossy:
            return await self._cache.atouch(full, self._ttl(timeout))
        return False

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Add *delta* to the integer under *key*, atomically; return the sum.

        Raises:
            ValueError: nothing is stored there.
            TypeError: it is no integer.
        """
        full = self.make_and_validate_key(key, version)
        with lossy, suppress(KeyMissing):
            return self._cache.incr(full, delta, initial=None)
        raise _not_found(key)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Add *delta* to the integer under *key*, atomically; see `incr`."""
        full = self.make_and_validate_key(key, version)
        with lossy, suppress(KeyMissing):
            return await self._cache.aincr(full, delta, initial=None)
        raise _not_found(key)

    # --- many at once ------------------------------------------------------------

    def set_many(
        self,
        data: Mapping[Any, Any],
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        """Store every value of *data*; return the keys of those that were not."""
        names = self._names(data, version)
        values = {full: data[key] for full, key in names.items()}
        failed = store_many(self._cache, values, self._ttl(timeout))
        return [names[full] for full in failed]

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        """Store every value of *data*; return the keys of those that were not."""
        names = self._names(data, version)
        values = {full: data[key] for full, key in names.items()}
        failed = await astore_many(self._cache, values, self._ttl(timeout))
        return [names[full] for full in failed]

    # --- forgetting --------------------------------------------------------------

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Forget *key*; return whether anything was stored under it."""
        full = self.make_and_validate_key(key, version)
        with lossy:
            return self._cache.delete(full)
        return False

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        """Forget *key*; return whether anything was stored under it."""
        full = self.make_and_validate_key(key, version)
        with lossy:
            return await self._cache.adelete(full)
        return False

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Forget all of *keys*."""
        names = self._names(keys, version)
        with lossy:
            self._cache.delete_many(names)

    async def adelete_many(
        self, keys: Iterable[Any], version: int | None = None
    ) -> None:
        """Forget all of *keys*."""
        names = self._names(keys, version)
        with lossy:
            await self._cache.adelete_many(names)

    def clear(self) -> None:
        """Forget everything under this cache's `LOCATION`."""
        with lossy:
            self._cache.clear()

    async def aclear(self) -> None:
        """Forget everything under this cache's `LOCATION`."""
        with lossy:
            await self._cache.aclear()


@lru_cache(maxsize=_MAX_CACHES)
def _shared(name: str, options: tuple[tuple[str, Any], ...]) -> Cache:
    """Return one cache for all that Django makes: one a thread, or a request."""
    return accustomed(name, dict(options))


def _not_found(key: object) -> ValueError:
    return ValueError(f"Key {redact_key(key)} not found")
