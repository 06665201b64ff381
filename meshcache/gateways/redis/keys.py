"""Handlers for the commands that read, write and list keys.

By default, a single-key command of `meshcache.atomic` runs at the owner if it writes,
and on a fetched record if it only reads. Plain overwrites and deletes use the ordinary
cache operations instead, as do commands with several keys.
"""

from __future__ import annotations

from typing import Final

from meshcache.atomic.program import REDIS_COMMANDS
from meshcache.atomic.record import CommandError, as_bytes
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import (
    SYNTAX_ERROR,
    arity_error,
    check_pattern,
    parse_cursor,
    parse_scan_options,
    parse_ttl,
)
from meshcache.atomic.redis.scripts import RELEASE_LOCK
from meshcache.gateways.connection import Response
from meshcache.gateways.keyspace import NEEDS_READ, wall_ms
from meshcache.gateways.parsing import Request
from meshcache.gateways.redis.commands import (
    ALL_KEYS,
    COMMANDS,
    ONE_KEY,
    Command,
    KeySpec,
    command,
    quote,
)
from meshcache.gateways.redis.gateway import DATABASES
from meshcache.gateways.redis.session import Session
from meshcache.gateways.redis.slots import hash_slot
from meshcache.operations.steps import Steps
from meshcache.wire.fields import NO_EXPIRY

_KEY_VALUE_PAIRS: Final = KeySpec(1, -1, 2)
_MAX_EMBSTR_BYTES: Final = 44


def run_at_owner(session: Session, request: Request) -> Steps[bytes]:
    """Run a single-key command or script atomically."""
    keyspace, key = session.keyspace, request[1]
    result = yield from keyspace.execute(key, [request], session.protocol)
    is_unchanged = result.deleted and result.revision <= 0
    if is_unchanged and session.watched.get((keyspace, key)) == result.revision:
        # A write that left the key absent counts as a removal, but not for WATCH.
        session.watched[keyspace, key] = -result.version
    return result.replies[0]


def _run_readonly(session: Session, request: Request) -> Steps[bytes]:
    (record,) = yield from session.read([request[1]])
    reply = REDIS_COMMANDS[request[0]].run(record, request)
    assert isinstance(reply, bytes)
    return reply


def _register_default_handlers() -> None:
    for name, (_, arity, readonly) in REDIS_COMMANDS.items():
        run, flag = (_run_readonly, "readonly") if readonly else (run_at_owner, "write")
        COMMANDS[name] = Command(name, run, arity, (flag,), ONE_KEY)


_register_default_handlers()


@command("get", 2, "readonly fast", ONE_KEY)
def get(session: Session, request: Request) -> Response:
    if session.watched or (value := session.keyspace.peek(request[1])) is NEEDS_READ:
        return _run_readonly(session, request)
    return session.encode_value(value)


@command("set", -3, "write denyoom", ONE_KEY)
def set_(session: Session, request: Request) -> Response:
    match request[3:]:
        case []:
            ttl_ms = NO_EXPIRY
        case [unit, time] if unit.upper() in {b"EX", b"PX", b"EXAT", b"PXAT"}:
            ttl_ms = parse_ttl(unit.upper(), time, b"set", wall_ms())
        case _:
            return run_at_owner(session, request)
    return session.keyspace.set(request[1], request[2], ttl_ms, resp.OK)


@command("setex psetex", 4, "write denyoom", ONE_KEY)
def setex(session: Session, request: Request) -> Response:
    name, key, time, value = request
    ttl_ms = parse_ttl(b"EX" if name == b"setex" else b"PX", time, name, wall_ms())
    return session.keyspace.set(key, value, ttl_ms, resp.OK)


@command("object", -2, "readonly", KeySpec(2, 2, 1))
def object_(session: Session, request: Request) -> Steps[bytes]:
    name, keys = request[1].upper(), request[2:]
    if name not in {b"ENCODING", b"REFCOUNT", b"IDLETIME"}:
        raise session.refuse(f"OBJECT {quote(name)}")
    if len(keys) != 1:
        raise arity_error(b"object|" + name.lower())
    (value,) = yield from session.read_values(keys)
    if value is None:
        return session.null
    if name != b"ENCODING":
        return resp.integer(name == b"REFCOUNT")
    if (data := as_bytes(value)) is None:
        return resp.bulk(b"hashtable")
    if type(value) is int:
        return resp.bulk(b"int")
    return resp.bulk(b"embstr" if len(data) <= _MAX_EMBSTR_BYTES else b"raw")


# --- several keys ----------------------------------------------------------------


@command("mget", -2, "readonly fast", ALL_KEYS)
def mget(session: Session, request: Request) -> Steps[bytes]:
    values = yield from session.read_values(request[1:])
    return resp.array(
        [resp.bulk_or_null(as_bytes(v), session.protocol) for v in values]
    )


@command("exists touch", -2, "readonly fast", ALL_KEYS)
def exists(session: Session, request: Request) -> Steps[bytes]:
    types = yield from session.read_types(request[1:])
    return resp.integer(len(types) - types.count("none"))


@command("del unlink", -2, "write", ALL_KEYS)
def delete(session: Session, request: Request) -> Steps[bytes]:
    return resp.integer((yield from session.keyspace.delete(request[1:])))


def _parse_pairs(request: Request) -> dict[bytes, bytes]:
    if len(request) % 2 == 0:
        raise arity_error(request[0])
    return dict(zip(request[1::2], request[2::2], strict=True))


@command("mset", -3, "write denyoom", _KEY_VALUE_PAIRS)
def mset(session: Session, request: Request) -> Steps[bytes]:
    yield from session.keyspace.set_many(_parse_pairs(request))
    return resp.OK


@command("msetnx", -3, "write denyoom", _KEY_VALUE_PAIRS)
def msetnx(session: Session, request: Request) -> Steps[bytes]:
    """Set all keys if none exists.

    The keys are added in sorted order and removed again on a conflict, so that two
    concurrent calls cannot both succeed.
    """
    pairs = sorted(_parse_pairs(request).items())
    if len(pairs) > 1:
        types = yield from session.read_types([key for key, _ in pairs])
        if types.count("none") < len(types):
            return resp.ZERO
    for index, pair in enumerate(pairs):
        reply = yield from session.capture_reply(run_at_owner, [b"setnx", *pair])
        if reply != resp.ONE:
            for added in pairs[:index]:
                yield from run_at_owner(session, [RELEASE_LOCK.encode(), *added])
            return reply
    return resp.ONE


# --- all keys --------------------------------------------------------------------


@command("flushdb flushall", -1, "write")
def flush(session: Session, request: Request) -> Steps[bytes]:
    if [word.upper() for word in request[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX_ERROR)
    databases = range(DATABASES) if request[0] == b"flushall" else [session.database]
    for database in databases:
        yield from session.gateway.get_keyspace(database).clear()
    return resp.OK


def _filter_by_shard(session: Session, keys: list[bytes]) -> list[bytes]:
    """Show a cluster client only this member's slots, because it asks every member."""
    if session.topology_epoch is None:
        return keys
    shard = session.gateway.topology.get_own_shard()
    return [key for key in keys if shard is None or shard.has_slot(hash_slot(key))]


def _find_matching(session: Session, pattern: bytes) -> Steps[list[bytes]]:
    keys = yield from session.keyspace.list_keys(check_pattern(pattern))
    return _filter_by_shard(session, keys)


def delete_matching(session: Session, pattern: bytes) -> Steps[int]:
    """Delete the keys that match a glob pattern, and return their number."""
    return session.keyspace.delete_matching(check_pattern(pattern))


@command("keys", 2, "readonly")
def keys_(session: Session, request: Request) -> Steps[bytes]:
    return resp.bulk_array((yield from _find_matching(session, request[1])))


@command("dbsize", 1, "readonly")
def dbsize(session: Session, request: Request) -> Steps[bytes]:
    return resp.integer(len((yield from _find_matching(session, b"*"))))


@command("scan", -2, "readonly")
def scan(session: Session, request: Request) -> Steps[bytes]:
    cursor = parse_cursor(request[1])
    pattern, type_name = parse_scan_options(request[2:], allow_type=True)
    cursor, page = yield from session.keyspace.scan(cursor, pattern)
    keys = _filter_by_shard(session, page)
    if type_name is not None:
        pairs = zip(keys, (yield from session.read_types(keys)), strict=True)
        keys = [key for key, name in pairs if name.encode() == type_name]
    return resp.array([resp.bulk(b"%d" % cursor), resp.bulk_array(keys)])
