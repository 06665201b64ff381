"""Keep the log for a backup in memory while that host has not replied yet.

A ring can be overwritten within one slow round trip. The restart that follows is slower
still, so without this a busy host would lose one segment's log after another.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple, final

from meshcache.store.stream import StreamBatch
from meshcache.wire.replication import StreamCursor

MAX_CHUNKS: Final = 64
"""A chunk has up to two blocks, and a message has at most 512."""


class _Chunk(NamedTuple):
    """The changes between two positions."""

    start: StreamCursor
    end: StreamCursor
    batch: StreamBatch


@final
class ReadAhead:
    """Consecutive parts of each segment's log. Confined to the I/O thread."""

    def __init__(self) -> None:
        self._chunks: dict[int, deque[_Chunk]] = {}

    def has_room(self, max_bytes: int) -> bool:
        """Return whether another chunk may be added."""
        sizes = [c.batch.size for chunks in self._chunks.values() for c in chunks]
        return len(sizes) < MAX_CHUNKS and sum(sizes) < max_bytes

    def find_end(self, segment: int, cursor: StreamCursor) -> StreamCursor:
        """Return the position up to which the changes after *cursor* are here."""
        chunks = self._follow(segment, cursor)
        return chunks[-1].end if chunks else cursor

    def add(
        self, segment: int, start: StreamCursor, end: StreamCursor, batch: StreamBatch
    ) -> None:
        """Keep the changes between a result of `find_end` and *end*."""
        self._chunks.setdefault(segment, deque()).append(_Chunk(start, end, batch))

    def discard(self, segment: int) -> None:
        """Forget a segment's changes."""
        self._chunks.pop(segment, None)

    def take(
        self, batch: StreamBatch, segment: int, cursor: StreamCursor, oldest: float
    ) -> StreamCursor:
        """Move the changes after *cursor* to *batch*, and return the next cursor.

        Those that were read before the time *oldest* are not used, as their times to
        live are too long by now. If some do not fit, *batch* is full afterwards.
        """
        chunks = self._follow(segment, cursor)
        if chunks and chunks[0].batch.now < oldest:
            chunks.clear()
        while chunks and (not batch.size or chunks[0].batch.size <= batch.budget):
            _, end, part = chunks.popleft()
            batch.extend(part)
            cursor = cursor._replace(small=end.small, main=end.main)
        if chunks:
            batch.budget, batch.caught_up = 0, False
        return cursor

    def _follow(self, segment: int, cursor: StreamCursor) -> deque[_Chunk]:
        """Return the chunks that follow *cursor*, and drop any others."""
        chunks = self._chunks.get(segment, deque())
        if chunks and chunks[0].start[:3] != cursor[:3]:
            chunks.clear()
        return chunks
