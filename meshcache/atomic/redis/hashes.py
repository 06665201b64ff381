"""Hash commands. A hash is one value, so each command costs time linear in its size."""

from __future__ import annotations

from itertools import chain
from typing import Final

from meshcache.atomic.record import CommandError, Record
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    WRONG_TYPE,
    add_floats,
    add_integers,
    arity_error,
    check_float,
    parse_cursor,
    parse_integer,
    parse_scan_options,
)
from meshcache.atomic.table import CommandTable, Request
from meshcache.patterns import compile_glob

COMMANDS: Final = CommandTable()


def _read_hash(record: Record) -> dict[bytes, bytes]:
    fields = record.value if record.exists else {}
    if type(fields) is not dict or {*map(type, chain(fields, fields.values()))} - {
        bytes
    }:
        raise CommandError(WRONG_TYPE)
    return fields


def _set_field(
    record: Record, fields: dict[bytes, bytes], name: bytes, value: bytes
) -> None:
    fields[name] = value
    record.update(fields)


@COMMANDS.register("hset hmset", -4)
def hset(record: Record, request: Request) -> bytes:
    if len(request) % 2:
        raise arity_error(request[0])
    fields = _read_hash(record)
    old_size = len(fields)
    fields.update(zip(request[2::2], request[3::2], strict=True))
    record.update(fields)
    return resp.OK if request[0] == b"hmset" else resp.integer(len(fields) - old_size)


@COMMANDS.register("hsetnx", 4)
def hsetnx(record: Record, request: Request) -> bytes:
    fields = _read_hash(record)
    if request[2] in fields:
        return resp.ZERO
    _set_field(record, fields, request[2], request[3])
    return resp.ONE


@COMMANDS.register("hdel", -3)
def hdel(record: Record, request: Request) -> bytes:
    fields = _read_hash(record)
    removed = sum(fields.pop(name, None) is not None for name in request[2:])
    if removed and fields:
        record.update(fields)
    elif removed:
        record.delete()
    return resp.integer(removed)


@COMMANDS.register("hincrby", 4)
def hincrby(record: Record, request: Request) -> bytes:
    name, delta = request[2], parse_integer(request[3])
    fields = _read_hash(record)
    number = parse_integer(fields.get(name, b"0"), "ERR hash value is not an integer")
    total = add_integers(number, delta)
    _set_field(record, fields, name, b"%d" % total)
    return resp.integer(total)


@COMMANDS.register("hincrbyfloat", 4)
def hincrbyfloat(record: Record, request: Request) -> bytes:
    name, delta = request[2], check_float(request[3])
    fields = _read_hash(record)
    number = check_float(fields.get(name, b"0"), "ERR hash value is not a float")
    _set_field(record, fields, name, add_floats(number, delta))
    return resp.bulk(fields[name])


@COMMANDS.register("hget", 3, readonly=True)
@COMMANDS.register("hmget", -3, readonly=True)
def hget(record: Record, request: Request) -> bytes:
    values = list(map(_read_hash(record).get, request[2:]))
    # Only a field that is named many times makes the reply larger than the hash.
    if sum(map(len, filter(None, values))) > record.context.max_reply_bytes:
        raise CommandError("ERR the reply would be too large; name each field once")
    replies = [resp.bulk_or_null(value, record.context.protocol) for value in values]
    return replies[0] if request[0] == b"hget" else resp.array(replies)


@COMMANDS.register("hgetall", 2, readonly=True)
def hgetall(record: Record, request: Request) -> bytes:
    replies = {name: resp.bulk(value) for name, value in _read_hash(record).items()}
    return resp.mapping(replies, record.context.protocol)


@COMMANDS.register("hkeys hvals", 2, readonly=True)
def hkeys(record: Record, request: Request) -> bytes:
    fields = _read_hash(record)
    return resp.bulk_array(fields if request[0] == b"hkeys" else fields.values())


@COMMANDS.register("hlen", 2, readonly=True)
def hlen(record: Record, request: Request) -> bytes:
    return resp.integer(len(_read_hash(record)))


@COMMANDS.register("hexists", 3, readonly=True)
def hexists(record: Record, request: Request) -> bytes:
    return resp.integer(request[2] in _read_hash(record))


@COMMANDS.register("hstrlen", 3, readonly=True)
def hstrlen(record: Record, request: Request) -> bytes:
    return resp.integer(len(_read_hash(record).get(request[2], b"")))


@COMMANDS.register("hscan", -3, readonly=True)
def hscan(record: Record, request: Request) -> bytes:
    """Return all matching fields in one page, as Redis does for a small hash."""
    parse_cursor(request[2])
    fields = _read_hash(record)
    pattern, _ = parse_scan_options(request[3:] if fields else [])
    matches = compile_glob(pattern).fullmatch
    page = chain.from_iterable(pair for pair in fields.items() if matches(pair[0]))
    return resp.array([resp.bulk(b"0"), resp.bulk_array(page)])
