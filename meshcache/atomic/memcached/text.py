"""Text protocol commands. Requests come without `noreply`, and end with any data."""

from __future__ import annotations

from typing import Final

from meshcache.atomic.record import MAX_TTL_MS, CommandError, Record, Reply, as_bytes
from meshcache.atomic.table import CommandTable, Request
from meshcache.wire.fields import NO_EXPIRY

COMMANDS: Final = CommandTable()

BAD_FORMAT: Final = "CLIENT_ERROR bad command line format"
BAD_EXPTIME: Final = "CLIENT_ERROR invalid exptime argument"
STORED: Final = b"STORED\r\n"
NOT_STORED: Final = b"NOT_STORED\r\n"
NOT_FOUND: Final = b"NOT_FOUND\r\n"
EXISTS: Final = b"EXISTS\r\n"

MAX_KEY_BYTES: Final = 250
MAX_VALUE_BYTES: Final = 2**20
"""The default item size limit of memcached, which applications rely on."""

CAS_MASK: Final = 2**53 - 1
"""A CAS token is the low bits of the entry's version, so that it fits a JavaScript
number. Versions are timestamps, and these bits wrap around after four years."""

_MAX_DIGITS: Final = 20
_MAX_RELATIVE_SECONDS: Final = 30 * 86_400


def encode_error(message: str) -> bytes:
    """Encode an error reply on one line."""
    return " ".join(message.splitlines()).encode(errors="replace") + b"\r\n"


def check_key(key: bytes) -> bytes:
    """Return *key*, unless it is too long."""
    if len(key) > MAX_KEY_BYTES:
        raise CommandError(BAD_FORMAT)
    return key


def parse_unsigned(word: bytes, error: str = BAD_FORMAT, bits: int = 64) -> int:
    """Parse an unsigned integer, or raise *error*."""
    digits = word.removeprefix(b"+")
    if len(digits) > _MAX_DIGITS or not digits.isdigit() or int(digits) >> bits:
        raise CommandError(error)
    return int(digits)


def parse_exptime(word: bytes, wall_ms: int, error: str = BAD_EXPTIME) -> int:
    """Convert an expiration time to a TTL in milliseconds; 0 if it has passed.

    In *word*, 0 means never, a negative number has passed, and anything above 30 days
    is a Unix time.
    """
    seconds = parse_unsigned(word.removeprefix(b"-"), error)
    if seconds == 0:
        return NO_EXPIRY
    if word.startswith(b"-"):
        return 0
    if seconds > _MAX_RELATIVE_SECONDS:
        return min(max(0, seconds * 1000 - wall_ms), MAX_TTL_MS)
    return seconds * 1000


def matches_token(record: Record, token: int) -> bool:
    """Whether the entry is unchanged since the client received the CAS *token*."""
    return record.version & CAS_MASK == token & CAS_MASK


def encode_item(key: bytes, value: object, flags: int, version: int | None) -> bytes:
    """Encode a VALUE block, with a CAS token if *version* is given; a miss is empty."""
    data = as_bytes(value)
    if data is None:
        return b""
    token = b"" if version is None else b" %d" % (version & CAS_MASK)
    return b"VALUE %b %d %d%b\r\n%b\r\n" % (key, flags, len(data), token, data)


def store_item(  # noqa: PLR0917 - the fields of a storage command
    record: Record, mode: bytes, data: bytes, ttl_ms: int, flags: int, token: int = 0
) -> bytes:
    """Run the storage command named *mode*, and return its text reply."""
    if mode == b"cas" and not record.exists:
        return NOT_FOUND
    if mode != b"set" and record.exists == (mode == b"add"):
        return NOT_STORED
    concatenates = mode in {b"append", b"prepend"}
    if (mode == b"cas" or (concatenates and token)) and not matches_token(
        record, token
    ):
        return EXISTS
    if not concatenates:
        record.replace(data, ttl_ms, flags)
        return STORED
    old = as_bytes(record.value)
    if old is None or len(old) + len(data) > MAX_VALUE_BYTES:
        return NOT_STORED
    record.update(old + data if mode == b"append" else data + old)
    record.metadata = record.metadata._replace(cost_ms=0)  # Clears the meta state.
    return STORED


def increment(record: Record, delta: int) -> int:
    """Add to a counter, wrapping around at 64 bits and stopping at 0."""
    error = "CLIENT_ERROR cannot increment or decrement non-numeric value"
    number = parse_unsigned((as_bytes(record.value) or b"").strip(), error)
    total = max(0, number + delta) % 2**64
    record.update(total)
    return total


@COMMANDS.register("add replace append prepend", 6)
@COMMANDS.register("cas", 7)
def store(record: Record, request: Request) -> bytes:
    flags = parse_unsigned(request[2], bits=32)
    ttl_ms = parse_exptime(request[3], record.context.wall_ms, BAD_FORMAT)
    token = parse_unsigned(request[5]) if request[0] == b"cas" else 0
    return store_item(record, request[0], request[-1], ttl_ms, flags, token)


@COMMANDS.register("incr decr", 3)
def incr(record: Record, request: Request) -> bytes:
    delta = parse_unsigned(request[2], "CLIENT_ERROR invalid numeric delta argument")
    if not record.exists:
        return NOT_FOUND
    return b"%d\r\n" % increment(record, delta if request[0] == b"incr" else -delta)


@COMMANDS.register("touch", 3)
def touch(record: Record, request: Request) -> bytes:
    ttl_ms = parse_exptime(request[2], record.context.wall_ms)
    if not record.exists:
        return NOT_FOUND
    record.set_ttl(ttl_ms)
    return b"TOUCHED\r\n"


@COMMANDS.register("gat gats", 3)
def get_and_touch(record: Record, request: Request) -> Reply:
    """Return one key's part of the reply. The request is that of `touch`."""
    item = request[1], record.value, record.metadata.flags
    touch(record, request)
    if request[0] == b"gat":
        return encode_item(*item, None)
    return lambda: encode_item(*item, record.version)
