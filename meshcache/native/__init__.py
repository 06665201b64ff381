"""The hot paths of reads and writes, compiled where there was a compiler.

What is compiled does what Python code does, faster, and nothing else. It reads and
writes the segments of a host's store (`store.segment`), decodes plain msgpack
(`codec.values`), encodes plain keys (`codec.keys`), finds many keys at once, for this
process (`operations.lookups`) and for other hosts (`engine.requests.reads`), is the end
of a connection between hosts (`transport.channel`), and goes through all partitions
(`placement`, `engine.partitions.sets`). Where nothing was compiled, the
code in Python serves, and only the time it takes is different. Both may share one store
and one cluster: the bytes in memory and on the wire are the same.

`MESHCACHE_NATIVE=no` leaves what is compiled aside, to compare or to find a fault.

How it is built is in `hatch_build.py`, what it brings in
docs/decisions/0012-compiled-reads.md.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., object])

__all__ = [
    "REFUSALS",
    "answer",
    "built",
    "changed",
    "channel",
    "contest",
    "decoder",
    "desk",
    "differing",
    "encoder",
    "find",
    "find_one",
    "held_by",
    "keys",
    "members",
    "parse",
    "request",
    "segment",
    "take",
    "tally",
    "tls",
]

REFUSALS: Final = frozenset({"0", "no", "false", "off"})
"""What `MESHCACHE_NATIVE` is to be for no."""

_INTERFACE: Final = 15

_compiled: Any = None
if os.environ.get("MESHCACHE_NATIVE", "").strip().lower() not in REFUSALS:
    try:
        from meshcache.native import _native as _compiled
    except ImportError:
        # Nothing was compiled, or for another Python.
        _compiled = None
    if getattr(_compiled, "INTERFACE", None) != _INTERFACE:
        # Left in a checkout from before a change.
        _compiled = None

built: Final[bool] = _compiled is not None
"""Whether the compiled functions are in use."""


class _Twin(Protocol):
    """Returns a function, or what does the same and leaves only the rest to it."""

    def __call__(self, otherwise: Function, /) -> Function: ...


def _twin(name: str) -> _Twin:
    def choose(otherwise: Function, /) -> Function:
        if _compiled is None:
            return otherwise
        return cast("Function", getattr(_compiled, name)(otherwise))

    return choose


decoder: Final = _twin("decoder")
"""Decodes msgpack without extensions, at most 32 levels deep."""

encoder: Final = _twin("encoder")
"""Encodes keys of None, bool, int of 64 bits, float, str, bytes, tuple and list."""

keys: Final = _twin("keys")
"""Makes the full keys of what `encoder` encodes."""

find: Final = _twin("find")
find_one: Final = _twin("find_one")
"""Look for such keys in compiled segments: those of `operations.lookups`."""

answer: Final = _twin("answer")
"""Answers one that reads, from compiled segments: `engine.requests.reads.read`."""

request: Final = _twin("request")
"""Makes a request to another host: `codec.requests.request`."""

parse: Final = _twin("parse")
"""Parses the answer of another host: `codec.requests.parse`."""

take: Final = _twin("take")
"""Takes many values out of that: `operations.lookups.take`."""

share: Final = _twin("share")
"""Sorts keys by the hosts that are asked for them: `operations.lookups.share`."""

contest: Final = _twin("contest")
"""Lets a node have what it wants most: `placement.choices.contest`."""

changed: Final = _twin("changed")
"""Finds words that differ: `engine.partitions.sets.changed`."""

held_by: Final = _twin("held_by")
differing: Final = _twin("differing")
tally: Final = _twin("tally")
members: Final = _twin("members")
"""Make and read sets of partitions: those of `placement.sets`."""


def segment() -> Callable[..., Any] | None:
    """Return the compiled twin of `store.segment.Segment`, if there is one."""
    return None if _compiled is None else _compiled.Segment


def channel() -> Callable[..., Any] | None:
    """Return the compiled twin of `transport.channel.Channel`, if there is one."""
    return None if _compiled is None else _compiled.Channel


def desk(poller: Any) -> Any:
    """Return what waits for an epoll, and answers reads meanwhile, if there is that.

    Else `transport.tcp_server` does it, whenever Python has time.
    """
    made = getattr(_compiled, "Desk", None)
    return None if made is None else made(poller.fileno())


def tls(
    path: str | None, certificate: bytes, key: bytes, authority: bytes
) -> object | None:
    """Return a TLS context for compiled channels.

    Args:
        path: of a module that is linked with OpenSSL.
        certificate: in DER, as the key is.
        key: of the certificate.
        authority: the only certificate to trust.

    Returns:
        None if there is no such module, or not all that it takes.
    """
    if _compiled is None or path is None:
        return None
    made: object | None = _compiled.tls(path, certificate, key, authority)
    return made
