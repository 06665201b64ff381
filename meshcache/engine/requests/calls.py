"""Control calls in progress. Each ends with one reply, loss or timeout.

A timeout marks the peer as avoided, and has membership probe it. Late replies are
counted and dropped.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final, TypeAlias, final

from meshcache.clock import NEVER
from meshcache.engine.core import Core
from meshcache.engine.partitions.peers import Peer
from meshcache.wire.messages import (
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
from meshcache.wire.outgoing import Route
from meshcache.wire.recovery import InvalidationsApplied, PartitionsReleased
from meshcache.wire.replication import BackupApplied, StreamData, StreamOpened

__all__ = ["LEAVE_GRACE", "Answer", "Call", "Calls", "Loss"]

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


LEAVE_GRACE: Final = 0.1
"""Seconds for which replies may still arrive from a peer that has left."""


class Loss(Enum):
    """Why a call has no reply."""

    AVOIDED = "avoided"
    """It was never sent: the peer is avoided, or too many calls are under way."""
    SILENT = "silent"
    """The peer did not answer in time."""
    GONE = "gone"
    """The connection broke, or the peer is no longer a member."""
    LATE = "late"
    """The peer is alive, but the caller's time limit has passed."""


@final
@dataclass(slots=True, eq=False)
class Call:
    """One call in progress, and its callbacks."""

    rid: int
    peer: Peer
    deadline: float
    until: float
    answered: Callable[[Answer], None]
    lost: Callable[[Loss], None]
    survives_leave: bool = False


@final
class Calls:
    """This node's calls in progress, at most `max_requests`."""

    __slots__ = ("_by_rid", "_core", "_last_rid", "_suspect")

    def __init__(self, core: Core, suspect: Callable[[Peer], None]) -> None:
        self._core = core
        self._suspect = suspect
        self._by_rid: dict[int, Call] = {}
        self._last_rid = core.rng.getrandbits(48)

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
        survives_leave: bool = False,
    ) -> int | None:
        """Send the *message* built for a new request id, and return that id.

        The peer must reply or send a keep-alive by *deadline*, and reply by *until*.
        With *survives_leave*, the call outlives the peer's graceful shutdown by
        `LEAVE_GRACE`.

        If the peer is avoided or there are too many calls, return None without sending
        anything or calling *lost*.
        """
        core = self._core
        if peer.avoided and not avoided_too:
            return None
        if len(self._by_rid) >= core.config.max_requests:
            return None
        self._last_rid += 1
        rid = self._last_rid
        deadline = min(deadline, until)
        self._by_rid[rid] = Call(
            rid, peer, deadline, until, answered, lost, survives_leave
        )
        core.timers.at(deadline, lambda now: self._check_deadline(rid, now))
        core.send(peer, message(rid))
        return rid

    def request(
        self,
        peer: Peer,
        build: Callable[[int, int], Data],
        done: Callable[[Answer | None], None],
        *,
        until: float = NEVER,
        avoided_too: bool = False,
    ) -> None:
        """Make a call with the default timeout, and pass its reply or None to *done*.

        *build* builds the message from a request id and the peer's epoch.
        """
        core, epoch = self._core, peer.member.epoch
        started = self.start(
            peer,
            lambda rid: build(rid, epoch),
            core.now + core.config.request_timeout,
            done,
            lambda _why: done(None),
            until=until,
            avoided_too=avoided_too,
        )
        if started is None:
            done(None)

    def on_reply(self, message: Answer, route: Route) -> None:
        """End the call that *message* answers."""
        call = self._by_rid.pop(message.rid, None)
        if call is None:
            self._core.counters.late_answers += 1
            if isinstance(message, Leased):
                # The caller has gone, so the lease must pass to a waiter.
                self._core.reply(route, Cancel(message.rid))
            return
        call.peer.avoided = False
        self._core.record_contact(call.peer.member.store)
        call.answered(message)

    def on_keepalive(self, message: Pending) -> None:
        """Extend the deadlines of calls that wait for a load."""
        for rid in message.rids:
            call = self._by_rid.get(rid)
            if call is not None:
                call.peer.avoided = False
                timeout = self._core.config.request_timeout
                call.deadline = min(self._core.now + timeout, call.until)

    def cancel(self, rid: int) -> None:
        """Drop a call without running its callbacks."""
        self._by_rid.pop(rid, None)

    def fail_all(self, peer: Peer, *, left: bool = False) -> None:
        """End every call to a peer that has failed, or has *left* gracefully."""
        for call in [c for c in self._by_rid.values() if c.peer is peer]:
            if left and call.survives_leave:
                # Its leave announcement may have overtaken its reply.
                when = self._core.now + LEAVE_GRACE
                self._core.timers.at(when, partial(self._fail_call, call))
            else:
                self._fail_call(call)

    def _fail_call(self, call: Call, _now: float = 0.0) -> None:
        if self._by_rid.pop(call.rid, None) is not None:
            self._core.counters.lost += 1
            call.lost(Loss.GONE)

    def record_timeout(self, peer: Peer) -> None:
        """Avoid a peer that did not answer in time, and have it probed."""
        self._core.counters.timeouts += 1
        self._core.avoid(peer)
        self._suspect(peer)

    def _check_deadline(self, rid: int, now: float) -> None:
        call = self._by_rid.get(rid)
        if call is None:
            return
        if call.deadline > now:
            self._core.timers.at(
                call.deadline, lambda later: self._check_deadline(rid, later)
            )
            return
        del self._by_rid[rid]
        # The lost reply may have granted a lease that others wait for.
        self._core.send(call.peer, Cancel(rid))
        if now >= call.until:
            call.lost(Loss.LATE)
            return
        self.record_timeout(call.peer)
        call.lost(Loss.SILENT)
