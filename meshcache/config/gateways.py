"""Settings for serving Redis and Memcached clients."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from meshcache.config import address, units
from meshcache.config.protocol import Transport
from meshcache.config.setting import Unit, make_error, setting

_LOOPBACK: Final = "127.0.0.1"

PRIVATE_ADDRESS: Final = f"{_LOOPBACK}:0"
"""The address of a gateway that only its own process knows."""

_OWN_PASSWORD: Final[str | None] = os.urandom(16).hex()


def _read_listener(value: object) -> str:
    text = str(value) if type(value) is int else address.normalize(units.text(value))
    if text.isascii() and text.isdigit():
        text = f"{_LOOPBACK}:{text}"
    return str(address.parse(text, any_port=True))


def read_secret(value: object) -> str:
    """Parse a secret, dropping the trailing newline that secret files often have."""
    return units.text(value).strip()


def _read_file(value: object) -> str:
    path = units.text(os.fspath(value) if isinstance(value, os.PathLike) else value)
    if not path or "\0" in path:
        raise ValueError("not the path of a file")
    return path


_LISTENER: Final = Unit("port or host:port", _read_listener)
_FILE: Final = Unit("characters", _read_file, measure=len)


# A base class of `Config`; see `membership`.
@dataclass(frozen=True, slots=True, kw_only=True, init=False, repr=False, eq=False)
class Gateways(Transport):
    """Redis and Memcached gateways.

    One process of a host listens on the port, and another takes over when it exits. If
    you give only a port, the gateway listens on 127.0.0.1. With port 0, each process
    has a gateway of its own, with a random password unless you set one.
    """

    redis: str | None = setting(
        None,
        unit=_LISTENER,
        none="none",
        meaning="The address on which to serve Redis clients.",
        choose="Use 0 and `Node.redis_url` for clients in your workers, and 6379 for "
        "other local programs. Redis Cluster needs the same port on every host.",
    )
    memcached: str | None = setting(
        None,
        unit=_LISTENER,
        none="none",
        meaning="The address on which to serve Memcached clients.",
        choose="Use 11211 for local clients.",
    )
    gateway_password: str | None = setting(
        None,
        unit=Unit("characters", read_secret, measure=len),
        low=8,
        high=1024,
        none="no password",
        hidden=True,
        meaning="The password for Redis and Memcached clients.",
        choose="Required where other machines can connect.",
    )
    gateway_cert: str | None = setting(
        None,
        unit=_FILE,
        low=1,
        high=4096,
        none="no TLS",
        meaning="A PEM file with the gateways' TLS certificate.",
        choose="If set, all clients must use TLS.",
    )
    gateway_key: str | None = setting(
        None,
        unit=_FILE,
        low=1,
        high=4096,
        none="in gateway_cert",
        meaning="A PEM file with the key of gateway_cert.",
        choose="Needed only if the key is in a separate file.",
    )


def is_for_clients(cache: str) -> bool:
    """Return whether gateway clients can access the cache with this name."""
    return cache == "memcached" or cache.startswith("redis:")


def get_redis_password(config: Gateways) -> str | None:
    """Return the password of the Redis gateway.

    Only `redis_url` leads to a free port, but every user of the machine can find it.
    """
    is_private = (config.redis or PRIVATE_ADDRESS).endswith(":0")
    return config.gateway_password or (_OWN_PASSWORD if is_private else None)


def format_redis_url(config: Gateways, listener: address.Address) -> str:
    """Return the URL by which a client on this host reaches the Redis gateway."""
    if listener.wildcard:
        listener = listener._replace(host="::1" if ":" in listener.host else _LOOPBACK)
    scheme = "redis" if config.gateway_cert is None else "rediss"
    password = get_redis_password(config)
    login = "" if password is None else f":{quote(password, safe='')}@"
    return f"{scheme}://{login}{listener}"


def check_gateways(config: Gateways, *, insecure: bool) -> None:
    """Reject a key that would be ignored, and a public gateway without a password."""
    if config.gateway_key and not config.gateway_cert:
        raise make_error(
            "gateway_key",
            config.gateway_key,
            "without a certificate the gateways would serve plain text; set "
            "gateway_cert too, or remove the key",
        )
    for name in ("redis", "memcached"):
        where: str | None = getattr(config, name)
        open_to_all = where and not address.parse(where, any_port=True).loopback
        if open_to_all and not config.gateway_password and not insecure:
            raise make_error(
                name,
                where,
                "other machines can connect there, and without a password they could "
                "read and write this cache; set gateway_password= (or "
                f"MESHCACHE_GATEWAY_PASSWORD), or listen on {_LOOPBACK}",
            )
