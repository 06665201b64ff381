"""The leases that this host holds, one from each owner that it has read from.

A lease is a token, an end and a cursor: copies with that token are valid until the end,
because the owner's log has been applied up to the cursor. A new token ends all earlier
copies. Processes write leases without a lock. Each lease is true by itself, so the last
writer may win, and a mixture of two fails its checksums.
"""

from __future__ import annotations

from array import array
from typing import Final, NamedTuple, final

from xxhash import xxh3_64_intdigest

from meshcache.store.coherence.tables import ROW_WORDS, CoherenceTables, Row

_TOKEN, _UNTIL, _CHECK, _CURSOR_CHECK, _CURSOR_BYTES, _CURSOR = range(
    Row.LEASE, Row.LEASE + 6
)
_MAX_CURSOR_BYTES: Final = 8 * (ROW_WORDS - _CURSOR)

RENEW_AHEAD_SECONDS: Final = 0.2
"""The first read this close to a lease's end goes to the owner, while others still use
their copies. Otherwise all reads would go there from the end until the first reply.
Near entries end this much earlier, so that there is such a read."""


class CopyLease(NamedTuple):
    """A lease to be renewed. Its cursor is empty if there is none yet."""

    token: int
    cursor: bytes


@final
class CopyLeases:
    """This host's leases, by the owner's row. Thread-safe."""

    __slots__ = ("_rows",)

    def __init__(self, tables: CoherenceTables) -> None:
        self._rows = tables.rows

    def read_end(self, row: int, token: int) -> float:
        """Return the time until which copies with *token* are valid."""
        rows = self._rows
        until = rows[row + _UNTIL]
        return until / 1000 if rows[row + _CHECK] == token ^ until else 0.0

    def is_renewing(self, row: int) -> bool:
        """Return whether a request has been sent to renew the current lease."""
        return self._rows[row + Row.RENEWING] == self._rows[row + _UNTIL]

    def start_renewal(self, row: int) -> CopyLease:
        """Return the lease from an owner, even an ended one, for a request to renew."""
        rows = self._rows
        rows[row + Row.RENEWING] = rows[row + _UNTIL]
        token, size = rows[row + _TOKEN], rows[row + _CURSOR_BYTES]
        cursor = rows[row + _CURSOR : row + ROW_WORDS][: size // 8].tobytes()
        is_whole = rows[row + _CURSOR_CHECK] == xxh3_64_intdigest(cursor, token)
        return CopyLease(token, cursor if is_whole else b"")

    def write(self, row: int, lease: CopyLease, until: float) -> None:
        """Record a renewed lease, unless a later one has been recorded."""
        rows, (token, cursor), until_ms = self._rows, lease, max(int(until * 1000), 0)
        is_valid = len(cursor) <= _MAX_CURSOR_BYTES and not len(cursor) % 8
        if is_valid and until_ms >= rows[row + _UNTIL]:
            check = xxh3_64_intdigest(cursor, token)
            words = array("Q", (token, until_ms, token ^ until_ms, check, len(cursor)))
            words.frombytes(cursor)
            rows[row + _TOKEN : row + _TOKEN + len(words)] = words
