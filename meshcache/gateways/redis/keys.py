"""Keys, whatever lies under them: DEL, EXISTS, SCAN, FLUSHDB."""

from __future__ import annotations

from typing import Final

from meshcache.gateways.keyspace import as_bytes
from meshcache.gateways.pipeline import Answer, Refusal
from meshcache.gateways.redis.commands import Keys, command, number, then
from meshcache.gateways.redis.gateway import DATABASES
from meshcache.gateways.redis.replies import (
    OK,
    ONE,
    ZERO,
    array,
    bulk,
    integer,
    simple,
    texts,
)
from meshcache.gateways.redis.requests import Request
from meshcache.gateways.redis.session import Session
from meshcache.gateways.redis.slots import slot_of
from meshcache.operations.steps import Steps
from meshcache.patterns import compile_glob

__all__ = ["delete_matching"]

ALL_KEYS: Final = Keys(1, -1, 1)


@command("del unlink", -2, "write", ALL_KEYS)
def delete(session: Session, request: Request) -> Steps[bytes]:
    return (yield from _delete(session, request[1:]))


def _delete(session: Session, keys: list[bytes]) -> Steps[bytes]:
    count = yield from session.space.remove_many(keys)
    return integer(count)


@command("exists touch", -2, "readonly fast", ALL_KEYS)
def exists(session: Session, request: Request) -> Steps[bytes]:
    found = yield from session.space.find_many(request[1:])
    return integer(sum(one is not None for one in found))


@command("type", 2, "readonly fast")
def type_(session: Session, request: Request) -> Steps[bytes]:
    found = yield from session.space.find(request[1])
    if found is None:
        return simple("none")
    return simple("set" if isinstance(found.value, frozenset | set) else "string")


@command("object", -2, "readonly", Keys(2, 2, 1))
def object_(session: Session, request: Request) -> Steps[bytes]:
    word = request[1].upper()
    if len(request) != _THREE or word not in {b"ENCODING", b"REFCOUNT", b"IDLETIME"}:
        raise Refusal("ERR OBJECT has ENCODING, REFCOUNT and IDLETIME, each with a key")
    found = yield from session.space.find(request[2])
    if found is None:
        return session.null
    if word != b"ENCODING":
        return ONE if word == b"REFCOUNT" else ZERO
    value = as_bytes(found.value)
    if value is None:
        return bulk(b"hashtable")
    if type(found.value) is int:
        return bulk(b"int")
    return bulk(b"embstr" if len(value) <= _EMBEDDED else b"raw")


@command("flushdb", -1, "write", Keys())
def flushdb(session: Session, request: Request) -> Answer:
    return then(session.space.clear(), OK)


@command("flushall", -1, "write", Keys())
def flushall(session: Session, request: Request) -> Steps[bytes]:
    for database in range(DATABASES):
        yield from session.gateway.space(database).clear()
    return OK


# --- which there are ---------------------------------------------------------------


@command("keys", 2, "readonly", Keys())
def keys_(session: Session, request: Request) -> Steps[bytes]:
    found = yield from _matching(session, request[1])
    return texts(found)


def _matching(session: Session, pattern: bytes) -> Steps[list[bytes]]:
    matches = compile_glob(pattern).fullmatch
    found = yield from session.space.list_all()
    return [key for key in _shown(session, found) if matches(key)]


def _shown(session: Session, found: list[bytes]) -> list[bytes]:
    """Return the keys to show: a client of a cluster asks each member for its own."""
    mine = None if session.table is None else session.gateway.table.mine()
    return found if mine is None else [key for key in found if mine.has(slot_of(key))]


@command("dbsize", 1, "readonly fast", Keys())
def dbsize(session: Session, request: Request) -> Steps[bytes]:
    found = yield from session.space.list_all()
    return integer(len(_shown(session, found)))


@command("scan", -2, "readonly", Keys())
def scan(session: Session, request: Request) -> Steps[bytes]:
    cursor = number(request[1])
    options = dict(zip(request[2::2], request[3::2], strict=False))
    options = {name.upper(): value for name, value in options.items()}
    known = options.keys() <= {b"MATCH", b"COUNT", b"TYPE"}
    if cursor < 0 or not known or len(request) % 2:
        raise Refusal("ERR syntax error")
    if number(options.get(b"COUNT", b"1")) < 1:
        raise Refusal("ERR syntax error")
    matches = compile_glob(options.get(b"MATCH", b"*")).fullmatch
    cursor, found = yield from session.space.list_some(cursor)
    if options.get(b"TYPE", b"string").lower() != b"string":
        found = []
    found = _shown(session, found)
    return array([bulk(b"%d" % cursor), texts([key for key in found if matches(key)])])


def delete_matching(session: Session, pattern: bytes) -> Steps[None]:
    """Delete all keys that match."""
    found = yield from _matching(session, pattern)
    yield from session.space.remove_many(found)


_THREE: Final = 3
_EMBEDDED: Final = 44
"""Bytes up to which Redis keeps a text beside its header."""
