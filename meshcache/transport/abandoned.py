"""The writes of this process whose callers were cancelled or interrupted.

Such a write may still be executed, until its reply arrives or it expires. A later write
of the same key waits for that, because the two can take different ways to the owner.
"""

from __future__ import annotations

from _thread import RLock  # not patched by gevent
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, final

from meshcache.transport.streams import PeerRequest

HEAD_START: Final = 0.1
"""Seconds for a write that has waited to make the outbox's delete unnecessary."""


class AbandonedCall(NamedTuple):
    """The requests of a call that had no reply, and when its delete is due."""

    parts: Sequence[PeerRequest]
    until: float


@final
class AbandonedWrites:
    """The abandoned calls by key hash, each until it expires. Thread-safe."""

    __slots__ = ("_by_key", "_lock")

    def __init__(self) -> None:
        self._by_key: dict[int, list[AbandonedCall]] = {}
        self._lock = RLock()  # The garbage collector may close a call.

    def __bool__(self) -> bool:
        return bool(self._by_key)

    def add(
        self, hashes: Iterable[int], parts: Sequence[PeerRequest], now: float
    ) -> float:
        """Record the requests of a call; return when the outbox may delete its keys."""
        running = [part for part in parts if part.may_run(now)]
        if not running:
            return now
        call = AbandonedCall(
            running, max(part.expires for part in running) + HEAD_START
        )
        with self._lock:
            self._remove_expired(now)
            for hashed in hashes:
                earlier = self._by_key.pop(hashed, ())  # The newest keys come last.
                self._by_key[hashed] = [*(c for c in earlier if c.until > now), call]
        return call.until

    def find(self, hashes: Iterable[int] | None, now: float) -> list[AbandonedCall]:
        """Return the calls that have written one of these keys; None for any key."""
        with self._lock:
            self._remove_expired(now)
            keys = [*self._by_key] if hashes is None else hashes
            return [call for hashed in keys for call in self._by_key.get(hashed, ())]

    def _remove_expired(self, now: float) -> None:
        while self._by_key:
            oldest = next(iter(self._by_key))
            if any(call.until > now for call in self._by_key[oldest]):
                return
            del self._by_key[oldest]
