"""One cache, addressed by the byte-string keys of gateway clients.

A key that is valid UTF-8 is a `str` to Python code, and any other key is `bytes`.
Operations are step generators (`operations.steps`), which normally finish without
yielding if this host owns the key.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Final, final

from meshcache.atomic.program import Program, Result
from meshcache.atomic.record import (
    ProgramContext,
    Record,
    decode_value,
    describe_reply_limit,
    encode_value,
)
from meshcache.cache import Cache
from meshcache.clock import NEVER, ChosenDelay, monotonic, time_ns
from meshcache.codec.envelope import MARK, Envelope
from meshcache.errors import (
    MeshCacheError,
    NodeClosed,
    PeerTimeout,
    PeerUnavailable,
    ValueTooLarge,
)
from meshcache.gateways.parsing import Request
from meshcache.hashing import key_hash
from meshcache.nodes import Node
from meshcache.operations import invalidations, writes
from meshcache.operations.listing import scan_keys
from meshcache.operations.outages import wait_until_caught_up
from meshcache.operations.remote.reads import read_remote
from meshcache.operations.remote.retry import SLICE_KEYS
from meshcache.operations.remote.writes import write_locally
from meshcache.operations.shielding import shield
from meshcache.operations.steps import Steps
from meshcache.operations.timing import Subject
from meshcache.patterns import escape_literal
from meshcache.redaction import redact_key
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import NOT_OURS, WriteResult
from meshcache.store.programs import run_program
from meshcache.store.store import Store, StoreSteps
from meshcache.wire.messages import Change, Status, Verb, When

NEEDS_READ: Final[Any] = object()
"""Returned by `Keyspace.peek` when only `Keyspace.read` can give the answer."""


class ReplyTooLarge(MeshCacheError):
    """The values that one command reads would take too much memory."""


@final
class ReplyBudget:
    """The bytes that one reply may still take."""

    def __init__(self, limit: int) -> None:
        self._limit = self._left = limit

    def spend(self, size: int) -> None:
        """Count *size* bytes; raise `ReplyTooLarge` if the limit is passed."""
        self._left -= size
        if self._left < 0:
            raise ReplyTooLarge(describe_reply_limit(self._limit))


def wall_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time_ns() // 1_000_000


@final
class Keyspace:
    """The operations of a gateway on one cache. Confined to the gateway's loop.

    Attributes:
        max_argument_bytes: the limit for one argument, such as a published message.
        max_message_bytes: the limit for a request, a transaction or a reply.
    """

    def __init__(self, name: str, node: Node) -> None:
        # Clients choose their own TTLs and keep their own near caches.
        self._cache: Final = Cache(name, node=node, ttl=None, near_ttl=0)
        self._region: Final = self._cache.region
        self._str_prefix: Final = self._region.prefix + b"s"
        self._bytes_prefix: Final = self._region.prefix + b"b"
        self._max_key_bytes: Final = node.config.max_key_bytes - len(self._str_prefix)
        self._max_value_bytes: Final = node.config.max_value_bytes or 0
        self.max_argument_bytes: Final = max(2**20, 2 * self._max_value_bytes)
        self.max_message_bytes: Final = ProgramContext(
            0, 0, self._max_value_bytes
        ).max_reply_bytes

    @property
    def runtime(self) -> Runtime:
        """The node's runtime. Raises `NodeClosed` if the node is stopped."""
        runtime = self._region.runtime or self._region.attached()
        if runtime is None:
            raise NodeClosed("this node has stopped; reconnect to reach another one")
        return runtime

    def locate(self, key: bytes) -> tuple[bytes, int]:
        """Return the store's key for a client's key, and its hash."""
        full_key = self._encode_key(key)
        return full_key, key_hash(full_key)

    def _encode_key(self, key: bytes) -> bytes:
        """Return the store's key for a client's key.

        The end of a key over `max_key_bytes` is replaced by a digest. SCAN returns that
        shortened key, which refers to the same entry.
        """
        if len(key) > self._max_key_bytes:
            digest = blake2b(key, digest_size=20).hexdigest().encode()
            key = key[: self._max_key_bytes - len(digest)] + digest
        is_text = key.isascii() or _is_utf8(key)
        return (self._str_prefix if is_text else self._bytes_prefix) + key

    # --- reads: a key whose owner is unreachable is a miss -----------------------

    def peek(self, key: bytes, budget: ReplyBudget | None = None) -> Any:
        """Return a local value that has no metadata, None, or else `NEEDS_READ`."""
        runtime = self._region.runtime or self.runtime
        hashed = key_hash(full_key := self._encode_key(key))
        store, now = runtime.store, monotonic()
        if now >= store.shared.trusted_until:
            return NEEDS_READ
        entry = runtime.gets[hashed >> store.shift](full_key, hashed, now)
        if entry is None and store.holds(hashed) and store.lacks(full_key, hashed, now):
            self._region.counters.miss()
            return None
        if entry is None or entry.value[:1] == MARK:
            return NEEDS_READ
        if budget is not None:
            budget.spend(len(entry.value))
        self._region.counters.host()
        return decode_value(entry.value)

    def read(self, keys: Sequence[bytes], protocol: int) -> Steps[list[Record]]:
        """Return the record of each key, with one request to each other owner.

        Raises:
            ReplyTooLarge: their values exceed `max_message_bytes`.
        """
        budget = ReplyBudget(self.max_message_bytes)
        runtime, counters, now = self.runtime, self._region.counters, monotonic()
        is_trusted = now < runtime.store.shared.trusted_until
        if not is_trusted:
            subject = Subject("read", self._region.name)
            is_trusted = yield from wait_until_caught_up(runtime, subject, None)
            now = monotonic()
        entries: list[tuple[bytes, int, float] | None] = []
        remote: dict[int, tuple[bytes, int]] = {}
        for full_key, hashed in map(self.locate, keys):
            entry = runtime.gets[hashed >> runtime.store.shift](full_key, hashed, now)
            entry = entry if is_trusted else None
            if entry is not None:
                counters.host()
                budget.spend(len(entry.value))
            elif is_trusted and runtime.store.lacks(full_key, hashed, now):
                counters.miss()
            else:
                remote[len(entries)] = full_key, hashed
            entries.append(entry)
        if remote:
            located = list(remote.values())
            yield Subject("read", self._region.name, [hashed for _, hashed in located])
            results = []
            for at in range(0, len(located), SLICE_KEYS):
                results += yield from read_remote(
                    runtime,
                    located[at : at + SLICE_KEYS],
                    count_bytes=budget.spend,
                    ask_owner=True,
                )
            for index, got in zip(remote, results, strict=True):
                if not got:
                    counters.count("miss" if got is None else "unanswered")
                else:
                    counters.peer()
                    entries[index] = got.value, got.version, got.expires
            now = monotonic()
        context = ProgramContext(protocol, wall_ms(), self._max_value_bytes)
        records, budget = [], ReplyBudget(self.max_message_bytes)
        for each in entries:  # A compressed value takes more than it did so far.
            records.append(Record(each, now, context))
            budget.spend(records[-1].size)
        return records

    def scan(self, cursor: int, pattern: bytes) -> Steps[tuple[int, list[bytes]]]:
        """Return the next cursor and a page of matching keys; see `scan_keys`."""
        prefix, globs = self._region.prefix, self._make_globs(pattern)
        cursor, keys = yield from scan_keys(self.runtime, prefix, cursor, globs=globs)
        return cursor, [key[len(self._str_prefix) :] for key in keys]

    def _make_globs(self, pattern: bytes) -> list[bytes]:
        """Return the globs for full keys, of both `str` and `bytes`."""
        return [escape_literal(self._region.prefix) + b"[sb]" + pattern]

    def list_keys(self, pattern: bytes) -> Steps[list[bytes]]:
        """Return all keys that match. Other clients are served between pages."""
        cursor, keys = yield from self.scan(0, pattern)
        while cursor:
            yield ChosenDelay(0.0)
            cursor, page = yield from self.scan(cursor, pattern)
            keys += page
        return list(dict.fromkeys(keys))

    # --- unconditional writes ----------------------------------------------------

    def set(
        self, key: bytes, value: bytes, ttl_ms: int, reply: bytes, flags: int = 0
    ) -> bytes | Steps[bytes]:
        """Store a value. Return *reply* if that is done, or else steps that do."""
        hashed = key_hash(full_key := self._encode_key(key))
        body = self._encode(full_key, value, flags)
        done = self.runtime.set_now(full_key, hashed, body, ttl_ms, True)
        if done is False:
            return self._set_at_owner(Change(full_key, body, ttl_ms), reply)
        self._region.counters.writes()
        if done is True:
            return reply
        return writes.drop_own_copies(self._region, self.runtime, hashed, done, reply)

    def _set_at_owner(self, item: Change, reply: bytes) -> Steps[bytes]:
        yield from writes.write_one(self._region, self.runtime, Verb.SET, item)
        return reply

    def set_many(self, items: dict[bytes, bytes]) -> Steps[None]:
        """Store values without a TTL."""
        keys = list(map(self._encode_key, items))
        bodies = list(map(self._encode, keys, items.values()))
        _, results = yield from writes.write_many(
            self._region, self.runtime, Verb.SET, keys, bodies, [NEVER] * len(keys)
        )
        for _, item, result in results:
            writes.check_result(self._region, item, result)

    def delete(self, keys: list[bytes]) -> Steps[int]:
        """Delete keys, and return how many existed."""
        full_keys = list(map(self._encode_key, dict.fromkeys(keys)))
        return writes.delete_many(self._region, self.runtime, full_keys)

    def delete_matching(self, pattern: bytes) -> Steps[int]:
        """Delete the keys that match a glob pattern, and return how many existed."""
        region, globs = self._region, self._make_globs(pattern)
        return invalidations.delete_matching(region, self.runtime, region.prefix, globs)

    def clear(self) -> Steps[None]:
        """Delete all keys on all hosts."""
        return invalidations.clear(self._region, self.runtime)

    def _encode(self, full_key: bytes, value: bytes, flags: int = 0) -> bytes:
        body = encode_value(value)
        if flags:
            body = Envelope(body, flags=flags).wrap()
        if len(body) > self._max_value_bytes:
            raise self._size_error(full_key)
        return body

    def _size_error(self, full_key: bytes) -> ValueTooLarge:
        advice = writes.advise_more_room(self._region.runtime)
        return ValueTooLarge(
            f"key {redact_key(full_key)} was not written: the value or transaction "
            f"exceeds max_value_bytes={self._max_value_bytes} or the room in the "
            f"store; store less under one key, or {advice}"
        )

    # --- atomic commands ---------------------------------------------------------

    def execute(
        self,
        key: bytes,
        commands: Sequence[Request],
        protocol: int,
        expected: int | None = None,
    ) -> Steps[Result]:
        """Run commands atomically at the key's owner; see `Program`.

        Raises:
            PeerTimeout: the commands may or may not have run.
            PeerUnavailable, ValueTooLarge: they did not run.
        """
        runtime = self._region.runtime or self.runtime
        store, wall_ns = runtime.store, time_ns()
        hashed = key_hash(full_key := self._encode_key(key))
        context = ProgramContext(protocol, wall_ns // 1_000_000, self._max_value_bytes)
        program = Program(context, commands, expected)
        pending = runtime.recovery.pending
        if pending and [*pending.find_key(full_key)]:
            # Deliver a queued delete first, or the commands would see the stale value.
            item = Change(full_key, b"", 0)
            yield from writes.write_one(self._region, runtime, Verb.DELETE, item)
        if store.coherence.is_active:
            subject = Subject("write", self._region.name, (hashed,))
            yield from wait_until_caught_up(runtime, subject, None)
        is_in_turn = hashed not in runtime.detached.by_key or program.is_readonly
        if (
            store.holds(hashed)
            and is_in_turn
            and (
                result := (
                    yield from self._run_here(runtime, full_key, hashed, program)
                )
            )
        ):
            return result
        return (yield from self._send_program(full_key, program))

    def _run_here(
        self, runtime: Runtime, key: bytes, hashed: int, program: Program
    ) -> Steps[Result | None]:
        """Run a program without encoding it; None leaves it to the retry loop."""
        region, item = self._region, Change(key, b"", 0, when=When.PROGRAM)
        found: Result | None = None

        def apply(store: Store, *rest: Any) -> StoreSteps[WriteResult]:
            nonlocal found
            result = yield from run_program(store, key, hashed, program, rest[-1])
            if result is Status.TOO_LARGE:
                raise self._size_error(key)
            if not isinstance(result, Result):
                return NOT_OURS
            found = result
            return WriteResult(Status.HIT, b"", result.version, result.stored)

        write = writes.WritePipeline(region, runtime, Verb.SET, [item])
        began = monotonic()
        attempt = region, runtime, Verb.SET, item, hashed
        written = yield from write_locally(
            *attempt, log=write.log, apply=apply, only_reads=program.is_readonly
        )
        if found is None:
            return None
        region.counters.add("writes", bool(program.commands))
        if write.log.outdated or (found.version and write.log.executed):
            yield Subject("write", region.name, (hashed,))
            results = [written]
            yield from shield(region, runtime, write.confirm(results, began))
            writes.check_result(region, item, results[0])
        return found

    def _send_program(self, key: bytes, program: Program) -> Steps[Result]:
        item = Change(key, program.encode(), 0, when=When.PROGRAM)
        if len(item.value) > self._max_value_bytes:
            raise self._size_error(key)
        try:
            written = yield from writes.write_one(
                self._region, self.runtime, Verb.SET, item
            )
        except ValueTooLarge:
            raise self._size_error(key) from None
        if written.status is not Status.HIT:
            raise PeerUnavailable(
                f"key {redact_key(key)} was not written: its owner runs a release that "
                "lacks this command; finish the upgrade"
            )
        result = Result.decode(written.number)
        if result is None:
            raise PeerTimeout(
                f"the owner of key {redact_key(key)} sent a malformed reply; read the "
                "key to see whether the command ran"
            )
        return result._replace(version=written.version)


def _is_utf8(key: bytes) -> bool:
    try:
        key.decode()
    except UnicodeDecodeError:
        return False
    return True
