"""Runs each program in a process of its own, and prints what it has paid."""

from __future__ import annotations

import logging
import os
import signal
import sys
import tempfile
import threading
import time
import traceback
from contextlib import ExitStack
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from uuid import uuid4

import meshcache
from meshcache.clock import NEVER, monotonic
from meshcache.runtime.runtime import Runtime
from meshcache.transport.connections import Connections

from .programs import PROGRAMS, loads

MAX_WAIT = 0.025
"""The seconds for which a query's request may be prepared to wait."""
GROUP = 5
"""The programs that share one pause, which must end before the host counts as dead."""
SILENCE = 1.3
"""Seconds after which no copy of the silent host's entries is valid."""
LOGGERS = "meshcache.cache", "meshcache.integrations", "meshcache.values"
"""The others report the silent host itself."""


class Bystander:
    """One program, and what it has paid."""

    def __init__(self, name, folder):
        self._costs, self._is_querying = set(), False
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: self._costs.add(f"warning: {record.getMessage()}")
        for logger in LOGGERS:
            logging.getLogger(logger).addHandler(handler)
        logging.getLogger("meshcache").addHandler(logging.NullHandler())
        self._watch(Connections, "exchange", lambda _, end: end - monotonic())
        self._watch(Connections, "aexchange", lambda _, end: end - monotonic())
        self._watch(Runtime, "call", lambda _: NEVER)
        self._call, self._query = PROGRAMS[name](folder)

    def _watch(self, owner, name, find_wait):
        original = getattr(owner, name)

        def watched(target, *arguments):
            is_own = not threading.current_thread().name.startswith("meshcache")
            if self._is_querying and is_own and find_wait(*arguments) > MAX_WAIT:
                self._costs.add("a query waits for another host")
            return original(target, *arguments)

        setattr(owner, name, watched)

    def warm_up(self):
        meshcache.start().wait_ready(1)
        for _ in range(3):
            self._call()
            self._query()

    def query(self):
        self._is_querying = True
        self._query()
        self._is_querying = False

    def list_costs(self):
        before = len(loads)
        self._call()
        return sorted(self._costs) + ["a hit is lost"] * (len(loads) > before)


class Owner:
    """The host that has all entries."""

    def find_address(self):
        return meshcache.start().me.address

    def count_broadcasts(self):
        return meshcache.node()._runtime.recovery.outbox.broadcasts.head


def serve(pipe, make, folder, variables):
    os.environ.update(variables, MESHCACHE_RUNTIME_DIR=str(folder))
    try:
        target = make()
        while True:
            pipe.send(getattr(target, pipe.recv())())
    except Exception:  # noqa: BLE001 - the parent reports it
        pipe.send(RuntimeError(traceback.format_exc()))


class Remote:
    """What *make* returns, in a forked process."""

    def __init__(self, stack, folder, make, **variables):
        folder.mkdir()
        self._pipe, theirs = get_context("fork").Pipe()
        arguments = theirs, make, folder, variables
        self.process = get_context("fork").Process(target=serve, args=arguments)
        self.process.start()
        stack.callback(self.process.join)
        stack.callback(self.process.kill)

    def begin(self, method):
        self._pipe.send(method)

    def finish(self):
        if not self._pipe.poll(90):
            raise TimeoutError("a program has not answered")
        if isinstance(reply := self._pipe.recv(), Exception):
            raise reply
        return reply

    def call(self, method):
        self.begin(method)
        return self.finish()


def call_all(remotes, method):
    for remote in remotes:
        remote.begin(method)
    return [remote.finish() for remote in remotes]


def run_programs(stack, place, names):
    """Return what each program has paid."""
    os.environ["MESHCACHE_CLUSTER"] = f"test-{uuid4().hex[:12]}"
    os.environ.update(MESHCACHE_BIND="127.0.0.1:0", MESHCACHE_SECRET=uuid4().hex)
    os.environ.update(MESHCACHE_LINGER="0", MESHCACHE_ISOLATE_TESTS="no")
    owner = Remote(stack, place / "owner", Owner)
    variables = {"MESHCACHE_SEEDS": owner.call("find_address")}
    variables["MESHCACHE_OBSERVER"] = "yes"
    programs = []
    for name in names:
        make = partial(Bystander, name, place / name)
        programs.append(Remote(stack, place / name, make, **variables))
        programs[-1].call("warm_up")
    before = owner.call("count_broadcasts")
    call_all(programs, "query")
    for number in signal.SIGSTOP, signal.SIGCONT:
        os.kill(owner.process.pid, number)
        time.sleep(SILENCE)
        call_all(programs, "query")
    shared = ["a broadcast"] * (owner.call("count_broadcasts") != before)
    costs = call_all(programs, "list_costs")
    return {name: own + shared for name, own in zip(names, costs, strict=True)}


def main():
    names = sys.argv[1:] or [*PROGRAMS]
    failures = 0
    for at in range(0, len(names), GROUP):
        with tempfile.TemporaryDirectory() as place, ExitStack() as stack:
            costs = run_programs(stack, Path(place), names[at : at + GROUP])
        for name, own in costs.items():
            print(f"{name}: {'; '.join(own) or 'pays nothing'}", flush=True)
            failures += bool(own)
    print(f"{len(names) - failures} passed, {failures} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
