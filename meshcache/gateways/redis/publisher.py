"""Sends published messages to the other members, with flow control.

The transport drops messages when a peer's queue is full. So after each window of
messages, publishers wait until every member has acknowledged it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.engine.ops import GetTables, TableDigests
from meshcache.errors import ValueTooLarge
from meshcache.gateways.keyspace import Keyspace
from meshcache.model import NodeId, State
from meshcache.operations.steps import Steps, arun
from meshcache.runtime.gateways import ClientCounters

_WINDOW_MESSAGES: Final = 48
"""Messages between acknowledgements; they fit the queue of an unconnected peer."""

_WINDOW_BYTES: Final = 2**22

_ACK_TIMEOUT: Final = 4.0
"""Seconds that publishers wait for a silent member; redis-py itself waits five."""

_POLL_INTERVAL: Final = 0.002
_RETRY_INTERVAL: Final = 0.05

_log = logging.getLogger("meshcache.gateways")


@final
class Publisher:
    """The outgoing messages of one gateway. Confined to its loop."""

    def __init__(self, keyspace: Keyspace, counters: ClientCounters) -> None:
        self._keyspace, self._counters = keyspace, counters
        self._queue: deque[tuple[bytes, bytes]] = deque()  # At most one per client.
        self._sent = self._window_messages = self._window_bytes = 0
        self._awaiting_acks = False
        self._silent: set[NodeId] = set()
        self._probe: asyncio.Task[object] | None = None

    def publish(self, channel: bytes, message: bytes) -> Steps[None]:
        """Send a message as soon as the window allows, in the order of the calls."""
        runtime = self._keyspace.runtime
        config = runtime.config
        if len(channel) + len(message) > 2 * config.max_value_bytes:  # A frame's size.
            raise ValueTooLarge(
                "the message was not published: it is more than twice max_value_bytes="
                f"{config.max_value_bytes}; raise that setting or send less"
            )
        self._queue.append((channel, message))
        position = self._sent + len(self._queue)
        window = min(_WINDOW_MESSAGES, config.data_hwm)
        while self._sent < position:
            if self._awaiting_acks:
                yield _POLL_INTERVAL
            elif self._window_messages >= window or self._window_bytes >= _WINDOW_BYTES:
                self._awaiting_acks = True
                try:
                    yield from self._wait_for_acks()
                finally:
                    self._awaiting_acks = False
                self._window_messages = self._window_bytes = 0
            else:
                oldest = self._queue.popleft()
                runtime.publish(*oldest)
                self._sent += 1
                self._window_messages += 1
                self._window_bytes += sum(map(len, oldest))

    def _get_live_peers(self) -> set[NodeId]:
        runtime = self._keyspace.runtime
        live = {m.node_id for m in runtime.members() if m.state <= State.SUSPECT}
        return live - {runtime.me.node_id}

    def _wait_for_acks(self) -> Steps[None]:
        """Wait for all peers, except those that timed out and are still silent."""
        peers, deadline = self._get_live_peers(), monotonic() + _ACK_TIMEOUT
        self._silent &= peers
        if self._silent and (self._probe is None or self._probe.done()):
            steps = self._request_acks(tuple(self._silent))
            self._probe = asyncio.create_task(arun(self._keyspace.runtime, steps))
        waiting = peers - self._silent
        while waiting and monotonic() < deadline:
            waiting -= yield from self._request_acks(tuple(waiting))
            if waiting:
                yield _RETRY_INTERVAL
                waiting &= self._get_live_peers()
        for node_id in waiting:
            self._silent.add(node_id)
            self._counters.unconfirmed += 1
            _log.warning(
                "member %s has not acknowledged published messages for %g s; its "
                "subscribers may miss messages until it responds again",
                node_id.hex(),
                _ACK_TIMEOUT,
            )

    def _request_acks(self, nodes: tuple[NodeId, ...]) -> Steps[set[NodeId]]:
        """Return those of *nodes* that have received everything sent so far."""
        outcome = yield GetTables(nodes)
        if not isinstance(outcome, TableDigests):
            return set()
        pairs = zip(nodes, outcome.epochs[1:], strict=True)
        acknowledged = {node_id for node_id, epoch in pairs if epoch is not None}
        self._silent -= acknowledged
        return acknowledged
