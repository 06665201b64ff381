"""Handlers for Memcached commands.

Plain reads, overwrites and deletes use the cache's ordinary operations. Commands that
depend on the current value run at the key's owner (`meshcache.atomic.memcached`).
"""

from __future__ import annotations

import os
from typing import Final

from meshcache.atomic.memcached import meta, text
from meshcache.atomic.program import MEMCACHED
from meshcache.atomic.record import CommandError
from meshcache.clock import monotonic
from meshcache.errors import ValueTooLarge
from meshcache.gateways.connection import Response
from meshcache.gateways.keyspace import ReplyBudget, wall_ms
from meshcache.gateways.memcached.session import ERROR, Session, command
from meshcache.gateways.parsing import Request
from meshcache.operations.steps import Steps
from meshcache.wire.fields import NO_EXPIRY

_VERSION: Final = "1.6.18"
_OK: Final = b"OK\r\n"
_END: Final = b"END\r\n"
_EMPTY_STATS: Final = {
    b"reset": b"RESET\r\n",
    **dict.fromkeys(
        (b"cachedump", b"conns", b"items", b"settings", b"sizes", b"slabs"), _END
    ),
}


def _run_at_owner(session: Session, key: bytes, request: Request) -> Steps[bytes]:
    result = yield from session.keyspace.execute(key, [request], MEMCACHED)
    return result.replies[0]


# --- text protocol ---------------------------------------------------------------


@command("get gets", 2)
def get(session: Session, request: Request) -> Steps[bytes]:
    keys, with_cas = list(map(text.check_key, request[1:])), request[0] == b"gets"
    records = yield from session.keyspace.read(keys, MEMCACHED)
    items = [
        text.encode_item(
            key, r.value, r.metadata.flags, r.version if with_cas else None
        )
        for key, r in zip(keys, records, strict=True)
    ]
    return b"".join(items) + _END


@command("gat gats", 2)
def get_and_touch(session: Session, request: Request) -> Steps[bytes]:
    name, exptime, *keys = request
    text.parse_exptime(exptime, wall_ms())
    items = dict.fromkeys(map(text.check_key, keys), b"")
    budget = ReplyBudget(session.keyspace.max_message_bytes)
    for key in items:
        items[key] = yield from _run_at_owner(session, key, [name, key, exptime])
        budget.spend(len(items[key]))
    budget.spend(sum(len(items[key]) for key in keys) - sum(map(len, items.values())))
    return b"".join(items[key] for key in keys) + _END


@command("set", 5, 5)
def set_(session: Session, request: Request) -> Response:
    key, flags = text.check_key(request[1]), text.parse_unsigned(request[2], bits=32)
    ttl_ms = text.parse_exptime(request[3], wall_ms(), text.BAD_FORMAT)
    try:
        return session.keyspace.set(key, request[-1], ttl_ms, text.STORED, flags)
    except ValueTooLarge:
        return session.reject_oversized(key)


@command("add replace append prepend", 5, 5)
@command("cas", 6, 6)
@command("incr decr touch", 3, 3)
def update(session: Session, request: Request) -> Response:
    return _run_at_owner(session, text.check_key(request[1]), request)


@command("delete", 2, 3)
def delete(session: Session, request: Request) -> Steps[bytes]:
    if request[2:] not in ([], [b"0"]):
        raise CommandError(f"{text.BAD_FORMAT}.  Usage: delete <key> [noreply]")
    existed = yield from session.keyspace.delete([text.check_key(request[1])])
    return b"DELETED\r\n" if existed else text.NOT_FOUND


@command("flush_all", 1, 2)
def flush_all(session: Session, request: Request) -> Steps[bytes]:
    if request[1:] and text.parse_exptime(request[1], wall_ms()) > 0:
        session.clients.report_unsupported("flush_all with a delay")
        raise CommandError("CLIENT_ERROR flush_all with a delay is not supported")
    yield from session.keyspace.clear()
    return _OK


# --- meta protocol ---------------------------------------------------------------


@command("mn", 1)
def meta_noop(session: Session, request: Request) -> Response:
    return b"MN\r\n"


@command("mg", 2)
def meta_get(session: Session, request: Request) -> Steps[bytes]:
    key, flags, _ = meta.parse_request(request, wall_ms())
    if "T" not in flags:  # A read is enough, unless this client wins the reload.
        (record,) = yield from session.keyspace.read([key], MEMCACHED)
        reply = meta.meta_get(record, request)
        if not record.changed:
            return reply if isinstance(reply, bytes) else reply()
    return (yield from _run_at_owner(session, key, request))


@command("ms", 2)
def meta_set(session: Session, request: Request) -> Response:
    key, flags, numbers = parsed = meta.parse_request(request, wall_ms())
    if flags.keys() & "cC" or flags.get("M", b"S") != b"S":
        return _run_at_owner(session, key, request)
    ttl_ms, client_flags = numbers.get("T", NO_EXPIRY), numbers.get("F", 0) % 2**32
    reply = meta.encode_stored(parsed)
    try:
        return session.keyspace.set(key, request[-1], ttl_ms, reply, client_flags)
    except ValueTooLarge:
        return session.reject_oversized(key)


@command("md", 2)
def meta_delete(session: Session, request: Request) -> Steps[bytes]:
    parsed = meta.parse_request(request, wall_ms())
    if parsed.flags.keys() & "CI":
        return (yield from _run_at_owner(session, parsed.key, request))
    deleted = yield from session.keyspace.delete([parsed.key])
    return meta.encode_deletion(parsed, existed=deleted > 0)


@command("ma", 2)
def meta_arithmetic(session: Session, request: Request) -> Response:
    return _run_at_owner(session, meta.parse_request(request, wall_ms()).key, request)


# --- the server ------------------------------------------------------------------


@command("version", 1)
def version(session: Session, request: Request) -> Response:
    return f"VERSION {_VERSION}\r\n".encode()


@command("verbosity cache_memlimit", 2, 2)
def ignore_setting(session: Session, request: Request) -> Response:
    """Accept the command without effect: the node has its own settings."""
    if request[1] == b"noreply":
        return b""
    text.parse_unsigned(request[1])
    return _OK


@command("quit", 1)
def quit_(session: Session, request: Request) -> Response:
    session.quitting = True
    return b""


@command("stats", 1)
def stats(session: Session, request: Request) -> Response:
    if len(request) > 1:
        return _EMPTY_STATS.get(request[1], ERROR)
    node_stats = session.gateway.node.stats()
    reads, store = node_stats["reads"], node_stats.get("store", {})
    fields = {
        "pid": os.getpid(),
        "uptime": int(monotonic() - session.gateway.started_at),
        "time": wall_ms() // 1000,
        "version": _VERSION,
        "pointer_size": 64,
        "curr_connections": session.counters.clients,
        "total_connections": session.counters.accepted,
        "cmd_get": sum(reads.values()),
        "get_hits": sum(reads[tier] for tier in ("near", "host", "peer")),
        "get_misses": reads["miss"],
        "curr_items": store.get("entries", 0),
        "bytes": store.get("bytes", 0),
        "limit_maxbytes": store.get("max_bytes", 0),
        "threads": 1,
    }
    lines = "".join(f"STAT {name} {value}\r\n" for name, value in fields.items())
    return lines.encode() + _END
