"""Move the clock of meshcache forward in tests, without sleeping.

    with time_travel() as time:
        users.set(7, "Ada", ttl=60)
        time.advance(61)
        assert users.get(7) is None

For speed, every module imports the clock functions by name. Inside the block those
names are rebound to functions that add an offset. The application's clocks and those of
event loops are not affected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Lock
from typing import Any, Final, TypeAlias, final

from meshcache.clock import application_time_ns, list_namespaces, monotonic, time_ns
from meshcache.nodes import running

_MAX_ADVANCE: Final = 10 * 365 * 86_400.0
"""The largest step, in seconds. More is probably a mistake in the unit."""

Clocks: TypeAlias = tuple[Callable[[], Any], ...]

_REAL: Final[Clocks] = monotonic, time_ns, application_time_ns
"""In a tuple, because the names themselves are rebound in this module too."""

_travelling: Final = Lock()


@final
class Time:
    """The adjustable clock that meshcache uses inside `time_travel`. Thread-safe."""

    def __init__(self) -> None:
        self._moved_ns = 0
        self._lock = Lock()

    def __repr__(self) -> str:
        return f"<Time, moved by {self.moved} s>"

    @property
    def moved(self) -> float:
        """The seconds by which this clock is ahead."""
        return self._moved_ns / 1e9

    def advance(self, seconds: float) -> None:
        """Move the clock forward for every node and cache of this process.

        On return, expired loads and leases have ended and their callers have been
        woken.

        Raises:
            ValueError: *seconds* is negative, or more than ten years.
        """
        if not 0 <= seconds <= _MAX_ADVANCE:
            raise ValueError(f"seconds={seconds!r}: must be between 0 and ten years")
        with self._lock:
            self._moved_ns += int(seconds * 1e9)
        for node in running():
            node.catch_up()

    def monotonic(self) -> float:
        """Return this clock's monotonic seconds."""
        return float(_REAL[0]()) + self._moved_ns / 1e9

    def time_ns(self) -> int:
        """Return this clock's nanoseconds since the epoch."""
        return int(_REAL[1]()) + self._moved_ns


@contextmanager
def time_travel() -> Iterator[Time]:
    """Yield a clock that can be moved forward.

    Its `advance(seconds)` expires entries and leases on every node of this process.
    It does not move your own clocks, or the timeouts of requests between hosts.

    Entries stored after a move have future timestamps. So at the end of the block,
    running nodes are stopped if the clock was moved, and restart empty on next use.

    Raises:
        RuntimeError: `time_travel` is already active.
    """
    if not _travelling.acquire(blocking=False):
        raise RuntimeError("time_travel() is already active; use its clock")
    moving = Time()
    moved = (
        moving.monotonic,
        moving.time_ns,
        lambda: _REAL[2]() + round(moving.moved * 1e9),
    )
    try:
        _exchange(_REAL, moved)
        yield moving
    finally:
        try:
            if moving.moved:
                for node in running():
                    node.renew()
        finally:
            _exchange(moved, _REAL)
            _travelling.release()


def _exchange(old: Clocks, new: Clocks) -> None:
    """Rebind every name in the package from the *old* clocks to the *new*."""
    by_id = {id(clock): other for clock, other in zip(old, new, strict=True)}
    for namespace in list_namespaces():
        for name, value in list(namespace.items()):
            if id(value) in by_id:
                namespace[name] = by_id[id(value)]
