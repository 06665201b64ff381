"""Answers as bytes, in RESP 2 or 3 (redis.io/docs/reference/protocol-spec)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

__all__ = [
    "EMPTY",
    "OK",
    "ONE",
    "QUEUED",
    "WRONG_TYPE",
    "ZERO",
    "array",
    "bulk",
    "error",
    "integer",
    "mapping",
    "push",
    "simple",
    "texts",
]

OK: Final = b"+OK\r\n"
QUEUED: Final = b"+QUEUED\r\n"
ZERO: Final = b":0\r\n"
ONE: Final = b":1\r\n"
EMPTY: Final = b"*0\r\n"
WRONG_TYPE: Final = (
    "WRONGTYPE Operation against a key holding the wrong kind of value: "
    "Python has stored something that is neither text, bytes nor a number"
)


def bulk(value: bytes) -> bytes:
    """Return a bulk string."""
    return b"$%d\r\n%b\r\n" % (len(value), value)


def integer(number: int) -> bytes:
    """Return a number of 64 bits."""
    return b":%d\r\n" % number


def simple(text: str) -> bytes:
    """Return a word."""
    return b"+%b\r\n" % text.encode()


def error(text: str) -> bytes:
    """Return an error, on one line. Its first word is its kind."""
    return b"-%b\r\n" % " ".join(text.split()).encode(errors="replace")


def array(replies: Iterable[bytes]) -> bytes:
    """Return a list of answers."""
    replies = list(replies)
    return b"*%d\r\n%b" % (len(replies), b"".join(replies))


def texts(values: Iterable[bytes]) -> bytes:
    """Return a list of bytes."""
    return array(map(bulk, values))


def push(replies: Iterable[bytes], *, resp3: bool) -> bytes:
    """Return what nobody has asked for: a list, which RESP 3 knows from answers."""
    whole = array(replies)
    return b">" + whole[1:] if resp3 else whole


def mapping(pairs: Mapping[str, bytes], *, resp3: bool) -> bytes:
    """Return answers by name: a map of RESP 3, or a flat list."""
    flat = [
        part for name, value in pairs.items() for part in (bulk(name.encode()), value)
    ]
    return b"%%%d\r\n%b" % (len(pairs), b"".join(flat)) if resp3 else array(flat)
