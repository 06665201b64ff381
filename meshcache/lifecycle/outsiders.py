"""Keep a node from starting where it would only seem to be in its cluster.

Its deletes would succeed in a cache that the application does not read. So it stays
out: its loaders run, its writes raise with the reason, and it is not ready.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, final

from meshcache.clock import read_wall_time
from meshcache.config import Config
from meshcache.config.system import IS_POSIX
from meshcache.host.lingering import read_kept_rank
from meshcache.host.stores import is_unused
from meshcache.lifecycle.servers.workers import is_loading_worker, is_worker, watcher
from meshcache.lifecycle.stores import store_path
from meshcache.logs import Logger
from meshcache.model import ProcessKind, rank_process
from meshcache.store.layout import LAYOUT

RECHECK_INTERVAL: Final = 1.0

_log = Logger("meshcache.node", defer=True)


@final
class Exclusion:
    """Why a node does not start. Its node's lock guards it.

    Attributes:
        reason: a sentence with the remedy; empty if the last check found none.
        lasting_reason: one that holds for as long as the node exists.
    """

    def __init__(self) -> None:
        self.reason = self.lasting_reason = ""
        self._checked: tuple[int, float] | None = None

    def check(self, config: Config, kind: ProcessKind, now: float) -> bool:
        """Return whether a node with *config* must stay out at the moment."""
        if self.lasting_reason or not IS_POSIX or os.geteuid():
            self.reason = self.lasting_reason
        elif self._checked != (moment := (os.getpid(), now // RECHECK_INTERVAL)):
            self._checked, theirs = moment, find_other_users_store(config, kind)
            self.reason = "" if theirs is None else _describe_store(config, theirs)
        if self.reason:
            _log.warn_once("This process runs without the cache: %s", self.reason)
        return bool(self.reason)


def _describe_store(config: Config, store: Path) -> str:
    return (
        f"it runs as root, and cluster {config.cluster!r} has its store in {store}. "
        "Run it as that store's user, or set another MESHCACHE_CLUSTER."
    )


def find_other_users_store(config: Config, kind: ProcessKind) -> Path | None:
    """Return the store of another user that a job of root has meant, if there is one.

    With seeds, the job joins the cluster instead. The application itself runs as root
    if this process is a server's worker, if root's store is in use, or if either
    outranks the other user's store. Of two stores with the same rank, the other user's
    counts only while it is in use, because that user may merely have tried the script.
    """
    if config.seeds or not config.directory or not config.host_lane:
        return None
    path = store_path(config)
    own = path.with_name(f"{path.name}.{LAYOUT}")
    now = read_wall_time()
    kept = read_kept_rank(own, now)
    ours = max(rank_process(kind, is_in_server=False), kept)
    for user in sorted(path.parents[1].glob("meshcache-[1-9]*")):
        theirs = read_kept_rank(user / own.name, now)
        if theirs >= ours and (theirs > kept or not is_unused(user / own.name)):
            is_server = watcher.has_served or is_worker() or is_loading_worker()
            is_in_use = own.exists() and not is_unused(own)
            return None if is_server or is_in_use else user / own.name
    return None
