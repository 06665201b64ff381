"""Single-flight: the table that lets only one caller load a missing key.

A *load* is one call of the application's function, and a *lease* is the right to make
it for all callers. The store is divided into *segments*, each with its own lock and its
own table of leases in shared memory.

The first caller that misses a key takes its lease, a row of this table (`layout.Row`).
The row has a *token*, a number that tells this lease from the next one in the same row,
and the version that the value will get (`BORN`). Later callers wait for that row:
threads sleep on the token, and an event loop registers a port at which to wake it.

A key's hash selects a *set* of `LEASE_WAYS` rows, and the key can use any of them. To
make the search quick, each row has a *fingerprint*: a byte of the hash, or 0 if free.

A write or a delete *detaches* the key from the row. The load may have read older data,
so its result is not stored and no new waiter joins, but earlier waiters still receive
it. The next caller also detaches a load whose tag or cache was invalidated, if that has
waiters; `outcomes` says which of them get its result. A lease ends when its token is
cleared, when it times out, or when its holder dies.
"""

from __future__ import annotations

from collections.abc import Callable
from mmap import mmap
from typing import Final, TypeAlias, final

from meshcache.hashing import PARTITION_SHIFT
from meshcache.native import view_shared
from meshcache.store.labels import make_label
from meshcache.store.layout import (
    LEASE_WAYS,
    PAGE,
    PORTS,
    ROW_WORDS,
    ROWS_AT,
    Layout,
    Row,
    SharedHeader,
    Words,
)
from meshcache.store.shared import Shared
from meshcache.wire.messages import LoadLease

_TOKEN_MAX: Final = 0xFFFF_FFFF
_SHIFTS: Final = (0, 16, 32, 48)


Wake: TypeAlias = Callable[[int, bool, tuple[int, ...]], None]
"""Wakes the waiters of a row, given whether threads wait, and the loops' ports."""


def _print_of(hashed: int) -> int:
    return hashed >> 32 & 0xFF or 1


@final
class LoadLeases:
    """The leases of one segment, for the holder of its lock.

    Args:
        shared: the store's shared part.
        memory: the segment's memory, already formatted.
        alive: returns whether the process that holds a lease is running.

    Attributes:
        woken: the rows that have ended and were waited for.
    """

    __slots__ = (
        "_alive",
        "_memory",
        "_prints_at",
        "_rows",
        "_sets",
        "_shared",
        "_words",
        "woken",
    )

    def __init__(
        self, shared: Shared, memory: mmap, alive: Callable[[int], bool]
    ) -> None:
        whole = view_shared(memory)
        self._shared = shared
        self._alive = alive
        self._words = whole[:PAGE].cast("Q")
        layout = Layout.of(self._words)
        self._memory, self._prints_at = memory, layout.lease_prints_at
        self._rows = whole[ROWS_AT : layout.lease_prints_at].cast("Q")
        self._sets = layout.lease_rows // LEASE_WAYS
        self.woken: list[tuple[int, bool, tuple[int, ...]]] = []

    def find(self, hashed: int) -> int:
        """Return the row of a key that is being loaded, or -1."""
        start = self._prints_at + hashed % self._sets * LEASE_WAYS
        rows, end, wanted = self._rows, start + LEASE_WAYS, bytes([_print_of(hashed)])
        while (found := self._memory.find(wanted, start, end)) >= 0:
            at, start = (found - self._prints_at) * ROW_WORDS, found + 1
            if rows[at + Row.KEY] == (hashed or 1) and rows[at + Row.TOKEN]:
                return found - self._prints_at
        return -1

    def is_valid(
        self, row: int, key: bytes, hashed: int, now_ns: int, tags: tuple[int, ...]
    ) -> bool:
        """Return whether a load is still running and has not been invalidated.

        If its tags differ from the caller's *tags*, any tag invalidation counts.
        """
        at, shared = row * ROW_WORDS, self._shared
        born = self._rows[at + Row.BORN]
        return (
            born >= shared.floors[hashed >> PARTITION_SHIFT]
            and not shared.covers_key(born, key)
            and not (
                born < shared.words[SharedHeader.TAGGED]
                and self._may_be_invalidated(row, born, key, tags)
            )
            and self.is_running(row, now_ns)
        )

    def is_running(self, row: int, now_ns: int) -> bool:
        """Return whether a load is not overdue, and its process is alive."""
        rows, at = self._rows, row * ROW_WORDS
        return rows[at + Row.UNTIL] >= now_ns and self._alive(rows[at + Row.HOLDER])

    def _may_be_invalidated(
        self, row: int, born: int, key: bytes, tags: tuple[int, ...]
    ) -> bool:
        label = self._rows[row * ROW_WORDS + Row.TAGS]
        return label != make_label(key, tags) or self._shared.tags.covers(born, tags)

    def join(self, row: int, port: int) -> LoadLease:
        """Register a waiter: an event loop by its port, or a thread if that is 0.

        A loop that finds no space in the row is not woken, and polls instead.
        """
        at, rows = row * ROW_WORDS, self._rows
        lease = LoadLease(row, rows[at + Row.TOKEN], 0)
        if not port:
            rows[at + Row.WAITED] = 1
            return lease
        for word in range(at + Row.PORTS, at + Row.PORTS + PORTS):
            ports = rows[word]
            for shift in _SHIFTS:
                known = ports >> shift & 0xFFFF
                if not known:
                    rows[word] = ports | port << shift
                if known in {0, port}:
                    return lease
        return lease

    def begin(  # noqa: PLR0917 - as the compiled one
        self,
        hashed: int,
        now_ns: int,
        until: int,
        holder: int,
        born: int,
        label: int,
    ) -> LoadLease:
        """Grant the lease of a key that is not being loaded."""
        row = self._free_row(hashed, now_ns)
        if row < 0:
            generation = self._shared.generations[hashed >> PARTITION_SHIFT]
            return LoadLease(-1, generation, born)
        at, rows = row * ROW_WORDS, self._rows
        token = self._words[Words.TOKENS] % _TOKEN_MAX + 1
        self._words[Words.TOKENS] = token
        rows[at + Row.HOLDER] = holder
        rows[at + Row.UNTIL] = until
        rows[at + Row.BORN] = born
        rows[at + Row.TAGS] = label
        rows[at + Row.CALLER] = rows[at + Row.REQUEST] = 0
        self._memory[self._prints_at + row] = _print_of(hashed)
        rows[at + Row.KEY] = hashed or 1
        rows[at + Row.TOKEN] = token
        return LoadLease(row, token, born)

    def _free_row(self, hashed: int, now_ns: int) -> int:
        """Return a row that is free or whose load is abandoned; -1 if there is none."""
        rows, first = self._rows, hashed % self._sets * LEASE_WAYS
        start, living = self._prints_at + first, None
        if (found := self._memory.find(b"\0", start, start + LEASE_WAYS)) >= 0:
            return found - self._prints_at
        for row in range(first, first + LEASE_WAYS):
            at = row * ROW_WORDS
            holder = rows[at + Row.HOLDER]
            ended = not rows[at + Row.TOKEN] or rows[at + Row.UNTIL] < now_ns
            if ended or (holder != living and not self._alive(holder)):
                self.end(row)
                return row
            living = holder
        return -1

    def holds(self, lease: LoadLease) -> bool:
        """Return whether *lease* still has its row."""
        at = lease.row * ROW_WORDS + Row.TOKEN
        return at < len(self._rows) and self._rows[at] == lease.token

    def version_of(self, row: int) -> int:
        """Return the version under which the load in *row* will be stored."""
        return self._rows[row * ROW_WORDS + Row.BORN]

    def find_replacement(self, lease: LoadLease, hashed: int) -> LoadLease | None:
        """Return the lease that replaced an overdue one, if no write came since.

        A replacement inherits the version of the overdue lease, and whichever of the
        two loads finishes first stores its value.
        """
        row = self.find(hashed)
        if row < 0 or self.version_of(row) != lease.version:
            return None
        return LoadLease(row, self._rows[row * ROW_WORDS + Row.TOKEN], lease.version)

    def is_wanted(self, lease: LoadLease, hashed: int) -> bool:
        """Return whether the key has not been written since its load began."""
        if not lease.has_row:
            generation = self._shared.generations[hashed >> PARTITION_SHIFT]
            return generation == lease.token
        return self._rows[lease.row * ROW_WORDS + Row.KEY] == (hashed or 1)

    def is_waited_for(self, row: int) -> bool:
        """Return whether the load in *row* has waiters."""
        at = row * ROW_WORDS
        return bool(self._rows[at + Row.WAITED] or self._rows[at + Row.PORTS])

    def detach(self, row: int) -> None:
        """Refuse new waiters, and keep the load's result from being stored."""
        self._rows[row * ROW_WORDS + Row.KEY] = 0

    def end(self, row: int) -> None:
        """Free a row, and queue its waiters to be woken."""
        at, rows = row * ROW_WORDS, self._rows
        waited = bool(rows[at + Row.WAITED])
        words = rows[at + Row.PORTS : at + Row.PORTS + PORTS].tolist()
        rows[at + Row.KEY] = 0
        rows[at + Row.TOKEN] = 0
        self._memory[self._prints_at + row] = 0
        if waited or words[0]:
            for word in range(at + Row.WAITED, at + Row.PORTS + PORTS):
                rows[word] = 0
            ports = [word >> shift & 0xFFFF for word in words for shift in _SHIFTS]
            self.woken.append((row, waited, tuple(port for port in ports if port)))
