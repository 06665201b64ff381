"""A worker: one process that embeds a node, serves the application and measures it.

One thread executes the launcher's commands, one replays requests, and one reports.
Standard output carries the protocol; other output goes to the log.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final, final

from airports.app import Application

import meshcache
from launcher.inspection import Tiers, view_of
from launcher.player import Player
from launcher.wire import (
    Answer,
    Asked,
    Invalidate,
    Loaded,
    Message,
    Pause,
    Paused,
    ReadAll,
    ReadStatus,
    Replay,
    Started,
    Stop,
    Sync,
    Synced,
    Trouble,
    decode,
    encode,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from airports.stream import Request

    from launcher.job import Job
    from launcher.wire import View

__all__ = ["work"]

_LOOK_S: Final = 0.05
_LOOKS_PER_REPORT: Final = 4
_MAX_BYTES: Final = "16MB"  # two such stores fit the 64 MB of a container's /dev/shm
_NEAR_ENTRIES: Final = 500  # fewer than there are keys, so that every tier has work


def work(job: Job) -> int:
    """Run a worker until the launcher stops it or exits; return the exit code."""
    with os.fdopen(os.dup(1), "w", encoding="utf-8") as pipe:
        os.dup2(2, 1)
        Worker(job, Sender(pipe)).run_commands()
    return 0


@final
class Sender:
    """Sends messages to the launcher. Thread-safe."""

    def __init__(self, pipe: IO[str]) -> None:
        self._pipe = pipe
        self._lock = threading.Lock()

    def send(self, message: Message) -> None:
        """Send one message, whole."""
        line = encode(message)
        with self._lock:
            self._pipe.write(line)
            self._pipe.flush()


@final
class Worker:
    """The node, the application on it, and the replay of requests against both."""

    def __init__(self, job: Job, sender: Sender) -> None:
        self._job = job
        self._sender = sender
        self._slowest_load_ns = 0
        self._seen: View | None = None
        self._reporting = threading.Lock()
        self._node = meshcache.start(
            cluster=job.cluster,
            arena_dir=job.store,
            linger=0,
            max_bytes=_MAX_BYTES,
            near_entries=_NEAR_ENTRIES,
        )
        self._application = application = Application(
            self._node, Path(job.database), Path(job.status), self._witness
        )
        self._tiers = tiers = Tiers(self._node)
        self._player = Player(application, job.stream(), tiers.last, job.rate)

    def run_commands(self) -> None:
        """Execute the launcher's commands until `Stop` or the end of its pipe."""
        self._sender.send(Started(self._node.me.node_id.hex()))
        for errand in (self._player.run, self._watch):
            threading.Thread(target=_or_end, args=(errand,), daemon=True).start()
        for line in sys.stdin:
            match decode(line):
                case Replay(limit):
                    self._tiers.skip_reads()
                    self._player.resume(limit)
                case Pause():
                    self._player.pause()
                    self._sender.send(Paused(self._player.position))
                case Sync():
                    self._report()
                    self._sender.send(Synced())
                case ReadStatus():
                    self._sender.send(Answer(self._application.flight_status()))
                case Invalidate():
                    self._application.flight_status.invalidate()
                    self._sender.send(Answer("done"))
                case ReadAll(positions):
                    self._sender.send(Answer(self._read_all(positions)))
                case Stop():
                    break
        self._player.pause()
        with suppress(BrokenPipeError):  # The launcher was killed.
            self._report()
        meshcache.stop()

    def _read_all(self, positions: list[int]) -> int:
        """Read every key that any worker has asked for; return their number."""
        requests = {
            request
            for slot, position in enumerate(positions)
            for request in islice(replace(self._job, slot=slot).stream()(), position)
        }
        for request in requests:
            self._application.loaders[request.loader](*request.args)
        return len(requests)

    @contextmanager
    def _witness(self, request: Request) -> Iterator[None]:
        self._sender.send(Loaded(request.key))
        started = time.perf_counter_ns()
        yield
        spent = time.perf_counter_ns() - started
        self._slowest_load_ns = max(self._slowest_load_ns, spent)

    def _watch(self) -> None:
        looks = 0
        while True:
            time.sleep(_LOOK_S)
            looks += 1
            self._report_view()
            if looks % _LOOKS_PER_REPORT == 0:
                self._report()

    def _report_view(self) -> None:
        seen = view_of(self._node, self._seen)
        if seen != self._seen:
            self._seen = seen
            self._sender.send(seen)

    def _report(self) -> None:
        # A report in progress must be sent before `Synced`.
        with self._reporting:
            asked, player = self._player.asked, self._player
            keys = [asked.popleft().key for _ in range(len(asked))]
            troubles = player.troubles
            texts = [troubles.popleft() for _ in range(len(troubles))]
            if keys:
                self._sender.send(Asked(keys))
            for text in texts:
                self._sender.send(Trouble(text))
            progress, stats = player.progress(), self._node.stats()
            is_behind = stats["engine"]["backup_lag_bytes"] > 0
            self._sender.send(
                replace(
                    progress,
                    slowest_load_ns=self._slowest_load_ns,
                    evicted=stats["store"]["evicted_unexpired"],
                    is_backed_up=self._node.settled and not is_behind,
                )
            )


def _or_end(errand: Callable[[], None]) -> None:
    # A worker with a thread missing would look as if the mesh hung.
    try:
        errand()
    except BrokenPipeError:
        pass  # The launcher has exited. The main thread will stop the node.
    except meshcache.NodeClosed:
        pass  # The main thread is ending it, and has yet to remove the store.
    except BaseException:  # noqa: BLE001 - told in the log, and ended
        traceback.print_exc()
        os._exit(1)
