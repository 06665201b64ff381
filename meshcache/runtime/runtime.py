"""One running node: its place in the host's store, the I/O thread, and the way in.

A runtime is started once, stopped once and never again used. `Node` makes a new one
after a stop or a fork. Threads and tasks read and write what this host holds in its
store themselves; they ask the I/O thread only about other hosts.
"""

from __future__ import annotations

import logging
import os
import random
import socket
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import Any, Final, NamedTuple
from uuid import uuid4

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.codec.fields import expiry_of
from meshcache.codec.messages import Publish
from meshcache.config import Config
from meshcache.config.place import directory_path
from meshcache.discovery.directory import Directory, Record
from meshcache.engine.effects import Changed, Complete, Effect, Outbid, Send
from meshcache.engine.engine import Engine
from meshcache.engine.ops import (
    Asked,
    CancelRequest,
    Closed,
    EndLoad,
    HandOverOutbox,
    LegacyRequest,
    Operation,
    Outcome,
)
from meshcache.engine.requests.upstreams import Upstream, Upstreams
from meshcache.errors import ConfigError
from meshcache.host.recovery import map_recovery
from meshcache.host.resize import fit
from meshcache.host.stores import Place
from meshcache.model import Member, State, make_node_id
from meshcache.placement.table import Table
from meshcache.runtime.background import Background
from meshcache.runtime.discovery import DiscoveryThread
from meshcache.runtime.draining import Drain
from meshcache.runtime.driver import Driver, Told
from meshcache.runtime.fork import close_inherited
from meshcache.runtime.loaders import Loader, Loaders
from meshcache.runtime.loops import Loops
from meshcache.runtime.member_log import log_change
from meshcache.runtime.news import News
from meshcache.runtime.stores import enter_host
from meshcache.runtime.tickets import AsyncTicket, SyncTicket
from meshcache.runtime.waiters import Waiters
from meshcache.store.layout import Shared
from meshcache.store.near import Near
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.segment import Code
from meshcache.transport.connections import Connections
from meshcache.transport.tcp import drop_inherited
from meshcache.transport.threads import is_patched, start_thread
from meshcache.transport.zeromq import ZmqTransport

__all__ = ["Moving", "Runtime", "member_of"]

START_TIMEOUT: Final = 10.0
CLOSING: Final = 1.0
"""Seconds beyond its farewell that a node may take to close its sockets."""

GRACE: Final = 5.0
"""Seconds that a caller waits beyond what the engine promised, before it concludes
that the I/O thread is gone."""

LOOK_AGAIN: Final = 0.02
"""Seconds between two looks how much is left to hand over."""

UNREACHABLE: Final = 15.0
"""Seconds after which a process leaves a store whose others it cannot reach.

On a machine that is very busy it takes several to shake hands.
"""

_log = logging.getLogger("meshcache.members")


class Moving(NamedTuple):
    """The node has to be started again, in another store, or one of its own."""

    alone: bool


class Runtime:
    """A node that runs. Thread-safe, except where a method says otherwise.

    Attributes:
        gets, generations, tags: of the store, for the hot path of reads.
        upstreams: whom to read from on other hosts.

    Raises:
        ConfigError: it could not listen or register; nothing is left running.
    """

    def __init__(
        self,
        config: Config,
        told: Callable[[Told | Moving], None],
        *,
        lazy: bool = False,
    ) -> None:
        self.config = config
        self._lazy = lazy
        self.near = Near(config.near_entries, config.near_bytes)
        self.loops = Loops()
        self.background = Background(config, self.loops)
        self.waiters = Waiters()
        self.news = News()
        self.max_key_bytes = config.max_key_bytes
        self.on_housekeeping: Callable[[], None] = lambda: None
        self._told = told
        self._greenlets = is_patched("threading")
        self._startup: BaseException | None = None
        self._started = False
        self._moving = False
        self._relieved = False
        self._lonely = monotonic()
        self._loaders = Loaders(config, self.loops, self._run_ended)
        self._members: tuple[Member, ...] = ()
        self.place = self._enter()
        self.store = self.place.store
        self.gets = self.store.gets
        self.generations = self.store.shared.generations
        self.tags = self.store.shared.tags
        self._writes = self.store.writes
        self._transport: ZmqTransport
        self._engine: Engine
        self.upstreams: Upstreams
        self._driver: Driver
        self.connections: Connections
        self._discovery: DiscoveryThread
        try:
            self._join = self._spawn()
            self._await_start()
        except BaseException:
            self.place.leave()
            raise

    def _enter(self) -> Place:
        return enter_host(self.config)

    # --- starting ----------------------------------------------------------------

    def _spawn(self) -> Callable[[float], bool]:
        """Start what drives the engine; return a function that waits for its end."""
        self._discovery = DiscoveryThread(
            self.config, _directory(self.config), self._found, self._died, self._keep
        )
        return start_thread("io", self._body)

    def _await_start(self) -> None:
        if not self.news.wait_for(lambda: self._started, START_TIMEOUT):
            self._startup = ConfigError("the I/O thread did not start in time")
        if self._startup is not None:
            raise self._startup
        self._discovery.start(self.me)
        # The first use finds out what this host holds; others find that out already.
        timeout = self.config.request_timeout + GRACE
        self.news.wait_for(
            lambda: self.settled or self._engine.searching or self.closed, timeout
        )

    def _body(self) -> None:
        """Be the I/O thread: ZeroMQ's sockets are made where they are used."""
        try:
            self._build()
        except BaseException as error:  # noqa: BLE001 - raised by `_await_start`
            transport: ZmqTransport | None = getattr(self, "_transport", None)
            if transport is not None:
                transport.close()
            self._startup = error
            self._started = True
            self.news.tell()
            return
        self._started = self._startup is None
        self.news.tell()
        if self._started:
            self._driver.run()
        else:
            self._driver.close()  # It took too long: nobody waits for it any more.

    def _build(self) -> None:
        config = self.config
        self._transport = ZmqTransport(config)
        self.connections = self._transport.connections
        address, data_address = self._transport.open()
        now = monotonic()
        self._engine = Engine(
            member_of(config, self.place, address, data_address),
            config,
            random.Random(),
            now,
            time_ns() - int(now * 1e9),
            store=self.store,
            recovery=map_recovery(self.store, self.place.path),
            lingered=self.place.lingered,
            founder=self.place.founder,
            probation=self._lazy and bool(config.seeds) and not self._owns_partitions(),
            expecting=config.directory or bool(config.seeds),
        )
        self.place.lingered = None
        self._members = self._engine.members()
        self._driver = Driver(
            self._engine,
            self._transport,
            config,
            self._loaders.run,
            self._tell,
            place=self.place,
            loops=self.loops,
        )
        self._transport.place_of = self._engine.place_of
        self.upstreams = self._engine.upstreams
        self.upstreams.prepare = self._connect
        self.upstreams.find_port_holder = self._transport.find_port_holder
        self._transport.can_relay = lambda address: all(
            m.revision for m in self._members if m.address == address and m.routable
        )
        answers = self._engine.answers
        self._transport.answer(
            lambda by, frame: answers.answer(by, frame, monotonic()), answers
        )
        self._driver.post(lambda engine, at: engine.join((), at))

    def _owns_partitions(self) -> bool:
        shared = self.store.shared
        return shared.host in shared.hosts[: 2 * shared.words[Shared.HOSTS] : 2]

    def end_probation(self) -> None:
        """Make a lazily started node take partitions; see `engine.handover`."""
        if self._engine.probation.weight:
            self._driver.post(Engine.end_probation)
            self._find_out(lambda _engine: 0)

    # --- what the edges find out -------------------------------------------------

    def _found(self, addresses: Iterable[str], siblings: Iterable[str]) -> None:
        known, sharing = tuple(addresses), tuple(siblings)
        self.news.tell()
        seeds = partial(Engine.seeds, resolved=self._discovery.resolved)
        self._driver.post(lambda engine, now: seeds(engine, known, now, sharing))

    def _died(self, record: Record) -> None:
        """Hear from the kernel that a process of this machine is gone."""
        proof = record.node_id, record.epoch
        self._driver.post(lambda engine, now: engine.proof_of_death(*proof, now))

    def _keep(self) -> None:
        """Say that somebody lives in the store, and find out whether to stay there."""
        place = self.place
        place.beat(self.config.linger)
        fit(place)
        self.store.follow()
        self.on_housekeeping()
        self.connections.sweep(self.upstreams.list_addresses())
        self._transport.check_port_holder(has_siblings=bool(self.siblings))
        if self.store.shared.host != self.me.store:
            return
        mates = [m for m in self._members if m.home == self.me.home]
        if place.founder or len(mates) > 1 or len(place.processes()) == 1:
            self._lonely = monotonic()
        if monotonic() > self._lonely + UNREACHABLE:
            why = "the other processes that share the store of this host do not answer"
            self._move(
                f"{why}, so this one goes on with a store of its own", alone=True
            )
        elif not place.stands:
            self._move(f"{place.path} was removed; going on with a new store")
        elif not self._transport.key.stands():
            self._move("this host has another key now; going on with that")

    def _move(self, why: str, *, alone: bool = False) -> None:
        """Have the node started again, once."""
        if not self._moving:
            _log.warning("%s", why)
            self._moving = True
            self._told(Moving(alone))

    def _run_ended(self, ended: Operation) -> None:
        self._driver.submit(None, ended)

    def _tell(self, news: Told) -> None:
        # A tuple replaced by assignment, since the machine's own may be half changed
        # when another thread looks.
        self._members = self._engine.members()
        if isinstance(news, Changed):
            log_change(self.me, news)
        if isinstance(news, Outbid):
            self._move("somebody speaks for this node; it goes on as a new member")
            return
        self.news.tell()
        self._told(news)

    # --- what any thread may look at ---------------------------------------------

    @property
    def me(self) -> Member:
        """This node as its peers know it."""
        return self._engine.me

    @property
    def table(self) -> Table:
        """The partition table that this node goes by."""
        table: Table = self._engine.table
        return table

    @cached_property
    def recovery(self) -> RecoveryState:
        """This host's outbox, and its index."""
        return self._engine.recovery

    def _connect(self, upstream: Upstream) -> None:
        """Have a connection made while nobody waits for it: that may take long."""
        start_thread("connect", lambda: self.connections.prepare(upstream.address))

    @property
    def routes(self) -> list[bytes]:
        """The host to ask for each partition: some are still where they were."""
        return self._engine.routes

    def moved(self, hashed: int, home: bytes, holder: int = 0) -> bool:
        """Hear that a host does not hold a key; return whether to ask another now."""
        return self._engine.moved(hashed, home, holder)

    def silent(self, upstream: Upstream) -> None:
        """Say that a node did not answer a read in time."""
        self._driver.post(lambda engine, now: engine.silent(upstream, now))

    @property
    def searching(self) -> bool:
        """Whether the seeds have been silent for longer than a request may take."""
        return self._engine.searching

    @property
    def settled(self) -> bool:
        """Whether it is known which partitions this host holds."""
        return self._engine.settled

    @property
    def complete(self) -> bool:
        """Whether nothing is to come to this host or to go, be it a copy."""
        return bool(self._find_out(lambda engine: engine.complete))

    @property
    def closed(self) -> bool:
        """Whether the node has ended."""
        return self._driver.closed

    @property
    def alone(self) -> bool:
        """Whether there is no other host that would have to be told anything."""
        home = self.me.home
        return all(m.home == home or m.state > State.SUSPECT for m in self._members)

    def members(self) -> tuple[Member, ...]:
        """Return everyone this node knows of, in whatever state."""
        return self._members

    @property
    def siblings(self) -> frozenset[str] | None:
        """The addresses of this machine's other nodes; None before the first look."""
        return self._discovery.siblings

    def stats(self) -> dict[str, Any]:
        """Return the counters of the store, the engine and the edges."""
        traffic = self._transport.traffic
        traffic.errors = self._driver.errors
        traffic.discovery_failures = self._discovery.failures
        return {
            **self._engine.stats(),
            "store": self.store.stats(len(self.place.processes())),
            "near": self.near.stats(),
            "transport": traffic.as_dict(),
            "garbage": self._driver.garbage.as_dict(),
            "refreshes": self.background.stats(),
        }

    # --- this host's store -------------------------------------------------------

    def set_now(self, key: bytes, hashed: int, value: bytes, ttl_ms: int) -> bool:
        """Store a value, if this host holds its key and nobody is in the way.

        It is stored whatever is there, unless it or its key is over a limit.

        Returns:
            whether it was done; if not, nothing was.
        """
        if len(key) > self.max_key_bytes or len(value) > self.config.max_value_bytes:
            return False
        write, now = self._writes[hashed >> self.store.shift], monotonic()
        expires = NEVER if ttl_ms < 0 else now + ttl_ms / 1000
        code: int = write(key, hashed, value, expires, now, time_ns())
        if code < Code.VERSION:
            return False
        self.store.tell_watchers()
        return True

    def finish(self, done: EndLoad, parcel: bytes | None) -> None:
        """End a load without waiting: here if that can be, else on the I/O thread."""
        if done.store != self.store.shared.host:
            self.tell(done)
            return
        value, now = done.value if done.ttl_ms else None, monotonic()
        expires = expiry_of(done.ttl_ms, now)
        finish = self.store.segments[done.hashed >> self.store.shift].finish
        arguments = done.lease, done.key, done.hashed, value, expires, now, time_ns()
        if finish(*arguments, parcel) in {Code.BUSY, *range(Code.RESERVE, 64)}:
            self.tell(done)

    # --- asking ------------------------------------------------------------------

    def _patience(self, operation: Asked) -> float:
        extra = operation.timeout if isinstance(operation, LegacyRequest) else 0.0
        return self.config.request_timeout + extra + GRACE

    def ask(self, operation: Asked) -> Outcome:
        """Put *operation* to the engine and wait for its outcome."""
        ticket = SyncTicket(green=self._greenlets)
        if not self._driver.submit(ticket, operation):
            return Closed(taken=False)
        outcome: Outcome = Closed()
        try:
            outcome = ticket.wait(self._patience(operation))
        finally:
            # Ctrl-C while waiting, say: nobody is here to take a lease any more.
            if isinstance(outcome, Closed):
                self.tell(CancelRequest(ticket))
        return outcome

    async def aask(self, operation: Asked) -> Outcome:
        """Put *operation* to the engine and await its outcome."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        ticket = AsyncTicket(asyncio.get_running_loop())
        if not self._driver.submit(ticket, operation):
            return Closed(taken=False)
        try:
            async with asyncio.timeout(self._patience(operation)):
                return await ticket.future
        except TimeoutError:
            self.tell(CancelRequest(ticket))
            return Closed()
        except BaseException:
            self.tell(CancelRequest(ticket))
            raise

    def tell(self, operation: Operation) -> None:
        """Put *operation* to the engine; it has no outcome."""
        self._driver.submit(None, operation)

    def publish(self, channel: bytes, message: bytes) -> None:
        """Tell every other member that this was said; nobody answers."""
        said = Publish(channel, message)
        others = [m for m in self._members if m.node_id != self.me.node_id]
        living = [m.data_address for m in others if m.state <= State.SUSPECT]
        if living:
            self._driver.post(lambda _engine, _now: [Send(to, said) for to in living])

    def register(self, loader: Loader) -> None:
        """Let other nodes have *loader* run here."""
        self.tell(self._loaders.register(loader))

    def catch_up(self) -> None:
        """Have done what is due by now, and wait for that: time has been moved."""
        self._driver.post(Engine.tick)
        self._driver.post(Engine.tick)  # For what the first has put on the timers.
        self._find_out(lambda _engine: 0)

    # --- ending ------------------------------------------------------------------

    def _find_out(self, read: Callable[[Engine], int]) -> int:
        """Return something that only the I/O thread may look at."""
        done, found = SyncTicket(), [0]

        def look(engine: Engine, _now: float) -> list[Effect]:
            found[0] = read(engine)
            return [Complete(done, Closed())]

        self._driver.post(look)
        if not self.closed:
            done.wait(GRACE)
        return found[0]

    def await_successor(self, timeout: float) -> None:
        """Go on to answer for this host until another of its nodes does.

        A server may replace all its workers at nearly the same time. To the last of
        them that looks like the end of the host, until one of the new ones is there.
        One that has had no siblings lately does not wait.
        """
        me, end = self.me, monotonic() + timeout
        while me.weight and not self.alone and monotonic() < end:
            others = (m for m in self._members if m.node_id != me.node_id)
            mates = [m for m in others if m.home == me.home]
            stays = not self.place.retire()
            self._relieved = stays and any(mate.routable for mate in mates)
            if self._relieved or not mates:
                return
            self.news.wait(LOOK_AGAIN)

    def drain(self, timeout: float, *, stopping: bool = False) -> int:
        """Hand over what this host holds, if this is its last process.

        Returns:
            how many partitions others have not taken over within *timeout* seconds, or
            since they stopped to take any.
        """
        last = self.place.retire() and not self._relieved
        if self.alone:
            return 0
        self._driver.post(Engine.retire)
        if not last:
            return 0
        drain = Drain(self.store, self.recovery.ledger, timeout, stopping=stopping)
        while left := self._find_out(lambda engine: engine.remaining):
            if not self.place.retire():
                return drain.finish(0)  # A new process has come: the host stays.
            if not drain.should_wait(left):
                break
            self.news.wait(LOOK_AGAIN)
        return drain.finish(left)

    def stop(self, timeout: float) -> bool:
        """Say farewell and end the threads; False if one would not end in time."""
        end = monotonic() + timeout + CLOSING
        if self.recovery.outbox.has_undelivered and self.place.retire():
            self._hand_over_outbox(timeout)
        self._driver.stop(max(0.0, end - CLOSING - monotonic()))
        self._loaders.close()
        self.background.close()
        self.waiters.close()
        self.connections.close()
        looking = self._discovery.stop(timeout)
        ended = self._join(max(0.0, end - monotonic()))
        self.place.leave()
        return ended and looking

    def _hand_over_outbox(self, timeout: float) -> None:
        ticket = SyncTicket(green=self._greenlets)
        taken = self._driver.submit(ticket, HandOverOutbox())
        if not taken or isinstance(ticket.wait(timeout / 2), Closed):
            _log.warning(
                "Stopping with undelivered invalidations: no other host is reachable. "
                "Old values may be served until they expire; invalidate them again."
            )

    def abandon_after_fork(self) -> None:
        """In a forked child: close what was inherited, and touch nothing else.

        The place in the store lets go in a handler of its own.
        """
        drop_inherited()
        self._discovery.abandon_after_fork()
        addresses = self._transport.addresses() | self.upstreams.list_addresses()
        close_inherited(self._transport.ports, addresses)


def member_of(config: Config, place: Place, address: str, data_address: str) -> Member:
    """Return this node as its peers shall see it."""
    return Member(
        make_node_id(uuid4().bytes),
        time_ns(),
        0,
        State.ALIVE,
        address,
        data_address,
        socket.gethostname()[:64],
        0 if config.observer else place.weight,
        place.store.shared.host,
    )


def _directory(config: Config) -> Directory | None:
    if not config.directory:
        return None
    path = directory_path(config.cluster, config.runtime_dir, os.environ)
    return Directory(path)
