"""Create the compiled client, which makes the first attempt of an ordinary remote call.

It routes the keys, builds the requests, and takes the replies: see native/calls.h. It
neither waits nor retries, and declines a call that needs more than that. The Python
code in `operations/remote/` is the reference, and does the rest.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import fields
from typing import Any, Literal, Protocol

from meshcache import clock, native
from meshcache.config import Config
from meshcache.engine.cluster.clocks import MIN_CLOCK_RATE
from meshcache.engine.engine import Engine
from meshcache.results import ExecutedWrite, ReadResult, Tier
from meshcache.runtime.detached import DetachedWrites
from meshcache.store.changes import WriteResult
from meshcache.store.coherence.readers import Holders, StaleCopies
from meshcache.store.coherence.tables import draw_number
from meshcache.store.store import Store
from meshcache.transport.streams import PeerRequest
from meshcache.wire.messages import Change, Status
from meshcache.wire.requests import MAX_STRINGS, ReplyItem


class Call(Protocol):
    """The first attempt of one operation. Confined to its caller.

    Attributes:
        parts: the requests, one for each host; none if nothing has to be sent.
        results: for each key a `WriteResult`, or a `ReadResult` or None. Before `take`
            it has only the values of this host's copies.
        outdated: the copies that the writes have outdated.
        executed: the writes that backups must get, if the verb has `BACKED_UP`.
        started: the time at which it was built.
        seconds: for a drop, when the last holder's lease ends.
    """

    parts: list[PeerRequest]
    results: list[Any]
    outdated: list[StaleCopies]
    executed: list[ExecutedWrite]
    started: float
    seconds: float

    def take(self, replies: Iterable[Sequence[ReplyItem] | None], /) -> bool:
        """Use the replies, once; return whether every key has its result."""

    def list_hashes(self) -> list[int]:
        """Return the hash of each key."""

    def list_positions(self) -> list[list[int]]:
        """Return the positions of each request's keys."""


class Client(Protocol):
    """Builds calls, or returns None to leave one to Python. Thread-safe."""

    def read_copy(
        self, key: bytes, hashed: int, /
    ) -> ReadResult | Literal[False] | None:
        """Do `operations.remote.copies.read_copy`, or return False to leave it."""

    def read(
        self,
        keys: Sequence[tuple[bytes, int]],
        uses_copies: bool,  # noqa: FBT001
        /,
    ) -> Call | None:
        """Read this host's copies, and ask for the other keys."""

    def acquire(
        self,
        key: tuple[tuple[bytes, int]],
        uses_copies: bool,  # noqa: FBT001
        terms: bytes,
        want: bytes,
        /,
    ) -> Call | None:
        """Ask for a key's value or its lease. The result of a lease is None."""

    def write(
        self, verb: int, items: Sequence[Change], lifetime: float, rate: float, /
    ) -> Call | None:
        """Ask for writes that expire *lifetime* after their transfer at this *rate*."""

    def write_here(self, verb: int, items: Sequence[Change], /) -> Call | None:
        """Execute this host's items at once, as its server does for other hosts.

        The result is None for a key of another host, and False if Python must do it.
        """

    def back_up_here(self, frame: bytes, /) -> bool:
        """Apply a `REPLICATE` to this host's store; False if Python must do that."""

    def drop(self, outdated: Sequence[StaleCopies], /) -> Call | None:
        """Drop this host's copies, and ask the other holders to."""


def create_client(
    config: Config, engine: Engine, store: Store, detached: DetachedWrites
) -> Client | None:
    """Return the client for a member of a cluster; None if it is not compiled."""
    if (create := native.client()) is None:
        return None
    upstreams = engine.upstreams
    client: Client = create(
        **store.copies.share(),
        shared=store.shared.words,
        floors=store.shared.floors,
        tag_slots=store.shared.tags.slots,
        is_closed=store.shared.closures.covers,
        tables=store.coherence.memory,
        outbox=engine.recovery.outbox.words,  # The first says if a record is pending.
        router=engine.router,
        upstreams=upstreams.by_host,
        dropped=upstreams.dropped,
        counters=upstreams.counters,
        abandoned=detached.by_key,
        note_read=engine.uses.noted.append,
        draw_number=draw_number,
        namespace=vars(clock),  # Tests replace the clocks in it.
        system_clock=clock.SYSTEM_CLOCK[0],
        clock_rate=MIN_CLOCK_RATE,
        store=store,
        notify_watchers=store.notify_watchers,
        max_key_bytes=config.max_key_bytes,
        max_value_bytes=config.max_value_bytes,
        max_batch_bytes=config.max_batch_bytes,
        max_batch_keys=min(config.max_batch_keys, MAX_STRINGS - 2),
        host_tier=Tier.HOST,
        peer_tier=Tier.PEER,
        statuses=(Status.MISS, Status.HIT, Status.TOO_LARGE, Status.NOT_A_NUMBER),
        peer_request=_describe(PeerRequest),
        read_result=_describe(ReadResult),
        write_result=_describe(WriteResult),
        executed_write=_describe(ExecutedWrite),
        holders=Holders,
        stale_copies=StaleCopies,
    )
    return client


def _describe(record: type) -> tuple[tuple[object, object], ...]:
    """Return the slot and the default of each field, from which C makes instances."""
    return tuple((vars(record)[each.name], each.default) for each in fields(record))
