"""The time that a suspect has to refute a suspicion (Lifeguard section IV.B).

It starts long, because one accuser may be wrong, and shrinks as others confirm:

    timeout = longest - (longest - shortest) * ln(C + 1) / ln(K + 1)

C is the number of confirmations, and K of them give the shortest timeout. Only the
first K + 1 accusations are gossiped.

The shortest timeout grows with the logarithm of the cluster size, as in memberlist. A
lower one applies if this node has also lost its connection to the suspect, since a busy
or paused process keeps its connections. That requires K > 0 confirmations and a local
health score of 0.
"""

from __future__ import annotations

from math import inf, log
from typing import final

from meshcache.model import NodeId


@final
class Suspicion:
    """One member under suspicion. Confined to the I/O thread."""

    __slots__ = (
        "_longest",
        "_not_before",
        "_shortest",
        "_shortest_unlinked",
        "accusers",
        "began",
        "grace",
        "latest",
        "needed",
        "unlinked",
    )

    def __init__(
        self,
        now: float,
        shortest: float,
        longest: float,
        needed: int,
        shortest_unlinked: float = inf,
    ) -> None:
        self.began = now
        self._shortest = shortest
        self._longest = longest
        self._shortest_unlinked = min(shortest, shortest_unlinked)
        self._not_before = now
        self.latest = inf
        self.grace = 0.0
        self.needed = needed
        self.accusers: list[NodeId] = []
        self.unlinked = False

    def confirm(self, accuser: NodeId) -> bool:
        """Record an accuser; return whether the accusation should be gossiped.

        The first accuser is assumed to have raised the suspicion, which can arrive
        before its accusation, and does not count as a confirmation.
        """
        if accuser in self.accusers or len(self.accusers) > self.needed:
            return False
        self.accusers.append(accuser)
        return True

    def postpone(self, until: float) -> None:
        """Set the earliest time at which the suspicion can expire."""
        self._not_before = max(self._not_before, until)

    def deadline(self, *, well: bool = False) -> float:
        """Return when the suspicion expires; *well* means a healthy local node."""
        end = min(self.latest, self.began + max(self._timeout(well=well), self.grace))
        return max(self._not_before, end)

    def _timeout(self, *, well: bool) -> float:
        confirmed = max(0, len(self.accusers) - 1)
        if confirmed >= self.needed:
            hasten = self.unlinked and well and self.needed > 0
            return self._shortest_unlinked if hasten else self._shortest
        span = self._longest - self._shortest
        return self._longest - span * log(confirmed + 1) / log(self.needed + 1)


@final
class Suspicions:
    """All members under suspicion, and the nearest deadline among them.

    Confined to the I/O thread.
    """

    __slots__ = ("_by_id", "_deadline", "_fresh", "_well")

    def __init__(self) -> None:
        self._by_id: dict[NodeId, Suspicion] = {}
        self._deadline: float | None = None
        self._fresh = True
        self._well = False

    def __len__(self) -> int:
        return len(self._by_id)

    def get(self, node_id: NodeId) -> Suspicion | None:
        """Return the suspicion of a member, if any."""
        return self._by_id.get(node_id)

    def unconfirmed(self, accuser: NodeId) -> list[NodeId]:
        """Return the suspects of *accuser* that still need confirmations."""
        return [
            node_id
            for node_id, one in self._by_id.items()
            if accuser in one.accusers and len(one.accusers) <= one.needed
        ]

    def start(self, node_id: NodeId, suspicion: Suspicion) -> None:
        """Start a suspicion of a member that has none."""
        assert node_id not in self._by_id
        self._by_id[node_id] = suspicion
        self._fresh = False

    def end(self, node_id: NodeId) -> Suspicion | None:
        """Drop the suspicion of a member and return it, if there is one."""
        suspicion = self._by_id.pop(node_id, None)
        if suspicion is not None:
            self._fresh = False
        return suspicion

    def confirm(self, node_id: NodeId, accuser: NodeId) -> bool:
        """Record an accuser; return whether the accusation should be gossiped."""
        suspicion = self._by_id.get(node_id)
        if suspicion is None:
            return False
        self._fresh = False
        return suspicion.confirm(accuser)

    def unlink(self, node_id: NodeId, *, lost: bool) -> None:
        """Record that the connection to a member was lost or restored."""
        suspicion = self._by_id.get(node_id)
        if suspicion is not None:
            suspicion.unlinked = lost
            self._fresh = False

    def limit_deadline(self, node_id: NodeId, until: float) -> None:
        """Set the latest time at which a suspicion expires."""
        suspicion = self._by_id[node_id]
        suspicion.latest = min(suspicion.latest, until)
        self._fresh = False

    def set_grace(self, node_id: NodeId, seconds: float) -> None:
        """Set the least timeout of a member's suspicion, if it has one."""
        if (suspicion := self._by_id.get(node_id)) is not None:
            suspicion.grace = seconds
            self._fresh = False

    def require(self, needed: int) -> None:
        """Change the number of confirmations needed, as the cluster size changes."""
        for suspicion in self._by_id.values():
            suspicion.needed = needed
        self._fresh = False

    def postpone(self, until: float) -> None:
        """Set the earliest time at which any suspicion can expire."""
        for suspicion in self._by_id.values():
            suspicion.postpone(until)
        self._fresh = False

    def due(self, now: float, *, well: bool = False) -> list[NodeId]:
        """Return the members whose suspicions have expired."""
        deadline = self.deadline(well=well)
        if deadline is None or now < deadline:
            return []
        ends = {key: one.deadline(well=well) for key, one in self._by_id.items()}
        return [key for key, end in ends.items() if end <= now]

    def deadline(self, *, well: bool = False) -> float | None:
        """Return when the first suspicion expires; None if there is none."""
        if not self._fresh or well is not self._well:
            times = [one.deadline(well=well) for one in self._by_id.values()]
            self._deadline = min(times, default=None)
            self._fresh, self._well = True, well
        return self._deadline
