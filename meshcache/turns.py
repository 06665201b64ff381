"""Let a node that calls many others call only a few of them at a time.

After a change, every host has something to ask of every other. If all ask at once, the
calls and their handshakes queue until they time out. With *turns*, an answer lets the
next call begin, so the cluster works only as fast as it can.

A peer that does not answer keeps its turn for about twice as long as the others have
lately needed. A silent peer therefore costs little, and a slow cluster is not rushed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Final, Generic, NamedTuple, TypeVar, final

from meshcache.clock import NEVER

MIN_TURN_SECONDS: Final = 0.05
FIRST_TURN_SECONDS: Final = 0.25
MAX_TURN_SECONDS: Final = 0.5

Key = TypeVar("Key", bound=Hashable)


class _Place(NamedTuple):
    """A peer's place in the queue, and the calls that wait for its turn."""

    due: float
    rank: int
    calls: list[Callable[[], object]]


@final
class Turns(Generic[Key]):
    """The peers that wait for one of *limit* turns. Confined to the I/O thread."""

    __slots__ = ("_begun_at", "_seconds", "_waiting", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._waiting: dict[Key, _Place] = {}
        self._begun_at: dict[Key, float] = {}
        self._seconds = FIRST_TURN_SECONDS

    def __contains__(self, peer: Key) -> bool:
        return peer in self._waiting

    def add(self, peer: Key, rank: int, call: Callable[[], object], due: float) -> None:
        """Make *call* in the peer's next turn, or at once if it has yet to answer.

        That turn does not begin before *due*. *rank* orders the peers that are due
        together. It must differ between nodes, or all would call the same peer first.
        """
        if peer in self._begun_at:
            call()
        else:
            self._waiting.setdefault(peer, _Place(due, rank, [])).calls.append(call)
            self.hasten(peer, due)

    def hasten(self, peer: Key, due: float) -> None:
        """Make a waiting peer due sooner."""
        if (place := self._waiting.get(peer)) is not None and due < place.due:
            self._waiting[peer] = place._replace(due=due)

    def end(self, peer: Key, now: float) -> None:
        """End the turn of a peer that has answered."""
        if (begun_at := self._begun_at.pop(peer, None)) is not None:
            seconds = max(2 * (now - begun_at), self._seconds / 2, MIN_TURN_SECONDS)
            self._seconds = min(seconds, MAX_TURN_SECONDS)

    def release(self, peer: Key) -> None:
        """End the turn of a peer that has not answered."""
        self._begun_at.pop(peer, None)

    def cancel(self, peer: Key) -> None:
        """Forget a peer from which no answer is expected, and its waiting calls."""
        self.release(peer)
        self._waiting.pop(peer, None)

    def deadline(self) -> float:
        """Return when the next turn can begin, which may be in the past."""
        if not self._waiting:
            return NEVER
        times = sorted(self._begun_at.values(), reverse=True)
        free_at = [at + self._seconds for at in times[self.limit - 1 : self.limit]]
        return max([min(place.due for place in self._waiting.values()), *free_at])

    def advance(self, now: float) -> None:
        """Begin the turns that are due."""
        while self.deadline() <= now:
            peer = min(self._waiting, key=lambda each: self._waiting[each][:2])
            self._begun_at[peer] = now
            for call in self._waiting.pop(peer).calls:
                call()
