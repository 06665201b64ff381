"""The Django backend `meshcache.integrations.django.MigratingCache`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.cache.backends.redis import RedisCache
from redis import RedisError

from meshcache.integrations.backends import suppress_write_errors
from meshcache.integrations.django import MeshCache, Timeout
from meshcache.integrations.django_options import KEY_SETTINGS, list_unrepeated
from meshcache.integrations.keys import escape_glob
from meshcache.integrations.migration.django_aliases import (
    Alias,
    create_pair,
    find_scope,
    open_old_backend,
)
from meshcache.integrations.migration.lock import DoubleLock
from meshcache.integrations.migration.mirror import (
    DELETED,
    FAILURES,
    Counted,
    Effect,
    Mirror,
    Stored,
)
from meshcache.integrations.migration.shadow import Shadow
from meshcache.integrations.migration.sides import split_keys
from meshcache.integrations.migration.stages import Refused, Stage
from meshcache.integrations.migration.sync import Target

_ABSENT: Final = object()
_READS: Final = {"ttl", "pttl", "keys", "iter_keys"}
_EXPIRIES: Final = {"expire", "pexpire", "expire_at", "pexpire_at", "persist"}
_MAX_PAIRS: Final = 256

_pairs: Final[list[tuple[Alias, Mirror | Shadow]]] = []


def _find_pair(alias: Alias) -> Mirror | Shadow:
    """Return what the backends of an alias share: Django has one for each thread."""
    while True:  # Threads that race here all use the first.
        for known, pair in _pairs:
            if known == alias:
                return pair
        _pairs.append((alias, create_pair(alias)))
        if len(_pairs) > _MAX_PAIRS:
            _pairs.pop(0)[1].monitor.stop()


def _run_in_thread(name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return the async form of a method, which a cancellation cannot cut in half."""

    async def method(self: MigratingCache, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(getattr(self, name))(*args, **kwargs)

    method.__doc__ = f"Run `{name}` in a thread."
    return method


class MigratingCache(BaseCache):
    """A cache on its way between Redis and meshcache.

    It has the methods of the old backend. Those that meshcache lacks go to Redis, and
    `meshcache_report` lists them.

    Args:
        location: `LOCATION`, the name of the cache in meshcache.
        params: `STAGE`; `REDIS`, the alias as it was; and optionally `SAMPLE`,
            `REDIS_KEYS`, and the `OPTIONS` of `MeshCache`.

    Raises:
        ConfigError: a setting is missing or invalid.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        self._first = self._old = open_old_backend(params.get("REDIS"))
        old = params["REDIS"]
        super().__init__(old)
        self._alias: Alias = params | {"LOCATION": location}
        self._pair = _find_pair(self._alias)
        if self._pair.monitor.stage is Stage.MESH_FIRST:
            inherited = {name: old[name] for name in KEY_SETTINGS if name in old}
            self._first = MeshCache(location, params | inherited)

    def _name(self, key: Any, version: int | None) -> str:
        return str(self.make_key(key, version))

    def _resolve_ttl(self, timeout: Timeout) -> Any:
        """Return the seconds that the old backend makes of a timeout, or None."""
        if isinstance(self._old, RedisCache):
            return self._old.get_backend_timeout(timeout)
        return self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout

    def _bind(self, method: str, *args: Any, **options: Any) -> Callable[[], Any]:
        """Return a call of the backend that answers."""
        if (client := options.pop("client", None)) is not None:
            self._pair.monitor.record_unsupported(f"{method}(client=)")
            options["client"] = client
        return partial(getattr(self._first, method), *args, **options)

    # --- reading -----------------------------------------------------------------

    def get(
        self, key: Any, default: Any = None, version: int | None = None, **options: Any
    ) -> Any:
        """Return the value under *key*, else *default*."""
        keys = (self._name(key, version),)
        call = self._bind("get", key, _ABSENT, version, **options)
        value = self._pair.read(keys, call, lambda got: () if got is _ABSENT else keys)
        return default if value is _ABSENT else value

    def get_many(
        self, keys: Iterable[Any], version: int | None = None, **options: Any
    ) -> Any:
        """Return a dict with the values of the keys that exist."""
        names = {self._name(key, version): key for key in keys}
        return self._pair.read(
            names,
            self._bind("get_many", [*names.values()], version=version, **options),
            lambda found: [name for name, key in names.items() if key in found],
        )

    def has_key(self, key: Any, version: int | None = None, **options: Any) -> Any:
        """Return whether *key* exists."""
        keys = (self._name(key, version),)
        call = self._bind("has_key", key, version=version, **options)
        return self._pair.read(keys, call, lambda exists: keys if exists else ())

    # --- writing -----------------------------------------------------------------

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
        **options: Any,
    ) -> Any:
        """Store *value*. With django-redis, `nx` and `xx` make that conditional."""
        name, ttl = self._name(key, version), self._resolve_ttl(timeout)
        value = self._pair.normalize(value)

        def describe(result: object) -> Effect:
            if options.get("nx") or options.get("xx"):
                return bool(result) and Stored({name: value}, ttl)
            if result is None and not isinstance(self._first, RedisCache):
                return True  # django-redis has ignored an exception.
            return DELETED if result is False else Stored({name: value}, ttl)

        call = self._bind("set", key, value, ttl, version=version, **options)
        return self._pair.write([name], call, describe)

    def add(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
        **options: Any,
    ) -> Any:
        """Store *value* unless *key* exists; return whether it was stored."""
        name, ttl = self._name(key, version), self._resolve_ttl(timeout)
        value = self._pair.normalize(value)
        return self._pair.write(
            [name],
            self._bind("add", key, value, ttl, version=version, **options),
            lambda is_added: bool(is_added) and Stored({name: value}, ttl),
        )

    def set_many(
        self,
        data: Mapping[Any, Any],
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
        **options: Any,
    ) -> list[Any]:
        """Store all items of *data*; return the keys that failed."""
        keys = {self._name(key, version): key for key in data}
        ttl, pair = self._resolve_ttl(timeout), self._pair

        def store(names: list[str]) -> Any:
            part = {keys[name]: pair.normalize(data[keys[name]]) for name in names}

            def describe(failed: list[Any] | None) -> Effect:
                stored = (name for name in names if keys[name] not in (failed or ()))
                return Stored({name: part[keys[name]] for name in stored}, ttl)

            call = self._bind("set_many", part, ttl, version=version, **options)
            return pair.write(names, call, describe)

        return [key for names in split_keys([*keys]) for key in store(names) or ()]

    def touch(
        self,
        key: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
        **options: Any,
    ) -> Any:
        """Set a new timeout for *key*; return whether the key exists."""
        ttl = self._resolve_ttl(timeout)
        return self._change_expiry("touch", key, ttl, version=version, **options)

    def _change_expiry(self, method: str, key: Any, *args: Any, **options: Any) -> Any:
        rest = args if method == "persist" else args[1:]
        name = self._name(key, rest[0] if rest else options.get("version"))
        return self._pair.write([name], self._bind(method, key, *args, **options), bool)

    def incr(
        self, key: Any, delta: int = 1, version: int | None = None, **options: Any
    ) -> Any:
        """Add *delta* to the integer under *key*, atomically; return the sum."""
        call = self._bind("incr", key, delta, version=version, **options)
        keys = [self._name(key, version)]
        total = self._pair.write(keys, call, partial(Counted, delta))
        if not isinstance(total, int | None):
            self._pair.monitor.record_unsupported("incr of a non-integer")
        return total

    def decr(
        self, key: Any, delta: int = 1, version: int | None = None, **options: Any
    ) -> Any:
        """Subtract *delta* from the integer under *key*; see `incr`."""
        return self.incr(key, -delta, version, **options)

    def incr_version(
        self, key: Any, delta: int = 1, version: int | None = None, **options: Any
    ) -> Any:
        """Move a value to another version of its key; return that version."""
        old = self.version if version is None else version
        keys = [self._name(key, old), self._name(key, old + delta)]
        call = self._bind("incr_version", key, delta, version=old, **options)
        return self._pair.write(keys, call, lambda _: True)

    # --- deleting ----------------------------------------------------------------

    def delete(self, key: Any, version: int | None = None, **options: Any) -> Any:
        """Delete *key*; return whether it existed."""
        name = self._name(key, version)
        if (prefix := options.get("prefix")) is not None:
            self._pair.monitor.record_unsupported("delete(prefix=)")
            version = self.version if version is None else version
            name = self.key_func(key, prefix, version)
        call = self._bind("delete", key, version=version, **options)
        return self._pair.write([name], call, lambda _: DELETED)

    def delete_many(
        self, keys: Iterable[Any], version: int | None = None, **options: Any
    ) -> int | None:
        """Delete all of *keys*. While django-redis answers, return how many existed."""
        given, counts = {self._name(key, version): key for key in keys}, []
        for names in split_keys([*given]):
            part = [given[name] for name in names]
            call = self._bind("delete_many", part, version=version, **options)
            counts.append(self._pair.write(names, call, lambda _: DELETED))
        return None if None in counts else sum(counts)

    def _delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        **options: Any,
    ) -> Any:
        start = escape_glob(self.key_prefix if prefix is None else prefix)
        version = self.version if version is None else version
        glob = str(self.key_func(pattern, start, version))
        if isinstance(self._pair, Shadow):
            self._pair.follow_delete(glob)
        else:
            with suppress(RedisError):  # The old backend raises or ignores it.
                return self._pair.delete_matching(glob)
        return self._old.delete_pattern(pattern, version, prefix, **options)

    def clear(self) -> Any:
        """Delete all entries.

        The old backend flushes its whole database, which would leave the caches of
        other aliases unequal. So it is used only if this one's keys are not certain.
        """
        pair, alias = self._pair, self._alias
        if isinstance(pair, Shadow):
            pair.follow_delete(None)
            return self._old.clear()
        if "REDIS_KEYS" in alias or not alias["REDIS"].get("KEY_FUNCTION"):
            with suppress(Refused, *FAILURES):
                scope = find_scope(alias, pair.redis)
                with suppress_write_errors:
                    pair.delete_matching(scope.pattern, scope.is_mine)
                    return True
                return False
        return pair.flush(self._old.clear)

    def close(self, **kwargs: Any) -> None:
        """Let the old backend close its connections, if it is set to."""
        self._old.close(**kwargs)

    # Django's own would make a call for each key, or a `get` and a `set`.
    aget_many = _run_in_thread("get_many")
    ahas_key = _run_in_thread("has_key")
    aset_many = _run_in_thread("set_many")
    adelete_many = _run_in_thread("delete_many")
    aincr = _run_in_thread("incr")
    aincr_version = _run_in_thread("incr_version")

    # --- extensions of the old backend -------------------------------------------

    def __getattr__(self, name: str) -> Any:
        """Return an extension only if the old backend has it: libraries test that."""
        if name.startswith("__") or "_pair" not in vars(self):
            raise AttributeError(name)
        found, monitor = getattr(self._old, name), self._pair.monitor
        if name in _READS:
            return getattr(self._first, name)
        if name in _EXPIRIES:
            return partial(self._change_expiry, name)
        if name in {"lock", "delete_pattern"}:
            return getattr(self, f"_{name}")
        if name in {"client", "_cache"}:
            monitor.record_unsupported(f"{name} or get_redis_connection")
        if not callable(found):
            return found

        def call(*args: Any, **kwargs: Any) -> Any:
            monitor.record_unsupported(name)
            return found(*args, **kwargs)

        return call

    def _lock(
        self, key: Any, version: int | None = None, *args: Any, **options: Any
    ) -> Any:
        self._pair.monitor.start()
        lock = self._old.lock(key, version, *args, **options)
        if self._first is self._old:
            return lock
        return DoubleLock(lock, self._first.lock(key, version, lock.timeout))

    def make_target(self, label: str) -> Target:
        """Return this cache for a command."""
        last_step = (
            'set BACKEND to "meshcache.integrations.django.MeshCache", remove STAGE '
            "and REDIS, and keep LOCATION and OPTIONS"
        )
        if names := list_unrepeated(self._alias):
            last_step += f". Copy {', '.join(names)} out of REDIS, or entries are lost"
        scope = partial(find_scope, self._alias, self._pair.redis)
        return Target(label, self._pair, scope, '"REDIS_KEYS"', last_step)


def find_targets(labels: Sequence[str]) -> list[Target]:
    """Return the migrating aliases with these names, or all of them."""
    found = {
        label: caches[label].make_target(label)
        for label in settings.CACHES
        if isinstance(caches[label], MigratingCache)
    }
    if not found:
        raise Refused(
            "no alias in CACHES has the BACKEND "
            '"meshcache.integrations.django.MigratingCache".'
        )
    if unknown := [label for label in labels if label not in found]:
        raise Refused(
            f"{unknown[0]!r} is not a migrating alias; choose from {', '.join(found)}."
        )
    return [found[label] for label in labels or found]
