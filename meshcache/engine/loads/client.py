"""Loads of keys that another host holds, for the application.

The owner answers with the value, or with the lease to load it; a caller that asks for
what is being loaded waits there. Each caller asks for itself, and has one answer:

    Got       the value, from the owner's store or from a load
    Granted   this caller loads; with a lease for everybody, or else for itself alone
    Raised    the loader raised elsewhere
    Here      the partition has come to this host: look there

An owner that is silent costs one time-out. One that is gone is replaced, by another
member of its host or by the next owner, for as long.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.codec.failure import Failure
from meshcache.codec.messages import (
    Failed,
    Filled,
    Leased,
    LeaseRelease,
    LeaseSet,
    Load,
    NotOwner,
    Reason,
    Refused,
)
from meshcache.engine.core import Core
from meshcache.engine.ops import (
    ALONE,
    EndLoad,
    Got,
    Granted,
    Here,
    LoadKey,
    Outcome,
    Raised,
    Ticket,
    Tier,
    TimedOut,
)
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.requests.calls import Answer, Calls, Loss
from meshcache.engine.requests.subscriptions import Subscriptions
from meshcache.hashing import partition_of
from meshcache.model import home_of
from meshcache.store.generations import Stamp

__all__ = ["LoadClient"]

MAX_CHAIN: Final = 64
"""How many of the loaders around a load its message names (`messages.Load`)."""

RETRY: Final = 0.02
"""Seconds before another owner is asked, where the one before has gone."""


@final
class LoadClient:
    """The loading part of the engine, for the application."""

    __slots__ = ("_asking", "_granted", "calls", "core", "subscriptions")

    def __init__(self, core: Core, calls: Calls, subscriptions: Subscriptions) -> None:
        self.core = core
        self.calls = calls
        self.subscriptions = subscriptions
        self._asking: dict[Ticket, _Asking] = {}
        # Leases that callers of this process have, to be given back if one is gone.
        self._granted: dict[Ticket, list[EndLoad]] = {}

    def ask(self, ticket: Ticket, op: LoadKey) -> None:
        """Ask the owner of one key."""
        self._asking[ticket] = asking = _Asking(self, ticket, op)
        asking.go()

    def end(self, ticket: Ticket, outcome: Outcome) -> None:
        """Tell a caller what came of its question."""
        asking = self._asking.pop(ticket, None)
        if asking is None:
            return
        if isinstance(outcome, Granted):
            self.note(ticket, outcome, asking.op.key, asking.op.hashed)
            self.core.counters.local += outcome.lease is None
        self.core.complete(ticket, outcome)

    def note(self, ticket: Ticket, granted: Granted, key: bytes, hashed: int) -> None:
        """Remember a lease until it is handed in."""
        if granted.lease is not None:
            back = EndLoad(ticket, granted.store, granted.lease, key, hashed)
            self._granted.setdefault(ticket, []).append(back)

    def give_up(self, op: EndLoad) -> None:
        """Hand in what came of a load that a caller of this process was leased."""
        left = [b for b in self._granted.pop(op.ticket, []) if b.lease != op.lease]
        if left:
            self._granted[op.ticket] = left
        peers = self.core.peers.of(home_of(op.store))
        if not peers:
            return
        peer = next((peer for peer in peers if peer.usable), peers[0])
        if op.value is None:
            failure = op.failure or Failure("", "", "", b"")
            back = LeaseRelease(op.store, op.lease, op.key, *failure)
            self.core.send(peer, back)
        else:
            done = LeaseSet(op.store, op.lease, op.key, op.value, op.ttl_ms)
            self.core.send(peer, done)

    def cancel(self, ticket: Ticket) -> None:
        """Hear that a caller of this process does not wait any more."""
        asking = self._asking.pop(ticket, None)
        if asking is not None and asking.rid is not None:
            self.calls.cancel(asking.rid)
        for back in self._granted.get(ticket, []):
            self.give_up(back)


@final
class _Asking:
    """One question, to one owner after another."""

    def __init__(self, client: LoadClient, ticket: Ticket, op: LoadKey) -> None:
        core = client.core
        self.op = op
        self.rid: int | None = None
        self._client = client
        self._core = core
        self._ticket = ticket
        self._until = core.now + op.timeout
        self._patience = core.config.request_timeout
        self._stamp: Stamp | None = None

    def go(self, but: Peer | None = None) -> None:
        """Ask the host that holds the key; if that is *but*, which is gone, another."""
        core, op = self._core, self.op
        if core.store.takes(op.hashed):
            self._end(Here())
            return
        peer = core.peer_of(op.hashed, but)
        if peer is None:
            self._again(but)
            return
        self._client.subscriptions.require(peer)
        self._stamp = core.store.stamp(op.hashed)
        message = Load(
            0,
            peer.member.epoch,
            max(1, int((self._until - core.now) * 1000)),
            core.me.node_id,
            op.key,
            op.loader,
            op.loader_version,
            op.args,
            op.chain[-MAX_CHAIN:],
            op.newer_than,
            op.tags,
        )
        self.rid = self._client.calls.start(
            peer,
            lambda rid: message._replace(rid=rid),
            core.now + core.config.request_timeout,
            lambda answer: self._answered(answer, peer),
            lambda why: self._lost(why, peer),
            until=self._until,
        )
        if self.rid is None:
            self._end(ALONE)

    def _again(self, but: Peer | None) -> None:
        """Ask once more in a moment, unless such moments have made a whole time-out.

        Where the holder is gone, this caller loads before there is a new one.
        The time for which a load was waited for does not count. If it did, all who wait
        for a long one would load, each for itself, when the owner is killed.
        """
        core = self._core
        self._patience -= RETRY
        if self._patience < 0 or self._is_lost(but):
            self._end(ALONE)
        else:
            core.timers.at(core.now + RETRY, lambda _now: self._retry(but))

    def _is_lost(self, but: Peer | None) -> bool:
        """Whether the holder is gone, and nobody has taken over yet."""
        core, hashed = self._core, self.op.hashed
        if partition_of(hashed) in core.routes.lost:
            return True
        return but is not None and but.avoided and core.peer_of(hashed, but) is None

    def _retry(self, but: Peer | None) -> None:
        if self._client._asking.get(self._ticket) is self:  # noqa: SLF001 - its own
            self.go(but)

    def _answered(self, answer: Answer, peer: Peer) -> None:
        core, stamp = self._core, self._stamp
        pending, home = core.recovery.pending, peer.member.home
        match answer:
            case Filled() if pending and pending.covers(
                self.op.key, answer.value, home
            ):
                self._end(ALONE)
            case Filled(_, value, ttl_ms, version, loaded):
                tier = Tier.FILL if loaded else Tier.PEER
                expires = core.expires(ttl_ms)
                kept = stamp if version else None
                self._end(Got(value, expires, version, tier, kept))
            case Leased(_, store, lease):
                self._end(Granted(lease, store, Tier.FILL, stamp))
            case Failed(_, type_name, message, traceback, args):
                self._end(Raised(Failure(type_name, message, traceback, args)))
            case NotOwner():
                core.counters.not_owner_received += 1
                if core.moved(self.op.hashed, peer.member.home):
                    self.go()
                else:
                    self._again(None)
            case Refused(_, Reason.TIMED_OUT):
                self._end(TimedOut())
            case Refused(_, Reason.LEAVING | Reason.WRONG_EPOCH):
                self._again(peer)
            case _:
                self._end(ALONE)

    def _lost(self, why: Loss, peer: Peer) -> None:
        if why is Loss.GONE:
            self._again(peer)
        else:
            self._end(TimedOut() if why is Loss.LATE else ALONE)

    def _end(self, outcome: Outcome) -> None:
        self._client.end(self._ticket, outcome)
