"""The outcomes that a load passes to its waiters when it stores nothing.

Waiters normally find the loaded value under its key. If the loader has raised, or its
value may not be stored, the load leaves an *outcome* instead: a short-lived entry whose
key is made from the lease's token (`record.parcel_key`). Its first byte is its kind.
"""

from __future__ import annotations

from typing import Final, NamedTuple, final

from meshcache.codec.failure import UNSHARED_FAILURE, encode_failure
from meshcache.hashing import VARIANT, VARIANT_BYTES
from meshcache.store.record import hash_of, parcel_key
from meshcache.store.store import Store
from meshcache.wire.messages import LoadLease

VALUE: Final = b"="
"""The outcome holds an encoded value."""

FAILED: Final = b"!"
"""The outcome holds the loader's error."""

ABANDONED: Final = b""
"""The load has no result for this waiter, which must ask for the key again.

A caller leaves this when it gives its lease up. An invalidated load leaves no outcome
at all, which `find_outcome` reports in the same way.
"""

_UNSHARED_FAILURE: Final = encode_failure(UNSHARED_FAILURE)

MAX_AWAITED_LOADS: Final = 3
"""After so many loads that left nothing for it, a waiter runs the loader itself.

Otherwise the callers of a key that is invalidated during every load would take turns.
Loads that were cancelled or killed do not count, since the next one serves everybody.
"""


class LoadOutcome(NamedTuple):
    """The result that a load left for its waiters."""

    kind: bytes
    content: bytes


def encode_outcome(kind: bytes, key: bytes, content: bytes) -> bytes:
    """Encode the result of a load of *key* for its waiters."""
    return kind + _variant(key) + content


def _variant(key: bytes) -> bytes:
    return key[:VARIANT_BYTES] if key[:1] == VARIANT else b""


def find_outcome(
    store: Store, lease: LoadLease, key: bytes, hashed: int, now: float
) -> LoadOutcome | None:
    """Return the result of another caller's load; None if it is still running.

    A result for another variant of the key counts as `ABANDONED`.
    """
    if not store.has_load_ended(lease, hashed):
        return None
    found = _read_outcome(store, lease, hashed, now)
    if found is None:
        return LoadOutcome(ABANDONED, b"")
    kind, content, variant = found[:1], found[1:], _variant(key)
    if kind == FAILED and content.endswith(_UNSHARED_FAILURE):
        return LoadOutcome(FAILED, _UNSHARED_FAILURE)  # It is meant for all variants.
    if kind in {VALUE, FAILED} and not content.startswith(variant):
        return LoadOutcome(ABANDONED, b"")
    return LoadOutcome(kind, content[len(variant) :])


def _read_outcome(
    store: Store, lease: LoadLease, hashed: int, now: float
) -> bytes | None:
    name = parcel_key(lease.token, hashed)
    found = store.get(name, hash_of(name), now)
    return None if found is None else found.value


@final
class AwaitedLoads:
    """Counts the loads that one caller has waited for in vain."""

    def __init__(self) -> None:
        self.latest: LoadLease | None = None
        self._holder = self._count = 0

    def join(self, store: Store, lease: LoadLease, hashed: int, now: float) -> bool:
        """Record the key's current load; return whether to wait for it."""
        if lease != self.latest:
            if self.latest is not None and store.is_alive(self._holder):
                self._count += (
                    _read_outcome(store, self.latest, hashed, now) != ABANDONED
                )
            self.latest, self._holder = lease, store.get_holder(lease, hashed)
        return self._count < MAX_AWAITED_LOADS
