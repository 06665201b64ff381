"""Run the machine of `shutdown` on a node: show it the host, and act on its states.

`Drainer.run` yields its pauses, so a thread and the simulator run the same code.
"""

# ruff: noqa: D102 - `View` documents the methods of `HostView`

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import cached_property
from typing import Final, final

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.config.timers import LOADING_TIMEOUT
from meshcache.engine.cluster.cluster import is_dispensable
from meshcache.engine.replication.progress import (
    count_entries_left,
    count_owned_entries,
)
from meshcache.host import lingering
from meshcache.lifecycle.shutdown import (
    Expect,
    Notice,
    Outcome,
    Progress,
    Shutdown,
    Stage,
    View,
)
from meshcache.logs import Logger
from meshcache.model import Member, State
from meshcache.placement.forecast import have_room
from meshcache.runtime.runtime import Runtime
from meshcache.store.headroom import estimate_max_share

POLL_INTERVAL: Final = 0.05
"""Seconds between the steps of a stop, unless a member or the table changes."""

_log = Logger("meshcache.node")


@final
class HostView(View):
    """A node's host, as its stop sees it.

    *list_workers* returns the ages of the server's other workers, by their pids.
    """

    def __init__(
        self,
        runtime: Runtime,
        list_workers: Callable[..., dict[int, float]] = lingering.list_workers,
    ) -> None:
        self.max_bytes = runtime.store.shared.max_bytes
        self._runtime = runtime
        self._handle = runtime.handle
        self._list_workers = list_workers
        self._loading: list[int] = []

    def is_alone(self) -> bool:
        return self._runtime.alone

    def is_owner(self) -> bool:
        return bool(self._runtime.me.weight)

    def is_last(self) -> bool:
        """Also mark this process as stopping. One lock makes sure that one is last."""
        return self._handle.retire(self._runtime.me.epoch)

    def has_had_sibling(self) -> bool:
        return bool(self._list_siblings())

    def has_replacement(self) -> bool:
        return any(member.weight for member in self.list_staying())

    def has_loading_worker(self, *, is_reload: bool) -> bool:
        own_age = NEVER if is_reload else monotonic() - self._runtime.started_at
        limit, stopping = min(LOADING_TIMEOUT, own_age), self._handle.list_stopping()

        def list_loading(among: list[int] | None) -> list[int]:
            ages = self._list_workers(among).items()
            return [pid for pid, age in ages if age < limit and pid not in stopping]

        # A search of all processes takes CPU time from the workers that are loading.
        self._loading = list_loading(self._loading) or list_loading(None)
        return bool(self._loading)

    def has_staying_worker(self) -> bool:
        if self.is_last():
            return False
        return bool(self._list_workers(self._handle.list_staying()))

    def has_unmet_sibling(self) -> bool:
        if self._runtime.config.observer or self.is_last() or self.has_replacement():
            return False
        return len(self.list_staying()) < len(self._handle.list_staying())

    def has_entries(self) -> bool:
        return count_owned_entries(self._runtime.store) > 0

    def has_dormant_partitions(self) -> bool:
        runtime = self._runtime
        return runtime.is_restart and 1 in runtime.recovery.ledger.find_dormant()

    def fits_others(self) -> bool:
        runtime, me = self._runtime, self._runtime.me
        others = [m for m in runtime.table.members if m.host_id != me.host_id]
        return have_room(
            others, self._share_by_weight, runtime.ownership.replication_enabled
        )

    @cached_property
    def _share_by_weight(self) -> float:
        share = estimate_max_share(self._runtime.store, monotonic())
        return share / max(self._runtime.me.weight, 1)

    def is_rebalancing(self) -> bool:
        states = {member.state for member in self._runtime.members()}
        return State.SUSPECT not in states and not self._runtime.complete

    def read_progress(self) -> Progress:
        runtime = self._runtime
        sent_at = runtime.recovery.ledger.sent_at
        return Progress(runtime.remaining, runtime.backups_left, sent_at)

    def list_staying(self) -> list[Member]:
        """Return the other nodes of this host that have not begun to shut down."""
        living = (m for m in self._list_siblings() if m.state <= State.SUSPECT)
        return [m for m in living if not self._handle.has_retired(m.epoch)]

    def _list_siblings(self) -> list[Member]:
        me = self._runtime.me
        others = (m for m in self._runtime.members() if m.node_id != me.node_id)
        return [member for member in others if member.host_id == me.host_id]


@final
class Drainer:
    """Takes a node up to its leave. A node may drain more than once before that.

    Setting `is_exiting` ends a run that is still waiting for the exit.
    """

    def __init__(
        self, runtime: Runtime, make_view: Callable[[Runtime], HostView] = HostView
    ) -> None:
        self._runtime = runtime
        self._make_view = make_view
        self.is_exiting = self._is_replaced = False

    def run(
        self, notice: Notice, *, leaves: bool = False
    ) -> Generator[float, None, int]:
        """Yield seconds to pause; return how many partitions did not move completely.

        Args:
            notice: what the server, or the caller of `stop`, has said.
            leaves: whether the node announces its leave right afterwards.
        """
        runtime, view, left = self._runtime, self._make_view(self._runtime), 0
        machine = Shutdown(notice, monotonic(), is_replaced=self._is_replaced)
        while machine.stage is not Stage.LEAVE:
            is_early = Expect.EXIT in notice.expects
            if is_early and self.is_exiting and machine.stage is Stage.AWAIT_EXIT:
                return 0
            if machine.stage is Stage.HAND_OVER:
                left += yield from self._hand_over(machine, view, notice)
            elif not machine.step(view, monotonic()):
                yield POLL_INTERVAL
        self._is_replaced = machine.is_replaced
        if machine.outcome is Outcome.HOST_STAYS and not runtime.alone:
            is_minor = is_dispensable(runtime.me, view.list_staying(), time_ns())
            if not (leaves and is_minor):  # Otherwise its leave says it all.
                runtime.retire()
        elif machine.outcome is Outcome.FINISHED and notice.is_final and view.is_last():
            self._warn_of_stranded_entries()
        return left

    def _hand_over(
        self, machine: Shutdown, view: View, notice: Notice
    ) -> Generator[float, None, int]:
        ledger, began = self._runtime.recovery.ledger, monotonic()
        cutoff = int(min(max(machine.cutoff * 1000, 1), 2**63))
        if not ledger.cutoff:  # Siblings that stop together share these.
            ledger.cut_partitions = ledger.unsent_entries = 0
        if notice.is_final:
            ledger.cutoff = cutoff
        self._runtime.retire()
        try:
            while not machine.step(view, monotonic()):
                yield POLL_INTERVAL
        finally:
            ledger.cutoff = 0
        self._runtime.end_handover()
        if notice.is_final:
            self._warn_of_lost_entries(machine, monotonic() - began)
        return max(machine.partitions_left, ledger.cut_partitions)

    def _warn_of_lost_entries(self, machine: Shutdown, seconds: float) -> None:
        ledger = self._runtime.recovery.ledger
        entries = ledger.unsent_entries
        if left := machine.partitions_left:  # Some of these were cut too.
            entries -= entries * left // max(ledger.cut_partitions, left)
            entries += count_entries_left(self._runtime.store, monotonic())
        if ledger.cut_partitions or machine.outcome is Outcome.TIMED_OUT:
            advice = (
                "Give the stop more time, with the timeout of stop() or of gunicorn."
            )
        elif machine.outcome is Outcome.STALLED:
            advice = "The other hosts stopped fetching; check that they are reachable."
        elif entries:
            advice = "They exceed max_value_bytes on the other hosts."
        else:
            return
        text = "Shutdown left about %d entries behind after %.1f s. %s"
        _log.warning(text, entries, seconds, advice)

    def _warn_of_stranded_entries(self) -> None:
        runtime = self._runtime
        is_clustered = runtime.config.seeds or runtime.has_met_host
        if is_clustered and (entries := count_entries_left(runtime.store, monotonic())):
            seconds = f"{runtime.config.linger:.0f} s (linger)"
            hope = f" unless it restarts with the same shared memory within {seconds}"
            _log.warning(
                "This host is stopping with about %d entries, and no other host is "
                "there to take them over. They are lost%s.",
                entries,
                hope if runtime.handle.path else "",
            )
