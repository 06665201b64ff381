"""A Flask-Caching backend that moves a cache between Redis and meshcache.

    CACHE_TYPE = "meshcache.integrations.flask.MigratingCache"
    CACHE_STAGE = "shadow"  # then "redis-first", then "mesh-first"
    CACHE_REDIS = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": "redis://..."}

It adds the commands `meshcache_report` and `meshcache_sync` to the application.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Final, final

import click
import flask
import flask_caching
from cachelib import BaseCache
from flask.cli import with_appcontext

from meshcache.errors import ConfigError
from meshcache.integrations.backends import suppress_write_errors
from meshcache.integrations.cachelib import MeshCache
from meshcache.integrations.keys import match_glob
from meshcache.integrations.migration import report, sync
from meshcache.integrations.migration.comparison import Scope
from meshcache.integrations.migration.connections import copy_client
from meshcache.integrations.migration.ledger import Ledger
from meshcache.integrations.migration.mirror import (
    DELETED,
    FAILURES,
    Counted,
    Mirror,
    Stored,
)
from meshcache.integrations.migration.monitor import Monitor
from meshcache.integrations.migration.shadow import Shadow, parse_sample
from meshcache.integrations.migration.sides import MeshSide, RedisSide, split_keys
from meshcache.integrations.migration.stages import Refused, Stage, parse_stage

__all__ = ["MigratingCache"]

# cachelib has no public way to a backend's client or its timeouts.
# ruff: noqa: SLF001

_MAX_OPEN_PREFIXES: Final = 1024
_SHARED_SETTINGS: Final = "CACHE_KEY_PREFIX", "CACHE_DEFAULT_TIMEOUT"
_LAST_STEP: Final = (
    'set CACHE_TYPE to "meshcache.integrations.cachelib.MeshCache", remove CACHE_STAGE '
    "and CACHE_REDIS, and keep the other settings"
)


@final
class MigratingCache(BaseCache):
    """A cache on its way between Redis and meshcache. Thread-safe.

    Flask-Caching creates it, with its application, its settings, `CACHE_ARGS` and
    `CACHE_OPTIONS`. The last two are those of `MeshCache`.

    Raises:
        ConfigError: a setting is missing or invalid.
    """

    def __init__(
        self,
        app: flask.Flask,
        config: dict[str, Any],
        arguments: list[Any],
        options: dict[str, Any],
    ) -> None:
        self._stage = parse_stage(config.get("CACHE_STAGE"), "CACHE_STAGE")
        self._sample = parse_sample(config.get("CACHE_SAMPLE"), "CACHE_SAMPLE")
        self._pattern = config.get("CACHE_KEYS")
        _check_settings(config, is_named=bool(arguments) or "name" in options)
        self._old = _open_old_backend(app, config)
        super().__init__(self._old.default_timeout)
        self.key_prefix = self._old.key_prefix
        self._mesh = MeshCache(app, config, arguments, options)  # type: ignore[arg-type]
        if callable(self.key_prefix) and self._mesh.key_prefix != self.key_prefix:
            raise ConfigError("give the function for the prefix as CACHE_KEY_PREFIX")
        self._first = self._mesh if self._stage is Stage.MESH_FIRST else self._old
        self._app, self._client = app, copy_client(self._old._write_client)
        self._open = lru_cache(_MAX_OPEN_PREFIXES)(self._create_pair)
        prefix = "" if callable(self.key_prefix) else self.key_prefix
        mesh = self._open_mesh(prefix)
        ledger = Ledger(self._client, f"{mesh.cache.name}:{prefix}")
        self._monitor = Monitor(mesh.cache.name, self._stage, ledger, mesh)
        app.cli.add_command(_report)
        app.cli.add_command(_sync)

    def _open_mesh(self, prefix: str) -> MeshSide:
        own = self._mesh.key_prefix
        return MeshSide(partial(self._mesh._open, prefix if callable(own) else own))

    def _create_pair(self, prefix: str) -> Mirror | Shadow:
        redis = RedisSide(self._client, self._encode, self._decode, prefix)
        if self._stage is Stage.SHADOW:
            return Shadow(self._monitor, redis, self._open_mesh(prefix), self._sample)
        mesh = self._open_mesh(prefix)
        self._monitor.watch(mesh.cache)
        return Mirror(self._monitor, redis, mesh)

    @property
    def _pair(self) -> Mirror | Shadow:
        prefix = self.key_prefix
        return self._open(prefix() if callable(prefix) else prefix)

    @property
    def serializer(self) -> Any:
        """The serializer of the old backend."""
        return self._old.serializer

    @serializer.setter
    def serializer(self, serializer: Any) -> None:
        self._old.serializer = serializer

    def _encode(self, value: Any) -> Any:
        if (data := self.serializer.dumps(value)) is None:
            raise TypeError(f"the serializer cannot store this {type(value).__name__}")
        return data

    def _decode(self, data: bytes) -> Any:
        """Decode a value. cachelib returns None or the bytes where it cannot."""
        value = self.serializer.loads(data)
        if value is data or (value is None and data != self.serializer.dumps(None)):
            raise ValueError("not a cached value")
        return value

    def _describe(self, values: Mapping[str, Any], timeout: Any) -> Stored:
        seconds = self._old._normalize_timeout(timeout)
        return Stored(values, None if seconds == -1 else seconds)

    def get(self, key: str) -> Any:
        """Return the value under *key*, else None."""
        keys, call = (f"{key}",), partial(self._first.get, key)
        return self._pair.read(keys, call, lambda value: () if value is None else keys)

    def get_many(self, *keys: str) -> Any:
        """Return the values of *keys* in order, with None for each miss."""
        names = [f"{key}" for key in keys]
        return self._pair.read(
            names,
            partial(self._first.get_many, *keys),
            lambda got: [k for k, v in zip(names, got, strict=True) if v is not None],
        )

    def has(self, key: str) -> Any:
        """Return whether *key* exists."""
        keys, call = (f"{key}",), partial(self._first.has, key)
        return self._pair.read(keys, call, lambda exists: keys if exists else ())

    def set(self, key: str, value: Any, timeout: Any = None) -> Any:
        """Store *value* under *key*; return whether it was stored."""
        pair, name = self._pair, f"{key}"
        value = pair.normalize(value)
        return pair.write(
            [name],
            partial(self._first.set, key, value, timeout),
            lambda done: self._describe({name: value}, timeout) if done else DELETED,
        )

    def add(self, key: str, value: Any, timeout: Any = None) -> Any:
        """Store *value* unless *key* exists; return whether it was stored."""
        pair, name = self._pair, f"{key}"
        value = pair.normalize(value)
        return pair.write(
            [name],
            partial(self._first.add, key, value, timeout),
            lambda done: bool(done) and self._describe({name: value}, timeout),
        )

    def set_many(self, mapping: dict[str, Any], timeout: Any = None) -> list[Any]:
        """Store all items of *mapping*; return the keys that were stored."""
        pair = self._pair

        def store(keys: list[str]) -> Any:
            part = {key: pair.normalize(mapping[key]) for key in keys}
            return pair.write(
                [f"{key}" for key in keys],
                partial(self._first.set_many, part, timeout),
                lambda done: self._describe({f"{k}": part[k] for k in done}, timeout),
            )

        return [key for keys in split_keys([*mapping]) for key in store(keys)]

    def _delete(self, method: Callable[..., Any], keys: Sequence[str]) -> Any:
        names = [f"{key}" for key in keys]
        return self._pair.write(names, partial(method, *keys), lambda _: DELETED)

    def delete(self, key: str) -> Any:
        """Delete *key*; return whether it existed."""
        return self._delete(self._first.delete, [key])

    def delete_many(self, *keys: str) -> list[Any]:
        """Delete *keys*; return those that no longer exist."""
        delete = partial(self._delete, self._first.delete_many)
        return [key for part in split_keys(keys) for key in delete(part)]

    def unlink(self, *keys: str) -> Any:
        """Delete *keys*; see `delete_many`."""
        if self._stage is Stage.SHADOW:
            return self._delete(self._old.unlink, keys)
        return self.delete_many(*keys)

    def inc(self, key: str, delta: int = 1) -> Any:
        """Atomically add *delta* to a counter; return the sum."""
        return self._pair.write(
            [f"{key}"],
            partial(self._first.inc, key, delta),
            lambda total: total is None or Counted(delta, total),
        )

    def dec(self, key: str, delta: int = 1) -> Any:
        """Subtract *delta* from a counter; see `inc`."""
        return self.inc(key, -delta)

    def clear(self) -> Any:
        """Delete all entries with this prefix; return whether that worked."""
        pair = self._pair
        if isinstance(pair, Shadow):
            pair.follow_delete(None)
            return self._old.clear()
        try:
            scope = self._find_scope(pair.redis, ())
        except (Refused, *FAILURES):
            return pair.flush(self._old.clear)
        with suppress_write_errors:
            pair.delete_matching(scope.pattern, scope.is_mine)
            return True
        return False

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the old backend, such as its client, and report it."""
        if name.startswith("__") or "_monitor" not in vars(self):
            raise AttributeError(name)
        found = getattr(self._old, name)
        self._monitor.record_unsupported(name)
        return found

    def _find_scope(self, redis: RedisSide, prefixes: Sequence[str]) -> Scope:
        """Return the keys with a prefix, except those of caches with a longer one."""
        if not redis.prefix and not self._pattern:
            raise Refused(
                "without a CACHE_KEY_PREFIX, its keys cannot be told from others in "
                "Redis, such as a queue. Set CACHE_KEYS to a glob pattern that matches "
                'only this cache\'s keys, or to "*" if it has its own database'
            )
        others = [*prefixes]
        for other in self._app.extensions["cache"].values():
            if other is not self:
                others += self._list_shared_prefix(redis, other)
        longer = tuple(
            each.removeprefix(redis.prefix)
            for each in others
            if each.startswith(redis.prefix) and each != redis.prefix
        )
        matches = match_glob(self._pattern) if self._pattern else lambda _: True
        return Scope(
            self._pattern or "*",
            lambda key: matches(key) and not key.startswith(longer),
        )

    def _list_shared_prefix(self, redis: RedisSide, other: Any) -> list[str]:
        """Return the prefix of another backend, if that uses the same database."""
        is_migrating = isinstance(other, MigratingCache)
        old = other._old if is_migrating else other
        prefix = getattr(old, "key_prefix", None)
        if not hasattr(old, "_write_client") or not isinstance(prefix, str):
            return []
        is_shared = prefix.startswith(redis.prefix) and redis.shares_database(
            old._write_client
        )
        is_same_in_mesh = is_migrating and other._monitor.name == self._monitor.name
        if is_same_in_mesh != (is_shared and prefix == redis.prefix):
            raise Refused(
                "another cache of the application has the same keys in only one of "
                "Redis and meshcache. Caches with the same database and prefix must "
                'move together, and others need their own "name" in CACHE_OPTIONS'
            )
        return [prefix] if is_shared else []

    def _list_targets(self, prefixes: Sequence[str]) -> list[sync.Target]:
        if not callable(self.key_prefix):
            prefixes = [self.key_prefix]
        elif not prefixes:
            raise Refused(
                "CACHE_KEY_PREFIX is a function; pass each of its results as --prefix."
            )
        return [
            sync.Target(
                pair.mesh.cache.name,
                pair,
                partial(self._find_scope, pair.redis, prefixes),
                "CACHE_KEYS",
                _LAST_STEP,
            )
            for pair in map(self._open, prefixes)
        ]


def _check_settings(config: Mapping[str, Any], *, is_named: bool) -> None:
    """Refuse settings with which the last step would open another cache."""
    old = config.get("CACHE_REDIS")
    if not isinstance(old, Mapping):
        raise ConfigError(
            "MigratingCache needs CACHE_REDIS, a dict with the old CACHE_TYPE, "
            "CACHE_OPTIONS and CACHE_REDIS_* settings"
        )
    left = [name for name in config if name.startswith("CACHE_REDIS_") and config[name]]
    if left and not is_named:
        raise ConfigError(f"move {', '.join(left)} into CACHE_REDIS")
    for name in _SHARED_SETTINGS:
        if name in old and old[name] != config.get(name):
            raise ConfigError(f"move {name} out of CACHE_REDIS: both caches use it")


def _open_old_backend(app: flask.Flask, config: dict[str, Any]) -> Any:
    defaults: dict[str, Any] = {
        "CACHE_TYPE": "RedisCache",
        "CACHE_ARGS": [],
        "CACHE_OPTIONS": None,
    }
    old = config | defaults | dict(config["CACHE_REDIS"])
    extension = flask_caching.Cache(app, with_jinja2_ext=False, config=old)
    backend = app.extensions["cache"].pop(extension)
    if not hasattr(backend, "_write_client"):
        raise ConfigError(
            f"CACHE_REDIS must describe a Redis cache, not a {type(backend).__name__}"
        )
    return backend


# --- Commands ------------------------------------------------------------------------

_prefix_option = click.option(
    "--prefix", multiple=True, help="Each prefix, if CACHE_KEY_PREFIX is a function."
)


def _run(command: Callable[..., None], prefix: Sequence[str], **options: bool) -> None:
    try:
        targets = [
            target
            for backend in flask.current_app.extensions["cache"].values()
            if isinstance(backend, MigratingCache)
            for target in backend._list_targets(prefix)
        ]
        command(targets, click.echo, **options)
    except Refused as error:
        raise click.ClickException(str(error)) from None


@click.command("meshcache_report", help=report.HELP)
@click.option("--back", is_flag=True, help=report.BACK_HELP)
@click.option("--reset", is_flag=True, help=report.RESET_HELP)
@_prefix_option
@with_appcontext
def _report(**options: Any) -> None:
    _run(report.run_report, **options)


@click.command("meshcache_sync", help=sync.HELP)
@click.option("--check", is_flag=True, help=sync.CHECK_HELP)
@click.option("--force", is_flag=True, help=sync.FORCE_HELP)
@_prefix_option
@with_appcontext
def _sync(**options: Any) -> None:
    _run(sync.run_sync, **options)
