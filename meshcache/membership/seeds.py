"""The schedule for contacting seeds.

Seeds are retried forever, because the sides of a long split may have forgotten each
other. Retries back off up to `interval`, or up to one second while the node is alone.

Seeds take turns (`meshcache.turns`). The first that answer name the members, so a node
that joins a large cluster connects to few of its seeds.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable
from math import ceil
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.model import Member, NodeId
from meshcache.turns import Turns

MAX_SEEDS: Final = 256
"""Discovery may return thousands of addresses, and any few are enough."""

_TURNS: Final = 3
_MAX_ROUNDS: Final = 12
"""More seeds get more turns, so that all are tried in 3 s even if none answers."""

_FIRST_RETRY: Final = 0.25
_ALONE_RETRY: Final = 1.0
_SPREAD: Final = 0.1


@final
class Seeds:
    """When to contact which address. Confined to the I/O thread.

    Attributes:
        responders: the node that last answered at each seed. Its own address may
            differ, as when it has taken over the fixed port of its host.
        strangers: the address of each such node, if that was unverified then.
        turns: the seeds that are due, and those whose answer is.
    """

    __slots__ = (
        "_contacted_at",
        "_deadline",
        "_interval",
        "_next",
        "_retry",
        "_rng",
        "responders",
        "strangers",
        "turns",
    )

    def __init__(self, interval: float, rng: random.Random) -> None:
        self._interval = interval
        self._rng = rng
        self._next: dict[str, float] = {}
        self._retry: dict[str, float] = {}
        self._deadline: float | None = None
        self.responders: dict[str, NodeId] = {}
        self.strangers: dict[str, str] = {}
        self._contacted_at: dict[str, float] = {}
        self.turns: Final = Turns[str](_TURNS)

    def replace(
        self, addresses: Iterable[str], now: float, first: Collection[str] = ()
    ) -> None:
        """Replace the seeds. New ones are due at once, or just after the *first*."""
        known = self._next
        wanted = list(dict.fromkeys(addresses))[:MAX_SEEDS]
        self.turns.limit = max(_TURNS, ceil(len(wanted) / _MAX_ROUNDS))
        later = now + _FIRST_RETRY if first else now
        self._next = {a: known.get(a, now if a in first else later) for a in wanted}
        self._retry = {
            address: self._retry.get(address, _FIRST_RETRY) for address in wanted
        }
        for address in known.keys() - self._next.keys():
            self.responders.pop(address, None)
            self.strangers.pop(address, None)
            self._contacted_at.pop(address, None)
            self.turns.cancel(address)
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
        return [address for address in due if address not in self.turns]

    def record_contact(self, address: str, now: float) -> None:
        """Note that a ping has been sent to *address*."""
        self._contacted_at.setdefault(address, now)

    def find_first_contact(self, address: str) -> float:
        """Return when *address* was first pinged; `NEVER` if it waits for its turn."""
        return self._contacted_at.get(
            address, NEVER if address in self.turns else -NEVER
        )

    def handle_ack(self, address: str, now: float, node: NodeId | None = None) -> None:
        """Note that *node* answered at *address*: the next contact can wait."""
        if address in self._next:
            if node is not None:
                self.responders[address] = node
                self.strangers.pop(address, None)
            self._retry[address] = self._interval
            self._plan(address, now, self._interval)

    def handle_stranger(self, address: str, member: Member) -> None:
        """Note that a node answered at *address*, but has yet to at its own.

        The retries go on, so that it is soon reported if it never does.
        """
        if address in self._next:
            self.responders[address] = member.node_id
            self.strangers[address] = member.address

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
        if self._deadline is None:
            return None
        return min(self._deadline, self.turns.deadline())

    def _plan(self, address: str, now: float, delay: float) -> None:
        spread = self._rng.uniform(1 - _SPREAD, 1 + _SPREAD)
        self._next[address] = now + delay * spread
        self._deadline = min(self._next.values())
