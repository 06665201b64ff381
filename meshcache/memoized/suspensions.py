"""Tell an async function's own changes to its arguments from those of other tasks.

The function runs in steps, between which it is suspended. A change between two steps is
another task's. The tasks that it starts, as `wait_for` and `gather` do, count as the
function itself, so their steps are watched too. That takes a task factory during each
step. If the application has set its own, all tasks count as others, because libraries
such as anyio inspect the factory to learn whether tasks start eagerly.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial, wraps
from operator import is_
from types import CoroutineType, coroutine
from typing import TYPE_CHECKING, Any, Final, cast, final

from meshcache.codec.keys import snapshot_plain
from meshcache.memoized.calls import list_parts
from meshcache.operations.steps import require_asyncio

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

MAX_COMPARED: Final = 200_000
"""After comparing so many items, the rest of a call counts as one suspension."""
BYTES_PER_ITEM: Final = 256
"""Plain data is compared as bytes, of which so many cost as much as one item."""
MAX_CHEAP_ITEMS: Final = 8192


def is_cheap_to_watch(argument: object) -> bool:
    """Return whether an argument has up to 2 MiB of plain data, or 8,192 objects."""
    return _count_items(_take_snapshot([argument])) <= MAX_CHEAP_ITEMS


def _take_snapshot(arguments: list[object]) -> bytes | list[object]:
    return snapshot_plain(arguments) or list_parts(arguments)


def _count_items(snapshot: bytes | list[object]) -> int:
    return 1 + len(snapshot) // (BYTES_PER_ITEM if type(snapshot) is bytes else 1)


@final
class _WatchingFactory(partial[Any]):
    """The task factory of one step, which that of a nested call may wrap."""


@final
class SuspensionWatch:
    """Notices if *arguments* may have changed while one call was suspended."""

    def __init__(self, arguments: list[object]) -> None:
        self.is_undisturbed = True
        self._arguments = arguments
        self._parts: bytes | list[object] | None = None
        self._compared = 0

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return an async *function* that runs under this watch."""

        @wraps(function)
        async def watched(*args: Any, **kwargs: Any) -> Any:
            try:
                return await self._run(function(*args, **kwargs).__await__())
            finally:
                self._compare()
                self._arguments = []  # A task that it has started may live on.

        return watched

    @coroutine
    def _run(self, steps: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        resume: Callable[[Any], Any] = steps.send
        sent = None
        try:
            while True:
                awaited = self._take_step(resume, sent)
                try:
                    resume, sent = steps.send, (yield awaited)
                except BaseException as error:  # noqa: BLE001 - passed on, as by `await`
                    resume, sent = steps.throw, error
        except StopIteration as end:
            return end.value

    def _take_step(self, resume: Callable[[Any], Any], sent: object) -> Any:
        is_watching = self._arguments and self.is_undisturbed
        if not is_watching or self._compared > MAX_COMPARED:
            return resume(sent)
        self._compare()
        loop = require_asyncio()
        factory = loop.get_task_factory()
        own = _WatchingFactory(self._start_task, factory)
        try:
            if factory is None or type(factory) is _WatchingFactory:
                loop.set_task_factory(own)
            return resume(sent)
        finally:
            if loop.get_task_factory() is own:
                loop.set_task_factory(factory)
            self._parts = _take_snapshot(self._arguments)

    def _compare(self) -> None:
        before, self._parts = self._parts, None
        if before is not None:
            now = _take_snapshot(self._arguments)
            self._compared += _count_items(now)
            if type(now) is bytes or len(now) != len(before):
                self.is_undisturbed &= type(before) is bytes and now == before
            else:
                self.is_undisturbed &= all(map(is_, now, before))

    def _start_task(
        self, factory: Any, loop: AbstractEventLoop, child: Any, **options: Any
    ) -> Any:
        """Start *child* under this watch, and under that of an outer *factory*."""
        from asyncio import Task  # noqa: PLC0415 - only tasks need it

        async def watched() -> Any:
            return await self._run(child.__await__())

        started: Any = child
        if type(child) is CoroutineType:
            started = cast("Any", watched())
            started.__name__, started.__qualname__ = child.__name__, child.__qualname__
        if factory is None:
            task = Task(started, loop=loop, **options)
        else:
            task = factory(loop, started, **options)
        if started is not child:  # It never runs if the task is cancelled at once.
            task.add_done_callback(lambda _: child.close())
        return task
