"""The subscriptions of one gateway's clients, and the delivery of messages to them."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import Final, Protocol, final

from meshcache.atomic.redis import resp
from meshcache.gateways.connection import MAX_OUTPUT_BYTES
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
