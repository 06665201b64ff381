"""Run the application's loaders on behalf of other nodes.

A sync loader runs in a bounded pool of daemon threads. An async loader runs on the
event loop where the function was last used; if there is none, or it stalls, the caller
loads instead. The engine starts at most `loader_threads` runs, so none is queued.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, final

from meshcache.config import Config
from meshcache.engine.effects import RunLoader
from meshcache.engine.ops import Register, RunEnded
from meshcache.logs import Logger
from meshcache.runtime.loading.chain import ActiveLoad
from meshcache.runtime.loading.failures import failure_of
from meshcache.runtime.loading.loops import Loops, Work, silence_destroy_warning
from meshcache.threads import new_queue, start_thread
from meshcache.wire.messages import LoaderName

if TYPE_CHECKING:
    import asyncio
    from queue import SimpleQueue


_log = Logger("meshcache.loaders")


class CannotRun(Exception):
    """This process cannot produce a result for a peer, so the peer loads instead."""


Loaded: TypeAlias = tuple[bytes, int]
"""An encoded result, and its TTL in milliseconds; 0 means do not store."""


class Loader(Protocol):
    """A function that can be run for another node, by name and version."""

    @property
    def loader_name(self) -> LoaderName:
        """The name and version by which other nodes request this loader."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The loop to run on; None for a sync function, or if none is known."""

    @property
    def is_async(self) -> bool:
        """Whether the loader is an `async def` function."""

    def load(self, key: bytes, args: bytes) -> Loaded:
        """Run a sync loader with the arguments encoded in *args*, or else in *key*."""

    def aload(self, key: bytes, args: bytes) -> Coroutine[Any, Any, Loaded]:
        """Run an async loader; see `load`."""


@final
class Loaders:
    """The registered loaders of one node, and their thread pool.

    `register` is thread-safe; `run` is confined to the I/O thread.

    Args:
        config: the pool size and the load timeout. Only tasks can be cancelled; a
            thread stays busy until its loader returns.
        loops: detects stalled event loops.
        ended: called from any thread when a run ends, and again if an abandoned run
            finishes after all.
    """

    def __init__(
        self, config: Config, loops: Loops, ended: Callable[[RunEnded], None]
    ) -> None:
        self._loops = loops
        self._by_name: dict[LoaderName, Loader] = {}
        self._jobs: SimpleQueue[tuple[Loader, RunLoader] | None] = new_queue()
        self._threads = config.loader_threads
        self._most = config.max_loaders
        self._started = 0
        # A loop keeps only weak references to its tasks.
        self._tasks: dict[Work, asyncio.Task[RunEnded]] = {}
        self._timeout = config.load_timeout
        self._ended = ended

    def register(self, loader: Loader) -> Register:
        """Add or replace a loader; return the engine's new list of loaders.

        A loader over `max_loaders` is skipped, and runs in its callers instead.
        """
        name = loader.loader_name
        if name in self._by_name or len(self._by_name) < self._most:
            self._by_name[name] = loader
        else:
            _log.warning(
                "%s is over max_loaders=%d, so it runs in each calling process "
                "instead of on the owner; increase max_loaders",
                name,
                self._most,
            )
        tasks = (name for name, known in self._by_name.items() if known.is_async)
        return Register(tuple(sorted(self._by_name)), frozenset(tasks))

    def run(self, effect: RunLoader) -> None:
        """Start a run. `ended` is called even if it cannot start."""
        name = LoaderName(effect.loader, effect.loader_version)
        loader = self._by_name.get(name)
        if loader is None:
            self._ended(RunEnded(effect.run))
        elif loader.is_async:
            self._run_task(loader, effect)
        else:
            self._run_thread(loader, effect)

    def close(self) -> None:
        """Let idle threads end. Busy ones end with their loader, or the process."""
        for _ in range(self._started):
            self._jobs.put(None)

    def _run_thread(self, loader: Loader, effect: RunLoader) -> None:
        if self._started < self._threads:
            self._started += 1
            start_thread(f"loader-{self._started}", self._work)
        self._jobs.put((loader, effect))

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            loader, effect = job
            try:
                with ActiveLoad(effect.chain):
                    loaded = loader.load(effect.key, effect.args)
                ended = RunEnded(effect.run, *loaded)
            except BaseException as error:  # noqa: BLE001 - it goes to every waiter
                ended = _raised(effect, error)
            self._ended(ended)

    def _run_task(self, loader: Loader, effect: RunLoader) -> None:
        loop = loader.loop
        if loop is None or not loop.is_running() or self._loops.is_stalled(loop):
            self._ended(RunEnded(effect.run))
            return

        def give_up() -> bool:
            if loop.is_closed() and work in self._tasks:
                silence_destroy_warning(self._tasks.pop(work))
            self._ended(RunEnded(effect.run))
            return True

        work = self._loops.begin(loop, give_up)
        try:
            loop.call_soon_threadsafe(self._start_task, work, loader, effect)
        except RuntimeError:
            _log.debug("the event loop of %s was closed", effect.loader)
            self._loops.end(work)
            self._ended(RunEnded(effect.run))

    def _start_task(self, work: Work, loader: Loader, effect: RunLoader) -> None:
        if work.given_up:
            return
        task = work.loop.create_task(self._task(loader, effect))
        self._tasks[work] = task
        task.add_done_callback(partial(self._task_ended, effect, work))

    def _task_ended(
        self, effect: RunLoader, work: Work, task: asyncio.Task[RunEnded]
    ) -> None:
        self._tasks.pop(work, None)
        self._loops.end(work)
        # The loop has shut down, so the caller must load instead.
        self._ended(RunEnded(effect.run) if task.cancelled() else task.result())

    async def _task(self, loader: Loader, effect: RunLoader) -> RunEnded:
        import asyncio  # noqa: PLC0415 - only tasks need it

        try:
            with ActiveLoad(effect.chain):
                async with asyncio.timeout(self._timeout):
                    loaded = await loader.aload(effect.key, effect.args)
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001 - it goes to every waiter
            return _raised(effect, error)
        return RunEnded(effect.run, *loaded)


def _raised(effect: RunLoader, error: BaseException) -> RunEnded:
    if isinstance(error, CannotRun) or not isinstance(error, Exception):
        _log.debug(
            "%s: this node cannot run the loader, so the calling node runs it",
            effect.loader,
        )
        return RunEnded(effect.run)
    return RunEnded(effect.run, failure=failure_of(error))
