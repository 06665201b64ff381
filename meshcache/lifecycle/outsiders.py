"""Keep a node from starting where it would only seem to be in its cluster.

Its deletes would succeed in a cache that the application does not read. So it stays
out: its loaders run, its writes raise with the reason, and it is not ready.

Only a job is kept out for what it finds on its machine. A server's worker is the
application, and so is any process whose own store is in use.
"""

from __future__ import annotations

import os
import re
from _socket import getaddrinfo  # Not patched by gevent.
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, final

from meshcache.clock import read_wall_time
from meshcache.config import Config
from meshcache.config.runtime_dir import directory_path
from meshcache.config.system import IS_POSIX
from meshcache.host.lingering import read_kept_rank
from meshcache.host.masters import describe_workers, has_root_master, has_workers
from meshcache.host.signs import find_other_user
from meshcache.host.stores import is_unused
from meshcache.lifecycle.servers.workers import (
    is_in_server,
    is_loading_worker,
    is_worker,
    watcher,
)
from meshcache.lifecycle.stores import store_path
from meshcache.logs import Logger
from meshcache.model import ProcessKind, Rank, rank_process
from meshcache.store.layout import LAYOUT

RECHECK_INTERVAL: Final = 1.0

_OTHER_CLUSTER: Final = "or set another MESHCACHE_CLUSTER."
_LOAD_DOTENV: Final = (
    "Export that file's variables, or call load_dotenv() before the first use of a "
    "cache"
)
_SERVICE: Final = re.compile(r"([A-Za-z][\w-]*)(?::\d+)?")

_log = Logger("meshcache.node", defer=True)


@final
class Exclusion:
    """Why a node does not start. Its node's lock guards it.

    Attributes:
        reason: a sentence with the remedy; empty if the last check found none.
        lasting_reason: one that holds for as long as the node exists.
        unread: the settings that `.env` has and the node lacks, as text.
        workers_stores: those in which the node marks its writes; see `host.masters`.
    """

    def __init__(self) -> None:
        self.reason = self.lasting_reason = ""
        self.unread: Mapping[str, str] = {}
        self.workers_stores: tuple[Path, ...] = ()
        self._checked: tuple[int, ProcessKind, float] | None = None

    def check(self, config: Config, kind: ProcessKind, now: float) -> bool:
        """Return whether a node with *config* must stay out at the moment."""
        if self.lasting_reason or not IS_POSIX:
            self.reason = self.lasting_reason
        elif self._checked != (moment := (os.getpid(), kind, now // RECHECK_INTERVAL)):
            self._checked = moment
            self.reason = self._find_reason(config, kind)
        if self.reason:
            _log.warn_once("This process runs without the cache: %s", self.reason)
        return bool(self.reason)

    def _find_reason(self, config: Config, kind: ProcessKind) -> str:
        """Return why a job's cluster is elsewhere. With seeds, the job joins it."""
        self.workers_stores = ()
        if config.seeds or not config.directory or not config.host_lane:
            return ""
        job = _Job(config, kind)
        reason = job.check_dotenv(self.unread)
        reason = reason or (job.check_signs() if os.geteuid() else job.check_stores())
        if (reason or job.workers_stores) and (
            watcher.has_served or is_worker() or is_loading_worker()
        ):
            return ""
        self.workers_stores = job.workers_stores
        return reason


@final
class _Job:
    """Compares the store that a process would open with those that it may have meant.

    Each check returns a reason to stay out, or an empty string.
    """

    def __init__(self, config: Config, kind: ProcessKind) -> None:
        path = store_path(config)
        self.workers_stores: tuple[Path, ...] = ()
        self._config = config
        self._base = path.parents[1]
        self._own = path.with_name(f"{path.name}.{LAYOUT}")
        self._now = read_wall_time()
        self._kept = read_kept_rank(self._own, self._now)
        self._rank = max(rank_process(kind, is_in_server=False), self._kept)

    def _is_in_use(self) -> bool:
        return bool(self._kept) and not is_unused(self._own)

    def _find_superior(self, stores: Iterable[Path]) -> Path | None:
        """Return a store that is more surely the application's than the job's own.

        Of two with the same rank, the other counts only while it is in use, because
        somebody may merely have tried the program there.
        """
        for store in sorted(stores):
            rank = read_kept_rank(store, self._now)
            if rank >= self._rank and (rank > self._kept or not is_unused(store)):
                return None if self._is_in_use() else store
        return None

    def check_stores(self) -> str:
        """Look into the stores of the other users, which only root can.

        A master has a store of the same rank as its workers', but serves nothing from
        it. It may run while theirs is unused, because it marks its writes there.
        """
        stores = {user / self._own.name for user in self._base.glob("meshcache-[1-9]*")}
        self.workers_stores = tuple(sorted(filter(has_root_master, stores)))
        for store in self.workers_stores:
            if has_workers(store) and not is_unused(store):
                return describe_workers(store)
        if self.workers_stores and is_in_server():
            stores -= {*filter(is_unused, self.workers_stores)}
        if superior := self._find_superior(stores):
            return (
                f"it runs as root, and cluster {self._config.cluster!r} has its store "
                f"in {superior}. Run it as that store's user, {_OTHER_CLUSTER}"
            )
        return ""

    def check_signs(self) -> str:
        """Look for another user's sign, or a runtime directory that admits no job."""
        user, advice = None, _OTHER_CLUSTER
        with suppress(OSError):
            if os.access(self._base, os.R_OK | os.X_OK, effective_ids=True):
                user = find_other_user(self._base, self._config, self._rank)
            elif self._rank == Rank.SCRIPT and not self._may_have_store():
                user = self._base.stat().st_uid
                setting = "ARENA" if self._config.arena_dir else "RUNTIME"
                advice = f"or set another MESHCACHE_{setting}_DIR."
        if user in {None, os.geteuid()} or self._is_in_use():
            return ""
        return (
            f"it runs as user {os.geteuid()}, and cluster {self._config.cluster!r} in "
            f"{self._base} belongs to user {user}. Run it as that user, {advice}"
        )

    def _may_have_store(self) -> bool:
        return any(
            os.access(folder, os.W_OK | os.X_OK, effective_ids=True)
            for folder in (self._base, self._own.parent)
        )

    def check_dotenv(self, unread: Mapping[str, str]) -> str:
        """Look for the cluster that the process would be in if it had read `.env`."""
        config = self._config
        cluster = unread.get("cluster", config.cluster)
        base = unread.get("arena_dir")
        if not (base or config.arena_dir):
            base = unread.get("runtime_dir")
        if cluster != config.cluster or base or "secret" in unread:
            path = directory_path(cluster, base or str(self._base), os.environ)
            stores: set[Path] = set()
            with suppress(OSError):
                stores.update(path.parent.glob(f"{path.name}.{LAYOUT}"))
                # With a secret, the name of a store goes on with "@" and a digest.
                stores.update(path.parent.glob(f"{path.name}%40*.{LAYOUT}"))
            if store := self._find_superior(stores - {self._own}):
                return (
                    f"it has not read .env, whose cluster {cluster!r} has its store in "
                    f"{store}. {_LOAD_DOTENV}, {_OTHER_CLUSTER}"
                )
        seeds = unread.get("seeds") if self._rank == Rank.SCRIPT else None
        if seeds and not (self._is_in_use() or _are_unknown_services(seeds)):
            return (
                f"it has not read .env, which sets MESHCACHE_SEEDS. {_LOAD_DOTENV}. "
                "For a cache on this machine alone, set MESHCACHE_SEEDS to an empty "
                "value in the environment."
            )
        return ""


@lru_cache(maxsize=1)
def _are_unknown_services(seeds: str) -> bool:
    """Return whether all *seeds* are bare names that this machine cannot resolve.

    Such names are meant for containers, so they show no cluster that a job could join.
    """
    for seed in seeds.replace(",", " ").split():
        if not (service := _SERVICE.fullmatch(seed)):
            return False
        with suppress(OSError, UnicodeError):
            getaddrinfo(service[1].encode(), None)
            return False
    return True
