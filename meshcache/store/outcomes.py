"""The outcomes that a load passes to its waiters when it stores nothing."""

from __future__ import annotations

from typing import Final, NamedTuple

from meshcache.hashing import VARIANT, VARIANT_BYTES
from meshcache.store.record import hash_of, parcel_key
from meshcache.store.store import Store
from meshcache.wire.messages import LoadLease

VALUE: Final = b"="
FAILED: Final = b"!"
AGAIN: Final = b""
"""The kinds of outcome: an encoded value, an error, or a request to retry."""

MAX_AWAITED_LOADS: Final = 3
"""After so many loads that left nothing for it, a waiter runs the loader itself.

Otherwise the callers of a key that is invalidated during every load would take turns.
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
    name = parcel_key(lease.token, hashed)
    found = store.get(name, hash_of(name), now)
    if found is None:
        return LoadOutcome(AGAIN, b"")
    kind, content, variant = found.value[:1], found.value[1:], _variant(key)
    if kind in {VALUE, FAILED} and not content.startswith(variant):
        return LoadOutcome(AGAIN, b"")
    return LoadOutcome(kind, content[len(variant) :])
