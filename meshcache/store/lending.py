"""The leases that callers on other hosts have.

The row of each says whose it is, whichever process of this host has lent it. So what a
caller had is found when it is gone, and nobody keeps a list.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from typing import Final

from meshcache.codec.messages import Lease
from meshcache.store.layout import ROW_WORDS, Row
from meshcache.store.store import Store

__all__ = ["lend", "lent_for", "lent_to"]

_U64: Final = 0xFFFF_FFFF_FFFF_FFFF


def lend(  # noqa: PLR0917
    store: Store, hashed: int, lease: Lease, caller: bytes, route: Hashable, number: int
) -> None:
    """Note which member has a lease of this process, and by which request.

    Args:
        store: this host's.
        hashed: the key's hash.
        lease: the member's from now on.
        caller: its node id.
        route: by which the request has come.
        number: the request's, among those of its route.
    """
    if lease.row >= 0:
        rows, at = store.rows[hashed >> store.shift], lease.row * ROW_WORDS
        rows[at + Row.CALLER] = _member(caller)
        rows[at + Row.REQUEST] = _request(route, number)


def lent_to(store: Store, caller: bytes) -> Iterator[tuple[Lease, int]]:
    """Yield the leases of a member, each with the hash of a key that lies beside it."""
    for lease, hashed, _ in _find(store, Row.CALLER, _member(caller)):
        yield lease, hashed


def lent_for(store: Store, route: Hashable, number: int) -> Iterator[tuple[Lease, int]]:
    """Yield the leases that this process has lent for one request, as `lent_to`."""
    for lease, hashed, holder in _find(store, Row.REQUEST, _request(route, number)):
        if holder == store.me:
            yield lease, hashed


def _find(store: Store, word: int, value: int) -> Iterator[tuple[Lease, int, int]]:
    for number, rows in enumerate(store.rows):
        column = rows[word::ROW_WORDS].tolist()
        for row, found in enumerate(column) if value in column else ():
            if found == value and (token := rows[row * ROW_WORDS + Row.TOKEN]):
                holder = rows[row * ROW_WORDS + Row.HOLDER]
                yield Lease(row, token, 0), number << store.shift, holder


def _member(caller: bytes) -> int:
    return int.from_bytes(caller[:8], "little")


def _request(route: Hashable, number: int) -> int:
    return hash(route) + number & _U64
