"""Poll the members once a second while the dashboard is open."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Lock
from typing import Any, Final, final

from meshcache.clock import monotonic, time_ns
from meshcache.dashboard.history import RETENTION, MetricHistory
from meshcache.errors import NodeClosed
from meshcache.nodes import Node, NodeState
from meshcache.transport.threads import start_thread

POLL_INTERVAL: Final = 1.0

_log = logging.getLogger("meshcache.dashboard")


@final
class Watch:
    """Polls a node's cluster. Thread-safe.

    Polling starts with the first `get_view`, and stops `RETENTION` after the last.

    Args:
        of: returns the node; not called before the first request.
        hide_self: hide that node, because it has joined only for the dashboard.
    """

    def __init__(self, of: Callable[[], Node], *, hide_self: bool = False) -> None:
        self._node = of
        self._hide_self = hide_self
        self._lock = Lock()
        self._running = False
        self._last_request = 0.0
        self._stop = Event()
        self._history = MetricHistory()
        self._cluster = ""

    def get_view(self, after: float, epoch: str, *, names: bool) -> dict[str, Any]:
        """Return the data for the page; see `MetricHistory.since`."""
        with self._lock:
            self._last_request = monotonic()
            if not self._running and not self._stop.is_set():
                self._running = True
                start_thread("dashboard", self._run)
            shown = self._history.since(after, epoch, names=names)
        return shown | {"cluster": self._cluster, "now": time_ns() / 1e9}

    def stop(self) -> None:
        """Stop polling."""
        self._stop.set()

    def _run(self) -> None:
        try:
            node = self._node()
            self._cluster = node.config.cluster
            while not self._should_stop():
                began = monotonic()
                # Polling starts a new node, as any other use does.
                if node.state in {NodeState.NEW, NodeState.RUNNING}:
                    with suppress(NodeClosed):  # It has been stopped just now.
                        self._poll(node)
                self._stop.wait(max(0.0, began + POLL_INTERVAL - monotonic()))
        except Exception:  # noqa: BLE001 - logged, and the next request tries again
            _log.exception(
                "the dashboard cannot poll the cluster; the next request will retry"
            )
            with self._lock:
                self._running = False

    def _poll(self, node: Node) -> None:
        reports, me = node.reports(), node.me.node_id
        members = [
            m for m in node.members() if not (self._hide_self and m.node_id == me)
        ]
        table, now = node.table(), time_ns() / 1e9
        with self._lock:
            self._history.add(now, members, table, reports)

    def _should_stop(self) -> bool:
        with self._lock:
            if monotonic() < self._last_request + RETENTION and not self._stop.is_set():
                return False
            self._running = False
            return True
