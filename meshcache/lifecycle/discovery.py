"""The discovery thread, which does the blocking lookups for the I/O thread.

It scans the same-host directory often, and resolves the seeds every `seed_interval`. A
failing seed is logged once, counted, and retried forever. If a seed is a function of
the application, which may never return, the seeds get a thread of their own.

Each round checks the siblings' locks and the directory's time of change. A *thorough*
round also lists the directory and maintains the store. Every round after a change is
thorough, and such rounds become rarer while nothing changes.

After `DOZE_SECONDS` without news the thread *dozes*: its rounds are that far apart,
unless a lookup is due. Whatever cannot wait for them calls `stir`. So that the end of a
sibling is such an event, each node keeps a link to its `next_sibling`.

Pods that start together may look up their Service before it lists them, and a name
server caches that answer. So until a host has met another, or its seeds name only
itself, the answer is *in doubt*: lookups are frequent, and the host is not ready.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, final

from meshcache.clock import NEVER, monotonic
from meshcache.config import Config, Seed
from meshcache.config.seed import is_numeric
from meshcache.config.timers import STALE_ANSWER_TIMEOUT
from meshcache.discovery.directory import Directories, NodeRecord
from meshcache.discovery.seeds import addresses_of
from meshcache.errors import ConfigError
from meshcache.logs import Logger, defer_logs
from meshcache.model import Member
from meshcache.threads import allocate_lock, start_thread

LOOKUP_RETRY_DELAY: Final = 1.0
"""Seconds between lookups of the seeds while the answer is in doubt."""

DOZE_SECONDS: Final = 10.0

MAX_THOROUGH_INTERVAL: Final = 5.0
QUIET_SHARE: Final = 0.5
"""Thorough rounds are this part of the time since the last change apart."""

_NO_SUCH_NAME: Final = {socket.EAI_NONAME, getattr(socket, "EAI_NODATA", None)}

_log = Logger("meshcache.discovery", defer=True)


@final
class DiscoveryThread:
    """The discovery thread of one node.

    Args:
        config: the seeds and the intervals.
        directory: the same-host directories, or None.
        found: called after a change with all addresses, and with those that share this
            host's store.
        on_death: called with each process of this machine that was killed.
        on_scan: called after each round, with whether it was thorough. It returns
            whether it has work left for another thorough round.

    Attributes:
        has_met_host: whether the node has ever known another host. Its owner sets it.
        siblings: the control addresses of this machine's other live nodes; None before
            the first scan. Any thread may read it.
        sharing: those of them that use this node's store.
        next_sibling: the one of them that follows this node in a ring, or None.
        lists_only_me: whether the seeds name no other host.
    """

    def __init__(
        self,
        config: Config,
        directory: Directories | None,
        found: Callable[[Iterable[str], Iterable[str]], None],
        on_death: Callable[[NodeRecord], None],
        on_scan: Callable[[bool], bool],
    ) -> None:
        self._directory = directory
        self._on_found = found
        self._on_death = on_death
        self._on_scan = on_scan
        self._interval = config.directory_interval
        self._seed_interval = config.seed_interval
        self._seeds = config.seeds
        self._port = config.bind_address.port
        self._has_names = not all(map(is_numeric, config.seeds))
        self._has_function = any(map(callable, config.seeds))
        self.lists_only_me = False
        self.has_met_host = False
        self._answers: dict[int, list[str]] = {}
        self._known: dict[int, list[str]] = {}
        self.siblings: frozenset[str] | None = None
        self.sharing: set[str] = set()
        self.next_sibling: str | None = None
        self._stirred_at, self._is_dozing = monotonic(), False
        # A store whose processes were killed lingers from their last round on.
        self._max_sleep = min(DOZE_SECONDS, config.linger / 4 or NEVER)
        self._me: Member | None = None
        self._registered = False
        self._looked_up_at = -NEVER
        self._began = monotonic()
        self._last: tuple[set[str], bool] | None = None
        self._failing: set[object] = set()
        self._stopped = False
        self._alarm = allocate_lock()  # Released to end the thread's sleep.
        self._alarm.acquire()
        self._stop_seeds, self._first_lookup = allocate_lock(), allocate_lock()
        self._stop_seeds.acquire()
        self._first_lookup.acquire()
        self.failures = 0
        self._join: Callable[[float], bool] | None = None

    @property
    def resolved(self) -> bool:
        """Whether the lookup of every seed has finished, even with "no such name"."""
        return len(self._known) == len(self._seeds)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the seeds may soon name hosts that this one does not know of."""
        is_sure = self.has_met_host or self.lists_only_me or not self._has_names
        return not is_sure and monotonic() < self._began + STALE_ANSWER_TIMEOUT

    @property
    def is_looking_up(self) -> bool:
        """Whether the first lookup of the seeds is still running."""
        return bool(self._seeds) and self._last is None

    def start(self, me: Member) -> None:
        """Register in the directory, and start the thread."""
        self._me = me
        self._register()
        if self._directory is None and not self._seeds:
            self.siblings = frozenset()
            self._on_found((), ())
        else:
            self._join = start_thread("discovery", self._run)
            if self._has_function:
                start_thread("seeds", self._run_seed_thread)

    def stop(self, timeout: float) -> bool:
        """Stop the thread and unregister; return False on timeout.

        A DNS lookup cannot be interrupted. The kernel then releases the lock at exit.
        """
        if not self._stopped:
            self._stopped = True
            self._wake()
            self._stop_seeds.release()
        if self._join is not None and not self._join(timeout):
            return False
        self._unregister()
        return True

    def stir(self) -> None:
        """Have frequent rounds for a while, from now on. Thread-safe."""
        self._stirred_at = monotonic()
        if self._is_dozing:
            self._wake()

    def _wake(self) -> None:
        with suppress(RuntimeError):  # Another thread has just done it.
            self._alarm.release()

    def abandon_after_fork(self) -> None:
        """Close the parent's files in a forked child."""
        if self._directory is not None:
            self._directory.abandon_after_fork()

    def _register(self) -> None:
        """Register in the directory. A failure is retried at the next scan."""
        me, directory = self._me, self._directory
        if directory is None or me is None or self._registered:
            return
        try:
            directory.register(me.node_id, me.epoch, me.address, os.getpid(), me.store)
        except (OSError, ConfigError) as error:
            self._record_failure("directory", error)
        else:
            self._registered = True

    def _unregister(self) -> None:
        if self._directory is None:
            return
        try:
            self._directory.unregister()
        except OSError as error:
            _log.info(
                "cannot remove this node's discovery file, so another process will: %s",
                error,
            )

    def _run_seed_thread(self) -> None:
        self._resolve_seeds()
        self._first_lookup.release()
        while not self._stop_seeds.acquire(timeout=self._find_seed_pause()):
            self._resolve_seeds()
            if self._answers != self._known:
                self.stir()

    def _find_seed_pause(self) -> float:
        now = monotonic()
        return max(self._interval, self._find_next_lookup(now) - now)

    @defer_logs()
    def _run(self) -> None:
        known, changed_at, due = None, 0.0, 0.0
        while not self._stopped:
            now, directory = monotonic(), self._directory
            state = [] if directory is None else directory.read_state()
            if state is None or state != known:
                known, changed_at, due = state, now, now
            if is_thorough := now >= due:
                due = now + min(QUIET_SHARE * (now - changed_at), MAX_THOROUGH_INTERVAL)
                self.siblings = frozenset(self._scan_directory())
                self.next_sibling = self._choose_next(self.siblings)
            self._report_addresses({*(self.siblings or ())})
            if self._on_scan(is_thorough):
                due = now
            if due <= now or now == changed_at:
                self._stirred_at = now
            self._sleep()

    def _sleep(self) -> None:
        self._is_dozing = True  # Before the check, or a `stir` could be missed.
        now, seconds = monotonic(), self._interval
        if now < self._stirred_at + DOZE_SECONDS:
            self._is_dozing = False
        else:
            lookup_at = self._find_next_lookup(now) if self._has_names else NEVER
            seconds = max(seconds, min(self._max_sleep, lookup_at - now))
        self._alarm.acquire(timeout=seconds)
        self._is_dozing = False

    def _choose_next(self, siblings: frozenset[str]) -> str | None:
        mine = "" if self._me is None else self._me.address
        others = siblings - {mine}
        return min(others, key=lambda address: (address < mine, address), default=None)

    def _report_addresses(self, siblings: set[str]) -> None:
        if siblings and self._seeds and self._last is None:
            self._on_found(sorted(siblings), self.sharing)  # A lookup may be slow.
        if not self._has_function:
            self._resolve_seeds()
        elif not self._last and not self._first_lookup.acquire(timeout=self._interval):
            return
        self._known = self._answers.copy()
        addresses = siblings | self._list_seed_addresses()
        if (addresses, self.resolved) != self._last:
            self._last = addresses, self.resolved
            self._on_found(sorted(addresses), self.sharing)

    def _scan_directory(self) -> set[str]:
        if self._directory is None:
            return set()
        self._register()
        try:
            scan = self._directory.scan()
        except (OSError, ConfigError) as error:
            self._record_failure("directory", error)
            return set()
        if self._registered:
            self._failing.discard("directory")
        for record in scan.died:
            self._on_death(record)
        self._warn_of_protocol_1(scan.alive)
        store = 0 if self._me is None else self._me.store
        self.sharing = {r.address for r in scan.alive if r.store == store}
        return {record.address for record in scan.alive}

    def _warn_of_protocol_1(self, records: Iterable[NodeRecord]) -> None:
        """Name the processes that are too old to talk to; they record no store."""
        pids = sorted(record.pid for record in records if not record.store)
        if pids and "protocol" not in self._failing:
            self._failing.add("protocol")
            _log.warning(
                "processes %s run a meshcache release with wire protocol 1 and cannot "
                "exchange invalidations with this one; stop or upgrade them",
                pids,
            )

    def _resolve_seeds(self) -> None:
        """Resolve the seeds again, if that is due."""
        if (now := monotonic()) >= self._find_next_lookup(now):
            for number, seed in enumerate(self._seeds):
                self._resolve_seed(number, seed)
            self._looked_up_at = now

    def _find_next_lookup(self, now: float) -> float:
        is_early = now < self._began + STALE_ANSWER_TIMEOUT
        is_urgent = self.is_in_doubt or (is_early and not self.resolved)
        interval = min(self._seed_interval, LOOKUP_RETRY_DELAY if is_urgent else NEVER)
        return self._looked_up_at + interval

    def _list_seed_addresses(self) -> set[str]:
        found = {address for known in self._known.values() for address in known}
        mine = "" if self._me is None else self._me.address
        own = {mine, f"{mine.rpartition(':')[0]}:{self._port}"}
        self.lists_only_me = self.resolved and bool(found) and found <= own
        return found

    def _resolve_seed(self, number: int, seed: Seed) -> None:
        try:
            self._answers[number] = addresses_of(seed)
        except (OSError, ConfigError) as error:
            # Keep the earlier addresses: the name server may be down.
            self._record_failure(number, error)
            if isinstance(error, socket.gaierror) and error.errno in _NO_SUCH_NAME:
                self._answers.setdefault(number, [])
        else:
            self._failing.discard(number)

    def _record_failure(self, source: object, error: Exception) -> None:
        self.failures += 1
        if source not in self._failing:
            self._failing.add(source)
            _log.warning("discovery: %s; will keep retrying", error)
