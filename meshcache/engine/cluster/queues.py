"""The queues in which calls to all hosts wait for their turns (`meshcache.turns`).

Turns spread the calls that all hosts make to each other. They do not help a host that
all others call at once, as one that has just joined. So such a *newcomer* calls first,
in its own turns, and each older host waits for that. Its first call brings its backlog.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.config.timers import ScaledTimers
from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import Context
from meshcache.model import Member, host_id_of
from meshcache.store.recovery.cursors import Cursors
from meshcache.turns import Turns

ENGINE_TURNS: Final = 3
APPLICATION_TURNS: Final = 8

NEWCOMER_POLL_INTERVAL: Final = 0.05
"""A newcomer may call a sibling of this node, which only the store then shows."""


class Queue(Enum):
    """What waits for a call."""

    APPLICATION = auto()
    """A caller. These calls have turns of their own, so the others delay none."""
    PARTITIONS = auto()
    """Partitions that this host has yet to serve."""
    BACKGROUND = auto()
    """Nothing yet. Only these calls wait for a newcomer."""


@final
class Queues:
    """One node's queues. Confined to the I/O thread."""

    def __init__(self, context: Context, peers: Peers, cursors: Cursors) -> None:
        self._context = context
        self._peers = peers
        self._cursors = cursors
        self._engine = Turns[Peer](ENGINE_TURNS)
        self._application = Turns[Peer](APPLICATION_TURNS)
        self._all = self._application, self._engine
        self._due = NEVER
        self._newcomers: dict[int, float] = {}

    @property
    def timers(self) -> ScaledTimers:
        """The timers for the present number of hosts."""
        config, hosts = self._context.config, len(self._peers.host_ids)
        return ScaledTimers(hosts, config.request_timeout, config.outage_timeout)

    def is_unneeded(self, turns: int = ENGINE_TURNS) -> bool:
        """Return whether every other host can have a turn at the same time."""
        hosts = self._peers.host_ids
        return len(hosts) - (self._context.me.host_id in hosts) <= turns

    def add(self, queue: Queue, peer: Peer, call: Callable[[], None]) -> None:
        """Make *call* in the peer's turn. One that is known to be late needs none."""
        turns = self._application if queue is Queue.APPLICATION else self._engine
        due = now = self._context.now
        if queue is Queue.BACKGROUND:
            due = max(now, self._newcomers.get(peer.member.store, now))
        needs_turn = peer.usable and not self.is_unneeded(turns.limit)
        if needs_turn or due > now or peer in turns:
            turns.add(peer, peer.rank, call, due)
            self._plan()
        else:
            call()

    def end_turn(self, peer: Peer, *, has_answered: bool) -> None:
        """Let the next peer be called, because a call to this one has ended."""
        for turns in self._all:
            if has_answered:
                turns.end(peer, self._context.now)
            else:
                turns.release(peer)
        self._plan()

    def cancel(self, peer: Peer) -> None:
        """Drop the turn of a peer that has failed or left, and its waiting calls."""
        for turns in self._all:
            turns.cancel(peer)
        self._plan()

    def _plan(self) -> None:
        due = min(turns.deadline() for turns in self._all)

        def advance(now: float) -> None:
            if self._due == due:
                self._due = NEVER
                for turns in self._all:
                    turns.advance(now)
                self._plan()

        if due < self._due:
            self._due = due = max(due, self._context.now)
            self._context.timers.at(due, advance, lambda: self._due == due)

    def meet(self, member: Member) -> None:
        """Wait for a call from the host of a new member, if that is a newcomer.

        A host that returns is none. It may serve old entries, so it must be told soon.
        """
        context, is_new = self._context, member.host_id not in self._peers.host_ids
        if not (is_new and member.weight and self.timers.is_large_cluster):
            return
        if member.epoch > context.me.epoch and member.store not in self._cursors.read():
            if not self._newcomers:
                context.timers.at(context.now, self._check_newcomers)
            self._newcomers[member.store] = context.now + self.timers.newcomer_seconds

    def _check_newcomers(self, now: float) -> None:
        cursors = self._cursors.read()
        for store, until in [*self._newcomers.items()]:
            if now >= until or (store in cursors and cursors[store].synced):
                del self._newcomers[store]
                for peer in self._peers.list_on_host(host_id_of(store)):
                    self._engine.hasten(peer, now)
        self._plan()
        if self._newcomers:
            self._context.timers.at(now + NEWCOMER_POLL_INTERVAL, self._check_newcomers)
