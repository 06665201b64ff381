"""Extra time for async loads that were cancelled for being slow.

With a fixed limit, a loader that always needs longer would never be stored, and every
call would fail. So each cancellation doubles the limit for that key in this process.
"""

from __future__ import annotations

from typing import Final, final

MAX_FACTOR: Final = 8
MAX_KEYS: Final = 1024


@final
class Overruns:
    """Multiples of `load_timeout`, by key hash. Racing threads may lose a doubling."""

    __slots__ = ("_factors",)

    def __init__(self) -> None:
        self._factors: dict[int, int] = {}

    def get_factor(self, hashed: int) -> int:
        """Return how many timeouts the next load of a key may take."""
        return self._factors.get(hashed, 1)

    def record_cancellation(self, hashed: int, factor: int) -> None:
        """Double the time limit of a key whose load took over *factor* timeouts."""
        if len(self._factors) >= MAX_KEYS:
            self._factors.clear()
        self._factors[hashed] = min(2 * factor, MAX_FACTOR)

    def reset(self, hashed: int) -> None:
        """Note that a load finished within one timeout."""
        self._factors.pop(hashed, None)
