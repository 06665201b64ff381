"""Loads for callers on other hosts, by the leases of this host's store.

    Load        the value; or this node runs the loader, if it knows it and has room;
                or the caller gets the lease. The second caller waits for the first.

Any member of the host may serve any step of it, as the leases lie in the store. A
caller that is itself inside a loader, or finds the pool busy, is given the lease and
never a place in a queue: loaders that wait for each other's keys cannot fill the pools
of two nodes and lock them.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, final

from meshcache.codec.failure import Failure, packed, unpacked
from meshcache.codec.fields import NO_EXPIRY
from meshcache.codec.mail import Route
from meshcache.codec.messages import (
    Cancel,
    Failed,
    Filled,
    Lease,
    Leased,
    LeaseRelease,
    LeaseSet,
    Load,
    LoaderName,
    NotOwner,
    Pending,
    Reason,
    Refused,
)
from meshcache.engine.core import Core
from meshcache.engine.effects import RunLoader
from meshcache.engine.ops import EndLoad, Register, RunEnded
from meshcache.hashing import key_hash
from meshcache.model import NodeId
from meshcache.store.layout import ROWS
from meshcache.store.lending import lend, lent_for, lent_to
from meshcache.store.record import Entry
from meshcache.store.segment import UNSHARED
from meshcache.store.waits import FAILED, VALUE, look, pack

__all__ = ["LoadServer"]

BEATS_PER_TIMEOUT: Final = 3
REST: Final = 0.25
"""Seconds before a load is ended that could not be: a stopped process had the lock."""

LOOK: Final = 0.02
"""Seconds between two looks whether a load that is waited for has ended. Mostly the
node is told, and looks at once."""


@final
@dataclass(slots=True, eq=False)
class _Request:
    """A `Load` that has no answer yet."""

    route: Route
    message: Load
    hashed: int
    deadline: float
    lease: Lease | None = None
    """Somebody's, which it waits for."""


@final
class LoadServer:
    """The loading part of the engine, for other hosts. Confined to the driver thread.

    Attributes:
        port: where this node is told that a load has ended; 0 for nowhere.
    """

    __slots__ = (
        "_core",
        "_loaders",
        "_looking",
        "_runs",
        "_tasks",
        "_waiting",
        "port",
    )

    def __init__(self, core: Core) -> None:
        self._core = core
        self._loaders: frozenset[LoaderName] = frozenset()
        self._tasks: frozenset[LoaderName] = frozenset()
        self._runs: dict[int, tuple[_Request, Lease, bool]] = {}
        self._waiting: list[_Request] = []
        self._looking = False
        self.port = 0
        core.timers.at(core.now + self._beat, self._tell_pending)

    @property
    def _beat(self) -> float:
        return self._core.config.request_timeout / BEATS_PER_TIMEOUT

    @property
    def running(self) -> int:
        """How many loads this node's pool is at."""
        return len(self._runs)

    @property
    def waiting(self) -> int:
        """How many requests wait for somebody's load."""
        return len(self._waiting)

    def register(self, op: Register) -> None:
        """Take note of what this process can load for others."""
        self._loaders, self._tasks = frozenset(op.loaders), op.tasks

    # --- one key -----------------------------------------------------------------

    def serve(self, route: Route, message: Load) -> None:
        """Answer the load of one key, begin it, or wait for it."""
        core = self._core
        core.readers.add(route, core.now)
        if len(self._waiting) >= core.config.max_waiters:
            core.counters.overloaded += 1
            core.reply(route, Refused(message.rid, Reason.OVERLOADED))
            return
        deadline = core.now + message.budget_ms / 1000
        self._take(_Request(route, message, key_hash(message.key), deadline))

    def _take(self, request: _Request) -> None:
        core, message, hashed = self._core, request.message, request.hashed

        def refuse() -> None:
            core.reply(request.route, Refused(message.rid, Reason.OVERLOADED))

        until = core.now + message.budget_ms / 1000
        terms = until, core.store.me, message.newer_than, message.tags
        steps = core.store.take(message.key, hashed, *core.clock, *terms, self.port)
        core.run(steps, lambda found: self._taken(request, found), refuse)

    def _taken(self, request: _Request, found: Entry | Lease | int) -> None:
        core, message = self._core, request.message
        if isinstance(found, Entry):
            core.counters.served_hits += request.lease is None
            self._fill(request, found.value, core.ttl_ms(found.expires), found.version)
        elif not isinstance(found, Lease):
            core.counters.not_owner_sent += 1
            core.reply(request.route, NotOwner(message.rid))
        elif not found.born:
            request.lease = found
            self._waiting.append(request)
            self._look_later()
        elif self._can_run(message):
            self._run(request, found)
        else:
            self._lend(request, found)

    def _fill(self, request: _Request, value: bytes, ttl_ms: int, version: int) -> None:
        loaded = request.lease is not None
        rid = request.message.rid
        if not ttl_ms:
            # It is for those who waited, and kept by nobody: version 0 says so.
            ttl_ms, version = NO_EXPIRY, 0
        self._core.reply(request.route, Filled(rid, value, ttl_ms, version, loaded))

    def _lend(self, request: _Request, lease: Lease) -> None:
        core, message = self._core, request.message
        core.counters.served_misses += 1
        core.counters.leases += 1
        to = message.caller, request.route, message.rid
        lend(core.store, request.hashed, lease, *to)
        core.reply(request.route, Leased(message.rid, core.store.shared.host, lease))

    # --- waiting -----------------------------------------------------------------

    def _look_later(self) -> None:
        if not self._looking:
            self._looking = True
            self._core.timers.at(self._core.now + LOOK, self._look_again)

    def _look_again(self, _now: float) -> None:
        self._looking = False
        self.look()
        if self._waiting:
            self._look_later()

    def look(self) -> None:
        """Serve those whose load has ended."""
        core = self._core
        waiting, self._waiting = self._waiting, []
        # An abandoned lease goes to the caller that has the most time left.
        for request in sorted(waiting, key=lambda request: -request.deadline):
            assert request.lease is not None
            if core.now >= request.deadline:
                refused = Refused(request.message.rid, Reason.TIMED_OUT)
                core.reply(request.route, refused)
                continue
            key, hashed = request.message.key, request.hashed
            found = look(core.store, request.lease, key, hashed, core.now)
            if found is None:
                self._waiting.append(request)
            elif found.kind == VALUE:
                self._fill(request, found.content, 0, 0)
            elif found.kind == FAILED:
                failed = Failed(request.message.rid, *unpacked(found.content))
                core.reply(request.route, failed)
            else:
                self._take(request)

    # --- loading for a caller ----------------------------------------------------

    def _can_run(self, message: Load) -> bool:
        name = LoaderName(message.loader, message.loader_version)
        if name not in self._loaders or message.chain:
            return False
        config, task = self._core.config, name in self._tasks
        busy = sum(is_task is task for _, _, is_task in self._runs.values())
        return busy < (config.loader_tasks if task else config.loader_threads)

    def _run(self, request: _Request, lease: Lease) -> None:
        core, message = self._core, request.message
        core.counters.served_misses += 1
        core.counters.runs += 1
        number = core.rng.getrandbits(62)
        name = LoaderName(message.loader, message.loader_version)
        self._runs[number] = request, lease, name in self._tasks
        chain = (*message.chain, request.hashed)
        core.out.append(RunLoader(number, *name, message.key, message.args, chain))

    def run_ended(self, op: RunEnded) -> None:
        """Take what the pool brought, for its caller and for the store."""
        found = self._runs.pop(op.run, None)
        if found is None:
            return
        request, lease, _ = found
        core, rid = self._core, request.message.rid
        if op.value is not None:
            request.lease = lease
            self._finish(lease, request.message.key, op.value, op.ttl_ms)
            self._fill(request, op.value, op.ttl_ms, lease.born)
        elif op.failure is not None:
            self._fail(lease, request.message.key, op.failure)
            core.reply(request.route, Failed(rid, *op.failure))
        else:
            self._lend(request, lease)

    # --- handing in --------------------------------------------------------------

    def lease_set(self, message: LeaseSet) -> None:
        """Take the value of a load that a caller on another host was leased."""
        if message.store == self._core.store.shared.host:
            self._finish(message.lease, message.key, message.value, message.ttl_ms)

    def lease_release(self, message: LeaseRelease) -> None:
        """Hear that such a load failed, or was given up."""
        if message.store != self._core.store.shared.host:
            return
        failure = Failure(*message[3:])
        self._fail(message.lease, message.key, failure if failure.type_name else None)

    def end_here(self, op: EndLoad) -> None:
        """End a load of this very process, which found the store's lock taken."""
        if op.value is None:
            self._fail(op.lease, op.key, op.failure)
        else:
            self._finish(op.lease, op.key, op.value, op.ttl_ms)

    def _finish(self, lease: Lease, key: bytes, value: bytes, ttl_ms: int) -> None:
        core = self._core
        if len(value) > core.config.max_value_bytes:
            self._end(lease, key, key_hash(key), None, 0.0, UNSHARED)
            return
        expires = core.expires(ttl_ms) if ttl_ms else 0.0
        parcel = pack(VALUE, key, value)
        self._end(lease, key, key_hash(key), value, expires, parcel)

    def _fail(self, lease: Lease, key: bytes, failure: Failure | None) -> None:
        parcel = None if failure is None else pack(FAILED, key, packed(failure))
        self._end(lease, key, key_hash(key), None, 0.0, parcel)

    def _end(  # noqa: PLR0917
        self,
        lease: Lease,
        key: bytes,
        hashed: int,
        value: bytes | None,
        expires: float,
        parcel: bytes | None,
    ) -> None:
        core = self._core
        if not -1 <= lease.row < ROWS:
            return  # A peer's garbage.
        until = core.now + core.config.load_timeout

        def end(_now: float) -> None:
            clock, load = core.clock, (lease, key, hashed, value, expires)
            steps = core.store.finish(*load, *clock, parcel)
            core.run(steps, lambda _code: self.look(), rest)

        def rest() -> None:
            # Until the lease is over, others wait for it.
            if core.now < until:
                core.timers.at(core.now + REST, end)

        end(core.now)

    # --- callers that are gone ---------------------------------------------------

    def cancel(self, route: Route, message: Cancel) -> None:
        """Hear that a caller does not wait for its request any more."""
        self._waiting = [
            request
            for request in self._waiting
            if (request.route, request.message.rid) != (route, message.rid)
        ]
        self._release(lent_for(self._core.store, route, message.rid))

    def member_gone(self, node_id: NodeId) -> None:
        """Free the leases of a member that is gone."""
        self._release(lent_to(self._core.store, node_id))

    def _release(self, leases: Iterable[tuple[Lease, int]]) -> None:
        for lease, hashed in leases:
            self._end(lease, b"", hashed, None, 0.0, None)

    def _tell_pending(self, now: float) -> None:
        """Tell the callers that wait for a load that it goes on."""
        rids: dict[Route, list[int]] = {}
        running = [request for request, _, _ in self._runs.values()]
        for request in (*self._waiting, *running):
            rids.setdefault(request.route, []).append(request.message.rid)
        for route, waiting in rids.items():
            self._core.reply(route, Pending(tuple(waiting)))
        self._core.timers.at(now + self._beat, self._tell_pending)
