"""One client of the Redis gateway, and what it has chosen."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.errors import MeshCacheError
from meshcache.gateways.keyspace import Decision, Stored, as_bytes
from meshcache.gateways.pipeline import Answer, Pipeline, ProtocolError, Refusal
from meshcache.gateways.redis.commands import Command, find
from meshcache.gateways.redis.gateway import Gateway
from meshcache.gateways.redis.replies import QUEUED, WRONG_TYPE, bulk
from meshcache.gateways.redis.replies import error as failure
from meshcache.gateways.redis.requests import STRANGER, Request, Requests
from meshcache.gateways.redis.slots import slot_of
from meshcache.operations.steps import Steps
from meshcache.runtime.runtime import Runtime

__all__ = ["Batch", "Session"]


@final
class Batch:
    """What came since MULTI.

    Attributes:
        requests: to be done by EXEC.
        refused: whether one was refused, so that EXEC does none.
    """

    __slots__ = ("refused", "requests")

    def __init__(self) -> None:
        self.requests: list[tuple[Command, Request]] = []
        self.refused = False


@final
class Gets(list[bytes]):
    """The keys of several GETs in a row."""


def joined(requests: list[Request]) -> list[Request]:
    """Return the requests of a pipeline with each row of GETs as one."""
    found: list[Request] = []
    for request in requests:
        if len(request) != _GET or request[0] not in {b"GET", b"get"}:
            found.append(request)
        elif found and type(found[-1]) is Gets:
            found[-1].append(request[1])
        else:
            found.append(Gets(request[1:]))
    return found


_GET: Final = 2


@final
class Session(Pipeline[Request]):
    """One connection. Confined to the gateway's loop."""

    def __init__(self, gateway: Gateway, *, clustered: bool = False) -> None:
        super().__init__(gateway.clients)
        self.gateway = gateway
        self.id = next(gateway.ids)
        self.name = b""
        self.library = {b"LIB-NAME": b"", b"LIB-VER": b""}
        self.resp3 = False
        self.trusted = gateway.password is None
        self.database = 0
        self.space = gateway.space(0)
        self.batch: Batch | None = None
        self.watched: dict[tuple[int, bytes], int] = {}
        # The table that a client of a cluster goes by; None of any other client.
        self.table = gateway.table.number if clustered else None
        self.tracking = False
        self.channels: set[bytes] = set()
        self.patterns: set[bytes] = set()
        self._requests = Requests(gateway.limits if self.trusted else STRANGER)

    @property
    def null(self) -> bytes:
        """The null reply in this connection's protocol version."""
        return b"_\r\n" if self.resp3 else b"$-1\r\n"

    def too_many(self) -> bytes:
        """Return what a client is told who is one too many."""
        return failure("ERR max number of clients reached")

    def trust(self) -> None:
        """Take the client for one who knows the password."""
        self.trusted = True
        self._requests.limits = self.gateway.limits

    def choose(self, database: int) -> None:
        """Use another database from now on."""
        self.database, self.space = database, self.gateway.space(database)

    def change(
        self, key: bytes, decide: Callable[[Stored | None], Decision[bytes]]
    ) -> Answer:
        """Change what is under a key, at once if that can be; see `Keyspace`."""
        done = self.space.change_now(key, decide)
        return self.space.change(key, decide) if done is None else done

    def connection_lost(self, exc: Exception | None) -> None:
        """Forget the client and all that it waits for."""
        super().connection_lost(exc)
        self.gateway.channels.leave(self)
        if self.tracking:
            self.gateway.tracker.leave(self)

    # --- answering ---------------------------------------------------------------

    def cut(self, data: bytes) -> list[Request]:
        """Return the requests that are complete with *data*."""
        requests = self._requests.feed(data)
        return requests if len(requests) == 1 else joined(requests)

    def runtime(self) -> Runtime:
        """Return what the steps are done on."""
        return self.space.runtime()

    def told(self, error: Exception) -> bytes:
        """Return how a client is told of an error."""
        text = str(error)
        if isinstance(error, ProtocolError):
            text = f"Protocol error: {text}"
        return failure(text if isinstance(error, Refusal) else f"ERR {text}")

    def answer(self, request: Request) -> Answer:
        """Return the reply to one request, or the steps to it.

        Raises:
            Refusal, MeshCacheError: it is not done, and why.
        """
        batch = self.batch
        if type(request) is Gets:
            return self._get_all(request)
        if batch is None and self.trusted:
            command = find(request)
            if self.table is not None:
                self._send_on(command, request)
            if self.tracking and command.keys.first and "readonly" in command.flags:
                return self._track(command, request)
            return command.run(self, request)
        try:
            command = self._allowed(find(request))
        except Refusal:
            if batch is not None:
                batch.refused = True
            raise
        if batch is None or command.direct:
            return command.run(self, request)
        batch.requests.append((command, request))
        return QUEUED

    def _get_all(self, keys: Gets) -> Steps[bytes]:
        """Answer GET after GET, and ask each host but once."""
        self.counters.requests += len(keys) - 1
        if self.batch is None and self.trusted and not self.tracking:
            with suppress(MeshCacheError):  # Of one key: each is answered alone then.
                values = yield from self.space.values(keys)
                return b"".join(map(self._shown, values))
        replies = []
        for key in keys:
            try:
                reply = self.answer([b"GET", key])
                if not isinstance(reply, bytes):
                    reply = yield from reply
            except (Refusal, MeshCacheError) as refused:
                reply = self.told(refused)
            replies.append(reply)
        return b"".join(replies)

    def _shown(self, value: object) -> bytes:
        shown = as_bytes(value)
        if shown is None and value is not None:
            return self.told(Refusal(WRONG_TYPE))
        return self.null if shown is None else bulk(shown)

    def _track(self, command: Command, request: Request) -> Steps[bytes]:
        """Do a command that reads, and watch what the client may keep of it."""
        space, tracker = self.space, self.gateway.tracker
        first, last, step = command.keys
        keys = request[first : last + 1 if last > 0 else None : step]
        places = tracker.generations(space, keys)
        reply = command.run(self, request)
        if not isinstance(reply, bytes):
            reply = yield from reply
        found = yield from space.find_many(keys)
        for key, place, stored in zip(keys, places, found, strict=True):
            tracker.keep(self, key, place, NEVER if stored is None else stored.expires)
        return reply

    def _send_on(self, command: Command, request: Request) -> None:
        """Have a client ask for the table, once after each change."""
        table = self.gateway.table
        if self.table == table.number or not command.keys.first:
            return
        slot = slot_of(request[command.keys.first])
        for seat in table.seats():
            if seat.has(slot) and seat.node_id != table.me:
                self.table = table.number
                raise Refusal(f"MOVED {slot} {seat.host}:{seat.port}")

    def _allowed(self, command: Command) -> Command:
        """Return the command, unless the password is to be said first."""
        if self.trusted or "no_auth" in command.flags:
            return command
        raise Refusal("NOAUTH Authentication required.")
