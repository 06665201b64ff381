"""String and counter commands."""

from __future__ import annotations

from typing import Final

from meshcache.atomic.record import CommandError, Record, as_bytes, describe_reply_limit
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    INT64,
    SYNTAX_ERROR,
    WRONG_TYPE,
    add_floats,
    add_integers,
    arity_error,
    check_float,
    parse_integer,
    parse_ttl,
)
from meshcache.atomic.table import CommandTable, Request
from meshcache.wire.fields import NO_EXPIRY

COMMANDS: Final = CommandTable()

_TTL_UNITS: Final = frozenset({b"EX", b"PX", b"EXAT", b"PXAT"})


def read_string(record: Record) -> bytes | None:
    """Return the string value, or None if the key does not exist."""
    value = as_bytes(record.value)
    if value is None and record.exists:
        raise CommandError(WRONG_TYPE)
    return value


def encode_string(record: Record) -> bytes:
    """Return the reply to GET."""
    return resp.bulk_or_null(read_string(record), record.context.protocol)


def increment(record: Record, delta: int) -> int:
    """Add to a counter, which starts at 0, and return its new value."""
    number = record.value
    if type(number) is not int:
        text = read_string(record)
        number = 0 if text is None else parse_integer(text)
    total = add_integers(number, delta)
    record.update(total)
    return total


@COMMANDS.register("get", 2, readonly=True)
def get(record: Record, request: Request) -> bytes:
    return encode_string(record)


@COMMANDS.register("mget", -2, readonly=True)
def mget(record: Record, request: Request) -> bytes:
    reply = resp.bulk_or_null(as_bytes(record.value), record.context.protocol)
    if len(reply) * len(request[1:]) > (limit := record.context.max_reply_bytes):
        raise CommandError(f"ERR {describe_reply_limit(limit)}")
    return resp.array(reply for _ in request[1:])


@COMMANDS.register("strlen", 2, readonly=True)
def strlen(record: Record, request: Request) -> bytes:
    return resp.integer(len(read_string(record) or b""))


@COMMANDS.register("getrange substr", 4, readonly=True)
def getrange(record: Record, request: Request) -> bytes:
    start, end = map(parse_integer, request[2:])
    value = read_string(record) or b""
    if end < start < 0:
        return resp.bulk(b"")
    start, end = (max(0, n + len(value)) if n < 0 else n for n in (start, end))
    return resp.bulk(value[start : end + 1])


def _parse_options(words: list[bytes], switches: set[bytes]) -> dict[bytes, bytes]:
    """Parse the options of SET or GETEX, which may come in any order."""
    options, remaining = {}, iter(words)
    for name in map(bytes.upper, remaining):
        if name in switches:
            options[name] = b""
        elif name in _TTL_UNITS and (time := next(remaining, None)) is not None:
            options[name] = time
        else:
            raise CommandError(SYNTAX_ERROR)
    expiry_options = options.keys() - {b"NX", b"XX", b"GET"}
    if len(expiry_options) > 1 or options.keys() >= {b"NX", b"XX"}:
        raise CommandError(SYNTAX_ERROR)
    return options


def _get_ttl_option(record: Record, options: dict[bytes, bytes], name: bytes) -> int:
    for unit in options.keys() & _TTL_UNITS:
        return parse_ttl(unit, options[unit], name, record.context.wall_ms)
    return NO_EXPIRY


def set_string(record: Record, value: bytes, *words: bytes) -> bytes:
    """Run SET with the options in *words*, and return its reply."""
    options = _parse_options(list(words), {b"NX", b"XX", b"GET", b"KEEPTTL"})
    ttl_ms = _get_ttl_option(record, options, b"set")
    old_value = encode_string(record) if b"GET" in options else None
    if (b"NX" if record.exists else b"XX") in options:
        return old_value or resp.NULL[record.context.protocol]
    if b"KEEPTTL" in options:
        record.update(value)
    else:
        record.replace(value, ttl_ms)
    return old_value or resp.OK


@COMMANDS.register("set", -3)
def set_(record: Record, request: Request) -> bytes:
    return set_string(record, *request[2:])


@COMMANDS.register("setex psetex", 4)
def setex(record: Record, request: Request) -> bytes:
    name, _, time, value = request
    unit = b"EX" if name == b"setex" else b"PX"
    record.replace(value, parse_ttl(unit, time, name, record.context.wall_ms))
    return resp.OK


@COMMANDS.register("setnx", 3)
@COMMANDS.register("mset msetnx", -3)
def setnx(record: Record, request: Request) -> bytes:
    if len(request) % 2 == 0:
        raise arity_error(request[0])
    conditional = request[0].endswith(b"nx")
    if conditional and record.exists:
        return resp.ZERO
    record.replace(request[-1])
    return resp.ONE if conditional else resp.OK


@COMMANDS.register("getset", 3)
def getset(record: Record, request: Request) -> bytes:
    return set_string(record, request[2], b"GET")


@COMMANDS.register("getdel", 2)
def getdel(record: Record, request: Request) -> bytes:
    reply = encode_string(record)
    if record.exists:
        record.delete()
    return reply


@COMMANDS.register("getex", -2)
def getex(record: Record, request: Request) -> bytes:
    options = _parse_options(request[2:], {b"PERSIST"})
    reply = encode_string(record)
    if options and record.exists:
        ttl_ms = _get_ttl_option(record, options, b"getex")
        if not ttl_ms == record.ttl_ms == NO_EXPIRY:
            record.set_ttl(ttl_ms)
    return reply


@COMMANDS.register("append", 3)
def append(record: Record, request: Request) -> bytes:
    record.update((read_string(record) or b"") + request[2])
    return resp.integer(len(record.value))


@COMMANDS.register("setrange", 4)
def setrange(record: Record, request: Request) -> bytes:
    offset, patch = parse_integer(request[2]), request[3]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    value, end = read_string(record) or b"", offset + len(patch)
    if patch:
        if end > record.context.max_bytes:
            raise CommandError(
                "ERR string exceeds maximum allowed size (max_value_bytes)"
            )
        value = value[:offset].ljust(offset, b"\0") + patch + value[end:]
        record.update(value)
    return resp.integer(len(value))


@COMMANDS.register("incr decr", 2)
def incr(record: Record, request: Request) -> bytes:
    return resp.integer(increment(record, 1 if request[0] == b"incr" else -1))


@COMMANDS.register("incrby decrby", 3)
def incrby(record: Record, request: Request) -> bytes:
    delta = parse_integer(request[2]) * (1 if request[0] == b"incrby" else -1)
    if delta not in INT64:
        raise CommandError("ERR decrement would overflow")
    return resp.integer(increment(record, delta))


@COMMANDS.register("incrbyfloat", 3)
def incrbyfloat(record: Record, request: Request) -> bytes:
    value = read_string(record)
    number = "0" if value is None else check_float(value)
    record.update(add_floats(number, check_float(request[2])))
    return resp.bulk(record.value)
