"""A worker: two threads and two tasks that call the cache, and a thread for questions.

All callers of all workers wake at the same instants, so that their requests overlap
although the machine is mostly idle. After SIGTERM a worker finishes its calls and
exits. After SIGUSR1 it stops its node while they are running.
"""

from __future__ import annotations

import asyncio
import ctypes
import faulthandler
import itertools
import logging
import os
import random
import signal
import threading
import time
from collections import Counter
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from pathlib import Path
from time import monotonic

import meshcache
from meshcache.codec.keys import full_key
from meshcache.model import State
from meshcache.runtime.detached import DetachedWrites
from meshcache.store.partitions import state_of
from tests.fleet.calls import UNTOUCHED_KEYS, Client, choose_burst, make_value
from tests.fleet.defects import DEFECTS
from tests.fleet.history import Call, Journal
from tests.fleet.rules import WRITES
from tests.writes import REFUSED

TICK = 0.2
CANCELLED_SHARE = 0.05
"""The share of the tasks' calls that are cancelled within 2 ms. All saves are."""

ENDINGS = {signal.SIGTERM, signal.SIGUSR1}
PR_SET_PDEATHSIG = 1

detached_writes = ContextVar("detached_writes")
"""What the current call has left to the background."""


def track_detached_writes():
    add = DetachedWrites.add

    def add_and_track(self, write, **options):
        if is_added := add(self, write, **options):
            detached_writes.get([]).append(write)
        return is_added

    DetachedWrites.add = add_and_track


def time_until_tick():
    return TICK - monotonic() % TICK


def die_with_parent(number=signal.SIGKILL):
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)


def count_descriptors():
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


def run_worker(run, folder, name, settings, pipe):
    signal.pthread_sigmask(signal.SIG_BLOCK, ENDINGS)
    die_with_parent()
    os.dup2(os.open(folder / f"{name}.log", os.O_WRONLY | os.O_CREAT, 0o600), 2)
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR2)
    for defect in run.defects:
        DEFECTS[defect]()
    track_detached_writes()
    worker = Worker(run, folder, name, settings)
    threading.Thread(target=worker.answer, args=[pipe], daemon=True).start()
    worker.work()


class Recorder(logging.StreamHandler):
    """Logs with the journal's clock, and reports each error as a violation."""

    def __init__(self, journal):
        super().__init__()
        self._journal = journal

    def format(self, record):
        text = f"{monotonic():.4f} {super().format(record)}"
        if record.levelno >= logging.ERROR:
            self._journal.write("problem", "error in the log", text)
        return text


class Worker:
    def __init__(self, run, folder, name, settings):
        self._run, self._folder, self._name = run, folder, name
        self._journal = Journal(folder, name)
        self._inherited = count_descriptors()
        self._numbers = itertools.count(int(name.partition("w")[2]) * 10**6)
        self._is_ending = False
        logging.basicConfig(handlers=[Recorder(self._journal)], level=logging.INFO)
        threading.excepthook = self._report_exception
        self._node = node = meshcache.start(**settings)
        node.subscribe(self._record_death)
        self._journal.write("node", name, node.me.node_id.hex(), node.me.store)
        self._runtime, self._store = node._runtime, node._runtime.store
        self._untouched = node.cache("untouched", ttl=None, near_ttl=0)

    def _report_exception(self, failure):
        logging.getLogger(__name__).error("a thread failed", exc_info=failure[:3])

    def _record_death(self, change):
        if change.member.state is State.DEAD:
            node_id = change.member.node_id.hex()
            self._journal.write("death", monotonic(), node_id, self._name)

    def work(self):
        threads = [
            threading.Thread(target=self._call_in_thread, args=[n]) for n in "01"
        ]
        threads.append(threading.Thread(target=asyncio.run, args=[self._run_tasks()]))
        if self._run.is_full:
            threads.append(threading.Thread(target=self._fill_store))
        while not (self._node.ready and (self._folder / "started").exists()):
            if signal.sigpending() & ENDINGS:
                return
            time.sleep(0.05)
        for thread in threads:
            thread.start()
        ending = signal.sigwait(ENDINGS)
        self._is_ending = True
        if ending == signal.SIGUSR1:
            self._node.stop()
        for thread in threads:
            thread.join()

    # --- calls -------------------------------------------------------------------

    def _call_in_thread(self, caller):
        with suppress(StopIteration):
            self._make_calls(caller, is_task=False).send(None)

    async def _run_tasks(self):
        async with asyncio.TaskGroup() as self._tasks:
            for caller in "23":
                self._tasks.create_task(self._make_calls(caller, is_task=True))

    async def _make_calls(self, caller, *, is_task):
        client = Client(self._node, self._journal, is_task=is_task)
        rng = random.Random(f"{self._run.seed}/{self._name}/{caller}")
        while not self._is_ending:
            await client.sleep(time_until_tick())
            for choice in choose_burst(rng, is_task=is_task):
                is_cancelled = is_task and (
                    rng.random() < CANCELLED_SHARE or choice[0] == "save"
                )
                limit = asyncio.timeout(rng.random() / 500) if is_cancelled else None
                await self._make_call(client, limit, *choice)

    async def _make_call(self, client, limit, kind, cache, keys):
        name = str(next(self._numbers))
        is_write = kind in WRITES and not WRITES[kind].is_bulk
        owners = self._find_owners(client.hash_keys(cache, keys)) if is_write else []
        fields = name, self._name, kind, cache, keys, monotonic()
        self._journal.write("begin", *fields)
        detached_writes.set(writes := [])
        try:
            async with limit or nullcontext():
                outcome, result = "ok", await client.perform(Call(*fields))
        except meshcache.MeshCacheError as error:
            outcome, result = type(error).__name__, str(error)
        except TimeoutError:
            if not (limit and limit.expired()):
                raise
            self._journal.write("left", name, monotonic())
            self._tasks.create_task(self._end_cancelled(writes, name, kind, owners))
            return
        self._end_call(name, kind, owners, outcome, result)

    async def _end_cancelled(self, writes, *call):
        while not all(write.is_done for write in writes):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        self._end_call(*call, "cancelled", None)

    def _end_call(self, name, kind, owners, outcome, result):
        has_failed = (
            outcome != "ok"
            or (kind in {"set_many", "untouched"} and result)
            or (kind == "find_saved" and not result)  # A stopped node's reads miss.
        )
        if result == REFUSED:
            outcome, result = REFUSED, None
        elif has_failed and self._is_too_late(outcome):
            outcome, result = "NodeClosed", None
        self._journal.write("end", name, monotonic(), outcome, result, owners)

    def _is_too_late(self, outcome):
        """Return whether the node has stopped, or has stopped finishing writes."""
        is_left = outcome == "cancelled" and self._runtime.detached._is_closed
        return is_left or self._node._stopped or self._runtime.closed

    def _find_owners(self, hashes):
        """Return each key's assigned host, or this one if it still holds the key."""
        with suppress(meshcache.NodeClosed):
            members = map(self._node.table().owner_of, hashes)
            store = self._store
            return [
                store.shared.host if store.holds(hashed) else member and member.store
                for member, hashed in zip(members, hashes, strict=True)
            ]
        return []

    def _fill_store(self):
        filler = self._node.cache("filler", ttl=None)
        while not self._is_ending:
            with suppress(meshcache.NodeClosed):
                filler.set_many({os.urandom(8): os.urandom(2000) for _ in range(15)})
            time.sleep(TICK)

    # --- the fleet's questions ---------------------------------------------------

    def answer(self, pipe):
        with suppress(EOFError):
            while True:
                method, *arguments = pipe.recv()
                pipe.send(getattr(self, method)(*arguments))

    def keep_gil(self, seconds):
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))

    def count_members(self):
        """Return the number of live members, or None unless this node is settled."""
        node = self._node
        states = [m.state for m in node.members() if m.state <= State.SUSPECT]
        is_settled = node.ready and node.settled and State.SUSPECT not in states
        return len(states) if is_settled else None

    def count_protected(self):
        """Count this host's partitions with a complete backup; None until ready."""
        engine = self._runtime.stats()["engine"]
        protected = engine["partitions_served"] - engine["partitions_unprotected"]
        return protected if self._node.ready else None

    def count_other_owners(self):
        shared = self._store.shared
        return len(shared.list_hosts().keys() - {shared.host})

    def count_partitions(self):
        """Return this host's partitions by state, and how many have a backup."""
        shared = self._store.shared
        states = Counter(state_of(word).name for word in shared.floors)
        return {
            **states,
            "backed up": shared.backed_up,
            "moving": shared.is_handing_over,
        }

    def measure_usage(self):
        lines = Path("/proc/self/status").read_text().splitlines()
        status = {line.split(":")[0]: line.split()[1:] for line in lines}
        descriptors = count_descriptors() - self._inherited
        return int(status["Threads"][0]), descriptors, int(status["RssAnon"][0])

    def take_census(self):
        """Return the missing untouched keys and all owners, and store those keys."""
        missing = keys = [*range(UNTOUCHED_KEYS)]
        counters, end = self._runtime._engine.upstreams.counters, monotonic() + 12
        for attempt in itertools.count(1):  # A read without an answer is a miss too.
            unanswered = counters.local
            found = self._untouched.get_many(missing)
            missing = [k for k in missing if found.get(k) != make_value("untouched", k)]
            if counters.local != unanswered and monotonic() < end:
                time.sleep(0.2)
            elif attempt >= 3:
                break
        unstored = missing
        for _ in range(10):
            values = {key: make_value("untouched", key) for key in unstored}
            unstored = self._untouched.set_many(values)
        hashes = [full_key(b"untouched\0", key)[1] for key in keys]
        return missing, self._find_owners(hashes)
