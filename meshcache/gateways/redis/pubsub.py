"""Pub/sub commands. A message reaches the subscribers of all members."""

from __future__ import annotations

from typing import Final

from meshcache.atomic.record import CommandError
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import check_pattern
from meshcache.gateways.connection import Response
from meshcache.gateways.parsing import Request
from meshcache.gateways.redis.commands import (
    command,
    quote,
)
from meshcache.gateways.redis.session import Session
from meshcache.operations.steps import Steps
from meshcache.patterns import compile_glob

_MAX_SUBSCRIPTIONS: Final = 2**20
_KEY_EVENTS: Final = b"__keyspace@", b"__keyevent@", b"__key*"


@command("publish", 3, "pubsub fast")
def publish(session: Session, request: Request) -> Steps[bytes]:
    _, channel, message = request
    yield from session.gateway.publisher.publish(channel, message)
    return resp.integer(session.gateway.channels.deliver(channel, message))


@command("subscribe psubscribe", -2, "pubsub")
def subscribe(session: Session, request: Request) -> Response:
    kind, *names = request
    if _count_subscriptions(session) + len(names) > _MAX_SUBSCRIPTIONS:
        raise CommandError(
            f"ERR a connection can have at most {_MAX_SUBSCRIPTIONS} subscriptions"
        )
    if kind == b"psubscribe":
        check_pattern(max(names, key=len))
    if any(name.startswith(_KEY_EVENTS) for name in names):
        # It is confirmed, as by a Redis that has these events switched off.
        session.clients.report_unsupported("keyspace notifications")
    replies = []
    for name in names:
        session.gateway.channels.subscribe(session, name, pattern=kind == b"psubscribe")
        replies.append(_encode_confirmation(session, kind, name))
    return b"".join(replies)


@command("unsubscribe punsubscribe", -1, "pubsub")
def unsubscribe(session: Session, request: Request) -> Response:
    kind, *names = request
    pattern, replies = kind == b"punsubscribe", []
    for name in names or sorted(session.patterns if pattern else session.channels):
        session.gateway.channels.unsubscribe(session, name, pattern=pattern)
        replies.append(_encode_confirmation(session, kind, name))
    return b"".join(replies) or _encode_confirmation(session, kind, None)


def _count_subscriptions(session: Session) -> int:
    return len(session.channels) + len(session.patterns)


def _encode_confirmation(session: Session, kind: bytes, name: bytes | None) -> bytes:
    channel = resp.bulk_or_null(name, session.protocol)
    count = resp.integer(_count_subscriptions(session))
    return resp.push([resp.bulk(kind), channel, count], session.protocol)


@command("pubsub", -2, "pubsub")
def pubsub(session: Session, request: Request) -> Response:
    channels = session.gateway.channels
    match request[1].upper(), request[2:]:
        case b"CHANNELS", [] | [_] as patterns:
            pattern = check_pattern(patterns[0]) if patterns else b"*"
            matches = compile_glob(pattern).fullmatch
            return resp.bulk_array(filter(matches, channels.by_name))
        case b"NUMSUB", names:
            replies = []
            for name in names:
                count = len(channels.by_name.get(name, ()))
                replies += [resp.bulk(name), resp.integer(count)]
            return resp.array(replies)
        case b"NUMPAT", []:
            return resp.integer(len(channels.by_pattern))
    raise session.refuse(f"PUBSUB {quote(request[1].upper())} with these arguments")
