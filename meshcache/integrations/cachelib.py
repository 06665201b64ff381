"""A cachelib backend, for Flask-Caching, Flask-Session and similar libraries.

In Flask-Caching: `CACHE_TYPE = "meshcache.integrations.cachelib.MeshCache"`.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Unpack, final

from cachelib import BaseCache

from meshcache.cache import Options
from meshcache.integrations.backends import (
    create_cache,
    store,
    store_many,
    suppress_write_errors,
)

__all__ = ["MeshCache"]


@final
class MeshCache(BaseCache):
    """A cachelib backend on this process's default node. Thread-safe.

    As in cachelib, a failed write is reported by the return value. It is also logged.

    Args:
        name: the cache name. Backends with the same name share their data.
        default_timeout: the default TTL in seconds; 0 never expires.
        ignore_delete_many_errors: if False, `delete_many` raises RuntimeError when a
            key cannot be deleted.
        **options: options of `meshcache.Cache`.
    """

    def __init__(
        self,
        name: str = "cachelib",
        *,
        default_timeout: int | timedelta = 300,
        ignore_delete_many_errors: bool = True,
        **options: Unpack[Options],
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        self._cache = create_cache(name, options)

    def _ttl(self, timeout: int | timedelta | None) -> int | None:
        """Return the TTL in seconds, or None for no expiry."""
        return self._normalize_timeout(timeout) or None

    def get(self, key: str) -> Any:
        """Return the value under *key*, else None."""
        return self._cache.get(key)

    def get_many(self, *keys: str) -> list[Any]:
        """Return the values of *keys* in order, with None for each miss."""
        found = self._cache.get_many(keys)
        return [found.get(key) for key in keys]

    def has(self, key: str) -> bool:
        """Return whether *key* exists."""
        return key in self._cache

    def set(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        """Store *value* under *key*; return whether it was stored."""
        return store(self._cache, key, value, self._ttl(timeout))

    def set_many(
        self, mapping: dict[str, Any], timeout: int | timedelta | None = None
    ) -> list[Any]:
        """Store all items of *mapping*; return the keys that were stored."""
        failed = set(store_many(self._cache, mapping, self._ttl(timeout)))
        return [key for key in mapping if key not in failed]

    def add(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        """Store *value* unless *key* exists; return whether it was stored."""
        with suppress_write_errors:
            return self._cache.add(key, value, self._ttl(timeout))
        return False

    def delete(self, key: str) -> bool:
        """Delete *key*; return whether it existed."""
        with suppress_write_errors:
            return self._cache.delete(key)
        return False

    def delete_many(self, *keys: str) -> list[Any]:
        """Delete *keys*; return those that no longer exist.

        Raises:
            RuntimeError: a delete failed and `ignore_delete_many_errors` is False.
        """
        with suppress_write_errors:
            self._cache.delete_many(keys)
            return list(keys)
        return super().delete_many(*keys)

    def clear(self) -> bool:
        """Delete all entries of this cache; return whether that succeeded."""
        with suppress_write_errors:
            self._cache.clear()
            return True
        return False

    def inc(self, key: str, delta: int = 1) -> int | None:
        """Atomically add *delta* to a counter that starts at 0.

        Returns the new value, or None if the key's owner is unreachable.
        """
        with suppress_write_errors:
            return self._cache.incr(key, delta, initial=0, ttl=self._ttl(None))
        return None

    def dec(self, key: str, delta: int = 1) -> int | None:
        """Subtract *delta* from the integer under *key*; see `inc`."""
        return self.inc(key, -delta)
