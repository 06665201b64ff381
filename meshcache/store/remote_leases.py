"""Find leases by their holders, which are mostly callers on other hosts.

Each lease's row names its caller, so any process of this host can find and end the
leases of a member that has left.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from typing import Final

from meshcache.store.layout import LEASE_WAYS, ROW_WORDS, Row
from meshcache.store.store import Store
from meshcache.wire.messages import LoadLease

_U64: Final = 0xFFFF_FFFF_FFFF_FFFF


def record_holder(  # noqa: PLR0917
    store: Store,
    hashed: int,
    lease: LoadLease,
    caller: bytes,
    route: Hashable,
    number: int,
) -> None:
    """Record which member holds a lease that this process granted.

    Args:
        store: this host's store.
        hashed: the key's hash.
        lease: the granted lease.
        caller: the member's node id.
        route: the connection of its request.
        number: the request's number on that connection.
    """
    if lease.has_row:
        rows, at = store.rows[hashed >> store.shift], lease.row * ROW_WORDS
        rows[at + Row.CALLER] = abbreviate_id(caller)
        rows[at + Row.REQUEST] = _request(route, number)


def find_holder(store: Store, lease: LoadLease, hashed: int, me: bytes) -> int | None:
    """Return the `abbreviate_id` of the member that has a lease, or has just ended it.

    The node *me* stands for any caller on this host. It is None if the row has a new
    lease. This takes no lock, so the result is only good for a report.
    """
    rows, at = store.rows[hashed >> store.shift], lease.row * ROW_WORDS
    if 0 <= at < len(rows) and rows[at + Row.TOKEN] in {lease.token, 0}:
        return rows[at + Row.CALLER] or abbreviate_id(me)
    return None


def expire_lease(store: Store, lease: LoadLease, hashed: int) -> None:
    """Make a lease overdue; see `LoadLeases.find_replacement`.

    It takes no lock. If the row gets a new lease just now, that costs a second load.
    """
    rows, at = store.rows[hashed >> store.shift], lease.row * ROW_WORDS
    if 0 <= at < len(rows) and rows[at + Row.TOKEN] == lease.token:
        rows[at + Row.UNTIL] = 0


def list_member_leases(store: Store, caller: bytes) -> Iterator[tuple[LoadLease, int]]:
    """Yield the leases of a member, each with its key's hash."""
    for lease, hashed, _ in _find(store, Row.CALLER, abbreviate_id(caller)):
        yield lease, hashed


def list_request_leases(
    store: Store, route: Hashable, number: int
) -> Iterator[tuple[LoadLease, int]]:
    """Yield the leases granted for one request, each with its key's hash."""
    for lease, hashed, holder in _find(store, Row.REQUEST, _request(route, number)):
        if holder == store.me:
            yield lease, hashed


def list_own_leases(store: Store, hashed: int, until: float) -> Iterator[LoadLease]:
    """Yield the lease of a key that a caller in this process has taken *until* then."""
    rows, end = store.rows[hashed >> store.shift], int(until * 1e9)
    first = hashed % (len(rows) // ROW_WORDS // LEASE_WAYS) * LEASE_WAYS
    for row in range(first, first + LEASE_WAYS):
        if token := rows[(at := row * ROW_WORDS) + Row.TOKEN]:
            is_own = rows[at + Row.HOLDER] == store.me and not rows[at + Row.CALLER]
            if (
                is_own
                and rows[at + Row.UNTIL] == end
                and rows[at + Row.KEY] in {hashed, 0}
            ):
                yield LoadLease(row, token, rows[at + Row.BORN])


def _find(store: Store, word: int, value: int) -> Iterator[tuple[LoadLease, int, int]]:
    for number, rows in enumerate(store.rows):
        column = rows[word::ROW_WORDS].tolist()
        if value not in column:
            continue
        for row, found in enumerate(column):
            if found != value:
                continue
            # The row may have a new lease by now, so check it again, after reading the
            # token. If it changes later than that, the old token ends nothing.
            at = row * ROW_WORDS
            if (token := rows[at + Row.TOKEN]) and rows[at + word] == value:
                # Waiters look for the outcome by the key's hash. A write erases that
                # from the row, and then any hash of the segment will do.
                hashed = rows[at + Row.KEY] or number << store.shift
                yield LoadLease(row, token, 0), hashed, rows[at + Row.HOLDER]


def abbreviate_id(node_id: bytes) -> int:
    """Return the word by which a lease names a member."""
    return int.from_bytes(node_id[:8], "little")


def _request(route: Hashable, number: int) -> int:
    return hash(route) + number & _U64
