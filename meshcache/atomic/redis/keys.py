"""Commands for keys of any type: existence, type and expiry."""

from __future__ import annotations

from math import inf
from typing import Final

from meshcache.atomic.record import CommandError, Record
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    parse_ttl,
)
from meshcache.atomic.table import CommandTable, Request
from meshcache.wire.fields import NO_EXPIRY

COMMANDS: Final = CommandTable()

_EXPIRE_UNITS: Final = {
    b"expire": b"EX",
    b"pexpire": b"PX",
    b"expireat": b"EXAT",
    b"pexpireat": b"PXAT",
}
_TYPE_NAMES: Final = {type(None): "none", dict: "hash", set: "set"}


def get_type_name(value: object) -> str:
    """Return what TYPE reports for a value."""
    return _TYPE_NAMES.get(type(value), "string")


@COMMANDS.register("type", 2, readonly=True)
def type_(record: Record, request: Request) -> bytes:
    return resp.simple(get_type_name(record.value))


@COMMANDS.register("exists touch", -2, readonly=True)
def exists(record: Record, request: Request) -> bytes:
    return resp.integer(record.exists * len(request[1:]))


@COMMANDS.register("del unlink", -2)
def delete(record: Record, request: Request) -> bytes:
    reply = resp.integer(record.exists)
    record.delete()  # Even a missing key: this also invalidates a load in flight.
    return reply


@COMMANDS.register("expire pexpire expireat pexpireat", -3)
def expire(record: Record, request: Request) -> bytes:
    name, _, time, *options = request
    conditions = _parse_conditions(options)
    wall_ms = record.context.wall_ms
    new = parse_ttl(_EXPIRE_UNITS[name], time, name, wall_ms, positive=False)
    old = inf if record.ttl_ms == NO_EXPIRY else record.ttl_ms
    holds = {b"NX": old == inf, b"XX": old != inf, b"GT": new > old, b"LT": new < old}
    if not record.exists or not all(holds[condition] for condition in conditions):
        return resp.ZERO
    record.set_ttl(new)
    return resp.ONE


def _parse_conditions(options: list[bytes]) -> set[bytes]:
    for option in options:
        if option.upper() not in {b"NX", b"XX", b"GT", b"LT"}:
            name = option[:128].decode(errors="replace")
            raise CommandError(f"ERR Unsupported option {name}")
    conditions = {option.upper() for option in options}
    if conditions > {b"NX"}:
        raise CommandError(
            "ERR NX and XX, GT or LT options at the same time are not compatible"
        )
    if conditions >= {b"GT", b"LT"}:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return conditions


@COMMANDS.register("persist", 2)
def persist(record: Record, request: Request) -> bytes:
    if record.ttl_ms < 0:
        return resp.ZERO
    record.set_ttl(NO_EXPIRY)
    return resp.ONE


@COMMANDS.register("ttl pttl expiretime pexpiretime", 2, readonly=True)
def ttl(record: Record, request: Request) -> bytes:
    name, ms = request[0], record.ttl_ms
    if ms < 0:
        return resp.integer(ms)
    if name.endswith(b"time"):
        ms += record.context.wall_ms
    return resp.integer(ms if name.startswith(b"p") else (ms + 500) // 1000)
