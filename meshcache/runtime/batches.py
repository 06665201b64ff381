"""The tags that concurrent calls of one process invalidate together.

No lock is held, because a signal handler or the garbage collector may invalidate too.
Instead, a caller first adds itself to a batch, and then checks that it was in time.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.engine.ops import Done
from meshcache.results import Unreached
from meshcache.runtime.tickets import AsyncTicket, SyncTicket
from meshcache.store.store import TAG_BATCH
from meshcache.threads import is_patched

CALLS_PER_RECORD: Final = 4
"""While tags are being invalidated, a small filter keeps their loads from being stored.
With more calls in one record, it would also match unrelated loads."""


@final
class TagBatch:
    """One broadcast, which its first caller sends for all. Thread-safe.

    Attributes:
        started_at: when it was sent; until then, when its first caller came.
        missed: the hosts that it has not reached; None unless it has run to its end.
    """

    __slots__ = (
        "_calls",
        "_is_closed",
        "_tags",
        "_wakers",
        "has_ended",
        "missed",
        "started_at",
    )

    def __init__(self, tags: tuple[int, ...], now: float) -> None:
        self._tags, self._calls = [*tags], 1
        self._wakers: list[Callable[[], object]] = []
        self._is_closed = self.has_ended = False
        self.missed: list[Unreached] | None = None
        self.started_at = now

    def add(self, tags: tuple[int, ...]) -> bool:
        """Add *tags*; return whether they are sure to be sent."""
        if not self._has_room(len(tags)):
            return False
        self._tags.extend(tags)
        self._calls += 1
        return self._has_room(0)

    def _has_room(self, tags: int) -> bool:
        return not self._is_closed and len(self._tags) + tags <= TAG_BATCH

    def close(self, now: float) -> list[tuple[int, ...]]:
        """Return the tags of each record. No later call may rely on them."""
        self._is_closed, self.started_at = True, now
        tags = tuple(dict.fromkeys(self._tags[:TAG_BATCH]))
        records = -(-min(self._calls, len(tags)) // CALLS_PER_RECORD)
        return [tags[first::records] for first in range(records)]

    def end(self) -> None:
        """Wake the callers that wait."""
        self._is_closed = self.has_ended = True
        for wake in self._wakers:
            with suppress(RuntimeError):  # It is awake, or its event loop is closed.
                wake()

    def wait(self, until: float) -> None:
        """Block until the batch has ended, or until that time."""
        asyncio = sys.modules.get("asyncio")
        if asyncio is not None and asyncio._get_running_loop():  # noqa: SLF001
            return  # The sender may be a task that this call keeps from running.
        ticket = SyncTicket(green=is_patched("threading"))
        self._wakers.append(partial(ticket.resolve, Done()))
        if not self.has_ended:
            ticket.wait(max(until - monotonic(), 0.0))

    async def await_end(self, until: float) -> None:
        """Do `wait` in a task."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        ticket = AsyncTicket(asyncio.get_running_loop())
        self._wakers.append(partial(ticket.loop.call_soon_threadsafe, ticket.settle))
        if not self.has_ended:
            await asyncio.wait([ticket.future], timeout=until - monotonic())


@final
class TagBatches:
    """The newest batch for each set of options that calls have. Thread-safe."""

    def __init__(self) -> None:
        self._newest: Final[dict[Hashable, TagBatch]] = {}

    def get_newest(self, options: Hashable) -> TagBatch | None:
        """Return the batch to join, or else to wait for."""
        return self._newest.get(options)

    def begin(self, options: Hashable, tags: tuple[int, ...], now: float) -> TagBatch:
        """Return a new batch, which the caller must `end`."""
        self._newest[options] = batch = TagBatch(tags, now)
        return batch

    def end(self, options: Hashable, batch: TagBatch) -> None:
        """End a batch, whether it was sent or not."""
        if self._newest.get(options) is batch:
            self._newest.pop(options, None)
        batch.end()
