"""Redis settings that remain in an application after it has changed its backend.

They never raise an error. The server's address and database still keep caches apart, so
they become a part of the cache's name; everything else is ignored with a warning.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from meshcache.config.config import PREFIX, Config
from meshcache.logs import Logger

_NO_SERVER: Final = "there is no Redis server to connect to"
_ADVICE: Final = {
    "compress_ compressor": 'use "compress": "zlib" or "zstd"',
    "credential_provider password username": "set MESHCACHE_SECRET",
    "ssl": "MESHCACHE_SECRET encrypts the traffic between hosts",
    "db": "give each cache its own name to keep it apart",
    "ignore_exceptions": "failed reads are misses, and failed writes are logged",
    "pickle_version": "values use pickle protocol 5",
    "sentinel": "the hosts keep backups of each other's entries",
    "serializer": 'values are pickled; use "codec": "json" or "msgpack" to change that',
    "socket_connect_timeout socket_timeout": "set MESHCACHE_REQUEST_TIMEOUT",
    "address_remap cache charset check_connection client_ close_connection cluster "
    "command_packer connection_ decode_responses driver_info dynamic_startup_nodes "
    "encoding errors event_dispatcher health_check_interval himport host legacy_ lib_ "
    "load_balancing maint master max_connections metadata_resolver orig_ oss_cluster "
    "parser_class path policy_resolver pool_class port protocol queue_class "
    "read_from_replicas redis_ reinitialize_steps replica_read_only require_full "
    "retry single_connection skip_full socket_ startup_nodes timeout topology_ "
    "unix_socket url": (_NO_SERVER),
}
"""How the options of redis-py, django-redis and cachelib start, and what to do."""

_log = Logger("meshcache.integrations")


def find_advice(option: str) -> str | None:
    """Return what to do about an option of a Redis client; None for other options."""
    for starts, advice in _ADVICE.items():
        if option.lower().startswith(tuple(starts.split())):
            return advice
    return None


def drop_redis_options(options: Mapping[str, Any], setting: str) -> dict[str, Any]:
    """Return *options* without those of Redis clients, and warn about each of those."""
    for option in filter(find_advice, options):
        if option.lower() in Config.__dataclass_fields__:  # Such as `cluster`.
            warn_once(f"{option} in {setting} is ignored: {advise_variable(option)}")
        else:
            advice = find_advice(option)
            warn_once(f"the Redis option {option} in {setting} is ignored: {advice}")
    return {k: value for k, value in options.items() if not find_advice(k)}


def advise_variable(name: str) -> str:
    """Return the remedy for a setting of the node that was given to one cache."""
    return (
        "it applies to the whole process, so set the environment variable "
        f"{PREFIX}{name.upper()}"
    )


def describe_server(url: str, database: object = None) -> str:
    """Return the address and database of a Redis URL, without its credentials.

    As in redis-py, a database in the URL overrides *database*.
    """
    parts = urlsplit(url)
    address, path = parts.netloc.rpartition("@")[2], parts.path
    if in_query := parse_qs(parts.query).get("db"):
        database = in_query[0]
    elif address and path.strip("/"):
        database = None
    if database in {None, 0, "0"}:
        return address + path
    return f"{address or path}/{database}"


def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it before."""
    _log.warn_once("%s", message)
