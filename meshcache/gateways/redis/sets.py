"""Sets, as cache backends keep the keys that bear a tag: small ones.

A set is one value, a `set` of bytes to Python, and is written as a whole.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

from meshcache.gateways.keyspace import Decision, Stored
from meshcache.gateways.pipeline import Answer, Refusal
from meshcache.gateways.redis.commands import command, number
from meshcache.gateways.redis.replies import array, bulk, integer, texts
from meshcache.gateways.redis.requests import Request
from meshcache.gateways.redis.session import Session
from meshcache.operations.steps import Steps

__all__: list[str] = []


def _members(stored: Stored | None) -> set[bytes]:
    """Return what a set has; nothing where there is none."""
    if stored is None:
        return set()
    if not isinstance(stored.value, set):
        raise Refusal(
            "WRONGTYPE Operation against a key holding the wrong kind of value"
        )
    return stored.value


def _kept(before: Stored | None, members: set[bytes]) -> Stored | None:
    """Return what is stored of a set: nothing of an empty one."""
    return (before or Stored(b""))._replace(value=members) if members else None


def _shown(session: Session, members: Iterable[bytes]) -> bytes:
    whole = texts(members)
    return b"~" + whole[1:] if session.resp3 else whole


@command("sadd srem", -3, "write denyoom fast")
def sadd(session: Session, request: Request) -> Answer:
    adds, given = request[0][1:2] in b"aA", set(request[2:])

    def decide(before: Stored | None) -> Decision[bytes]:
        old = _members(before)
        new = old | given if adds else old - given
        if new == old:
            return before, integer(0)
        return _kept(before, new), integer(abs(len(new) - len(old)))

    return session.change(request[1], decide)


@command("spop", -2, "write fast")
def spop(session: Session, request: Request) -> Answer:
    many = number(request[2]) if len(request) > 2 else None  # noqa: PLR2004

    def decide(before: Stored | None) -> Decision[bytes]:
        old = _members(before)
        taken = random.sample(sorted(old), min(len(old), 1 if many is None else many))
        if many is None:
            reply = bulk(taken[0]) if taken else session.null
        else:
            reply = _shown(session, taken)
        return (_kept(before, old - set(taken)) if taken else before), reply

    return session.change(request[1], decide)


@command("smembers", 2, "readonly")
def smembers(session: Session, request: Request) -> Steps[bytes]:
    found = yield from session.space.find(request[1])
    return _shown(session, _members(found))


@command("scard", 2, "readonly fast")
def scard(session: Session, request: Request) -> Steps[bytes]:
    found = yield from session.space.find(request[1])
    return integer(len(_members(found)))


@command("sismember smismember", -3, "readonly fast")
def sismember(session: Session, request: Request) -> Steps[bytes]:
    members = _members((yield from session.space.find(request[1])))
    found = [integer(member in members) for member in request[2:]]
    return array(found) if request[0][1:2] in b"mM" else found[0]
