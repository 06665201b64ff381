"""The local health score (Lifeguard section IV.A).

A node that misses acks may itself be slow. Each sign of that raises the score, each
successful probe lowers it, and all of the node's timeouts scale with it.
"""

from __future__ import annotations

from typing import final


@final
class Awareness:
    """A score from 0 (healthy) to *limit*. Confined to the I/O thread."""

    __slots__ = ("_limit", "score")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.score = 0

    @property
    def is_healthy(self) -> bool:
        """Whether this node shows no sign of being slow: its score is 0."""
        return self.score == 0

    def lower_score(self, by: int = 1) -> None:
        """Lower the score by *by*."""
        self.score = max(0, self.score - by)

    def raise_score(self, by: int = 1) -> None:
        """Raise the score by *by*."""
        self.score = min(self._limit, self.score + by)

    def scale_timeout(self, seconds: float) -> float:
        """Return a timeout of *seconds*, scaled by the score."""
        return seconds * (self.score + 1)
