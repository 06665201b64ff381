"""Watch a host's handover from the thread that waits for it."""

from __future__ import annotations

from typing import Final, final

from meshcache.clock import NEVER, monotonic
from meshcache.config.timers import OWNER_TIMEOUT, STALL_TIMEOUT, SWITCH_SECONDS
from meshcache.engine.replication.progress import count_owned_entries
from meshcache.logs import Logger
from meshcache.store.recovery.ledger import ReplicationState
from meshcache.store.store import Store

SWEEP_BYTES_PER_SECOND: Final = 100e6
"""The other hosts clear their stores first, so a large store waits longer."""

_log = Logger("meshcache.node")


def warn_of_stranded_entries(store: Store, linger: float) -> None:
    """Warn if a host stops with entries that no other host was there to take."""
    if entries := count_owned_entries(store):
        _log.warning(
            "This host is stopping with about %d entries, and no other host is there "
            "to take them over. They are lost unless it restarts with the same shared "
            "memory within %.0f s (linger).",
            entries,
            linger,
        )


def _warn_of_slow_handover(store: Store) -> None:
    """Warn that Apache is about to kill this process, which could not say so later."""
    if entries := count_owned_entries(store):
        _log.warning(
            "Apache allows 3 s for a stop, and this host has not handed about %d "
            "entries over yet. Unless it is only reloading, they may be lost. Keep "
            "backups (replicas=1) if the cache has sessions.",
            entries,
        )


@final
class Drain:
    """One wait for a handover.

    If the host is *stopping*, the snapshots end shortly before the timeout, so that the
    new owners can keep what has arrived.

    Attributes:
        warn_at: when to warn that Apache will not wait for the rest.
    """

    def __init__(
        self, store: Store, ledger: ReplicationState, timeout: float, *, stopping: bool
    ) -> None:
        self._store, self._ledger = store, ledger
        self._stopping, self.warn_at = stopping, NEVER
        self._started_at = self._moved_at = self._had_owner_at = monotonic()
        self._deadline = self._started_at + timeout
        self._progress: tuple[int, int] | None = None
        self._ledger.cut_partitions = 0
        self._ledger.unsent_entries = 0
        if stopping:
            cutoff = self._deadline - min(SWITCH_SECONDS, timeout / 2)
            self._ledger.cutoff = int(min(max(cutoff * 1000, 1), 2**63))

    def _should_await_owner(self, now: float) -> bool:
        """Return whether to wait a little longer for a host to hand entries to.

        A host on probation looks like an observer, and announces its weight only when
        it hears that the last owner has retired. That can happen in mid-handover.
        """
        patience = min(OWNER_TIMEOUT, (self._deadline - self._had_owner_at) / 2)
        self._moved_at = now
        is_early = now < self._had_owner_at + patience
        return is_early and count_owned_entries(self._store) > 0

    def should_wait(self, partitions_left: int, *, is_alone: bool = False) -> bool:
        """Return whether time remains, and bytes or partitions have moved lately."""
        now, progress = monotonic(), (partitions_left, self._ledger.sent_at)
        if not partitions_left:
            return not is_alone and self._should_await_owner(now)
        if now >= self.warn_at:
            self.warn_at = NEVER
            _warn_of_slow_handover(self._store)
        self._had_owner_at = now
        if self._progress not in {None, progress}:
            self._moved_at = now
        self._progress = progress
        sweep_time = self._store.shared.max_bytes / SWEEP_BYTES_PER_SECOND
        return now < min(self._deadline, self._moved_at + STALL_TIMEOUT + sweep_time)

    def finish(self, partitions_left: int) -> int:
        """Warn of lost entries; return how many partitions did not move completely."""
        self._ledger.cutoff = 0
        cut = self._ledger.cut_partitions
        entries = self._ledger.unsent_entries
        if partitions_left:
            entries += count_owned_entries(self._store)
        if not self._stopping:
            advice = ""
        elif cut or (partitions_left and monotonic() >= self._deadline):
            advice = "Give stop() more time."
        elif partitions_left:
            advice = "The other hosts stopped fetching; check that they are reachable."
        else:
            advice = (
                "They exceed max_value_bytes on the other hosts." if entries else ""
            )
        if advice:
            _log.warning(
                "Shutdown left about %d entries behind after %.1f s. %s",
                entries,
                monotonic() - self._started_at,
                advice,
            )
        return max(partitions_left, cut)
