"""A node's life: started, stopped, forked, and the caches that are bound to it.

`Node` adds what can be asked about the cluster. Caches need no more than this.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from enum import Enum
from threading import RLock
from typing import Any, Final, Self, Unpack
from weakref import WeakSet

from meshcache import native
from meshcache.clock import monotonic
from meshcache.codec.messages import LoaderName, Publish
from meshcache.config import Config, Keywords, disabled
from meshcache.engine.effects import Changed, MakeReport
from meshcache.engine.ops import ReportMade
from meshcache.errors import ConfigError
from meshcache.runtime.attached import Attached
from meshcache.runtime.counters import OTHERS, TIERS
from meshcache.runtime.deprecated_stats import add_deprecated_stats
from meshcache.runtime.driver import Told
from meshcache.runtime.events import Events
from meshcache.runtime.figures import compute_figures
from meshcache.runtime.fork import watch
from meshcache.runtime.gateways import Gateways
from meshcache.runtime.ledger import Ledger
from meshcache.runtime.loaders import Loader
from meshcache.runtime.local import LocalRuntime
from meshcache.runtime.platforms import create_runtime
from meshcache.runtime.readiness import Readiness
from meshcache.runtime.runtime import Moving, Runtime
from meshcache.runtime.totals import (
    Publisher,
    Sample,
    add_usage,
    find_counter_file,
    read_counts,
    replace_counters,
)
from meshcache.store.accounts import Usage
from meshcache.transport.threads import start_thread

__all__ = ["STOP_TIMEOUT", "Lifecycle", "NodeState", "running"]

_log = logging.getLogger("meshcache.node")
STOP_TIMEOUT: Final = 5.0
EXIT_TIMEOUT: Final = 5.0
"""Seconds for the end of a process. Most of it is for handing over."""

SUCCESSOR: Final = 3.0
"""Seconds before that, in which the last of a host's processes waits for a new one."""

FAREWELL: Final = 1.0
"""Seconds of a stop that are left for the farewell."""


class NodeState(Enum):
    """Where a node is in its life."""

    NEW = "new"
    RUNNING = "running"
    STOPPED = "stopped"
    DISABLED = "disabled"
    """MESHCACHE_DISABLE is set: every cache is empty and every loader runs."""


class Lifecycle:
    """One participant in a cluster, as its caches see it. Thread-safe."""

    make_runtime: Callable[..., Runtime] = staticmethod(create_runtime)
    """What it runs on; `meshcache.testing` has one without threads and sockets."""

    def __init__(self, **settings: Unpack[Keywords]) -> None:
        self.config: Final = Config.load(os.environ, **settings)
        self._disabled = disabled(os.environ)
        self._lock = RLock()
        self._runtime: Runtime | None = None
        self._stopped = False
        self._forked = False
        self._alone = False
        self._loaders: dict[LoaderName, Loader] = {}
        self._attached: WeakSet[Attached] = WeakSet()
        self._ledger = Ledger()
        self._publisher: Publisher | None = None
        self._events = Events()
        self._gateways = Gateways()
        self._readiness = Readiness()
        watch(self)

    def __repr__(self) -> str:
        runtime = self._runtime
        where = "" if runtime is None else f" {runtime.me.name} at {runtime.me.address}"
        return f"<Node of {self.config.cluster!r}: {self.state.value}{where}>"

    @property
    def state(self) -> NodeState:
        """Where this node is in its life."""
        if self._disabled:
            return NodeState.DISABLED
        if self._stopped:
            return NodeState.STOPPED
        return NodeState.NEW if self._runtime is None else NodeState.RUNNING

    def start(self) -> Self:
        """Start this node if it does not run. Safe to call again.

        Raises:
            ConfigError: it cannot listen.
        """
        with self._lock:
            self._stopped = False
            self._running()
        return self

    def _running(self, *, lazy: bool = False) -> Runtime | None:
        """Return the runtime, started if need be; None when disabled or stopped.

        A *lazy* caller only wants to use a cache, and may be a short-lived job.
        """
        runtime = self._runtime
        if runtime is None:
            with self._lock:
                if self._runtime is None and not self._disabled and not self._stopped:
                    self._launch(lazy=lazy)
                runtime = self._runtime
        if runtime is not None and not lazy:
            runtime.end_probation()
        return runtime

    def _launch(self, *, lazy: bool) -> None:
        if self._forked:
            self._forked = False
            _log.info("started again in process %d, after a fork", os.getpid())
        config = replace(self.config, host_lane=False) if self._alone else self.config
        runtime = self.make_runtime(config, self._heard, lazy=lazy)
        for loader in self._loaders.values():
            runtime.register(loader)
        self._publisher = Publisher(runtime.place, self._take_sample)
        runtime.on_housekeeping = self._publisher.publish_if_due
        self._runtime = runtime
        try:
            if not isinstance(runtime, LocalRuntime):
                self._gateways.open(self, self.config)
        except ConfigError:
            self._detach_runtime()
            runtime.stop(0.0)
            raise
        _running.add(self)
        _stop_before_exit()

    def _heard(self, news: Told | Moving) -> None:
        if isinstance(news, Changed):
            self._events.publish(news)
        elif isinstance(news, Publish):
            self._gateways.hear(*news)
        elif isinstance(news, MakeReport):
            start_thread("report", self._report)
        elif isinstance(news, Moving):
            self._alone = news.alone
            start_thread("move", self._move)

    def _move(self) -> None:
        """Start again as a new member, in another store, while the caches are used."""
        with self._lock:
            runtime = self._detach_runtime()
            self._rebind()
        if runtime is not None:
            runtime.stop(STOP_TIMEOUT)
            self._running()

    def _detach_runtime(self) -> Runtime | None:
        """Publish the runtime's last counts, and return it for the caller to stop."""
        if self._publisher is not None:
            self._publisher.close()
        runtime, self._runtime = self._runtime, None
        return runtime

    def stats(self) -> dict[str, Any]:
        """Return this process's metrics, nested by section.

        `caches` has the figures of each cache, and of each memoized function as
        `cache|function`. docs/reference/metrics.md explains every key.
        """
        stats, counts = self._take_sample()
        runtime, publisher = self._runtime, self._publisher
        stats["caches"] = compute_figures(
            add_usage(counts, runtime.store if runtime else None),
            read_counts(publisher.file if publisher else None),
        )
        return stats

    def host_stats(self) -> dict[str, Any]:
        """Return `stats` with each counter summed over this host's processes.

        The sums include processes that have exited, and lag by about a second. This
        does not start the node: numbers that are unknown without it are left out.
        """
        if self._disabled:
            return self.stats()
        runtime, publisher = self._runtime, self._publisher
        if publisher is not None:
            publisher.publish()
        file = publisher.file if publisher else find_counter_file(self.config)
        stats = self._take_sample().stats
        replace_counters(stats, file)
        counts = add_usage(read_counts(file), runtime.store if runtime else None)
        stats["caches"] = compute_figures(counts)
        for figures in () if runtime else stats["caches"].values():
            for key in Usage._fields:
                del figures[key]
        return stats

    def _take_sample(self) -> Sample:
        runtime, counts = self._runtime, self._ledger.read()
        parts: dict[str, Any] = {} if runtime is None else runtime.stats()
        rows = counts.values()
        stats = {
            "state": self.state.value,
            "native": native.built,
            "reads": {tier: sum(row.get(tier, 0) for row in rows) for tier in TIERS},
            **{key: sum(row.get(key, 0) for row in rows) for key in OTHERS},
            "events": self._events.stats(),
            "gateways": self._gateways.stats(),
            **parts,
        }
        return Sample(add_deprecated_stats(stats) if parts else stats, counts)

    def _report(self) -> None:
        """Find out what somebody wants to know of this node, and tell."""
        from meshcache.runtime.report import hottest, report  # noqa: PLC0415 - seldom

        runtime, publisher = self._runtime, self._publisher
        if runtime is not None and publisher is not None:
            publisher.publish()  # Before the pause, so that siblings report it too.
            keys = hottest(list(self._attached))
            caches = add_usage(read_counts(publisher.file), runtime.store)
            stats = self._take_sample().stats
            body = report(stats, keys, runtime.store.shared.floors, caches)
            runtime.tell(ReportMade(body))

    def drain(self, timeout: float = STOP_TIMEOUT) -> int:
        """Hand what this host holds to other hosts, while the node goes on to serve.

        That begins when all processes of the host have drained or stopped; until then
        the data stays where it is, and this returns at once. A drained node owns
        nothing any more: stop it afterwards.

        Returns:
            how many of the 16,384 partitions other hosts have not taken over within
            *timeout* seconds. 0 also if there is no other host.
        """
        runtime = self._runtime
        if runtime is None:
            return 0
        self._readiness.mark_draining()
        return runtime.drain(timeout)

    def stop(self, timeout: float = STOP_TIMEOUT) -> int:
        """Say farewell to the cluster and close everything, within *timeout* seconds.

        The last process of a host hands over what the host holds before (`drain`), and
        this returns what that does. Loaders that run are not waited for. Reads through
        a stopped node run their loaders and store nothing; writes raise `NodeClosed`.
        `start` starts it again, as a new member.
        """
        end = monotonic() + timeout
        left = self.drain(timeout - min(FAREWELL, timeout / 2))
        if left:
            _log.warning(
                "%r: other hosts have not taken over %d of 16384 partitions within %s "
                "s, and will load them again; give `stop` more time",
                self,
                left,
                timeout,
            )
        if self._publisher is not None:
            self._publisher.publish()  # The gateways' counters end with them.
        ended = self._gateways.stop(max(0.0, end - monotonic()))
        with self._lock:
            runtime = self._detach_runtime()
            self._stopped = True
            self._readiness = Readiness()
            self._rebind()
            _running.discard(self)
        if runtime is not None and not (runtime.stop(end - monotonic()) and ended):
            _log.warning("%r: a thread did not end within %s s", self, timeout)
        self._events.rest(until=end)
        return left

    def stop_at_exit(self) -> None:
        """Stop as the process ends, which need not be the end of its host."""
        runtime = self._runtime
        if runtime is not None:
            runtime.await_successor(SUCCESSOR)
        self.stop(EXIT_TIMEOUT)

    def renew(self, timeout: float = STOP_TIMEOUT) -> None:
        """Stop this node, and let its next use start it again, as a new member."""
        self.stop(timeout)
        with self._lock:
            self._stopped = False

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def after_fork_in_child(self) -> None:
        """Let go of what belongs to the parent; the next use starts a node here."""
        runtime, self._runtime = self._runtime, None
        self._lock = RLock()
        self._readiness = Readiness()
        self._publisher = None
        self._ledger.after_fork_in_child()
        self._events.after_fork_in_child()
        self._gateways.abandon_after_fork()
        self._rebind()
        _running.discard(self)
        if runtime is not None:
            self._forked = True
            runtime.abandon_after_fork()

    def _rebind(self) -> None:
        for region in list(self._attached):
            region.rebind(None)

    def register(self, loader: Loader) -> None:
        """Let peers have *loader* run in this process."""
        with self._lock:
            self._loaders[loader.loader_name] = loader
            if self._runtime is not None:
                self._runtime.register(loader)

    def attach(self, region: Attached) -> Runtime | None:
        """Give *region* the runtime, now and whenever it is another; return it."""
        with self._lock:
            self._attached.add(region)
            self._ledger.track(region.name, region.counters)
            runtime = self._running(lazy=True)
            # Under the lock, or a stop at this moment would be overwritten.
            region.rebind(runtime)
            return runtime

    def release(self) -> list[Attached]:
        """Let go of all caches: each asks at its next use which node to use."""
        with self._lock:
            attached = list(self._attached)
            self._attached.clear()
            for region in attached:
                region.rebind(None)
        return attached

    def count_anew(self, regions: Iterable[Attached]) -> None:
        """Leave out of `stats` what *regions* have counted on other nodes."""
        with self._lock:
            for region in regions:
                self._ledger.track(region.name, region.counters)
                self._ledger.exclude_past(region.counters)

    def catch_up(self) -> None:
        """Do what is due by now, if this node runs: time has been moved."""
        runtime = self._runtime
        if runtime is not None:
            runtime.catch_up()


# Kept alive by this: one that nobody holds any more still is a member.
_running: set[Lifecycle] = set()


def running() -> list[Lifecycle]:
    """Return the nodes of this process that run."""
    return list(_running)


@atexit.register
def _stop_all() -> None:
    """Say farewell at exit, so that peers need not find out."""
    for node in list(_running):
        node.stop_at_exit()


def _stop_before_exit() -> None:
    """Have a child of `multiprocessing`, or of Celery, say farewell as well.

    Such children end by `os._exit`, without `atexit`. Those of `multiprocessing` run
    its finalizers before, and those of Celery's pool no more than a signal of Celery's.
    """
    for name in ("multiprocessing.util", "billiard.util"):
        util = sys.modules.get(name)
        if util is not None:
            util.Finalize(None, _stop_all, exitpriority=0)
    signals = sys.modules.get("celery.signals")
    if signals is not None:
        signals.worker_process_shutdown.connect(_stop_with_celery, weak=False)


def _stop_with_celery(**_: object) -> None:
    _stop_all()
