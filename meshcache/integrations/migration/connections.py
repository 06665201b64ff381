"""The migration's own connections to Redis, beside those of the application."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, final
from weakref import WeakKeyDictionary

import redis
from redis.exceptions import NoScriptError

from meshcache.errors import ConfigError

_MAX_IDLE: Final = 64

_idle: Final[WeakKeyDictionary[object, list[Any]]] = WeakKeyDictionary()
"""The idle connections of scripts, for each client that `copy_client` has made."""


def copy_client(client: Any) -> Any:
    """Return a client with no retries, and none of the application's connections."""
    if not isinstance(client, redis.Redis):
        raise ConfigError(
            f"MigratingCache needs one Redis primary, not a {type(client).__name__}; "
            "switch this cache without stages"
        )
    pool = client.connection_pool
    if type(pool) not in {redis.ConnectionPool, redis.BlockingConnectionPool}:
        return client  # Sentinel's pool follows the primary.
    options = {k: v for k, v in pool.connection_kwargs.items() if "retry" not in k}
    own = redis.ConnectionPool(pool.connection_class, 2**31, **options)
    copy = redis.Redis(connection_pool=own)
    _idle[copy] = []
    return copy


@final
class Script:
    """A Lua script that may run twice if a connection breaks. Thread-safe.

    It goes straight to a connection, because redis-py's client and pool take longer
    than the round trip, and a write needs up to three scripts.
    """

    def __init__(self, client: Any, source: str) -> None:
        self._script = client.register_script(source)
        self._pool, self._idle = client.connection_pool, _idle.get(client)

    def __call__(self, keys: Sequence[str], arguments: Sequence[Any] = ()) -> Any:
        """Run the script, and return its result."""
        if (idle := self._idle) is None:
            return self._script(keys, arguments)
        connection: Any = None
        with suppress(IndexError):
            connection = idle.pop()
        if is_new := connection is None or connection.pid != os.getpid():
            connection = self._pool.connection_class(**self._pool.connection_kwargs)
        try:
            connection.send_command(
                "EVALSHA", self._script.sha, len(keys), *keys, *arguments
            )
            result = connection.read_response()
        except BaseException as error:
            connection.disconnect()
            was_closed = isinstance(error, redis.ConnectionError) and not is_new
            if was_closed or isinstance(error, NoScriptError):
                return self._script(keys, arguments)
            raise
        if len(idle) < _MAX_IDLE:
            idle.append(connection)
        else:
            connection.disconnect()
        return result
