"""A backend for dogpile.cache: `make_region().configure("meshcache")`.

dogpile keeps its own times in what it stores, and gives an old value while one caller
makes the next. Its mutex is a lease here, so that this is one in the whole cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, final

from dogpile.cache.api import (
    NO_VALUE,
    BytesBackend,
    CacheMutex,
    SerializedReturnType,
)

from meshcache.cache import Cache
from meshcache.errors import LockNotHeld
from meshcache.integrations.habits import accustomed, lossy, store, store_many
from meshcache.model import UNSET

__all__ = ["Lease", "MeshCache"]

LOCK_TIMEOUT: Final = 60.0


@final
class MeshCache(BytesBackend):
    """dogpile's backend, on the default node of this process. Thread-safe.

    Args:
        arguments: `name` of the cache, by default "dogpile": regions of one name share
            their data. `ttl`, seconds for which a value is kept at all; let it be
            longer than a region's `expiration_time`, by default it is for ever.
            `lock_timeout`, seconds after which a caller that creates a value is taken
            for dead, by default 60.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        options = {"codec": "bytes", "ttl": arguments.get("ttl")}
        self._cache = accustomed(arguments.get("name", "dogpile"), options)
        self._lock_timeout = arguments.get("lock_timeout", LOCK_TIMEOUT)

    def has_lock_timeout(self) -> bool:
        """Return True: a lease ends, so that two may create a value that takes long."""
        return True

    def get_mutex(self, key: str) -> Lease:
        """Return the right to create the value of *key*, not acquired yet."""
        return Lease(self._cache, key, self._lock_timeout)

    def get_serialized(self, key: str) -> SerializedReturnType:
        """Return the bytes under *key*, else `NO_VALUE`."""
        found: SerializedReturnType = self._cache.get(key, NO_VALUE)
        return found

    def get_serialized_multi(
        self, keys: Iterable[str]
    ) -> Sequence[SerializedReturnType]:
        """Return the bytes under each of *keys*, in order."""
        keys = list(keys)
        found = self._cache.get_many(keys)
        return [found.get(key, NO_VALUE) for key in keys]

    def set_serialized(self, key: str, value: bytes) -> None:
        """Store *value* under *key*."""
        store(self._cache, key, value, UNSET)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        """Store every value of *mapping*."""
        store_many(self._cache, mapping, UNSET)

    def delete(self, key: str) -> None:
        """Forget *key*."""
        with lossy:
            self._cache.delete(key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        """Forget all of *keys*."""
        with lossy:
            self._cache.delete_many(keys)


@final
class Lease(CacheMutex):
    """dogpile's mutex for creating one value, backed by `Cache.lock`.

    Any thread may release it. It only guards a load, and reads fail open: if its host
    is unreachable, every caller goes ahead and creates the value.
    """

    def __init__(self, cache: Cache, key: str, timeout: float) -> None:
        self._make_lock = partial(cache.lock, key, timeout)
        self._lock = self._make_lock()

    def acquire(self, wait: bool = True) -> bool:  # noqa: FBT001, FBT002 - dogpile's
        """Acquire the mutex; without *wait*, return False if it is held."""
        lock = self._make_lock()
        with lossy:
            if not lock.acquire(blocking=wait):
                return False
        self._lock = lock
        return True

    def release(self) -> None:
        """Release the mutex, unless it has expired."""
        with lossy, suppress(LockNotHeld):
            self._lock.release()

    def locked(self) -> bool:
        """Return whether any caller holds the mutex."""
        return self._lock.locked()
