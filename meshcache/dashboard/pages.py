"""The dashboard's HTTP responses: the page, its data and errors.

There is no login here. Unless it is public, the dashboard answers only requests that
come from a loopback address, name a loopback host (which prevents DNS rebinding), and
have not passed a proxy.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from hashlib import sha256
from http import HTTPStatus
from pathlib import Path
from threading import Event, Lock
from typing import Any, Final, NamedTuple, final
from urllib.parse import parse_qs

from meshcache.clock import monotonic, time_ns
from meshcache.config.address import parse
from meshcache.dashboard.history import MAX_SILENCE, RETENTION, MetricHistory
from meshcache.errors import NodeClosed
from meshcache.logs import Logger
from meshcache.nodes import Node, NodeState
from meshcache.threads import start_thread

_PAGE: Final = Path(__file__).with_name("page.html")
_FORWARDED: Final = frozenset({"forwarded", "x-forwarded-for", "x-real-ip", "via"})
_READ_METHODS: Final = frozenset({"GET", "HEAD"})

_LOCAL_ONLY: Final = """\
The dashboard answers only this machine, because it has no login.

From elsewhere, forward the port: ssh -L 7950:localhost:7950 HOST
Or allow everyone: `meshcache dashboard --insecure --bind ...`.
"""


class PageResponse(NamedTuple):
    """A complete HTTP response."""

    status: HTTPStatus
    headers: dict[str, str]
    body: bytes


def is_local(client: str | None, headers: Mapping[str, str]) -> bool:
    """Whether a request comes from this machine, and was meant for it.

    Args:
        client: the peer address, if known.
        headers: keyed by lower-case name.
    """
    if client is None or not _FORWARDED.isdisjoint(headers):
        return False
    try:
        peer = parse(f"[{client}]" if ":" in client else client, default_port=1)
        target = parse(headers.get("host", ""), default_port=80)
    except ValueError:
        return False
    return peer.loopback and target.loopback


@final
class Pages:
    """Answers requests for a dashboard. Thread-safe.

    Args:
        watch: the source of the data.
        names: show keys instead of their hashes.
        public: answer requests from anywhere.
    """

    def __init__(self, watch: Watch, *, names: bool, public: bool) -> None:
        self._watch = watch
        self._names = names
        self._public = public
        self._page = _PAGE.read_bytes()
        inline = {
            f"{kind}-src": _hash_inline(self._page, tag)
            for kind, tag in (("script", b"script"), ("style", b"style"))
        }
        rules = {"default-src": "'none'", "connect-src": "'self'", **inline}
        rules |= {"img-src": "data:", "base-uri": "'none'", "form-action": "'none'"}
        rules |= {"frame-ancestors": "'none'"}
        self._headers = {
            "Cache-Control": "no-store",
            "Content-Security-Policy": "; ".join(f"{k} {v}" for k, v in rules.items()),
            "Referrer-Policy": "no-referrer",
            "X-Content-Type-Options": "nosniff",
        }

    def answer(
        self,
        method: str,
        path: str,
        query: str,
        headers: Mapping[str, str],
        client: str | None,
    ) -> PageResponse:
        """Return the response to a request.

        Args:
            method: such as "GET".
            path: relative to the mount point.
            query: the query string.
            headers: keyed by lower-case name.
            client: the peer address, if known.
        """
        if not self._public and not is_local(client, headers):
            return self.answer_text(HTTPStatus.FORBIDDEN, _LOCAL_ONLY)
        if method not in _READ_METHODS:
            return self.answer_text(
                HTTPStatus.METHOD_NOT_ALLOWED, "The dashboard is read-only.\n"
            )
        if path in {"", "/"}:
            return self._answer(HTTPStatus.OK, "text/html", self._page)
        if path != "/data":
            return self.answer_text(
                HTTPStatus.NOT_FOUND, "Not found. The dashboard is at /\n"
            )
        parameters = parse_qs(query)
        try:
            after = float(parameters.get("after", ["0"])[0])
        except ValueError:
            return self.answer_text(
                HTTPStatus.BAD_REQUEST, "after= must be a time in seconds.\n"
            )
        epoch = parameters.get("table", [""])[0]
        shown = self._watch.get_view(after, epoch, names=self._names)
        body = json.dumps(shown, separators=(",", ":")).encode()
        return self._answer(HTTPStatus.OK, "application/json", body)

    def answer_text(self, status: HTTPStatus, text: str) -> PageResponse:
        """Return a plain-text response with the dashboard's security headers."""
        return self._answer(status, "text/plain", text.encode())

    def _answer(self, status: HTTPStatus, kind: str, body: bytes) -> PageResponse:
        own = {
            "Content-Type": f"{kind}; charset=utf-8",
            "Content-Length": str(len(body)),
        }
        return PageResponse(status, self._headers | own, body)


def _hash_inline(page: bytes, tag: bytes) -> str:
    """Return the CSP hashes of the page's inline *tag* elements."""
    found = re.findall(b"<%b>(.*?)</%b>" % (tag, tag), page, re.DOTALL)
    digests = [b64encode(sha256(each).digest()).decode() for each in found]
    return " ".join(f"'sha256-{digest}'" for digest in digests)


# --- Poll the members once a second while the dashboard is open ---------------------

POLL_INTERVAL: Final = 1.0

_log = Logger("meshcache.dashboard")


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
        self._patience = MAX_SILENCE

    def get_view(self, after: float, epoch: str, *, names: bool) -> dict[str, Any]:
        """Return the data for the page; see `MetricHistory.since`."""
        with self._lock:
            self._last_request = monotonic()
            if not self._running and not self._stop.is_set():
                self._running = True
                self._history = MetricHistory()  # Nobody has watched since its end.
                start_thread("dashboard", self._run)
            shown = self._history.since(after, epoch, names=names)
        now = time_ns() / 1e9
        return shown | {
            "cluster": self._cluster,
            "now": now,
            "patience": self._patience,
        }

    def stop(self) -> None:
        """Stop polling."""
        self._stop.set()

    def _run(self) -> None:
        try:
            node = self._node()
            self._cluster = node.config.cluster
            # A silent member delays a poll. If one is later still, the page says so.
            self._patience = MAX_SILENCE + node.config.request_timeout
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
        runtime = node._require_runtime()  # noqa: SLF001 - not a stable name
        ages = {m.node_id: runtime.measure_state_age(m) for m in members}
        with self._lock:
            self._history.add(now, members, table, reports, ages)

    def _should_stop(self) -> bool:
        with self._lock:
            if monotonic() < self._last_request + RETENTION and not self._stop.is_set():
                return False
            self._running = False
            return True
