"""A store entry in the decoded form that commands read and modify.

Values use the default codec, so Python code and gateway clients share them: a string is
`bytes` (or `str`), a counter `int`, a hash `dict[bytes, bytes]`, a set `set[bytes]`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias, final

from meshcache.clock import NEVER
from meshcache.codec.envelope import MARK, Envelope, Kind, unwrap
from meshcache.codec.extensions import MARK_HEADER
from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.errors import SerializationError
from meshcache.wire.fields import NO_EXPIRY, expiry_of

MAX_TTL_MS: Final = 2**52
"""Longer TTLs are shortened to this (140,000 years), which fits the wire protocol."""

Reply: TypeAlias = bytes | Callable[[], bytes]
"""An encoded reply, or a function that encodes it once the new version is known."""

_CODEC: Final = MsgpackCodec()
_MIN_REPLY_LIMIT: Final = 64 * 2**20
_UNDECODABLE: Final = object()
_NO_METADATA: Final = Envelope(b"")
_BIN8_HEADERS: Final = tuple(bytes((0xC4, length)) for length in range(256))


class CommandError(Exception):
    """A command was refused. The message is the error reply, with its prefix."""


class ProgramContext(NamedTuple):
    """The settings of the gateway and its client that commands depend on.

    Attributes:
        protocol: the RESP version, or 0 for Memcached.
        wall_ms: the gateway's Unix time, for absolute expiry times.
        max_bytes: the largest value that a command may produce.
    """

    protocol: int
    wall_ms: int
    max_bytes: int

    @property
    def max_reply_bytes(self) -> int:
        """The limit for the values in one reply, and for a request or transaction."""
        return max(_MIN_REPLY_LIMIT, 2 * self.max_bytes)


def describe_reply_limit(limit: int) -> str:
    """Return the error for a reply that would be larger than *limit*."""
    return f"the reply would exceed {limit} bytes; ask for less at a time"


def as_bytes(value: object) -> bytes | None:
    """Return a value as clients read it, or None if it is not a string or counter."""
    if type(value) is bytes:
        return value
    if type(value) is int:
        return b"%d" % value
    if type(value) is str:
        return value.encode(errors="surrogatepass")
    return None


def encode_value(value: object) -> bytes:
    """Encode a value as the default codec does, with a shortcut for short bytes."""
    if (
        type(value) is bytes
        and len(value) < len(_BIN8_HEADERS)
        and MARK_HEADER not in value
    ):
        return _BIN8_HEADERS[len(value)] + value
    return _CODEC.encode(value)


def decode_value(body: bytes) -> object:
    """Decode a value. An instance of an unknown class becomes an opaque object."""
    try:
        return _CODEC.decode(body)
    except SerializationError:
        return _UNDECODABLE


@final
class Record:
    """The state of one key. A stale value or a cached exception counts as missing.

    Attributes:
        value: None if the key does not exist.
        expires: in monotonic seconds, or `NEVER`.
        version: that of the store entry, or 0 if there is none.
        metadata: tags, Memcached flags and so on; its body is not used.
        changed: whether the record must be written back.
    """

    __slots__ = (
        "_body",
        "changed",
        "context",
        "expires",
        "metadata",
        "now",
        "value",
        "version",
    )

    def __init__(
        self,
        entry: tuple[bytes, int, float] | None,
        now: float,
        context: ProgramContext,
    ) -> None:
        self.now, self.context, self.changed = now, context, False
        self.value: Any = None
        self.expires, self.version, self.metadata = NEVER, 0, _NO_METADATA
        self._body: bytes | None = None
        if entry is None:
            return
        body, self.version, expires = entry
        metadata = _NO_METADATA
        if body[:1] == MARK:
            try:
                metadata = unwrap(body).decompress()
            except SerializationError:
                return
            body, expires = metadata.body, metadata.fresh_until(expires)
            if metadata.kind is not Kind.VALUE or expires <= now:
                return
        self.value = decode_value(body)
        if self.value is not None:
            self.expires, self.metadata, self._body = expires, metadata, body

    @property
    def exists(self) -> bool:
        """Whether the key has a value."""
        return self.value is not None

    @property
    def size(self) -> int:
        """The bytes of the value as it was read, after decompression."""
        return len(self._body or b"")

    @property
    def ttl_ms(self) -> int:
        """The remaining TTL as PTTL reports it: -1 without expiry, -2 if missing."""
        if self.expires == NEVER:
            return NO_EXPIRY if self.exists else -2
        return max(0, round((self.expires - self.now) * 1000))

    def update(self, value: object) -> None:
        """Change the value, keeping the expiry, tags and flags."""
        self.value, self._body, self.changed = value, None, True

    def replace(self, value: object, ttl_ms: int = NO_EXPIRY, flags: int = 0) -> None:
        """Store a new entry in place of the old one."""
        self.update(value)
        self.metadata = Envelope(b"", flags=flags) if flags else _NO_METADATA
        self.set_ttl(ttl_ms)

    def set_ttl(self, ttl_ms: int) -> None:
        """Change the TTL. `NO_EXPIRY` removes it, and 0 deletes the key."""
        if ttl_ms == 0:
            self.delete()
        else:
            self.expires = expiry_of(min(ttl_ms, MAX_TTL_MS), self.now)
            self.changed = True

    def delete(self) -> None:
        """Remove the key."""
        self.replace(None)

    def encode(self) -> tuple[bytes | None, float]:
        """Return the bytes to store (None to delete the key) and their expiry."""
        if self.value is None:
            return None, 0.0
        body = self._body or encode_value(self.value)
        if self.metadata is _NO_METADATA:
            return body, self.expires
        stale_seconds = self.metadata.keep_ms / 1000
        return self.metadata._replace(body=body).wrap(), self.expires + stale_seconds
