"""Turn an entry of Django's `CACHES` setting into meshcache caches."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final
from urllib.parse import urlsplit

from meshcache.cache import Cache
from meshcache.errors import ConfigError
from meshcache.integrations.backends import create_cache

__all__ = ["open_caches"]

_DEFAULT_NAME: Final = "django"
_MAX_CACHES: Final = 64
_CULLING: Final = {"MAX_ENTRIES", "CULL_FREQUENCY"}
"""Options that every Django backend accepts; here `max_bytes` limits the cache."""

_NO_SERVER: Final = "there is no Redis server to connect to"
_REDIS_OPTIONS: Final = {
    "CLIENT_CLASS": _NO_SERVER,
    "CLOSE_CONNECTION": _NO_SERVER,
    "COMPRESSOR": 'use "compress": "zlib" or "zstd"',
    "CONNECTION_FACTORY": _NO_SERVER,
    "CONNECTION_POOL_CLASS": _NO_SERVER,
    "CONNECTION_POOL_KWARGS": _NO_SERVER,
    "DB": "each LOCATION is a separate cache",
    "IGNORE_EXCEPTIONS": "failed reads are misses, and failed writes are logged",
    "PARSER_CLASS": _NO_SERVER,
    "PASSWORD": "set MESHCACHE_SECRET",
    "PICKLE_VERSION": "values use pickle protocol 5",
    "POOL_CLASS": _NO_SERVER,
    "REDIS_CLIENT_CLASS": _NO_SERVER,
    "REDIS_CLIENT_KWARGS": _NO_SERVER,
    "REPLICA_READ_ONLY": _NO_SERVER,
    "SENTINELS": "set MESHCACHE_REPLICAS=1 to survive the loss of a host",
    "SENTINEL_KWARGS": _NO_SERVER,
    "SERIALIZER": 'values are pickled; use "codec": "json" or "msgpack" to change that',
    "SOCKET_CONNECT_TIMEOUT": "set MESHCACHE_REQUEST_TIMEOUT",
    "SOCKET_TIMEOUT": "set MESHCACHE_REQUEST_TIMEOUT",
    "USERNAME": "set MESHCACHE_SECRET",
}

_log = logging.getLogger("meshcache.integrations")


def open_caches(location: str, options: Mapping[str, Any]) -> tuple[Cache, Cache]:
    """Return the cache for ordinary keys, and a view of it without a near cache.

    Raises:
        ConfigError: `LOCATION` is not a name, or an option is unknown or invalid.
    """
    name: object = location or _DEFAULT_NAME
    if not isinstance(name, str):
        raise ConfigError(
            'LOCATION must be the name of a cache, such as "sessions", not a list of '
            "servers; other hosts are found through MESHCACHE_SEEDS"
        )
    leftover = {option for option in options if option.upper() in _REDIS_OPTIONS}
    chosen = sorted(options.keys() - leftover - _CULLING)
    return _open(name, tuple((k, options[k]) for k in chosen), frozenset(leftover))


@lru_cache(maxsize=_MAX_CACHES)  # Django creates a backend per thread or request.
def _open(
    name: str, options: tuple[tuple[str, Any], ...], leftover: frozenset[str]
) -> tuple[Cache, Cache]:
    for option in sorted(leftover):
        advice = _REDIS_OPTIONS[option.upper()]
        _log.warning("the Redis option %s in CACHES is ignored: %s", option, advice)
    if "://" in name:
        _log.warning(
            "LOCATION in CACHES is a URL, but meshcache uses it as a cache name and "
            'shows it in logs and metrics; replace it with a name such as "sessions"'
        )
    chosen = dict(options)
    if name.startswith("redis://") and "codec" not in chosen:
        # Names that start with "redis:" belong to the gateway and cannot hold pickles.
        url = urlsplit(name)
        name = f"{_DEFAULT_NAME}:{url.netloc.rpartition('@')[2]}{url.path}"
    return create_cache(name, chosen), create_cache(name, chosen | {"near_ttl": 0})
