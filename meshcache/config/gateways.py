"""Where clients of other protocols are served: a member as a Redis or Memcached."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final

from meshcache.config import address, units
from meshcache.config.protocol import Transport
from meshcache.config.setting import Unit, refuse, setting

__all__ = ["Gateways", "check_gateways", "is_for_clients", "read_secret"]

_LOOPBACK: Final = "127.0.0.1"


def _read_listener(value: object) -> str:
    text = str(value) if type(value) is int else address.normalize(units.text(value))
    if text.isascii() and text.isdigit():
        text = f"{_LOOPBACK}:{text}"
    return str(address.parse(text, any_port=True))


def read_secret(value: object) -> str:
    """Read a secret, whose file ends in a newline more often than not."""
    return units.text(value).strip()


def _read_file(value: object) -> str:
    path = units.text(os.fspath(value) if isinstance(value, os.PathLike) else value)
    if not path or "\0" in path:
        raise ValueError("not the path of a file")
    return path


_LISTENER: Final = Unit("port or host:port", _read_listener)
_FILE: Final = Unit("characters", _read_file, measure=len)


# A section, as those of `membership`.
@dataclass(frozen=True, slots=True, kw_only=True)
class Gateways(Transport):
    """Gateways: where clients of Redis and Memcached are served.

    Of a host's processes one has the port, and another takes it over when that one
    ends. A port alone is one of 127.0.0.1.
    """

    redis: str | None = setting(
        None,
        unit=_LISTENER,
        none="none",
        meaning="Where clients of Redis are served.",
        choose="6379 for those of this host; the same port on every host for Redis "
        "Cluster.",
    )
    memcached: str | None = setting(
        None,
        unit=_LISTENER,
        none="none",
        meaning="Where clients of Memcached are served.",
        choose="11211 for those of this host.",
    )
    gateway_password: str | None = setting(
        None,
        unit=Unit("characters", read_secret, measure=len),
        low=8,
        high=1024,
        none="none is asked for",
        hidden=True,
        meaning="What clients of Redis and Memcached have to say first.",
        choose="Required where other machines can connect.",
    )
    gateway_cert: str | None = setting(
        None,
        unit=_FILE,
        low=1,
        high=4096,
        none="no TLS",
        meaning="A PEM file with the certificate that clients are shown.",
        choose="With it all of them must use TLS.",
    )
    gateway_key: str | None = setting(
        None,
        unit=_FILE,
        low=1,
        high=4096,
        none="in gateway_cert",
        meaning="A PEM file with the key of gateway_cert.",
        choose="Only where it is not in the same file.",
    )


def is_for_clients(cache: str) -> bool:
    """Whether clients of a gateway reach the cache of that name."""
    return cache == "memcached" or cache.startswith("redis:")


def check_gateways(config: Gateways, *, insecure: bool) -> None:
    """Refuse a gateway that everybody who can connect may use, unless that is meant."""
    for name in ("redis", "memcached"):
        where: str | None = getattr(config, name)
        open_to_all = where and not address.parse(where, any_port=True).loopback
        if open_to_all and not config.gateway_password and not insecure:
            raise refuse(
                name,
                where,
                "other machines can connect there, and without a password they could "
                "read and write this cache; set gateway_password= (or "
                f"MESHCACHE_GATEWAY_PASSWORD), or listen on {_LOOPBACK}",
            )
