"""The hosts that have just joined, or are shutting down.

Either moves backups, but an owner that has died before it could follow leaves the only
copies where they were. So deletes also go to those earlier backups, an owner that is
alive has them dropped, and any that remain are used if it is declared dead.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from meshcache.clock import NEVER
from meshcache.model import host_id_of
from meshcache.store.recovery.outbox import Outbox
from meshcache.store.shared import Shared

NEWCOMER_SECONDS: Final = 30.0
"""Longer than it takes to declare a host dead."""

TOGETHER_SECONDS: Final = 1.0
"""Hosts that are met within this time count as one join."""


def list_newcomers(outbox: Outbox, me: int, now: float) -> set[int]:
    """Return the store ids of the last join. A host that met all then is new itself."""
    present = [cursor for cursor in outbox.cursors.read().values() if not cursor.absent]
    latest = max((cursor.met_at for cursor in present), default=-NEVER)
    if now >= latest + NEWCOMER_SECONDS:
        return set()
    new = {c.store for c in present if c.met_at > latest - TOGETHER_SECONDS}
    return {me} if len(new) == len(present) else new


def list_leavers(outbox: Outbox, running: Container[bytes]) -> list[bytes]:
    """Return those of the *running* hosts that were taken off the list."""
    cursors = outbox.cursors.read().values()
    absent = (c.store for c in cursors if c.absent and c.met_at)  # Not observers.
    return [host_id for host_id in map(host_id_of, absent) if host_id in running]


def has_earlier_backups(outbox: Outbox, shared: Shared, now: float) -> bool:
    """Return whether backups here are valid, even if they are due on another host."""
    is_leaver = shared.host not in shared.list_locations()
    return is_leaver or bool(list_newcomers(outbox, shared.host, now))
