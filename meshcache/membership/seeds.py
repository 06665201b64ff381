"""The schedule for contacting seeds.

Seeds are retried forever, because the sides of a long split may have forgotten each
other. Retries back off up to `interval`, or up to one second while the node is alone.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable
from typing import Final, final

from meshcache.model import Member, NodeId

MAX_SEEDS: Final = 256
"""Discovery may return thousands of addresses, and any few are enough."""

_FIRST_RETRY: Final = 0.25
_ALONE_RETRY: Final = 1.0
_SPREAD: Final = 0.1


@final
class Seeds:
    """When to contact which address. Confined to the I/O thread.

    Attributes:
        responders: the node that last answered at each seed. Its own address may
            differ, as when it has taken over the fixed port of its host.
    """

    __slots__ = ("_deadline", "_interval", "_next", "_retry", "_rng", "responders")

    def __init__(self, interval: float, rng: random.Random) -> None:
        self._interval = interval
        self._rng = rng
        self._next: dict[str, float] = {}
        self._retry: dict[str, float] = {}
        self._deadline: float | None = None
        self.responders: dict[str, NodeId] = {}

    def replace(
        self, addresses: Iterable[str], now: float, first: Collection[str] = ()
    ) -> None:
        """Replace the seeds. New ones are due at once, or just after the *first*."""
        known = self._next
        wanted = list(dict.fromkeys(addresses))[:MAX_SEEDS]
        later = now + _FIRST_RETRY if first else now
        self._next = {a: known.get(a, now if a in first else later) for a in wanted}
        self._retry = {
            address: self._retry.get(address, _FIRST_RETRY) for address in wanted
        }
        self.responders = {a: n for a, n in self.responders.items() if a in self._next}
        self._deadline = min(self._next.values(), default=None)

    def due(self, now: float, *, alone: bool) -> list[str]:
        """Return the addresses to contact now, and schedule their next attempts."""
        if self._deadline is None or now < self._deadline:
            return []
        due = [address for address, at in self._next.items() if at <= now]
        for address in due:
            delay = min(self._retry[address], self._interval)
            self._retry[address] = 2 * delay
            self._plan(address, now, min(delay, _ALONE_RETRY) if alone else delay)
        return due

    def handle_ack(self, address: str, now: float, node: NodeId | None = None) -> None:
        """Note that *node* answered at *address*: the next contact can wait."""
        if address in self._next:
            if node is not None:
                self.responders[address] = node
            self._retry[address] = self._interval
            self._plan(address, now, self._interval)

    def retry(self, member: Member, now: float) -> None:
        """Contact the seeds that have led to *member*, or may, as if they were new."""
        machine = member.address.rpartition(":")[0]
        for address in self._retry:
            has_answered = self.responders.get(address) == member.node_id
            if has_answered or address.rpartition(":")[0] == machine:
                self._retry[address] = _FIRST_RETRY
                if self._next[address] > now + _FIRST_RETRY:
                    self._plan(address, now, _FIRST_RETRY)

    def deadline(self) -> float | None:
        """Return when the next address is due."""
        return self._deadline

    def _plan(self, address: str, now: float, delay: float) -> None:
        spread = self._rng.uniform(1 - _SPREAD, 1 + _SPREAD)
        self._next[address] = now + delay * spread
        self._deadline = min(self._next.values())
