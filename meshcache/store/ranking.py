"""List the keys of a segment by their value to the eviction policy."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import compress, count

from meshcache.store.accounts import PINNED
from meshcache.store.entries import Entries
from meshcache.store.layout import WAYS
from meshcache.store.record import ACCOUNT_SHIFT, account_of


def rank_keys(entries: Entries) -> Iterator[bytes]:
    """Yield the keys of all entries, dead or live, the most valuable first."""
    used = entries.index.count_sets() * WAYS
    offsets, uses = entries.offsets[:used].tolist(), entries.uses[:used].tolist()
    scores = {use: (entries.policy.score(use), -use) for use in set(uses)}
    slots = [slot for slot in compress(count(), offsets) if offsets[slot] < entries.end]
    slots.sort(key=lambda slot: scores[uses[slot]])
    is_protected, metas = entries.accounts.is_protected, entries.metas
    if rows := {row for row in range(256) if is_protected(row << ACCOUNT_SHIFT)}:
        slots.sort(key=lambda slot: account_of(metas[offsets[slot]]) not in rows)
    if entries.accounts.pinned_bytes:
        slots.sort(key=lambda slot: account_of(metas[offsets[slot]]) != PINNED)
    for slot in slots:
        yield entries.key_at(offsets[slot])
