"""Find the dead entries of a store in the background."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from meshcache.store.counters import Counted
from meshcache.store.layout import SharedHeader, Words
from meshcache.store.scans import SURVEY_ENTRIES
from meshcache.store.store import LockUnavailable, Store

_SURVEYS_MIN: Final = 2
_SURVEYS_MAX: Final = 512
"""Background surveys of one segment in one round."""


def settle_clears(store: Store, is_stopping: Callable[[], bool]) -> None:
    """Settle the clears if that is due, so that no invalidation has to wait for it."""
    if store.shared.cleared.should_settle:
        with suppress(LockUnavailable):
            for pause in store.settle_clears():
                if is_stopping():
                    return
                time.sleep(pause)


def retire_dead(store: Store, now: float) -> None:
    """Look for dead entries, for as long as an eighth of each sample is dead.

    Eviction does not depend on this. It keeps the accounts of a store current that
    receives few writes. One process of the host does it in any second.
    """
    words = store.shared.words
    # The partitions of a lingering store look closed until it is opened again.
    if not words[SharedHeader.OPENED] or words[SharedHeader.SURVEYED] == int(now):
        return
    words[SharedHeader.SURVEYED] = int(now)
    for segment, header in zip(store.segments, store.headers, strict=True):
        if not (header[Words.COUNTERS + Counted.ENTRIES] or header[Words.HIDDEN]):
            continue  # The search for a sample takes longest where there is none.
        for done in range(1, _SURVEYS_MAX + 1):
            if segment.survey(now) < SURVEY_ENTRIES // 8 and done >= _SURVEYS_MIN:
                break
