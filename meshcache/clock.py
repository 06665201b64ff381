"""Time, in the two kinds a cache needs.

Deadlines and expiries are monotonic seconds that never leave a host; on the wire goes
the time that remains. The order of writes is a hybrid logical clock (Kulkarni et al.,
"Logical Physical Clocks", OPODIS'14, section 3): near wall time, yet never behind
anything it has seen. The store keeps it, so that all processes of a host have one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from time import monotonic, time_ns
from typing import Any, Final, TypeVar
from weakref import WeakSet

__all__ = [
    "NEVER",
    "compiled",
    "monotonic",
    "places",
    "time_ns",
    "time_of",
    "version_at",
]

Function = TypeVar("Function", bound=Callable[..., Any])

NEVER: Final = float("inf")
"""The expiry of what does not expire."""

_PACKAGE: Final = __name__.partition(".")[0]
_compiled: Final[WeakSet[Callable[..., Any]]] = WeakSet()

_FRACTION_BITS: Final = 16


def version_at(wall_ns: int) -> int:
    """Return the least version of that time: milliseconds, and 16 bits of fraction.

    Hosts that cannot hear each other stamp what they write by their clocks alone. The
    fraction keeps those versions in order that belong to one millisecond.
    """
    return (wall_ns << _FRACTION_BITS) // 1_000_000


def time_of(version: int) -> int:
    """Return the earliest wall time, in nanoseconds, whose version is no smaller."""
    return -(-version * 1_000_000 >> _FRACTION_BITS)


def compiled(function: Function) -> Function:
    """Take note of a function made from source, which may hold a clock by name."""
    _compiled.add(function)
    return function


def places() -> Iterator[dict[str, Any]]:
    """Yield every namespace of this package in which there may be a clock.

    The clocks are builtins that each module has by name, as nothing is faster. A test
    that wants to move time (`meshcache.testing`) has to change them everywhere.
    """
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == _PACKAGE:
            yield vars(module)
    for function in list(_compiled):
        yield function.__globals__
