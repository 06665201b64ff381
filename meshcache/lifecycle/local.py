"""Run a node for one process, without peers or files.

It serves platforms without POSIX shared memory, and isolated tests. The engine, the
store and the near cache are the real ones, but there is no I/O thread: callers drive
the engine themselves, under a lock.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from threading import Condition
from typing import Any, Final, final

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.config import Config
from meshcache.engine.effects import (
    Changed,
    Complete,
    Effect,
    MakeReport,
    RunLoader,
    TableChanged,
)
from meshcache.engine.engine import Engine
from meshcache.engine.ops import Operation
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.lifecycle.attached import Runner
from meshcache.lifecycle.maintenance import Maintenance
from meshcache.logs import Logger
from meshcache.model import ProcessKind
from meshcache.runtime.loading.loops import CHECK_INTERVAL, Loops
from meshcache.runtime.runtime import EventCallback, Post, Runtime, member_of
from meshcache.runtime.tickets import AsyncTicket, SyncTicket, Ticket
from meshcache.threads import is_patched, start_thread
from meshcache.transport.connections import Connections
from meshcache.transport.keys import Keyring
from meshcache.transport.traffic import InvalidFrames, Traffic

_ADDRESS: Final = "127.0.0.1:0"
_IDLE_INTERVAL: Final = 1.0

_log = Logger("meshcache.driver", defer=True)


@final
class LocalRunner(Runner):
    """The `Runner` of a node that never joins a cluster. Thread-safe.

    Args:
        config: the node's settings.
        on_event: receives membership and table changes.
        kind: has no effect, as there is no other host to leave partitions to.
        timers: whether a thread runs the engine's timers. Without it, they run only
            when a test advances time.
    """

    has_sockets = False

    def __init__(
        self,
        config: Config,
        on_event: Callable[[EventCallback], None],
        kind: ProcessKind = ProcessKind.SERVING,
        *,
        timers: bool = True,
    ) -> None:
        self._on_event = on_event
        self.maintenance = Maintenance()
        handle = open_private_store(config.max_bytes, greenlets=is_patched("threading"))
        now = monotonic()
        engine = Engine(
            member_of(config, handle, _ADDRESS, _ADDRESS),
            config,
            random.Random(),
            now,
            time_ns() - int(now * 1e9),
            store=handle.store,
            recovery=map_recovery(handle.store, None),
        )
        self._driver = driver = _InlineDriver(
            engine, self._run_loader, self._handle_event
        )
        unused = Connections(Keyring(None), 0, lambda _: b"", lambda: False)
        self.runtime = Runtime(
            config, handle, engine, lambda _: driver, connections=unused
        )
        driver.post(lambda engine, at: engine.join((), at))
        driver.post(Engine.tick)
        self._join: Callable[[float], bool] = lambda _timeout: True
        if timers:
            self._join = start_thread("timers", partial(driver.run, self.runtime.loops))

    def _run_loader(self, run: RunLoader) -> None:
        self.runtime.run_loader(run)

    def _handle_event(self, event: EventCallback) -> None:
        self.runtime.record_event(event)
        self._on_event(event)

    def stats(self) -> dict[str, Any]:
        """Return the runtime's counters, and those of a transport that is unused."""
        traffic = Traffic()
        traffic.errors = self._driver.errors
        return {
            **self.runtime.stats(),
            "transport": traffic.as_dict(),
            "garbage": InvalidFrames().as_dict(),
        }

    def stop(self, timeout: float) -> bool:
        """End the threads and free the store; return False on timeout."""
        self._driver.stop()
        self.runtime.close()
        ended = self._join(max(timeout, _IDLE_INTERVAL))
        self.runtime.handle.leave()
        return ended

    def abandon_after_fork(self) -> None:
        """Do nothing: there is no socket to inherit."""


@final
class _InlineDriver:
    """Drives the engine on the threads of its callers. Thread-safe."""

    def __init__(
        self,
        engine: Engine,
        run_loader: Callable[[RunLoader], None],
        on_event: Callable[[EventCallback], None],
    ) -> None:
        self._engine = engine
        self._run_loader = run_loader
        self._on_event = on_event
        self._turn = Condition()
        self.closed = False
        self.errors = 0

    def submit(self, ticket: Ticket | None, operation: Operation) -> bool:
        """Run *operation*; return False if the node has stopped."""
        if self.closed:
            return False
        self.post(lambda engine, now: engine.request(ticket, operation, now))
        return True

    def post(self, post: Post) -> None:
        """Call *post* with the engine, and apply its effects."""
        with self._turn:
            for effect in post(self._engine, monotonic()):
                self._apply_effects(effect)
            self._turn.notify()  # It may have set an earlier timer.

    def run(self, loops: Loops) -> None:
        """Run the engine's retries and timeouts until the node stops."""
        with self._turn:
            while not self.closed:
                try:
                    self.post(Engine.tick)
                    loops.check_stalls()
                except Exception:  # noqa: BLE001 - later timers must still run
                    self.errors += 1
                    _log.exception(
                        "unexpected error in a timer; the node continues. Please "
                        "report this as a bug."
                    )
                delay = (self._engine.deadline() or NEVER) - monotonic()
                self._turn.wait(
                    min(delay, CHECK_INTERVAL if loops.busy else _IDLE_INTERVAL)
                )

    def stop(self) -> None:
        """Refuse further operations, and end the timer thread."""
        with self._turn:
            self.closed = True
            self._turn.notify()

    def _apply_effects(self, effect: Effect) -> None:
        match effect:
            case Complete(ticket, outcome) if isinstance(ticket, SyncTicket):
                ticket.resolve(outcome)
            case Complete(ticket, outcome) if isinstance(ticket, AsyncTicket):
                ticket.outcome = outcome
                ticket.loop.call_soon_threadsafe(ticket.settle)
            case RunLoader():
                self._run_loader(effect)
            case Changed() | TableChanged() | MakeReport():
                self._on_event(effect)
            case _:
                pass  # There is no peer to send a message to.
