"""MULTI and EXEC: several commands, answered as one.

They are done one after the other, and what another host holds is awaited in between. So
each is atomic, and the batch is not: others may see half of it, as with pipelines.
"""

from __future__ import annotations

from meshcache.errors import MeshCacheError
from meshcache.gateways.pipeline import Answer, Refusal
from meshcache.gateways.redis.commands import Keys, command
from meshcache.gateways.redis.replies import OK, array, error
from meshcache.gateways.redis.requests import Request
from meshcache.gateways.redis.session import Batch, Session
from meshcache.operations.steps import Steps

__all__: list[str] = []


@command("multi", 1, "fast", Keys(), direct=True)
def multi(session: Session, request: Request) -> Answer:
    if session.batch is not None:
        raise Refusal("ERR MULTI calls can not be nested")
    session.batch = Batch()
    return OK


@command("discard", 1, "fast", Keys(), direct=True)
def discard(session: Session, request: Request) -> Answer:
    if session.batch is None:
        raise Refusal("ERR DISCARD without MULTI")
    session.batch = None
    session.watched.clear()
    return OK


@command("exec", 1, "", Keys(), direct=True)
def exec_(session: Session, request: Request) -> Steps[bytes]:
    batch, session.batch = session.batch, None
    watched, session.watched = session.watched, {}
    if batch is None:
        raise Refusal("ERR EXEC without MULTI")
    if batch.refused:
        raise Refusal("EXECABORT Transaction discarded because of previous errors.")
    for (database, key), version in watched.items():
        if (yield from _version(session, database, key)) != version:
            return session.null if session.resp3 else b"*-1\r\n"
    replies = []
    for found, queued in batch.requests:
        try:
            reply = found.run(session, queued)
            replies.append(reply if isinstance(reply, bytes) else (yield from reply))
        except Refusal as refused:
            replies.append(error(str(refused)))
        except MeshCacheError as refused:
            replies.append(error(f"ERR {refused}"))
    return array(replies)


@command("watch", -2, "fast", Keys(1, -1, 1), direct=True)
def watch(session: Session, request: Request) -> Steps[bytes]:
    if session.batch is not None:
        raise Refusal("ERR WATCH inside MULTI is not allowed")
    database = session.database
    for key in request[1:]:
        seen = yield from _version(session, database, key)
        session.watched.setdefault((database, key), seen)
    return OK


def _version(session: Session, database: int, key: bytes) -> Steps[int]:
    found = yield from session.gateway.space(database).find(key)
    return 0 if found is None else found.version


@command("unwatch", 1, "fast", Keys())
def unwatch(session: Session, request: Request) -> Answer:
    session.watched.clear()
    return OK
