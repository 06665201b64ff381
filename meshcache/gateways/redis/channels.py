"""The subscriptions of one gateway's clients, and the delivery of messages to them."""

from __future__ import annotations

import asyncio
import re
from collections import deque
from contextlib import suppress
from typing import Final, Protocol, final

from meshcache.atomic.redis import resp
from meshcache.clock import ChosenDelay, monotonic
from meshcache.config.capacity import LARGE_VALUE_ADVICE
from meshcache.engine.ops import GetTables, TableDigests
from meshcache.errors import ValueTooLarge
from meshcache.gateways.connection import MAX_OUTPUT_BYTES
from meshcache.gateways.keyspace import Keyspace
from meshcache.lifecycle.gateways import ClientCounters
from meshcache.logs import Logger
from meshcache.model import NodeId, State
from meshcache.operations.steps import Steps, arun
from meshcache.patterns import compile_glob

_MESSAGE_OVERHEAD_BYTES: Final = 256


class Subscriber(Protocol):
    """The part of a session that subscriptions use."""

    protocol: int
    channels: set[bytes]
    patterns: set[bytes]

    def push(self, message: bytes) -> None:
        """Send an out-of-band message."""

    def disconnect_slow(self) -> None:
        """Disconnect a client that is too far behind."""


@final
class Channels:
    """Subscribers by channel and pattern. Confined to the loop, except `enqueue`."""

    def __init__(self) -> None:
        self.by_name: Final[dict[bytes, set[Subscriber]]] = {}
        self.by_pattern: Final[dict[bytes, set[Subscriber]]] = {}
        self._compiled: dict[bytes, re.Pattern[bytes]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        # Two totals rather than a balance, so that each has one writing thread.
        self._enqueued_bytes = self._delivered_bytes = 0
        self._overflowed = False

    def subscribe(self, client: Subscriber, name: bytes, *, pattern: bool) -> None:
        """Subscribe a client to a channel or pattern."""
        self._loop = asyncio.get_running_loop()
        if pattern:
            self._compiled[name] = compile_glob(name)
        (client.patterns if pattern else client.channels).add(name)
        table = self.by_pattern if pattern else self.by_name
        table.setdefault(name, set()).add(client)

    def unsubscribe(self, client: Subscriber, name: bytes, *, pattern: bool) -> None:
        """Remove a subscription, if it exists."""
        (client.patterns if pattern else client.channels).discard(name)
        table = self.by_pattern if pattern else self.by_name
        subscribers = table.get(name, set())
        subscribers.discard(client)
        if not subscribers:
            table.pop(name, None)
            if pattern:
                self._compiled.pop(name, None)

    def unsubscribe_all(self, client: Subscriber) -> None:
        """Remove all subscriptions of a client."""
        for name in list(client.channels):
            self.unsubscribe(client, name, pattern=False)
        for name in list(client.patterns):
            self.unsubscribe(client, name, pattern=True)

    def deliver(self, channel: bytes, message: bytes) -> int:
        """Send a message to its subscribers, and return their number."""
        groups = [([b"message"], self.by_name.get(channel, set()))]
        for pattern, subscribers in self.by_pattern.items():
            if self._compiled[pattern].fullmatch(channel):
                groups.append(([b"pmessage", pattern], subscribers))
        for header, subscribers in groups:
            parts = [resp.bulk(part) for part in (*header, channel, message)]
            for client in subscribers:
                client.push(resp.push(parts, client.protocol))
        return sum(len(subscribers) for _, subscribers in groups)

    def enqueue(self, channel: bytes, message: bytes) -> None:
        """Schedule `deliver` from the I/O thread.

        If the loop falls too far behind, all subscribers are disconnected, so that
        none misses a message without noticing.
        """
        loop = self._loop
        if loop is None or not (self.by_pattern or channel in self.by_name):
            return
        size = len(channel) + len(message) + _MESSAGE_OVERHEAD_BYTES
        with suppress(RuntimeError):  # The loop is already closed.
            if self._enqueued_bytes - self._delivered_bytes <= MAX_OUTPUT_BYTES:
                self._enqueued_bytes += size
                loop.call_soon_threadsafe(self._deliver_queued, channel, message, size)
            elif not self._overflowed:
                self._overflowed = True
                loop.call_soon_threadsafe(self._disconnect_subscribers)

    def _deliver_queued(self, channel: bytes, message: bytes, size: int) -> None:
        self._delivered_bytes += size
        self.deliver(channel, message)

    def _disconnect_subscribers(self) -> None:
        self._overflowed = False
        groups = *self.by_name.values(), *self.by_pattern.values()
        for client in {client for group in groups for client in group}:
            client.disconnect_slow()


# --- Sends published messages to the other members, with flow control ---------------
#
# The transport drops messages when a peer's queue is full. So after each window of
# messages, publishers wait until every member has acknowledged it.

_WINDOW_MESSAGES: Final = 48
"""Messages between acknowledgements; they fit the queue of an unconnected peer."""

_WINDOW_BYTES: Final = 2**22

_ACK_TIMEOUT: Final = 4.0
"""Seconds that publishers wait for a silent member; redis-py itself waits five."""

_POLL_INTERVAL: Final = 0.002
_RETRY_INTERVAL: Final = 0.05

_log = Logger("meshcache.gateways")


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
                f"{config.max_value_bytes}; send less, or {LARGE_VALUE_ADVICE}"
            )
        self._queue.append((channel, message))
        position = self._sent + len(self._queue)
        window = min(_WINDOW_MESSAGES, config.data_hwm)
        while self._sent < position:
            if self._awaiting_acks:
                yield ChosenDelay(_POLL_INTERVAL)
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
                yield ChosenDelay(_RETRY_INTERVAL)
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
