"""A list of commands that run atomically on one key, and its wire format.

A program travels as the value of a write whose condition is `When.PROGRAM`, and its
result as that write's result. Both are msgpack arrays of their fields. An owner that
cannot run the program answers "condition not met" without changing anything.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, final

from msgpack import packb, unpackb

from meshcache.atomic.memcached import meta, text
from meshcache.atomic.record import (
    CommandError,
    ProgramContext,
    Record,
    Reply,
    describe_reply_limit,
)
from meshcache.atomic.redis import hashes, keys, resp, scripts, sets, strings
from meshcache.atomic.table import CommandTable, matches_arity
from meshcache.wire.fields import check_lengths

MEMCACHED: Final = 0
"""The `ProgramContext.protocol` of Memcached clients."""

REDIS_COMMANDS: Final = CommandTable(
    strings.COMMANDS | keys.COMMANDS | hashes.COMMANDS | sets.COMMANDS
)
MEMCACHED_COMMANDS: Final = CommandTable(text.COMMANDS | meta.COMMANDS)
_RESP_TABLE: Final = REDIS_COMMANDS | scripts.COMMANDS
_TABLES: Final = {MEMCACHED: MEMCACHED_COMMANDS, 2: _RESP_TABLE, 3: _RESP_TABLE}


_SHORT_REPLY_BYTES: Final = 160
"""A reply that takes no more memory than the error that would replace it."""


@final
class TransactionReplies:
    """Bounds the replies of a Redis transaction, as each is made.

    Writes count apart from reads, so that a large read cannot cost the value that a
    write has removed.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._spent = {True: 0, False: 0}

    def admit(self, reply: bytes, *, is_readonly: bool) -> bytes:
        """Return *reply*, or an error if it passes the limit."""
        if len(reply) > _SHORT_REPLY_BYTES:
            self._spent[is_readonly] += len(reply)
            if self._spent[is_readonly] > self._limit:
                ran = "" if is_readonly else "the command ran, but "
                return resp.error(f"ERR {ran}{describe_reply_limit(self._limit)}")
        return reply


class Result(NamedTuple):
    """The outcome of a program.

    Attributes:
        revision: identifies the key's state before the program ran.
        replies: one for each command; none if the revision was not the expected one.
        deleted: whether the program removed the key.
        version: that of its change, or 0. It is not part of the encoding.
        stored: the value that the change has left, and its expiry; nor is this.
    """

    revision: int
    replies: list[bytes]
    deleted: bool
    version: int = 0
    stored: tuple[bytes | None, float] | None = None

    @staticmethod
    def render(
        record: Record,
        revision: int,
        replies: list[Reply],
        stored: tuple[bytes | None, float] | None = None,
    ) -> Result:
        """Build the result, after the record has been given its new version."""
        encoded = [r if isinstance(r, bytes) else r() for r in replies]
        is_deleted = record.changed and record.value is None
        return Result(
            revision, encoded, is_deleted, record.changed and record.version, stored
        )

    def encode(self) -> bytes:
        """Return this tuple as a msgpack array, for sending to another node."""
        return bytes(packb(self[:3]))

    @staticmethod
    def decode(data: bytes) -> Result | None:
        """Parse an encoded result; return None if it is malformed."""
        match _unpack(data):
            case [int(revision), list(replies), bool(deleted)] if _are_bytes(replies):
                return Result(revision, replies, deleted)
        return None


class Program(NamedTuple):
    """Commands for one key.

    Attributes:
        context: the client's protocol and the gateway's clock and limit.
        commands: each is a lowercase name, the key and the arguments.
        expected: run only if the key still has this `Result.revision` (WATCH).
    """

    context: ProgramContext
    commands: Sequence[list[bytes]]
    expected: int | None = None

    @property
    def is_readonly(self) -> bool:
        """Whether none of its commands can change a key."""
        table = _TABLES[self.context.protocol]
        return all(table[request[0]].readonly for request in self.commands)

    def apply(self, record: Record, revision: int) -> list[Reply]:
        """Run the commands on *record*. One that fails does not stop the others."""
        if self.expected is not None and self.expected != revision:
            return []
        protocol = self.context.protocol
        table, replies = _TABLES[protocol], []
        is_transaction = len(self.commands) > 1
        bound = is_transaction and TransactionReplies(self.context.max_reply_bytes)
        for request in self.commands:
            command = table[request[0]]
            try:
                reply = command.run(record, request)
            except CommandError as error:
                encode = text.encode_error if protocol == MEMCACHED else resp.error
                reply = encode(str(error))
            if bound and isinstance(reply, bytes):
                reply = bound.admit(reply, is_readonly=command.readonly)
            replies.append(reply)
        return replies

    def encode(self) -> bytes:
        """Return this tuple as a msgpack array, for sending to another node."""
        return bytes(packb(self))

    @staticmethod
    def decode(data: bytes) -> Program | None:
        """Parse an encoded program; return None if this release cannot run it."""
        match _unpack(data):
            case [
                [int(protocol), int(wall_ms), int(max_bytes)],
                list(commands),
                int() | None as expected,
            ] if protocol in _TABLES:
                if all(_is_valid(protocol, request) for request in commands):
                    context = ProgramContext(protocol, wall_ms, max_bytes)
                    return Program(context, commands, expected)
        return None


def _is_valid(protocol: int, request: object) -> bool:
    if not isinstance(request, list) or not request or not _are_bytes(request):
        return False
    command = _TABLES[protocol].get(request[0])
    return command is not None and matches_arity(command.arity, request)


def _are_bytes(items: list[object]) -> bool:
    return {*map(type, items)} <= {bytes}


def _unpack(data: bytes) -> object:
    try:
        check_lengths(data)
        return unpackb(data)
    except ValueError:
        return None
