"""The timeline of a run: its phases and events."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING, Final, final

from launcher.snapshot import Event, take_snapshot

if TYPE_CHECKING:
    from launcher.control import Fleet
    from launcher.screen import Screen

__all__ = ["Timeline"]

_RATE_TICKS: Final = 10


@final
class Timeline:
    """Keeps a run's clock and events, and the screen up to date with them.

    Confined to the main thread; the fleet calls `tick` whenever it waits.
    """

    def __init__(self, fleet: Fleet, screen: Screen, nodes: int, hosts: int) -> None:
        self._fleet = fleet
        self._screen = screen
        self._nodes = nodes
        self._hosts = hosts
        self._began_s = time.monotonic()
        self._events: list[Event] = []
        self._answered: deque[tuple[float, int]] = deque(maxlen=_RATE_TICKS)
        self._phase = ""
        self._done = 0.0, 0.0
        self._phase_began_s, self._phase_s = self._began_s, 1.0
        fleet.on_tick = self.tick

    def enter(self, phase: str, done: tuple[float, float], seconds: float) -> None:
        """Begin a phase that takes the progress bar from one share to another."""
        self._phase, self._done = phase, done
        self._phase_began_s, self._phase_s = time.monotonic(), max(seconds, 0.1)
        self.tick()

    def log_event(self, text: str) -> None:
        """Record an event of this moment."""
        event = Event(self._elapsed_s(), text)
        self._events.append(event)
        self._screen.log_event(event)
        self.tick()

    def tick(self) -> None:
        """Update the screen."""
        now = take_snapshot(self._fleet, self._nodes, self._hosts)
        elapsed_s = self._elapsed_s()
        self._answered.append((elapsed_s, now.requests))
        self._screen.show(
            replace(
                now,
                phase=self._phase,
                done=self._share(),
                elapsed_s=elapsed_s,
                per_second=self._per_second(),
                events=self._events,
            )
        )

    def close(self) -> None:
        """Update the screen for the last time, before the workers shut down."""
        self.tick()
        self._fleet.on_tick = lambda: None

    def _share(self) -> float:
        since_s = time.monotonic() - self._phase_began_s
        first, last = self._done
        return first + (last - first) * min(since_s / self._phase_s, 1.0)

    def _per_second(self) -> float:
        (then_s, before), (now_s, after) = self._answered[0], self._answered[-1]
        return (after - before) / (now_s - then_s) if now_s > then_s else 0.0

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began_s
