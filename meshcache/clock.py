"""Clocks for expiry and for ordering writes.

Deadlines and expiry times are monotonic seconds, valid on one host only; messages carry
the remaining time. Unlike `time.monotonic`, that clock keeps running while the machine
sleeps, so never compare the two.

Writes are ordered by a hybrid logical clock (Kulkarni et al., "Logical Physical
Clocks", OPODIS'14, section 3), which follows wall time but is never behind a version
that it has seen. It is kept in the store, so the processes of a host share it.

Both clocks are the machine's own, as a cache server's would be: freezegun and
time-machine do not move them. Only `application_time_ns` follows those.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeVar, cast
from weakref import WeakSet

__all__ = [
    "MAX_VERSION",
    "NEVER",
    "SYSTEM_CLOCK",
    "ChosenDelay",
    "LocalDelay",
    "application_time_ns",
    "list_namespaces",
    "monotonic",
    "read_time_asleep",
    "read_wall_time",
    "register_generated",
    "time_ns",
    "time_of",
    "version_at",
]

Function = TypeVar("Function", bound=Callable[..., Any])

NEVER: Final = float("inf")
"""The expiry time of an entry without a TTL."""

MAX_VERSION: Final = 1 << 59
"""The version of the year 2248, which no clock reaches. Greater ones are corrupt.

The limit does not depend on this machine's clock, because that may be the wrong one.
"""

_PACKAGE: Final = __name__.partition(".")[0]
_compiled: Final[WeakSet[Callable[..., Any]]] = WeakSet()

_FRACTION_BITS: Final = 16

# On macOS, CLOCK_MONOTONIC counts sleep too, but only in microseconds.
_CLOCK_ID: Final[int | None] = getattr(
    time, "CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None
)

monotonic: Callable[[], float] = (
    partial(time.monotonic)  # freezegun replaces the bare function in every module.
    if _CLOCK_ID is None
    else partial(time.clock_gettime, _CLOCK_ID)
)
"""Return the seconds since boot, including sleep. native/desk.h uses the same clock."""

SYSTEM_CLOCK: Final = (monotonic,)
"""The clock that compiled code reads by itself. Tests do not rebind it in a tuple."""


class LocalDelay(float):
    """Seconds to wait for this host: for a store's lock, or until it is ready."""

    __slots__ = ()


class ChosenDelay(float):
    """Seconds that a caller has chosen to wait, such as between attempts at a lock."""

    __slots__ = ()


class _RealTime:
    """CLOCK_REALTIME, in a form that time-machine passes on to the kernel."""

    __index__ = getattr(time, "CLOCK_REALTIME", 0).__index__


if sys.platform == "win32":
    import ctypes

    def _read_wall_ns() -> int:
        """Ask Windows itself, because time-machine patches the inside of `time`."""
        ticks = ctypes.c_uint64()  # Of 100 ns, since the year 1601.
        ctypes.windll.kernel32.GetSystemTimePreciseAsFileTime(ctypes.byref(ticks))
        return 100 * ticks.value - 11_644_473_600 * 10**9

elif _CLOCK_ID is None:
    _read_wall_ns = partial(time.time_ns)
else:
    _read_wall_ns = partial(time.clock_gettime_ns, cast("int", _RealTime()))

time_ns: Callable[[], int] = partial(_read_wall_ns)
"""Return the nanoseconds since the epoch, for versions. `time_travel` replaces it."""


def read_wall_time() -> float:
    """Return the seconds since the epoch, as files and other processes have them."""
    return _read_wall_ns() / 1e9


def application_time_ns() -> int:
    """Return the date as the application sees it, which a test may have frozen."""
    return time.time_ns()


def read_time_asleep() -> float:
    """Return how far `monotonic` is ahead of the clock of releases 0.1 and 0.2."""
    return monotonic() - time.monotonic()


def version_at(wall_ns: int) -> int:
    """Return the lowest version for a wall time: milliseconds with a 16-bit fraction.

    During a network partition, hosts assign versions from their own clocks. The
    fraction orders their writes within one millisecond.
    """
    return (wall_ns << _FRACTION_BITS) // 1_000_000


def time_of(version: int) -> int:
    """Return the earliest wall time, in nanoseconds, whose version is no smaller."""
    return -(-version * 1_000_000 >> _FRACTION_BITS)


def register_generated(function: Function) -> Function:
    """Register a generated function, so that tests can replace its clock."""
    _compiled.add(function)
    return function


def list_namespaces() -> Iterator[dict[str, Any]]:
    """Yield every namespace of this package that may refer to a clock.

    Modules import the clock functions by name for speed, so `meshcache.testing` has to
    replace them in each namespace.
    """
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == _PACKAGE:
            yield vars(module)
    for function in list(_compiled):
        yield function.__globals__
