"""The scenario: join, replay, invalidate, kill a process, kill a host, restart.

Each phase records its measurements and returns whether the run can continue. `checks`
evaluates the resulting summary.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, final

from launcher.checks import CONVERGE_S, DETECT_S, REJOIN_S
from launcher.ownership import NOBODY, letter, moved, translate
from launcher.snapshot import owner_map
from launcher.summary import Summary, hits, latency_us, not_once
from launcher.wire import Invalidate, Pause, ReadAll, ReadStatus, Replay, Sync

if TYPE_CHECKING:
    from pathlib import Path

    from launcher.control import Fleet, Worker
    from launcher.timeline import Timeline

__all__ = ["Plan", "Scenario"]

_REST_S: Final = 10.0
_KILL_AT: Final = 0.35
_HOST_AT: Final = 0.55
_START_AT: Final = 0.75
"""Shares of the replay at which a process and a host are killed, and started again."""

_UNDERWAY_S: Final = 0.5
_NS: Final = 1e9


@dataclass(frozen=True, slots=True)
class Plan:
    """What the user asked for."""

    nodes: int
    hosts: int
    seconds: float
    rate: int
    kill: bool
    trace: str | None


@final
class Scenario:
    """One run of a fleet. Confined to the main thread."""

    def __init__(
        self, plan: Plan, fleet: Fleet, timeline: Timeline, status: Path
    ) -> None:
        self._status = status
        self._plan = plan
        self._fleet = fleet
        self._timeline = timeline
        self._positions: dict[int, int] = {}
        self._hosts = plan.hosts
        self._killed: list[Worker] = []
        self._facts = Summary(
            plan.nodes, plan.hosts, plan.seconds, plan.trace, kill=plan.kill
        )

    def run(self) -> None:
        """Run the phases in order, and stop at the first that fails."""
        killing = [self._kill_process, self._kill_host, self._start_again]
        if not self._plan.kill:
            killing = []
        for chapter in (
            self._start_workers,
            self._first_replay,
            self._invalidate,
            *killing,
            self._finish,
        ):
            if not chapter():
                break

    def summary(self) -> Summary:
        """Return what happened, with the counts as the fleet last reported them."""
        fleet = self._fleet
        latency = fleet.latency()
        told = [worker.progress for worker in fleet.everyone]
        return replace(
            self._facts,
            requests=sum(progress.requests for progress in told),
            failed=sum(progress.failed for progress in told),
            wrong=sum(progress.wrong for progress in told),
            evicted=sum(progress.evicted for progress in told),
            distinct_keys=len(fleet.asked),
            loads=fleet.loaded.total(),
            hits=hits(latency),
            latency_us=latency_us(latency),
            slowest_read_s=max((p.slowest_read_ns for p in told), default=0) / _NS,
            slowest_load_s=max((p.slowest_load_ns for p in told), default=0) / _NS,
            crashed=[worker.label for worker in fleet.crashed],
            forced=[worker.label for worker in fleet.forced],
            left_behind=[w.process.pid for w in fleet.everyone if _runs(w)],
            troubles=fleet.troubles,
        )

    def _start_workers(self) -> bool:
        self._timeline.enter("starting", (0.0, 0.0), CONVERGE_S)
        for slot in range(self._plan.nodes):
            last = self._fleet.start(slot)
        if not self._fleet.wait(self._all_agree, CONVERGE_S):
            return False
        took_s = time.monotonic() - last.started_s
        self._record(converged_s=took_s)
        self._timeline.log_event(
            f"{self._plan.nodes} processes found each other,"
            f" {took_s:.2f} s after the last one started"
        )
        # As behind a load balancer, requests begin once the hosts are ready.
        return self._fleet.wait(self._has_backups, CONVERGE_S)

    def _first_replay(self) -> bool:
        until = _KILL_AT if self._plan.kill else 1.0
        self._fleet.send(Replay(None))
        if not (self._spend("replaying", 0.0, until) and self._pause_workers()):
            return False
        fleet = self._fleet
        self._positions = {worker.slot: worker.paused or 1 for worker in fleet.living}
        self._record(
            loads_before_kill=fleet.loaded.total(),
            not_once=not_once(fleet.loaded, fleet.asked),
        )
        self._timeline.log_event(
            f"so far: {fleet.loaded.total():,} loads"
            f" of {len(fleet.asked):,} distinct keys"
        )
        return True

    def _invalidate(self) -> bool:
        fleet, workers = self._fleet, self._fleet.living
        self._status.write_text("on time")
        fleet.ask(workers, ReadStatus(), _REST_S)
        self._status.write_text("delayed")
        cached = fleet.ask(workers, ReadStatus(), _REST_S).count("on time")
        fleet.ask(workers[:1], Invalidate(), _REST_S)
        fresh = fleet.ask(workers, ReadStatus(), _REST_S).count("delayed")
        self._record(cached_before_invalidation=cached, fresh_after_invalidation=fresh)
        log = self._timeline.log_event
        log(f'a flight is delayed, but {cached} processes have "on time" cached')
        log(f'w1 on host 1 invalidates it: {fresh} processes read "delayed" at once')
        return not fleet.crashed

    def _resume_workers(self) -> None:
        # No new keys are requested from here on, so any load is caused by a kill.
        for worker in self._fleet.living:
            worker.send(Replay(self._positions[worker.slot]))

    def _kill_process(self) -> bool:
        self._resume_workers()
        self._timeline.enter("replaying", (_KILL_AT, _KILL_AT), 1.0)
        if not self._pass_time(_UNDERWAY_S):
            return False
        victim = self._fleet.workers[
            (self._plan.nodes - 1) // self._hosts * self._hosts
        ]
        if self._plan.nodes == self._hosts:
            return True  # Each is a host of its own.
        before = self._owners()
        self._timeline.enter("one process down", (_KILL_AT, _HOST_AT), self._part_s(0))
        ends_s = time.monotonic() + self._part_s(0)
        victim.kill()
        self._killed.append(victim)
        self._timeline.log_event(
            f"{victim.label} killed: SIGKILL to process {victim.process.pid}"
        )
        if not self._fleet.wait(self._all_agree_without_killed, DETECT_S):
            return False
        if not self._pass_time(ends_s - time.monotonic()):
            return False
        gone = sum(a != b for a, b in zip(before, self._owners(), strict=True))
        again = self._fleet.loaded.total() - (self._facts.loads_before_kill or 0)
        self._record(moved_by_process=gone, loads_by_process=again)
        self._timeline.log_event(
            f"its host keeps serving: {gone:,} partitions moved,"
            f" {again:,} keys loaded again"
        )
        return True

    def _kill_host(self) -> bool:
        if self._hosts == 1:
            return True
        if not self._fleet.wait(self._has_backups, CONVERGE_S):
            return False
        self._timeline.log_event("every key has a backup on another host")
        host, loads = self._hosts - 1, self._fleet.loaded.total()
        victims = [w for w in self._fleet.living if w.slot % self._hosts == host]
        before = self._owners()
        self._timeline.enter("one host down", (_HOST_AT, _START_AT), self._part_s(1))
        asked, killed_s = self._survivors_asked(victims), time.monotonic()
        for victim in victims:
            victim.kill()
        self._killed += victims
        names = " and ".join(victim.label for victim in victims)
        self._timeline.log_event(f"host {host + 1} killed: {names}")
        if not self._fleet.wait(self._all_agree_without_killed, DETECT_S):
            return False
        took_s = time.monotonic() - killed_s
        self._record(detected_s=took_s)
        self._timeline.log_event(
            f"the other processes noticed that after {took_s:.2f} s"
        )
        self._log_moves(before, letter(host))
        went_on = self._pass_time(killed_s + self._part_s(1) - time.monotonic())
        self._record(requests_while_down=self._survivors_asked(victims) - asked)
        return went_on and self._pause_workers() and self._read_all_keys(loads)

    def _has_backups(self) -> bool:
        return all(worker.progress.is_backed_up for worker in self._fleet.living)

    def _read_all_keys(self, loads_before: int) -> bool:
        """Count the lost keys, also among those that only killed workers had read."""
        fleet, command = self._fleet, ReadAll([*self._positions.values()])
        (keys,) = fleet.ask(fleet.living[:1], command, _REST_S + self._plan.seconds)
        if keys is None or not self._pause_workers():
            return False
        loads = fleet.loaded.total() - loads_before
        self._record(keys_read_after_kill=keys, loads_by_host=loads)
        self._timeline.log_event(
            f"the backups took over: {loads:,} of {keys:,} keys had to be loaded again"
        )
        self._resume_workers()
        return True

    def _start_again(self) -> bool:
        self._timeline.enter("all back", (_START_AT, 1.0), self._part_s(2))
        for victim in self._killed:
            worker = self._fleet.start(victim.slot)
        self._timeline.log_event(
            f"restarted {', '.join(w.label for w in self._killed)}"
        )
        if not self._fleet.wait(self._all_agree, REJOIN_S):
            return False
        took_s = time.monotonic() - worker.started_s
        self._record(rejoined_s=took_s)
        for victim in self._killed:
            again = self._fleet.workers[victim.slot]
            again.send(Replay(self._positions[victim.slot]))
        self._timeline.log_event(
            f"{self._plan.nodes} processes are together again, {took_s:.2f} s later"
        )
        until_s = worker.started_s + self._part_s(2)
        return self._pass_time(until_s - time.monotonic()) and self._pause_workers()

    def _finish(self) -> bool:
        self._timeline.enter("done", (1.0, 1.0), 1.0)
        again = self._fleet.loaded.total() - (self._facts.loads_before_kill or 0)
        if self._plan.kill:
            self._timeline.log_event(f"loads since the first kill: {again:,}")
        return True

    def _spend(self, phase: str, start: float, end: float) -> bool:
        seconds = (end - start) * self._plan.seconds
        self._timeline.enter(phase, (start, end), seconds)
        return self._pass_time(seconds)

    def _part_s(self, part: int) -> float:
        """Return how long the replay goes on after the first, second or third turn."""
        turns = _KILL_AT, _HOST_AT, _START_AT, 1.0
        return (turns[part + 1] - turns[part]) * self._plan.seconds

    def _pass_time(self, seconds: float) -> bool:
        self._fleet.wait(lambda: False, seconds)
        return not self._fleet.crashed

    def _pause_workers(self) -> bool:
        # Twice, because a paused worker may still run a load for another one. The
        # counts are final only after all have paused.
        for worker in self._fleet.living:
            worker.paused, worker.synced = None, False
        self._fleet.send(Pause())
        if not self._fleet.wait(
            lambda: all(worker.paused is not None for worker in self._fleet.living),
            _REST_S,
        ):
            return False
        self._fleet.send(Sync())
        return self._fleet.wait(
            lambda: all(worker.synced for worker in self._fleet.living), _REST_S
        )

    def _all_agree(self) -> bool:
        nodes = {worker.node for worker in self._fleet.living}
        return len(nodes) == self._plan.nodes and self._agree(nodes)

    def _all_agree_without_killed(self) -> bool:
        views = [worker.view for worker in self._fleet.living]
        gone = [worker.node for worker in self._killed]
        noticed = all(
            view is not None and view.states.get(node, "DEAD") == "DEAD"
            for view in views
            for node in gone
        )
        ended = all(worker.ended for worker in self._killed)
        return noticed and ended and self._agree({w.node for w in self._fleet.living})

    def _agree(self, nodes: set[str]) -> bool:
        views = [worker.view for worker in self._fleet.living]
        return len({view.epoch if view else None for view in views}) == 1 and all(
            view is not None
            and set(view.order) == nodes
            and all(view.states.get(node) == "ALIVE" for node in nodes)
            for view in views
        )

    def _survivors_asked(self, victims: list[Worker]) -> int:
        return sum(
            worker.progress.requests
            for worker in self._fleet.living
            if worker not in victims
        )

    def _owners(self) -> str:
        """Return which host has which partition."""
        hosts = {letter(w): letter(w % self._hosts) for w in range(self._plan.nodes)}
        return translate(owner_map(self._fleet), hosts)

    def _log_moves(self, before: str, host: str) -> None:
        after = self._owners()
        gone = moved(before, after, host)
        self._record(
            partitions_moved=sum(gone.to.values()) - gone.to.get(NOBODY, 0),
            partitions_orphaned=after.count(NOBODY) + after.count(host),
            bystanders_moved=gone.bystanders,
        )
        others = f", and {gone.bystanders:,} between them" if gone.bystanders else ""
        self._timeline.log_event(
            f"{sum(gone.to.values()):,} partitions moved to the other hosts{others}"
        )

    def _record(self, **facts: Any) -> None:
        self._facts = replace(self._facts, **facts)


def _runs(worker: Worker) -> bool:
    try:
        os.kill(worker.process.pid, 0)
    except ProcessLookupError:
        return False
    return worker.process.poll() is None
