"""Reply encoders for RESP2 and RESP3, each named after the type that it encodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

RESP2: Final = 2
RESP3: Final = 3

OK: Final = b"+OK\r\n"
ZERO: Final = b":0\r\n"
ONE: Final = b":1\r\n"
NULL: Final = {RESP2: b"$-1\r\n", RESP3: b"_\r\n"}
NULL_ARRAY: Final = {RESP2: b"*-1\r\n", RESP3: b"_\r\n"}


def bulk(value: bytes) -> bytes:
    """Encode a binary string."""
    return b"$%d\r\n%b\r\n" % (len(value), value)


def bulk_or_null(value: bytes | None, protocol: int) -> bytes:
    """Encode a binary string, or null for None."""
    return NULL[protocol] if value is None else b"$%d\r\n%b\r\n" % (len(value), value)


def integer(number: int) -> bytes:
    """Encode a signed 64-bit integer."""
    return b":%d\r\n" % number


def simple(text: str) -> bytes:
    """Encode a status reply."""
    return b"+%b\r\n" % text.encode()


def error(text: str) -> bytes:
    """Encode an error on one line. Its first word is the error code."""
    line = text.replace("\r", " ").replace("\n", " ")
    return b"-%b\r\n" % line.encode(errors="replace")


def array(replies: Iterable[bytes], marker: bytes = b"*") -> bytes:
    """Encode a list of encoded replies."""
    replies = list(replies)
    return b"%b%d\r\n%b" % (marker, len(replies), b"".join(replies))


def bulk_array(values: Iterable[bytes]) -> bytes:
    """Encode a list of binary strings."""
    return array(map(bulk, values))


def bulk_set(values: Iterable[bytes], protocol: int) -> bytes:
    """Encode a set of binary strings; in RESP2, as a list."""
    return array(map(bulk, values), b"~" if protocol == RESP3 else b"*")


def push(replies: Iterable[bytes], protocol: int) -> bytes:
    """Encode an out-of-band message; in RESP2, as a list."""
    return array(replies, b">" if protocol == RESP3 else b"*")


def mapping(replies: Mapping[bytes, bytes], protocol: int) -> bytes:
    """Encode a map from names to encoded replies; in RESP2, as a flat list."""
    body = b"".join(bulk(name) + reply for name, reply in replies.items())
    if protocol == RESP3:
        return b"%%%d\r\n%b" % (len(replies), body)
    return b"*%d\r\n%b" % (2 * len(replies), body)
