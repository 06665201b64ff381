"""The outcomes that a load passes to its waiters when it stores nothing.

Waiters normally find the loaded value under its key. If the loader has raised, or its
value may not be stored, the load leaves an *outcome* instead: a short-lived entry whose
key is made from the lease's token (`record.parcel_key`). Its first byte is its kind.

A value whose tag or cache was invalidated during its load is `OUTDATED`. It is still
*new enough* for a call that began before the load, because it has every write that
returned before that call. No clock is needed to tell: a key has one load at a time, so
this holds for each load but the first that the call has found running.
"""

from __future__ import annotations

from typing import Final, NamedTuple, final

from meshcache.codec.failure import ABSENT_FAILURE, UNSHARED_FAILURE, encode_failure
from meshcache.hashing import VARIANT, VARIANT_BYTES
from meshcache.store.interface import OUTDATED
from meshcache.store.layout import ROW_WORDS
from meshcache.store.record import hash_of, parcel_key
from meshcache.store.store import Store
from meshcache.wire.messages import LoadLease
from meshcache.wire.requests import RunningLoad

VALUE: Final = b"="
"""The outcome holds an encoded value."""

FAILED: Final = b"!"
"""The outcome holds the loader's error."""

ABANDONED: Final = b""
"""The load has no result for this waiter, which must ask for the key again.

A caller leaves this when it gives its lease up. An outcome that is missing, or too old
for the waiter, is reported in the same way.
"""

_UNSHARED_FAILURE: Final = encode_failure(UNSHARED_FAILURE)
_MARKER: Final = encode_failure(ABSENT_FAILURE)
"""The end of a value that only stands in for a result; see `operations.loads.moves`."""

MAX_AWAITED_LOADS: Final = 3
"""After so many loads that left nothing for it, a waiter runs the loader itself.

Otherwise callers whose loads are of no use to each other would take turns.
Loads that were cancelled or killed do not count, since the next one serves everybody.
"""


class LoadOutcome(NamedTuple):
    """The result that a load left for its waiters."""

    kind: bytes
    content: bytes


_NO_OUTCOME: Final = LoadOutcome(ABANDONED, b"")


def encode_outcome(kind: bytes, key: bytes, content: bytes) -> bytes:
    """Encode the result of a load of *key* for its waiters."""
    return kind + _variant(key) + content


def _variant(key: bytes) -> bytes:
    return key[:VARIANT_BYTES] if key[:1] == VARIANT else b""


def _read_outcome(
    store: Store, lease: LoadLease, hashed: int, now: float
) -> bytes | None:
    name = parcel_key(lease.token, hashed)
    found = store.get(name, hash_of(name), now)
    return None if found is None else found.value


@final
class AwaitedLoads:
    """The loads of one key that one caller has waited for.

    Args:
        store: the store of the key's owner.
        key: the full key.
        hashed: its hash.
        only: the one load to wait for, which the call has found running before.

    Attributes:
        latest: the lease of the last of them.
        is_new_enough: whether that load began after the call.
    """

    def __init__(
        self, store: Store, key: bytes, hashed: int, only: RunningLoad | None = None
    ) -> None:
        self._store = store
        self._key = key
        self._hashed = hashed
        self._holder = self._count = 0
        self._only: LoadLease | None = None
        self.latest: LoadLease | None = None
        self.is_new_enough = False
        if only is not None and _is_in_store(store, only, hashed):
            self._only = only.lease
            if only.is_new_enough:
                self.latest = only.lease
                self.is_new_enough = True

    def is_unexpected(self, lease: LoadLease) -> bool:
        """Return whether a load is another than the only one to wait for."""
        return self._only not in {None, lease}

    def describe(self) -> RunningLoad | None:
        """Return the latest load, for a caller that may go on waiting for it later."""
        host, lease = self._store.shared.host, self.latest
        return None if lease is None else RunningLoad(host, lease, self.is_new_enough)

    def join(self, lease: LoadLease, now: float) -> bool:
        """Record the key's current load; return whether to wait for it."""
        store, hashed = self._store, self._hashed
        if lease != self.latest:
            if self.latest is not None and store.is_alive(self._holder):
                self._count += (
                    _read_outcome(store, self.latest, hashed, now) != ABANDONED
                )
            self.is_new_enough = self.latest is not None
            self.latest, self._holder = lease, store.get_holder(lease, hashed)
        return self._count < MAX_AWAITED_LOADS

    def must_stay(self, newer_than: int, now: float) -> bool:
        """Return whether to wait for the latest load even if it has been invalidated.

        On a busy key the next load would be invalidated too. A stored value that is
        *newer_than* that version ends the wait.
        """
        store, hashed, lease = self._store, self._hashed, self.latest
        if lease is None or not (self.is_new_enough and store.holds(hashed)):
            return False
        if not store.is_load_running(lease, hashed, now):
            return False
        entry = store.get(self._key, hashed, now)
        return entry is None or entry.version <= newer_than

    def find_outcome(self, now: float) -> LoadOutcome | None:
        """Return the result of the latest load; None if it is still running.

        A result for another variant of the key counts as `ABANDONED`.
        """
        store, hashed, lease = self._store, self._hashed, self.latest
        if lease is None or not store.has_load_ended(lease, hashed):
            return None
        found = _read_outcome(store, lease, hashed, now)
        if found is None:
            return _NO_OUTCOME
        kind, content, variant = found[:1], found[1:], _variant(self._key)
        if kind == OUTDATED:
            if not self.is_new_enough or content.endswith(_MARKER):
                return _NO_OUTCOME
            kind = VALUE
        if kind == FAILED and content.endswith(_UNSHARED_FAILURE):
            return LoadOutcome(FAILED, _UNSHARED_FAILURE)  # It is for all variants.
        if kind in {VALUE, FAILED} and not content.startswith(variant):
            return _NO_OUTCOME
        return LoadOutcome(kind, content[len(variant) :])


def _is_in_store(store: Store, load: RunningLoad, hashed: int) -> bool:
    """Return whether *store* has granted a lease; another's token means nothing."""
    rows = len(store.rows[hashed >> store.shift]) // ROW_WORDS
    return load.store == store.shared.host and 0 <= load.lease.row < rows
