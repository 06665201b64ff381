"""The state machine that decides a stop. It does no I/O, and reads no clock.

A process that stops cannot tell at first whether its host goes on. If it does, no entry
should move. If it does not, its last process must hand the entries over before it is
killed. The server gives `Notice` of what can still happen, and of how much time is
left. The process keeps serving while it passes through these states:

    state           waits until                        at most
    AWAIT_EXIT      the server lets this process exit, EXIT_DELAY
                    or has ended a busy sibling
    AWAIT_WORKER    a new worker has joined the host   REPLACEMENT_TIMEOUT to appear,
                                                       LOADING_TIMEOUT to load
    AWAIT_HOST      other hosts have room, and a new   REPLACEMENT_TIMEOUT for each
                    one has taken its share
    AWAIT_SIBLINGS  the other workers are stopping
    MEET_SIBLING    a process that has just opened     HANDOVER_STALL_TIMEOUT
                    the store is a known member
    HAND_OVER       other hosts have all partitions    HANDOVER_STALL_TIMEOUT if nothing
                                                       moves, OWNER_TIMEOUT for a taker
    LEAVE

A state passes at once if its event cannot happen. Only a host's last process enters
HAND_OVER, and it goes back to MEET_SIBLING if another one starts.

The deadline overrides these limits. The time is divided from its end:

    | AWAIT_* at most |  snapshots, hottest first  | switch the owners | leave |
    notice                                       cutoff                   deadline
"""

from __future__ import annotations

from enum import Enum, Flag, auto
from typing import Final, NamedTuple, Protocol, final

from meshcache.clock import NEVER
from meshcache.config.timers import (
    CLOSE_TIMEOUT,
    EXIT_DELAY,
    HANDOVER_STALL_TIMEOUT,
    LEAVE_TIMEOUT,
    LOADING_TIMEOUT,
    OWNER_TIMEOUT,
    REPLACEMENT_TIMEOUT,
    SWITCH_SECONDS,
)

LEAVE_SHARE: Final = 1 / 6
SWITCH_SHARE: Final = 1 / 4
"""The parts of a short stop that are kept for the leave, and for switching owners."""

WAIT_SHARE: Final = 2 / 3
"""The part of the time before the cutoff that may pass before the handover begins."""

SWEEP_BYTES_PER_SECOND: Final = 100e6
"""The other hosts clear their stores first, so a large store waits longer for them."""


class Expect(Flag):
    """What can happen before this process exits, and is worth waiting for."""

    NOTHING = 0
    EXIT = auto()
    """The server may finish its requests soon. The exit then runs the stop instead."""
    NEW_WORKER = auto()
    """The server may yet start another worker."""
    LOADING_WORKER = auto()
    """It may have started one already."""
    RELOAD = auto()
    """It has started a whole set of them, perhaps while this one was still loading."""
    NEW_HOST = auto()
    """A host may be starting in place of this one."""
    SIBLINGS_STOP = auto()
    """All workers are stopping, and the first exit would end the others."""
    SIBLING_DIES = auto()
    """The server may be ending a busy worker right now, with no time to hand over."""


TOLD: Final = Expect.LOADING_WORKER | Expect.NEW_HOST
"""The server has told this worker to stop. For a reload, it starts new ones first."""
RECYCLED: Final = Expect.NEW_WORKER | Expect.LOADING_WORKER
"""The server goes on, and replaces each of its other workers that exits."""
UNEXPLAINED: Final = TOLD | RECYCLED


class Notice(NamedTuple):
    """What is known of a stop.

    Attributes:
        expects: what to wait for.
        deadline: the monotonic time by which the node must have left.
        is_final: False for a mere drain, which keeps what it cannot hand over in time.
    """

    expects: Expect = Expect.NOTHING
    deadline: float = NEVER
    is_final: bool = True

    def narrow(self, possible: Expect, deadline: float) -> Notice:
        """Return a notice that expects only what is *possible*, by *deadline*."""
        return Notice(self.expects & possible, min(self.deadline, deadline))


class Stage(Enum):
    """The states of a stop, in their order; see the module's table."""

    AWAIT_EXIT = auto()
    AWAIT_WORKER = auto()
    AWAIT_HOST = auto()
    AWAIT_SIBLINGS = auto()
    MEET_SIBLING = auto()
    HAND_OVER = auto()
    LEAVE = auto()


class Outcome(Enum):
    """Why a stop has reached LEAVE."""

    HOST_STAYS = "another process serves the host's entries"
    FINISHED = "nothing is left that another host would take"
    TIMED_OUT = "the deadline has come"
    STALLED = "the other hosts have stopped fetching"


class Progress(NamedTuple):
    """The partitions and backups that a host still has, and when it last sent any."""

    partitions: int
    backups: int
    sent_at: int


class View(Protocol):
    """What a stopping process sees. Some answers are costly, so each is a method."""

    max_bytes: int

    def is_alone(self) -> bool:
        """Return whether no node of another host is alive."""

    def is_owner(self) -> bool:
        """Return whether this node announces a weight."""

    def is_last(self) -> bool:
        """Return whether all processes of the store have begun to stop."""

    def has_had_sibling(self) -> bool:
        """Return whether this host has had another node lately."""

    def has_replacement(self) -> bool:
        """Return whether another node of this host has a weight, and stays."""

    def has_loading_worker(self, *, is_reload: bool) -> bool:
        """Return whether the server has lately started a worker that is not stopping.

        Except in a reload, only those count that it has started after this node.
        """

    def has_staying_worker(self) -> bool:
        """Return whether a worker of the same server has not begun to stop."""

    def has_unmet_sibling(self) -> bool:
        """Return whether the host would depend on a node that this one has not met."""

    def has_entries(self) -> bool:
        """Return whether this host has entries that no other has taken over."""

    def has_dormant_partitions(self) -> bool:
        """Return whether it has restarted, and has yet to take its entries back."""

    def fits_others(self) -> bool:
        """Return whether the other hosts have room for its entries."""

    def is_rebalancing(self) -> bool:
        """Return whether partitions or backups are moving between healthy hosts."""

    def read_progress(self) -> Progress:
        """Return how far the handover is."""


@final
class Shutdown:
    """One stop. Call `step` until the `stage` is LEAVE.

    Attributes:
        is_replaced: whether a sibling has taken the host on. If that one stops in turn,
            the handover is its task.
        cutoff: when the snapshots must end, so that the new owners keep what they have.
        partitions_left: how many the handover has not moved.
    """

    def __init__(self, notice: Notice, now: float, *, is_replaced: bool) -> None:
        self.stage, self.outcome = Stage.AWAIT_EXIT, Outcome.HOST_STAYS
        self.is_replaced = is_replaced
        self.partitions_left = 0
        self._expects = notice.expects
        seconds = max(notice.deadline - now, 0.0) if notice.is_final else 0.0
        self._leave_at = notice.deadline - min(LEAVE_TIMEOUT, LEAVE_SHARE * seconds)
        self.cutoff = self._leave_at - min(SWITCH_SECONDS, SWITCH_SHARE * seconds)
        self._waits_end_at = now + WAIT_SHARE * (self.cutoff - now)
        exits = notice.expects & (Expect.EXIT | Expect.SIBLING_DIES)
        awaits_exit = exits and seconds > CLOSE_TIMEOUT
        self._exit_due_at = now + EXIT_DELAY if awaits_exit else now
        self._replacement_due_at = self._exit_due_at + REPLACEMENT_TIMEOUT
        self._entered_at = self._moved_at = self._had_taker_at = now
        self._progress: Progress | None = None

    def step(self, view: View, now: float) -> bool:
        """Make at most one transition; return False if the process has to wait."""
        stage = self._choose_stage(view, now)
        if stage is self.stage:
            return False
        self.stage = stage
        self._entered_at = self._moved_at = self._had_taker_at = now
        return True

    def _choose_stage(self, view: View, now: float) -> Stage:
        may_wait = now < self._waits_end_at
        match self.stage:
            case Stage.AWAIT_EXIT:
                waits = now < self._exit_due_at and (
                    Expect.EXIT in self._expects
                    or not (view.is_alone() or view.is_last())
                )
            case Stage.AWAIT_WORKER:
                waits = self._awaits_worker(view, now) and may_wait
            case Stage.AWAIT_HOST:
                waits = may_wait and self._awaits_host(view, now)
            case Stage.AWAIT_SIBLINGS:
                waits = may_wait and Expect.SIBLINGS_STOP in self._expects
                waits = waits and not view.is_alone() and view.has_staying_worker()
            case Stage.MEET_SIBLING:
                return self._meet_sibling(view, now)
            case _:
                return self._hand_over(view, now)
        return self.stage if waits else Stage(self.stage.value + 1)

    def _awaits_worker(self, view: View, now: float) -> bool:
        """Tell a server that replaces all its workers from a host that stops."""
        if Expect.LOADING_WORKER not in self._expects or self.is_replaced:
            return False
        # A worker that was still loading may not have met the other hosts yet.
        is_reload = Expect.RELOAD in self._expects
        if (view.is_alone() and not is_reload) or not view.is_owner():
            return False
        self.is_replaced = not view.is_last() and view.has_replacement()
        if self.is_replaced or now >= self._entered_at + LOADING_TIMEOUT:
            return False
        is_early = Expect.NEW_WORKER in self._expects and now < self._replacement_due_at
        may_appear = is_early and view.has_had_sibling()
        return may_appear or view.has_loading_worker(is_reload=is_reload)

    def _awaits_host(self, view: View, now: float) -> bool:
        """Allow for a host whose health check has passed before its node has joined.

        It takes its share first, because the others may lack room for both moves.
        """
        due_at = max(self._replacement_due_at, self._entered_at)
        if Expect.NEW_HOST not in self._expects or now >= due_at + REPLACEMENT_TIMEOUT:
            return False
        if self.is_replaced or not view.is_owner() or not view.is_last():
            return False
        if not view.has_entries():
            return view.has_dormant_partitions()
        return view.is_rebalancing() if view.fits_others() else now < due_at

    def _meet_sibling(self, view: View, now: float) -> Stage:
        """Keep other hosts from taking over partitions that a new process serves."""
        if view.is_last() and not self.is_replaced:
            self.outcome = Outcome.FINISHED
            return Stage.LEAVE if view.is_alone() else Stage.HAND_OVER
        self.outcome = Outcome.HOST_STAYS
        end = min(self._leave_at, self._entered_at + HANDOVER_STALL_TIMEOUT)
        waits = now < end and not view.is_alone() and view.has_unmet_sibling()
        return Stage.MEET_SIBLING if waits else Stage.LEAVE

    def _hand_over(self, view: View, now: float) -> Stage:
        if not view.is_last():
            return Stage.MEET_SIBLING
        progress = view.read_progress()
        if not progress.partitions and not progress.backups:
            self._moved_at = now
            return Stage.HAND_OVER if self._awaits_taker(view, now) else Stage.LEAVE
        self._had_taker_at = now
        if progress != self._progress:
            self._progress, self._moved_at = progress, now
        patience = HANDOVER_STALL_TIMEOUT + view.max_bytes / SWEEP_BYTES_PER_SECOND
        if now < min(self._leave_at, self._moved_at + patience):
            return Stage.HAND_OVER
        if progress.partitions:
            self.partitions_left, is_late = progress.partitions, now >= self._leave_at
            self.outcome = Outcome.TIMED_OUT if is_late else Outcome.STALLED
        return Stage.LEAVE

    def _awaits_taker(self, view: View, now: float) -> bool:
        """Allow for a script, which takes keys once it hears that no owner is left.

        Until then it looks like an observer. That can happen in mid-handover.
        """
        patience = min(OWNER_TIMEOUT, (self._leave_at - self._had_taker_at) / 2)
        is_early = now < self._had_taker_at + patience
        return is_early and not view.is_alone() and view.has_entries()
