"""Decide which keys of other hosts are worth a copy.

A copy saves a request for each further read, and costs about one and a half when its
key is written. So each key has a score, which rises when this host reads a version
again, and falls when it finds a new one. The host asks for a copy while the score is in
its upper half. A key that it has not seen starts just inside that half, unless most
keys have been changing lately.

Near hits are not seen here, so a key that has changed goes into a near cache only when
its score is full again.

The processes of a host share the table without a lock. A lost update costs a request.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

SCORE_SLOTS: Final = 1 << 17
SCORES_BYTES: Final = 4 * (SCORE_SLOTS + 1)
"""A slot has 14 bits of the key's hash, 14 of its version, and the score. The last word
rises and falls for all keys together, in the opposite direction."""

_REREAD, _CHANGE = 2, 3
_FULL, _COPIED_FROM = 15, 8
_KEY_BITS, _VERSION_BITS = 0xFFFC_0000, 0x3FFF0
_MAX_CHURN, _HIGH_CHURN = 255, 64


@final
class CopyScores:
    """The scores of one host. Thread-safe.

    Args:
        allocate: returns the table, which is not needed before the first remote read.
    """

    __slots__ = ("_allocate", "_slots")

    def __init__(self, allocate: Callable[[], memoryview[int]]) -> None:
        self._allocate = allocate
        self._slots: memoryview[int] | None = None

    def _open(self) -> memoryview[int]:
        self._slots = slots = self._allocate()
        return slots

    def is_worth_copying(self, hashed: int) -> bool:
        """Return whether a request for this key should ask for a copy."""
        slots = self._slots or self._open()
        word = slots[hashed % SCORE_SLOTS]
        if (word ^ hashed) & _KEY_BITS or not word:
            return slots[SCORE_SLOTS] < _HIGH_CHURN
        return word & _FULL >= _COPIED_FROM

    def record_read(self, hashed: int, version: int) -> bool:
        """Score a read from the owner or a copy; return whether to cache it near."""
        slots, slot = self._slots or self._open(), hashed % SCORE_SLOTS
        word = slots[slot]
        seen = hashed & _KEY_BITS | version % 16381 << 4
        if word == seen | _FULL:
            return True
        score, churn = word & _FULL, slots[SCORE_SLOTS]
        if (word ^ hashed) & _KEY_BITS or not word:
            is_calm = churn < _HIGH_CHURN
            slots[slot] = seen | (
                _COPIED_FROM + 1 if is_calm else _COPIED_FROM - _REREAD
            )
            return is_calm
        if (word ^ seen) & _VERSION_BITS:
            score, churn = max(score - _CHANGE, 0), min(churn + _CHANGE, _MAX_CHURN)
        else:
            score, churn = min(score + _REREAD, _FULL), max(churn - _REREAD, 0)
        slots[slot], slots[SCORE_SLOTS] = seen | score, churn
        return score == _FULL
