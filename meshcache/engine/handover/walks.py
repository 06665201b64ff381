"""Having the entries of partitions come from another host, part by part."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, final

from meshcache.codec.messages import Carried, WalkPartitions
from meshcache.engine.core import Core
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.requests.calls import Answer, Calls, Loss
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import pack
from meshcache.store.store import Pauses

__all__ = ["AGAIN", "Walk", "Walks"]

AGAIN: Final = 0.05
"""Seconds before a host is asked again that did not answer, or could not."""

PART_BYTES: Final = 16_000
"""Bytes of entries that are asked for at once. They are stored in one go, while this
node does nothing else."""

BYTES_PER_SECOND: Final = 8_000_000
"""How fast entries are fetched from each host."""

GENTLE_PART_BYTES: Final = 8_000
GENTLE_BYTES_PER_SECOND: Final = 1_300_000
"""The same where nobody waits for the entries. Readers of either host notice little."""

TRIES: Final = 3
"""Times that a host is asked for a part, before what it has is given up."""


@final
@dataclass(slots=True, eq=False)
class Walk:
    """Goes through what a host has of some partitions.

    It does so *gently* if there is time. `begun` counts how often it began: again from
    the start when more is to come. `accepts` filters by key, value and version.
    """

    home: bytes
    ended: Callable[[bool], None]
    gently: bool = False
    bits: bytes = b""
    cursor: int = 0
    begun: int = 0
    failed: int = 0
    accepts: Callable[[bytes, bytes, int], bool] | None = None

    @property
    def pace(self) -> tuple[int, int]:
        """Bytes to ask for at once, and in a second."""
        if self.gently:
            return GENTLE_PART_BYTES, GENTLE_BYTES_PER_SECOND
        return PART_BYTES, BYTES_PER_SECOND

    def begin(self, partitions: Iterable[int]) -> None:
        """Go through these from the start."""
        self.bits, self.cursor = pack(partitions), 0
        self.begun += 1


@final
class Walks:
    """Has entries come. Confined to the driver thread."""

    __slots__ = ("_calls", "_core")

    def __init__(self, core: Core, calls: Calls) -> None:
        self._core = core
        self._calls = calls

    @property
    def charged(self) -> bool:
        """Whether this node is to go on: another one may have taken its place."""
        return not self._core.leaving and self._core.is_charged(Part.MOVER)

    def peer_of(self, home: bytes, but: Peer | None = None) -> Peer | None:
        """Return a node of a host: one that answers, if there is any."""
        peers = [peer for peer in self._core.peers.of(home) if peer is not but]
        return next((p for p in peers if p.usable), peers[0] if peers else None)

    def go_on(self, walk: Walk) -> None:
        """Ask for the next part, and the next. At the end say whether all has come."""
        core, peer = self._core, self.peer_of(walk.home)
        if peer is None or walk.failed >= TRIES or not self.charged:
            walk.ended(False)
            return
        epoch, begun = peer.member.epoch, walk.begun
        bits, cursor = walk.bits, walk.cursor
        most, rate = walk.pace

        def answered(answer: Answer) -> None:
            if not isinstance(answer, Carried):
                lost(Loss.GONE)
                return
            walk.failed = 0
            size = sum(len(e.key) + len(e.value) for e in answer.entries)
            core.run(
                self.store(walk, answer), lambda _none: stored(answer, size), retry
            )

        def stored(answer: Carried, size: int) -> None:
            if walk.begun == begun:  # Else more is to come, and it begins again.
                walk.cursor = answer.cursor
                if not answer.cursor:
                    walk.ended(True)
                    return
            when = core.now + size / rate
            core.timers.at(when, lambda _now: self.go_on(walk))

        def retry() -> None:
            core.timers.at(core.now + AGAIN, lambda _now: self.go_on(walk))

        def lost(_why: Loss) -> None:
            walk.failed += 1
            retry()

        started = self._calls.start(
            peer,
            lambda rid: WalkPartitions(rid, epoch, bits, cursor, most),
            core.now + core.config.request_timeout,
            answered,
            lost,
            avoided_too=True,
        )
        if started is None:
            lost(Loss.AVOIDED)

    def store(self, walk: Walk, part: Carried) -> Pauses[None]:
        """Store what has come, as far as nothing newer is here.

        A process that stood still may have it from before another one began again.
        """
        core, words = self._core, self._core.store.shared.words
        mover = words[Part.MOVER] if self.charged else 0
        for key, value, ttl_ms, version in part.entries:
            if not mover or words[Part.MOVER] != mover:
                return
            if walk.accepts is not None and not walk.accepts(key, value, version):
                continue
            carried = key, value, version, core.expires(ttl_ms)
            yield from core.store.merge(carried, core.now, core.wall_ns)
            core.counters.entries_arrived += 1
