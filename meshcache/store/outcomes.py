"""The outcomes that a load passes to its waiters when it stores nothing."""

from __future__ import annotations

from typing import Final, NamedTuple, final

from meshcache.codec.failure import UNSHARED_FAILURE, encode_failure
from meshcache.hashing import VARIANT, VARIANT_BYTES
from meshcache.store.record import hash_of, parcel_key
from meshcache.store.store import Store
from meshcache.wire.messages import LoadLease

VALUE: Final = b"="
FAILED: Final = b"!"
AGAIN: Final = b""
"""The kinds of outcome: an encoded value, an error, or a request to retry."""

ABANDONED: Final = AGAIN
"""What a caller leaves when it gives a lease up. An invalidated load leaves nothing."""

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

    A result for another variant of the key becomes a request to retry.
    """
    if not store.has_load_ended(lease, hashed):
        return None
    found = _read_parcel(store, lease, hashed, now)
    if found is None:
        return LoadOutcome(AGAIN, b"")
    kind, content, variant = found[:1], found[1:], _variant(key)
    if kind == FAILED and content.endswith(_UNSHARED_FAILURE):
        return LoadOutcome(FAILED, _UNSHARED_FAILURE)  # It is meant for all variants.
    if kind in {VALUE, FAILED} and not content.startswith(variant):
        return LoadOutcome(AGAIN, b"")
    return LoadOutcome(kind, content[len(variant) :])


def _read_parcel(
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
                    _read_parcel(store, self.latest, hashed, now) != ABANDONED
                )
            self.latest, self._holder = lease, store.get_holder(lease, hashed)
        return self._count < MAX_AWAITED_LOADS
