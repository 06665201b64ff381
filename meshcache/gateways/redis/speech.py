"""SUBSCRIBE and PUBLISH. What is said goes to the clients of all members."""

from __future__ import annotations

from meshcache.gateways.pipeline import Answer, Refusal
from meshcache.gateways.redis.channels import MAX_CHANNELS
from meshcache.gateways.redis.commands import Keys, command
from meshcache.gateways.redis.replies import (
    array,
    bulk,
    integer,
    push,
    texts,
)
from meshcache.gateways.redis.requests import Request
from meshcache.gateways.redis.session import Session
from meshcache.patterns import compile_glob

__all__: list[str] = []


@command("publish", 3, "pubsub fast", Keys())
def publish(session: Session, request: Request) -> Answer:
    channel, message = request[1:]
    session.space.runtime().publish(channel, message)
    return integer(session.gateway.channels.say(channel, message))


@command("subscribe psubscribe", -2, "pubsub", Keys())
def subscribe(session: Session, request: Request) -> Answer:
    word = request[0].lower()
    pattern = word.startswith(b"p")
    if _count(session) + len(request) > MAX_CHANNELS:
        raise Refusal(f"ERR over {MAX_CHANNELS} channels of one client")
    told = []
    for name in request[1:]:
        session.gateway.channels.join(session, name, pattern=pattern)
        told.append(_told(session, word, name))
    return b"".join(told)


@command("unsubscribe punsubscribe", -1, "pubsub", Keys())
def unsubscribe(session: Session, request: Request) -> Answer:
    word = request[0].lower()
    pattern = word.startswith(b"p")
    held = session.patterns if pattern else session.channels
    names = request[1:] or sorted(held)
    told = []
    for name in names:
        session.gateway.channels.part(session, name, pattern=pattern)
        told.append(_told(session, word, name))
    return b"".join(told) or _told(session, word, None)


def _count(session: Session) -> int:
    return len(session.channels) + len(session.patterns)


def _told(session: Session, word: bytes, name: bytes | None) -> bytes:
    shown = session.null if name is None else bulk(name)
    return push([bulk(word), shown, integer(_count(session))], resp3=session.resp3)


@command("pubsub", -2, "pubsub", Keys())
def pubsub(session: Session, request: Request) -> Answer:
    channels = session.gateway.channels
    match request[1].upper(), request[2:]:
        case b"CHANNELS", [] | [_] as patterns:
            matches = compile_glob(patterns[0] if patterns else b"*").fullmatch
            return texts(name for name in channels.named() if matches(name))
        case b"NUMSUB", names:
            known = channels.named()
            pairs = [(bulk(name), integer(known.get(name, 0))) for name in names]
            return array(part for pair in pairs for part in pair)
        case b"NUMPAT", []:
            return integer(channels.patterns)
        case _:
            raise Refusal("ERR PUBSUB has CHANNELS, NUMSUB and NUMPAT")
