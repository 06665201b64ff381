"""Requests under way: each has one answer, one loss or one time-out, and then is over.

A call that a peer does not answer in time marks the peer as avoided and asks membership
to probe it. `Pending` puts a call's deadline off: the owner lives and the load goes on.
Answers to calls that are over are counted and dropped.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final, TypeAlias, final

from meshcache.clock import NEVER
from meshcache.codec.mail import Route
from meshcache.codec.messages import (
    Cancel,
    Carried,
    CopiesKept,
    Data,
    EntriesCopied,
    Failed,
    Filled,
    Followed,
    KeysFetched,
    Leased,
    Listed,
    NotOwner,
    PartitionsFound,
    PartitionsGiven,
    Pending,
    Refused,
    Report,
    TableEpoch,
    Written,
)
from meshcache.codec.recovery import InvalidationsApplied, PartitionsReleased
from meshcache.codec.replication import BackupApplied, StreamData, StreamOpened
from meshcache.engine.core import Core
from meshcache.engine.partitions.peers import Peer

__all__ = ["LAST_WORDS", "Answer", "Call", "Calls", "Loss"]

Answer: TypeAlias = (
    Followed
    | Filled
    | Leased
    | Failed
    | Written
    | TableEpoch
    | Listed
    | PartitionsFound
    | PartitionsGiven
    | Carried
    | Report
    | KeysFetched
    | CopiesKept
    | EntriesCopied
    | StreamOpened
    | StreamData
    | BackupApplied
    | InvalidationsApplied
    | PartitionsReleased
    | NotOwner
    | Refused
)


LAST_WORDS: Final = 0.1
"""Seconds for which the answers of a peer that has left may be on their way."""


class Loss(Enum):
    """Why a call has no answer."""

    AVOIDED = "avoided"
    """It was never sent: the peer is avoided, or too many calls are under way."""
    SILENT = "silent"
    """The peer did not answer in time."""
    GONE = "gone"
    """The connection broke, or membership gave the peer up."""
    LATE = "late"
    """The peer lives, but the caller's time is over."""


@final
@dataclass(slots=True, eq=False)
class Call:
    """One request under way, and what to do when it ends."""

    rid: int
    peer: Peer
    deadline: float
    until: float
    answered: Callable[[Answer], None]
    lost: Callable[[Loss], None]
    listens: bool = False


@final
class Calls:
    """All requests of this node that are under way, bounded by `max_requests`."""

    __slots__ = ("_by_rid", "_core", "_next", "_suspect")

    def __init__(self, core: Core, suspect: Callable[[Peer], None]) -> None:
        self._core = core
        self._suspect = suspect
        self._by_rid: dict[int, Call] = {}
        self._next = core.rng.getrandbits(48)

    def __len__(self) -> int:
        return len(self._by_rid)

    def start(
        self,
        peer: Peer,
        message: Callable[[int], Data],
        deadline: float,
        answered: Callable[[Answer], None],
        lost: Callable[[Loss], None],
        *,
        until: float = NEVER,
        avoided_too: bool = False,
        listens: bool = False,
    ) -> int | None:
        """Send what *message* makes of a fresh request id, and return that id.

        The peer has to give a sign of life before *deadline*, and its answer before
        *until*. A caller that *listens* wants to know what was done, and so waits a
        moment for the last words of a peer that leaves.

        Returns None, with nothing sent and *lost* not called, when the peer is
        avoided or too much is under way.
        """
        core = self._core
        if peer.avoided and not avoided_too:
            return None
        if len(self._by_rid) >= core.config.max_requests:
            return None
        self._next += 1
        rid = self._next
        deadline = min(deadline, until)
        self._by_rid[rid] = Call(rid, peer, deadline, until, answered, lost, listens)
        core.timers.at(deadline, lambda now: self._check(rid, now))
        core.send(peer, message(rid))
        return rid

    def ask(
        self,
        peer: Peer,
        question: Callable[[int, int], Data],
        done: Callable[[Answer | None], None],
        *,
        until: float = NEVER,
        avoided_too: bool = False,
    ) -> None:
        """Ask what takes one time-out at most; *done* takes the answer, if any.

        *question* makes the message of a request id and the peer's epoch.
        """
        core, epoch = self._core, peer.member.epoch
        started = self.start(
            peer,
            lambda rid: question(rid, epoch),
            core.now + core.config.request_timeout,
            done,
            lambda _why: done(None),
            until=until,
            avoided_too=avoided_too,
        )
        if started is None:
            done(None)

    def answer(self, message: Answer, route: Route) -> None:
        """End the call that *message* answers."""
        call = self._by_rid.pop(message.rid, None)
        if call is None:
            self._core.counters.late_answers += 1
            if isinstance(message, Leased):
                # Nobody here will load under its leases: they are for the next.
                self._core.reply(route, Cancel(message.rid))
            return
        call.peer.avoided = False
        self._core.record_contact(call.peer.member.store)
        call.answered(message)

    def pending(self, message: Pending) -> None:
        """Put off the deadlines of calls whose load goes on."""
        for rid in message.rids:
            call = self._by_rid.get(rid)
            if call is not None:
                call.peer.avoided = False
                patience = self._core.config.request_timeout
                call.deadline = min(self._core.now + patience, call.until)

    def forget(self, rid: int) -> None:
        """Drop a call without running its callbacks."""
        self._by_rid.pop(rid, None)

    def lose(self, peer: Peer, *, left: bool = False) -> None:
        """End every call to a peer that is gone, or has *left* in good order."""
        for call in [c for c in self._by_rid.values() if c.peer is peer]:
            if left and call.listens:
                # The news of its leaving may have overtaken its answer.
                when = self._core.now + LAST_WORDS
                self._core.timers.at(when, partial(self._end, call))
            else:
                self._end(call)

    def _end(self, call: Call, _now: float = 0.0) -> None:
        if self._by_rid.pop(call.rid, None) is not None:
            self._core.counters.lost += 1
            call.lost(Loss.GONE)

    def silent(self, peer: Peer) -> None:
        """Avoid a peer that did not answer in time, and have it probed."""
        self._core.counters.timeouts += 1
        self._core.avoid(peer)
        self._suspect(peer)

    def _check(self, rid: int, now: float) -> None:
        call = self._by_rid.get(rid)
        if call is None:
            return
        if call.deadline > now:
            self._core.timers.at(call.deadline, lambda later: self._check(rid, later))
            return
        del self._by_rid[rid]
        # Its answer may be lost on the way. If that was a lease, others wait for us.
        self._core.send(call.peer, Cancel(rid))
        if now >= call.until:
            call.lost(Loss.LATE)
            return
        self.silent(call.peer)
        call.lost(Loss.SILENT)
