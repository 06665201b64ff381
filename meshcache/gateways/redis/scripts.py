"""The scripts that clients and cache backends send, known by their digests.

There is no Lua here. Each entry of `_KNOWN` is the SHA-1 of a text that some release of
some library sends, as recorded on the wire, and a function that does what it does. A
library that gets an answer to EVALSHA never sends the text.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from hashlib import sha1
from typing import Final, TypeAlias

from meshcache.clock import NEVER, monotonic
from meshcache.gateways.keyspace import Decision, Stored, as_bytes
from meshcache.gateways.pipeline import Answer, Refusal
from meshcache.gateways.redis.commands import Keys, command, number
from meshcache.gateways.redis.keys import delete_matching
from meshcache.gateways.redis.lives import GONE, life
from meshcache.gateways.redis.replies import (
    OK,
    ONE,
    ZERO,
    array,
    bulk,
    integer,
)
from meshcache.gateways.redis.requests import Request
from meshcache.gateways.redis.session import Session
from meshcache.gateways.redis.strings import add_to
from meshcache.operations.steps import Steps

Script: TypeAlias = Callable[[Session, bytes, list[bytes]], Steps[bytes]]
"""Takes the first key and the arguments."""

__all__: list[str] = []


def _expiry(ms: bytes) -> float:
    return monotonic() + number(ms) / 1000


# --- locks -----------------------------------------------------------------------


def release(session: Session, key: bytes, args: list[bytes]) -> Steps[bytes]:
    """Delete the key if it has that value."""

    def decide(before: Stored | None) -> Decision[bytes]:
        mine = before is not None and as_bytes(before.value) == args[0]
        return (None, ONE) if mine else (before, ZERO)

    return session.space.change(key, decide)


def extend(session: Session, key: bytes, args: list[bytes]) -> Steps[bytes]:
    """Give a lock a new life; a third argument of "0" adds what is left of the old."""

    def decide(before: Stored | None) -> Decision[bytes]:
        if before is None or as_bytes(before.value) != args[0]:
            return before, ZERO
        if before.expires == NEVER:
            return before, ZERO
        left = before.expires - monotonic() if args[2] == b"0" else 0.0
        return _live(before, _expiry(args[1]) + left)

    return session.space.change(key, decide)


def reacquire(session: Session, key: bytes, args: list[bytes]) -> Steps[bytes]:
    """Give a lock a new life."""

    def decide(before: Stored | None) -> Decision[bytes]:
        if before is None or as_bytes(before.value) != args[0]:
            return before, ZERO
        return _live(before, _expiry(args[1]))

    return session.space.change(key, decide)


def _live(before: Stored, expires: float) -> Decision[bytes]:
    return (before._replace(expires=expires) if expires > monotonic() else None), ONE


def _unless_over(script: Script) -> Script:
    """Return the script as redis-py 8 has it: a life of 0 or less changes nothing."""

    def run(session: Session, key: bytes, args: list[bytes]) -> Steps[bytes]:
        if number(args[1]) > 0:
            return (yield from script(session, key, args))
        found = yield from session.space.find(key)
        return ONE if found and as_bytes(found.value) == args[0] else ZERO

    return run


def renew(session: Session, key: bytes, args: list[bytes]) -> Steps[bytes]:
    """Store ARGV1, with a life, if the value is ARGV2."""
    ttl_ms = life(args[2].upper(), args[3], "set") if len(args) > _PAIR else None

    def decide(before: Stored | None) -> Decision[bytes]:
        if before is None or as_bytes(before.value) != args[1]:
            return before, ZERO
        expires = NEVER if ttl_ms is None else monotonic() + ttl_ms / 1000
        return (None if ttl_ms == GONE else Stored(args[0], expires)), OK

    return session.space.change(key, decide)


# --- counters --------------------------------------------------------------------


def count_if_there(session: Session, key: bytes, args: list[bytes]) -> Steps[bytes]:
    """Add to a number, and to nothing else."""
    add = add_to(number(args[0]), integer)
    return session.space.change(
        key, lambda old: (old, session.null) if old is None else add(old)
    )


def _counter(by: int, life_of: int, unit: int, first: Callable[[int], int]) -> Script:
    """Return what adds, and gives the number a life if the sum is that of a first time.

    Args:
        by: which argument is added.
        life_of: which argument is the life.
        unit: of the life, in ms.
        first: returns the sum of a first time, given what is added.
    """

    def run(session: Session, key: bytes, args: list[bytes]) -> Steps[bytes]:
        delta, ms = number(args[by]), number(args[life_of]) * unit
        add = add_to(delta, integer)

        def decide(before: Stored | None) -> Decision[bytes]:
            after, reply = add(before)
            if after is not None and after.value == first(delta):
                after = after._replace(expires=monotonic() + ms / 1000)
            return after, reply

        return session.space.change(key, decide)

    return run


_PAIR: Final = 2
_KNOWN: Final[dict[bytes, tuple[Script, int]]] = {
    # redis-py from 3 on, valkey-py, django-redis, dogpile.cache
    b"c3f8721cbb97f72bc19e972846bd7aaf91901658": (release, 1),
    # aiocache; django-vcache; cashews
    b"ae3671744a5dbb24ea37ef607b8b10ac7856d43e": (release, 1),
    b"d4c46672d8dc5d51ea199689f9f15bc66c5feae1": (release, 1),
    b"b948f76fda6b97319d3426a2fb42b0d4f02c7146": (release, 1),
    # redis-py to 6, valkey-py; redis-py 8
    b"a4e8783852e6b949f9ef3a97212805108459a890": (extend, 3),
    b"f335028e570b0f7f958d558097d9857b8dd9b09b": (_unless_over(extend), 3),
    b"1cac51482acf5858da00f6d685d68f886cd6b6b2": (reacquire, 2),
    b"86adac77e1e4eac7090cbbe12386ad98a2b4124c": (_unless_over(reacquire), 2),
    # aiocache
    b"782e993d12091daacc7a3164ddf5c4624fe56042": (renew, 2),
    # django-redis
    b"f4a7da3e5d8ea3b46642af08427151cae0190400": (count_if_there, 1),
    # cashews
    b"0f8a745c1b5efe281bd1299ea0d1b2994c6ae601": (_counter(0, 1, 1, lambda _: 1), 2),
    # limits
    b"628bd136a573a06b346879695681af12ccef300f": (_counter(1, 0, 1000, lambda d: d), 2),
}
"""The scripts by their digests, and the least number of arguments of each."""

_CLEAR: Final = re.compile(
    rb"for i, name in ipairs\(redis\.call\('KEYS', '(.*)'\)\) "
    rb"do redis\.call\('DEL', name\); end"
)
"""What fastapi-cache2 sends to clear a namespace, which stands in the text."""


@command("eval evalsha", -3, "noscript", Keys())
def evaluate(session: Session, request: Request) -> Answer:
    by_digest = request[0][-3:].upper() == b"SHA"
    digest = request[1].lower() if by_digest else _digest(request[1])
    count = number(request[2])
    keys, args = request[3 : 3 + count], request[3 + count :]
    script, least = _KNOWN.get(digest, (None, 0))
    if script is not None:
        if len(keys) != 1 or len(args) < least:
            raise Refusal("ERR this script takes another number of keys or arguments")
        return script(session, keys[0], args)
    if by_digest:
        raise Refusal("NOSCRIPT No matching script. Please use EVAL.")
    clears = _CLEAR.fullmatch(request[1])
    if clears is None:
        raise _unknown(digest)
    return _clear(session, clears[1])


def _clear(session: Session, pattern: bytes) -> Steps[bytes]:
    yield from delete_matching(session, pattern)
    return session.null


def _digest(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()


def _unknown(digest: bytes) -> Refusal:
    return Refusal(
        f"ERR the script {digest.decode()} is none of those known here: there is "
        "no Lua, only what cache backends send"
    )


@command("script", -2, "noscript", Keys())
def script(session: Session, request: Request) -> Answer:
    match request[1].upper(), request[2:]:
        case b"LOAD", [text]:
            digest = _digest(text)
            if digest not in _KNOWN:
                raise _unknown(digest)
            return bulk(digest)
        case b"EXISTS", [_, *_] as digests:
            return array(ONE if d.lower() in _KNOWN else ZERO for d in digests)
        case b"FLUSH", _:
            return OK
        case _:
            raise Refusal("ERR unknown subcommand or arguments of SCRIPT")
