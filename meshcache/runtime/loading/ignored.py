"""The blocks of `untracked(writes=True)`, whose database writes invalidate nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, final

IsFlushing: TypeAlias = Callable[[Any], bool]
"""Returns whether one session is writing its changes in a transaction."""

unflushed_finders: Final[list[Callable[[], Iterable[IsFlushing]]]] = []
"""Each lists the sessions of an ORM that have changes which they have not written."""


@final
@dataclass(slots=True)
class _Block:
    """One block. A task that outlives it still sees it, but closed.

    Attributes:
        earlier: the sessions with changes from before the block. A query in the block
            can flush those, and they must still invalidate.
    """

    earlier: list[IsFlushing]
    is_open: bool = True


_block: Final[ContextVar[_Block | None]] = ContextVar("meshcache_ignored", default=None)


@contextmanager
def ignore_writes() -> Iterator[None]:
    """Have the writes in the block invalidate nothing."""
    block = _Block([each for find in unflushed_finders for each in find()])
    outer = _block.get()
    try:
        _block.set(block)
        yield
    finally:
        block.is_open = False
        _block.set(outer)


def are_writes_ignored(transaction: object = None) -> bool:
    """Return whether a write that the caller makes now invalidates nothing."""
    block = _block.get()
    if block is None or not block.is_open:
        return False
    return not any(is_flushing(transaction) for is_flushing in block.earlier)
