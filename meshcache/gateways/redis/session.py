"""One Redis client: its state, and the dispatch of its requests."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, final

from meshcache.atomic.record import CommandError, Record, as_bytes
from meshcache.atomic.redis import resp
from meshcache.atomic.redis.arguments import WRONG_TYPE, arity_error
from meshcache.atomic.redis.keys import get_type_name
from meshcache.atomic.table import matches_arity
from meshcache.clock import ChosenDelay
from meshcache.errors import MeshCacheError
from meshcache.gateways.connection import Connection, Response
from meshcache.gateways.keyspace import NEEDS_READ, Keyspace, ReplyBudget, ReplyTooLarge
from meshcache.gateways.parsing import ProtocolError, RejectedData, Request
from meshcache.gateways.redis.commands import COMMANDS, Command, Handler, quote
from meshcache.gateways.redis.gateway import Gateway
from meshcache.gateways.redis.parser import ARGUMENT_OVERHEAD, RespParser
from meshcache.gateways.redis.slots import hash_slot
from meshcache.operations.steps import Steps

_LACKING_OPTIONS: Final = {
    b"set": {b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"},
    b"hscan": {b"NOVALUES"},
}
"""Options that Redis or Valkey has after a command's first two arguments."""

_GET_WORDS: Final = 2
_SUBSCRIBER_COMMANDS: Final = frozenset(
    b"subscribe psubscribe unsubscribe punsubscribe ping quit reset".split()
)


@dataclass(slots=True)
class Transaction:
    """The requests queued since MULTI. If one was rejected, EXEC runs none."""

    requests: list[Request] = field(default_factory=list)
    size: int = 0
    aborted: bool = False

    def enqueue(self, request: Request, max_bytes: int) -> bytes:
        """Queue a request, and return its reply."""
        self.size += sum(map(len, request)) + ARGUMENT_OVERHEAD * len(request)
        if self.size > max_bytes:
            self.aborted = True
            raise CommandError("ERR transaction is too large; split it into several")
        self.requests.append(request)
        return b"+QUEUED\r\n"


@final
class _GetBatch(list[bytes]):
    """The keys of consecutive GETs, which take one request per owner together."""


@final
class Session(Connection):
    """One Redis client. Confined to the gateway's loop.

    Attributes:
        watched: each watched key's revision, or None once it is known to have changed.
        topology_epoch: the slot map that a Redis Cluster client was last told about;
            None for other clients.
    """

    TOO_MANY_CLIENTS = resp.error("ERR max number of clients reached")

    def __init__(self, gateway: Gateway, *, clustered: bool = False) -> None:
        keyspace = gateway.get_keyspace(0)
        limits = keyspace.max_argument_bytes, keyspace.max_message_bytes
        parser = RespParser(*limits, authenticated=gateway.password is None)
        super().__init__(gateway.clients, parser, keyspace)
        self.gateway = gateway
        self.id = next(gateway.client_ids)
        self.name = b""
        self.library = {b"LIB-NAME": b"", b"LIB-VER": b""}
        self.protocol = resp.RESP2
        self.database = 0
        self.transaction: Transaction | None = None
        self.watched: dict[tuple[Keyspace, bytes], int | None] = {}
        self.topology_epoch = gateway.topology.epoch if clustered else None
        self.tracking = False
        self.channels: set[bytes] = set()
        self.patterns: set[bytes] = set()

    @property
    def null(self) -> bytes:
        """The null reply in this connection's protocol version."""
        return resp.NULL[self.protocol]

    @property
    def subscriber_mode(self) -> bool:
        """Whether the client is subscribed in RESP2, which restricts its commands."""
        return bool(self.channels or self.patterns) and self.protocol == resp.RESP2

    def select_database(self, database: int) -> None:
        """Use the cache `redis:<database>` for this client's next commands."""
        self.database, self.keyspace = database, self.gateway.get_keyspace(database)

    def stop_tracking(self) -> None:
        """Turn CLIENT TRACKING off."""
        if self.tracking:
            self.tracking = False
            self.gateway.tracker.remove_client(self)

    def release(self) -> None:
        """Drop the client's subscriptions and tracked keys."""
        super().release()
        self.gateway.channels.unsubscribe_all(self)
        self.stop_tracking()

    def refuse(self, feature: str, advice: str = "") -> CommandError:
        """Report an unsupported *feature*, and return the error to raise."""
        self.clients.report_unsupported(feature)
        message = f"ERR meshcache does not support {feature}"
        return CommandError(f"{message}; {advice}" if advice else message)

    def encode_error(self, error: Exception) -> bytes:
        """Return the reply that reports *error*."""
        if isinstance(error, CommandError):
            return resp.error(str(error))
        kind = "Protocol error: " if isinstance(error, ProtocolError) else ""
        return resp.error(f"ERR {kind}{error}")

    # --- reading -----------------------------------------------------------------

    def read(self, keys: Sequence[bytes]) -> Steps[list[Record]]:
        """Read keys. Seeing a watched key in another state dooms the transaction.

        That includes a miss due to an unreachable owner, and a lagging replica.
        """
        records = yield from self.keyspace.read(keys, self.protocol)
        if self.watched:
            for key, record in zip(keys, records, strict=True):
                revision = self.watched.get((self.keyspace, key))
                seen = record.version if record.exists else 0
                if revision is not None and max(revision, 0) != seen:
                    self.watched[self.keyspace, key] = None
        return records

    def read_values(self, keys: Sequence[bytes]) -> Steps[list[object]]:
        """Read only the values of keys, which is faster for local ones."""
        peek, budget = self.keyspace.peek, ReplyBudget(self.keyspace.max_message_bytes)
        values = [NEEDS_READ if self.watched else peek(key, budget) for key in keys]
        if indexes := [i for i, value in enumerate(values) if value is NEEDS_READ]:
            records = yield from self.read([keys[index] for index in indexes])
            for index, record in zip(indexes, records, strict=True):
                values[index] = record.value
        return values

    def read_types(self, keys: Sequence[bytes]) -> Steps[list[str]]:
        """Return the type of each key, or "none", however large their values are."""
        with suppress(ReplyTooLarge):
            return [*map(get_type_name, (yield from self.read_values(keys)))]
        types: list[str] = []
        for key in keys:
            types += map(get_type_name, (yield from self.read_values([key])))
            yield ChosenDelay(0.0)
        return types

    def encode_value(self, value: object) -> bytes:
        """Return the reply to a GET that found *value*."""
        if value is None:
            return resp.NULL[self.protocol]
        data = value if type(value) is bytes else as_bytes(value)
        return resp.error(WRONG_TYPE) if data is None else resp.bulk(data)

    # --- dispatch ----------------------------------------------------------------

    def parse_batch(self) -> list[Request]:
        """Return the next requests, with each run of GETs merged into one."""
        requests = self.parser.parse()
        if len(requests) == 1 or self.tracking:
            return requests
        merged: list[Request] = []
        for request in requests:
            if len(request) != _GET_WORDS or request[0] not in {b"GET", b"get"}:
                merged.append(request)
            elif merged and type(merged[-1]) is _GetBatch:
                merged[-1].append(request[1])
            else:
                merged.append(_GetBatch(request[1:]))
        return merged

    def execute(self, request: Request) -> Response:
        """Run one request, or queue it inside MULTI."""
        if type(request) is _GetBatch:
            return self._execute_gets(request)
        transaction = self.transaction
        try:
            command = self._find_command(request)
        except CommandError:
            if transaction is not None:
                transaction.aborted = True
            raise
        request[0] = command.name
        if transaction is not None and not command.immediate:
            return transaction.enqueue(request, self.keyspace.max_message_bytes)
        if self.topology_epoch is not None and transaction is None:
            self._redirect_if_outdated(command.keys.extract(request))
        if self.tracking:
            return self._run_tracked(command, request)
        return command.run(self, request)

    def _find_command(self, request: Request) -> Command:
        if type(request) is RejectedData:
            raise CommandError(request.reason)
        command = COMMANDS.get(request[0].lower())
        if not self.parser.authenticated and (
            command is None or "no_auth" not in command.flags
        ):
            raise CommandError("NOAUTH Authentication required.")
        if command is None:
            name = quote(request[0].upper())
            self.clients.report_unsupported(f"the Redis command {name}")
            raise CommandError(
                f"ERR unknown command {quote(request[0])}: meshcache supports only "
                "the commands that its gateway reference lists"
            )
        if not matches_arity(command.arity, request):
            raise arity_error(command.name)
        if command.name in _LACKING_OPTIONS and request[3:]:
            self._check_options(command.name, request)
        if self.subscriber_mode and command.name not in _SUBSCRIBER_COMMANDS:
            raise CommandError(
                f"ERR Can't execute {quote(command.name)}: only (P|S)SUBSCRIBE / "
                "(P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            )
        return command

    def _check_options(self, name: bytes, request: Request) -> None:
        words = map(bytes.upper, request[3:])
        for word in words:
            if word in _LACKING_OPTIONS[name]:
                raise self.refuse(f"{name.decode().upper()} with {word.decode()}")
            if word == b"MATCH":
                next(words, None)

    def _execute_gets(self, keys: _GetBatch) -> Steps[bytes]:
        special = self.transaction is not None or self.tracking or self.subscriber_mode
        if not special and self.parser.authenticated:
            try:
                values = yield from self.read_values(keys)
                reply = b"".join(map(self.encode_value, values))
            except ReplyTooLarge:
                reply = b""
            except MeshCacheError as error:
                reply = self.encode_error(error) * len(keys)
            if reply:
                self.counters.requests += len(keys) - 1
                return reply
        # One by one, the pace at which the client reads limits the output.
        self.run_next([[b"get", key] for key in keys])
        return b""

    def capture_reply(self, run: Handler, request: Request) -> Steps[bytes]:
        """Run a handler to completion, and return its reply or encoded error."""
        try:
            response = run(self, request)
            return response if isinstance(response, bytes) else (yield from response)
        except (CommandError, MeshCacheError) as error:
            return self.encode_error(error)

    def _run_tracked(self, command: Command, request: Request) -> Steps[bytes]:
        """Run a command, and track the keys that the client may now cache."""
        keyspace, tracker, requests = self.keyspace, self.gateway.tracker, [request]
        if command.name == b"exec" and self.transaction is not None:
            requests = self.transaction.requests
        stamps = {
            key: tracker.take_stamp(keyspace, key)
            for each in requests
            if "readonly" in COMMANDS[each[0]].flags
            for key in COMMANDS[each[0]].keys.extract(each)
        }
        # Before the command, so that a key which expires during it is invalidated.
        records = yield from keyspace.read(list(stamps), self.protocol)
        reply = yield from self.capture_reply(command.run, request)
        for (key, stamp), record in zip(stamps.items(), records, strict=True):
            reply += tracker.track_key(self, key, stamp, record.expires)
        return reply

    def _redirect_if_outdated(self, keys: list[bytes]) -> None:
        """Answer MOVED once after each change, so the client reloads the slot map."""
        topology = self.gateway.topology
        if self.topology_epoch == topology.epoch or not keys:
            return
        slot = hash_slot(keys[0])
        for shard in topology.get_shards():
            if shard.has_slot(slot) and shard.node_id != topology.node_id:
                self.topology_epoch = topology.epoch
                raise CommandError(f"MOVED {slot} {shard.host}:{shard.port}")
