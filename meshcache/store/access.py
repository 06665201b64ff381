"""How a process waits for the locks of a store, and when it gives up.

No lock is waited for inside the kernel. An operation that needs one is a generator that
yields the seconds to wait before its next try, and the caller sleeps or awaits. Usually
it yields nothing.

If a process is paused while it holds a segment's lock, the segment's `TURNS` word stops
changing. Operations then raise `LockUnavailable` instead of waiting, until the process
resumes. They also raise it, at once, after this process has left the store.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final, TypeAlias, TypeVar

from meshcache.store.segment import Lock, Segment

SPINS: Final = 20
"""Tries without a pause. A write takes less time than these."""

PAUSED_HOLDER_TIMEOUT: Final = 0.25
"""Seconds for which a process may hold a lock before it counts as paused."""

SLOW_HOLDER_TIMEOUT: Final = 5.0
"""The same limit for a runnable process, which a busy machine may schedule late."""

RETRY_PAUSES: Final = 0.0001, 0.001
"""Seconds before the next try, at first and at most."""

Result = TypeVar("Result")
StoreSteps: TypeAlias = Generator[float, None, Result]

Parts: TypeAlias = "tuple[Segment, memoryview[int], memoryview[int], Lock]"
"""A segment or its compiled version, its header, its lease table and its lock."""

Reserve: TypeAlias = Callable[[int, int], bool]
"""Reserves memory for a range of a segment's bytes; returns False if there is none."""


class LockUnavailable(Exception):
    """A segment cannot be changed, usually because its lock's holder is paused."""
