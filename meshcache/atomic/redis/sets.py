"""Set commands. A set is one value, so each command costs time linear in its size."""

from __future__ import annotations

from random import Random
from typing import Final

from meshcache.atomic.record import CommandError, Record
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    SYNTAX_ERROR,
    WRONG_TYPE,
    parse_cursor,
    parse_integer,
    parse_scan_options,
)
from meshcache.atomic.table import CommandTable, Request
from meshcache.patterns import compile_glob

COMMANDS: Final = CommandTable()

_BAD_COUNT: Final = "ERR value is out of range, must be positive"


def _read_set(record: Record) -> set[bytes]:
    members = record.value if record.exists else set()
    if type(members) is not set or {*map(type, members)} - {bytes}:
        raise CommandError(WRONG_TYPE)
    return members


def _write_set(record: Record, members: set[bytes]) -> None:
    if members:
        record.update(members)
    else:
        record.delete()


@COMMANDS.register("sadd srem", -3)
def sadd(record: Record, request: Request) -> bytes:
    old, given = _read_set(record), set(request[2:])
    new = old | given if request[0] == b"sadd" else old - given
    if len(new) != len(old):
        _write_set(record, new)
    return resp.integer(abs(len(new) - len(old)))


@COMMANDS.register("spop", -2)
def spop(record: Record, request: Request) -> bytes:
    arguments, protocol = request[2:], record.context.protocol
    if len(arguments) > 1:
        raise CommandError(SYNTAX_ERROR)
    count = parse_integer(arguments[0], _BAD_COUNT) if arguments else 1
    if count < 0:
        raise CommandError(_BAD_COUNT)
    members = _read_set(record)
    popped = Random(record.now).sample(sorted(members), min(count, len(members)))
    if popped:
        _write_set(record, members.difference(popped))
    if arguments:
        return resp.bulk_set(popped, protocol)
    return resp.bulk(popped[0]) if popped else resp.NULL[protocol]


@COMMANDS.register("smembers", 2, readonly=True)
def smembers(record: Record, request: Request) -> bytes:
    return resp.bulk_set(_read_set(record), record.context.protocol)


@COMMANDS.register("scard", 2, readonly=True)
def scard(record: Record, request: Request) -> bytes:
    return resp.integer(len(_read_set(record)))


@COMMANDS.register("sismember", 3, readonly=True)
@COMMANDS.register("smismember", -3, readonly=True)
def sismember(record: Record, request: Request) -> bytes:
    members = _read_set(record)
    replies = [resp.integer(member in members) for member in request[2:]]
    return replies[0] if request[0] == b"sismember" else resp.array(replies)


@COMMANDS.register("sscan", -3, readonly=True)
def sscan(record: Record, request: Request) -> bytes:
    """Return all matching members in one page, as Redis does for a small set."""
    parse_cursor(request[2])
    members = _read_set(record)
    pattern, _ = parse_scan_options(request[3:] if members else [])
    matches = compile_glob(pattern).fullmatch
    return resp.array([resp.bulk(b"0"), resp.bulk_array(filter(matches, members))])
