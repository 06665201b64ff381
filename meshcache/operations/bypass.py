"""Disable the caches temporarily in one thread or task, for debugging or tests.

Near hits must not pay for a check. So while any bypass is active, all regions are
unbound from their nodes, and every call takes the slow path that does check.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import Lock, get_ident
from typing import Final, final
from weakref import WeakSet

from meshcache.forks import watch_forks
from meshcache.lifecycle.attached import Attached


@final
class _State:
    """The number of active bypasses, and the regions that they must unbind."""

    def __init__(self) -> None:
        self.lock = Lock()
        self.depth = 0
        self.bound: WeakSet[Attached] = WeakSet()
        watch_forks(self)

    def after_fork_in_child(self) -> None:
        """Replace the lock, which a thread of the parent may have held."""
        self.lock = Lock()


_state: Final = _State()
_open_blocks: Final[set[object]] = set()
_blocks: Final = ContextVar[tuple[tuple[object, int], ...]](
    "meshcache_bypass", default=()
)
"""The blocks around the caller, with their threads. A task may outlive them."""
_THREADS_INHERIT: Final = bool(getattr(sys.flags, "thread_inherit_context", False))


@contextmanager
def bypass() -> Iterator[None]:
    """Disable the caches inside the block, for this thread or task.

        with meshcache.bypass():
            user = load_user(7)  # calls the function

    Reads miss, and loaders run without storing their results. Writes and invalidations
    still apply. Other threads and tasks keep using the caches, slightly more slowly.
    A task that is created in the block inherits it, so await that task in the block.
    """
    with _state.lock:
        _state.depth += 1
        all_bound = list(_state.bound)
    for bound in all_bound:
        bound.rebind(None)
    _open_blocks.add(block := object())
    token = _blocks.set((*_blocks.get(), (block, get_ident())))
    try:
        yield
    finally:
        _open_blocks.discard(block)
        _blocks.reset(token)
        with _state.lock:
            _state.depth -= 1


def is_bypassed() -> bool:
    """Whether the caches are off for the caller.

    On free-threaded Python every new thread inherits its parent's blocks. They count
    there only while they are open, or a pool's thread would never have a cache again.
    """
    if not (blocks := _blocks.get()) or not _THREADS_INHERIT:
        return bool(blocks)
    return any(
        block in _open_blocks or thread == get_ident() for block, thread in blocks
    )


def must_unbind(bound: Attached) -> bool:
    """Register *bound*, and return whether a bypass requires unbinding it.

    Call this after binding: `bypass` counts itself first, and unbinds afterwards.
    """
    with _state.lock:
        _state.bound.add(bound)
        return _state.depth > 0
