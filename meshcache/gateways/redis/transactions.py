"""MULTI, EXEC and WATCH.

A transaction on one key runs atomically at that key's owner, which also checks the
WATCH. One on several keys runs as a batch of atomic commands, because clients wrap
their pipelines in MULTI. A batch cannot guard its writes with a WATCH, so that
combination is refused.
"""

from __future__ import annotations

from typing import Final

from meshcache.atomic.program import REDIS_COMMANDS, Program, Result, TransactionReplies
from meshcache.atomic.record import CommandError
from meshcache.atomic.redis import resp
from meshcache.gateways.connection import Response
from meshcache.gateways.parsing import Request
from meshcache.gateways.redis.commands import (
    ALL_KEYS,
    COMMANDS,
    command,
)
from meshcache.gateways.redis.scripts import resolve_script
from meshcache.gateways.redis.session import Session, Transaction
from meshcache.operations.steps import Steps

_MAX_WATCHED_KEYS: Final = 2**20

_HARMLESS_COMMANDS: Final = frozenset({b"ping", b"echo", b"time", b"info", b"unwatch"})
_KEYLESS_COMMANDS: Final = _HARMLESS_COMMANDS | {b"publish"}
"""Commands that a single-key transaction may include. They run after it commits."""


@command("multi", 1, "fast", immediate=True)
def multi(session: Session, request: Request) -> Response:
    if session.transaction is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    session.transaction = Transaction()
    return resp.OK


@command("discard", 1, "fast", immediate=True)
def discard(session: Session, request: Request) -> Response:
    if session.transaction is None:
        raise CommandError("ERR DISCARD without MULTI")
    session.transaction = None
    session.watched.clear()
    return resp.OK


@command("watch", -2, "fast", ALL_KEYS, immediate=True)
def watch(session: Session, request: Request) -> Steps[bytes]:
    if session.transaction is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    keyspace, watched = session.keyspace, session.watched
    for key in request[1:]:
        if len(watched) >= _MAX_WATCHED_KEYS:
            raise CommandError(
                f"ERR cannot WATCH more than {_MAX_WATCHED_KEYS} keys; send UNWATCH"
            )
        if (keyspace, key) not in watched:
            watched[keyspace, key] = None  # If the owner is unreachable, EXEC fails.
            result = yield from keyspace.execute(key, [], session.protocol)
            watched[keyspace, key] = result.revision
    return resp.OK


@command("unwatch", 1, "fast")
def unwatch(session: Session, request: Request) -> Response:
    session.watched.clear()
    return resp.OK


@command("exec", 1, immediate=True)
def exec_(session: Session, request: Request) -> Steps[bytes]:
    transaction, session.transaction = session.transaction, None
    if transaction is None:
        raise CommandError("ERR EXEC without MULTI")
    try:
        if transaction.aborted:
            raise CommandError(
                "EXECABORT Transaction discarded because of previous errors."
            )
        replies = yield from _run_transaction(session, transaction.requests)
    finally:
        session.watched.clear()
    return resp.NULL_ARRAY[session.protocol] if replies is None else resp.array(replies)


def _run_transaction(
    session: Session, requests: list[Request]
) -> Steps[list[bytes] | None]:
    """Return the replies, or None if a watched key has changed."""
    keyspace, watched = session.keyspace, session.watched
    if None in watched.values():
        return None
    calls = _plan_single_key(session, requests)
    readonly = all(map(_is_readonly, requests))
    if calls is None or (len(calls) <= 1 and not watched):
        if watched and not readonly:
            advice = "nothing was executed. Keep the data in one key, such as a hash"
            raise session.refuse("WATCH in a transaction on several keys", advice)
        replies = yield from _run_batch(session, requests, {})
        return replies if (yield from _are_watched_unchanged(session)) else None
    commands = list(calls.values())
    key = commands[0][1] if commands else next(iter(watched))[1]
    if readonly and not watched:  # It fails open, like any read.
        (record,) = yield from session.read([key])
        program = Program(record.context, commands)
        result = Result.render(record, 0, program.apply(record, 0))
    else:
        expected = watched.get((keyspace, key))
        result = yield from keyspace.execute(key, commands, session.protocol, expected)
        if expected not in {None, result.revision}:
            return None
    done = dict(zip(calls, result.replies, strict=True))
    return (yield from _run_batch(session, requests, done))


def _is_readonly(request: Request) -> bool:
    return request[0] in _HARMLESS_COMMANDS or "readonly" in COMMANDS[request[0]].flags


def _plan_single_key(
    session: Session, requests: list[Request]
) -> dict[int, Request] | None:
    """Return the owner's commands by position, or None if there are several keys."""
    keys, calls = set(session.watched), {}
    for index, request in enumerate(requests):
        name = request[0]
        if name in REDIS_COMMANDS:
            calls[index] = request
            keys |= {
                (session.keyspace, k) for k in COMMANDS[name].keys.extract(request)
            }
        elif name in {b"eval", b"evalsha"} and (call := resolve_script(request)):
            calls[index] = call
            keys.add((session.keyspace, call[1]))
        elif name not in _KEYLESS_COMMANDS:
            return None
    return calls if [space for space, _ in keys] == [session.keyspace] else None


def _run_batch(
    session: Session, requests: list[Request], done: dict[int, bytes]
) -> Steps[list[bytes]]:
    """Run the requests in order, except those that already have a reply in *done*."""
    replies, bound = [], TransactionReplies(session.keyspace.max_message_bytes)
    for index, request in enumerate(requests):
        # A queued UNWATCH must not disable the check that follows a batch.
        reply = resp.OK if request[0] == b"unwatch" else done.get(index)
        if reply is None:
            reply = yield from session.capture_reply(COMMANDS[request[0]].run, request)
        replies.append(bound.admit(reply, is_readonly=_is_readonly(request)))
    return replies


def _are_watched_unchanged(session: Session) -> Steps[bool]:
    for (keyspace, key), revision in session.watched.items():
        result = yield from keyspace.execute(key, [], session.protocol)
        if result.revision != revision:
            return False
    return True
