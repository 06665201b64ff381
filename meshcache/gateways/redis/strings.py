"""Values: GET, SET and what is made of them."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal, InvalidOperation
from typing import Final, NamedTuple

from meshcache.clock import monotonic
from meshcache.codec.fields import NO_EXPIRY, expiry_of
from meshcache.gateways.keyspace import ELSEWHERE, Decision, Stored, as_bytes
from meshcache.gateways.pipeline import Answer, Refusal
from meshcache.gateways.redis.commands import Keys, command, number, then
from meshcache.gateways.redis.lives import GONE, life
from meshcache.gateways.redis.replies import (
    OK,
    ONE,
    WRONG_TYPE,
    ZERO,
    array,
    bulk,
    integer,
)
from meshcache.gateways.redis.requests import Request
from meshcache.gateways.redis.session import Session
from meshcache.operations.steps import Steps

__all__ = ["add_to", "bytes_of"]

ALL_KEYS: Final = Keys(1, -1, 1)


def bytes_of(value: object) -> bytes:
    """Return what a client reads of a value."""
    found = as_bytes(value)
    if found is None:
        raise Refusal(WRONG_TYPE)
    return found


# --- reading ---------------------------------------------------------------------


@command("get", 2, "readonly fast")
def get(session: Session, request: Request) -> Answer:
    value = session.space.peek(request[1])
    if value is None:
        return session.null
    if value is ELSEWHERE:
        return _get(session, request[1])
    return bulk(value if type(value) is bytes else bytes_of(value))


def _get(session: Session, key: bytes) -> Steps[bytes]:
    found = yield from session.space.find(key)
    return session.null if found is None else bulk(bytes_of(found.value))


@command("mget", -2, "readonly fast", ALL_KEYS)
def mget(session: Session, request: Request) -> Steps[bytes]:
    found = yield from session.space.values(request[1:])
    values = map(as_bytes, found)
    return array(session.null if value is None else bulk(value) for value in values)


@command("strlen", 2, "readonly fast")
def strlen(session: Session, request: Request) -> Steps[bytes]:
    found = yield from session.space.find(request[1])
    return ZERO if found is None else integer(len(bytes_of(found.value)))


@command("getrange substr", 4, "readonly")
def getrange(session: Session, request: Request) -> Steps[bytes]:
    start, end = number(request[2]), number(request[3])
    found = yield from session.space.find(request[1])
    value = b"" if found is None else bytes_of(found.value)
    first = max(0, start + len(value)) if start < 0 else start
    last = end + len(value) if end < 0 else end
    return bulk(value[first : max(0, last + 1)])


# --- storing ---------------------------------------------------------------------


class _How(NamedTuple):
    """The options of a SET."""

    ttl_ms: int = NO_EXPIRY
    only_new: bool = False
    only_old: bool = False
    returns: bool = False
    keeps: bool = False


def _how(options: Request) -> _How:
    """Read the options of a SET, which come in any order."""
    how = _How()
    left = [option.upper() for option in reversed(options)]
    timed = False
    while left:
        word = left.pop()
        if word == b"NX" and not how.only_old:
            how = how._replace(only_new=True)
        elif word == b"XX" and not how.only_new:
            how = how._replace(only_old=True)
        elif word == b"GET":
            how = how._replace(returns=True)
        elif word == b"KEEPTTL" and not timed:
            how, timed = how._replace(keeps=True), True
        elif word in {b"EX", b"PX", b"EXAT", b"PXAT"} and left and not timed:
            how, timed = how._replace(ttl_ms=life(word, left.pop(), "set")), True
        else:
            raise Refusal("ERR syntax error")
    return how


@command("set", -3, "write denyoom")
def set_(session: Session, request: Request) -> Answer:
    key, value = request[1], request[2]
    how = _PLAIN if len(request) == _BARE else _how(request[3:])
    if how.returns or how.only_old or how.keeps:
        return _set(session, key, value, how)
    if how.only_new:
        return _set_new(session, key, value, how.ttl_ms)
    if session.space.put_now(key, value, how.ttl_ms):
        return OK
    return then(session.space.put(key, value, how.ttl_ms), OK)


def _set_new(session: Session, key: bytes, value: bytes, ttl_ms: int) -> Steps[bytes]:
    done = yield from session.space.add(key, value, ttl_ms)
    return OK if done else session.null


def _set(session: Session, key: bytes, value: bytes, how: _How) -> Answer:
    def decide(before: Stored | None) -> Decision[bytes]:
        old = bulk(bytes_of(before.value)) if how.returns and before else session.null
        if (how.only_new and before) or (how.only_old and not before):
            return before, old
        expires = expiry_of(how.ttl_ms, monotonic())
        if how.keeps and before:
            expires = before.expires
        return Stored(value, expires), old if how.returns else OK

    return session.change(key, decide)


@command("setex psetex", 4, "write denyoom")
def setex(session: Session, request: Request) -> Answer:
    name, key, time, value = request
    unit = b"PX" if name[:1] in b"pP" else b"EX"
    ttl_ms = life(unit, time, name.decode().lower())
    if session.space.put_now(key, value, ttl_ms):
        return OK
    return then(session.space.put(key, value, ttl_ms), OK)


@command("setnx", 3, "write denyoom fast")
def setnx(session: Session, request: Request) -> Steps[bytes]:
    done = yield from session.space.add(request[1], request[2])
    return ONE if done else ZERO


@command("mset", -3, "write denyoom", Keys(1, -1, 2))
def mset(session: Session, request: Request) -> Answer:
    if len(request) % 2 == 0:
        raise Refusal("ERR wrong number of arguments for 'mset' command")
    pairs = dict(zip(request[1::2], request[2::2], strict=True))
    return then(session.space.put_many(pairs), OK)


@command("msetnx", -3, "write denyoom", Keys(1, -1, 2))
def msetnx(session: Session, request: Request) -> Steps[bytes]:
    if len(request) % 2 == 0:
        raise Refusal("ERR wrong number of arguments for 'msetnx' command")
    pairs = dict(zip(request[1::2], request[2::2], strict=True))
    found = yield from session.space.find_many(list(pairs))
    if any(found):
        return ZERO
    yield from session.space.put_many(pairs)
    return ONE


@command("getset", 3, "write denyoom fast")
def getset(session: Session, request: Request) -> Answer:
    return _set(session, request[1], request[2], _How(returns=True))


@command("getdel", 2, "write fast")
def getdel(session: Session, request: Request) -> Answer:
    def decide(before: Stored | None) -> Decision[bytes]:
        return None, session.null if before is None else bulk(bytes_of(before.value))

    return session.change(request[1], decide)


@command("getex", -2, "write fast")
def getex(session: Session, request: Request) -> Answer:
    options = [option.upper() for option in request[2:]]
    if not options:
        return get(session, request)
    if options == [b"PERSIST"]:
        ttl_ms = NO_EXPIRY
    elif len(options) == 2 and options[0] in {b"EX", b"PX", b"EXAT", b"PXAT"}:  # noqa: PLR2004
        ttl_ms = life(options[0], options[1], "getex")
    else:
        raise Refusal("ERR syntax error")

    def decide(before: Stored | None) -> Decision[bytes]:
        if before is None:
            return None, session.null
        value = bulk(bytes_of(before.value))
        if ttl_ms == GONE:
            return None, value
        return before._replace(expires=expiry_of(ttl_ms, monotonic())), value

    return session.change(request[1], decide)


# --- changing --------------------------------------------------------------------


@command("append", 3, "write denyoom fast")
def append(session: Session, request: Request) -> Answer:
    return _rewrite(session, request[1], lambda old: old + request[2])


@command("setrange", 4, "write denyoom")
def setrange(session: Session, request: Request) -> Answer:
    at, piece = number(request[2]), request[3]
    if not 0 <= at <= session.gateway.limits.part_bytes:
        raise Refusal("ERR offset is out of range")

    def change(old: bytes) -> bytes:
        if not piece:
            return old
        return old[:at].ljust(at, b"\0") + piece + old[at + len(piece) :]

    return _rewrite(session, request[1], change)


def _rewrite(session: Session, key: bytes, change: Callable[[bytes], bytes]) -> Answer:
    """Store what *change* makes of a value, and return its length."""

    def decide(before: Stored | None) -> Decision[bytes]:
        old = b"" if before is None else bytes_of(before.value)
        new = change(old)
        if new == old:
            return before, integer(len(old))
        return (before or Stored(b""))._replace(value=new), integer(len(new))

    return session.change(key, decide)


@command("incr decr", 2, "write denyoom fast")
def incr(session: Session, request: Request) -> Answer:
    delta = 1 if request[0][:1] in b"iI" else -1
    return _count(session, request[1], delta)


@command("incrby decrby", 3, "write denyoom fast")
def incrby(session: Session, request: Request) -> Answer:
    delta = number(request[2])
    return _count(session, request[1], delta if request[0][:1] in b"iI" else -delta)


def _count(session: Session, key: bytes, delta: int) -> Answer:
    return session.change(key, add_to(delta, integer))


def add_to(
    delta: int, reply: Callable[[int], bytes]
) -> Callable[[Stored | None], Decision[bytes]]:
    """Return what adds to a number, or to 0 where there is none."""

    def decide(before: Stored | None) -> Decision[bytes]:
        held = before or Stored(0)
        old = held.value if type(held.value) is int else number(bytes_of(held.value))
        if not -(2**63) <= old + delta < 2**63:
            raise Refusal("ERR increment or decrement would overflow")
        return held._replace(value=old + delta), reply(old + delta)

    return decide


@command("incrbyfloat", 3, "write denyoom fast")
def incrbyfloat(session: Session, request: Request) -> Answer:
    delta = _decimal(request[2])

    def decide(before: Stored | None) -> Decision[bytes]:
        held = before or Stored(b"0")
        total = f"{_decimal(bytes_of(held.value)) + delta:f}"
        value = (total.rstrip("0").rstrip(".") if "." in total else total).encode()
        return held._replace(value=value), bulk(value)

    return session.change(request[1], decide)


def _decimal(text: bytes) -> Decimal:
    try:
        found = Decimal(text.decode())
    except (InvalidOperation, UnicodeDecodeError):
        found = Decimal("nan")
    if not found.is_finite() or abs(found.adjusted()) > _EXPONENT:
        raise Refusal("ERR value is not a valid float")
    return found


_PLAIN: Final = _How()
_BARE: Final = 3
_EXPONENT: Final = 300
