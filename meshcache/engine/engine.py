"""One node as a machine: messages, operations and time in, effects out.

What this host holds, its processes read and write in the store that they share. The
engine is there for everything else: who belongs to the cluster, which partitions this
host holds, and the requests between hosts. The driver feeds it and does what it
returns; the simulator does the same with a clock of its own. Nothing here reads a
clock, opens a socket, starts a thread, runs a loader or calls the application.

    receive   a message from a peer, with the route it came by
    request   an operation of this process, with a ticket for its outcome
    tick      time has come for something; `deadline` says when that is next
    woken     the store says that something was written, or that a load has ended
    join, seeds, retire, leave, connection_lost, connection_made, proof_of_death
              what the edges find out

The parts share one `Core`. `Swim` says who is there. From that come the table, by which
other hosts are asked, and what `Holding` enters into the store.
"""

from __future__ import annotations

import random
from array import array
from collections.abc import Callable, Iterable
from functools import partial
from mmap import mmap
from typing import Any, Final, final

from meshcache.codec import messages
from meshcache.codec.mail import Reply, Route
from meshcache.codec.messages import (
    Ack,
    Cancel,
    Control,
    Data,
    Follow,
    GetReport,
    GetTableEpoch,
    Invalidate,
    LeaseRelease,
    LeaseSet,
    Load,
    Message,
    PartitionsOffered,
    PartitionsTaken,
    Pending,
    Ping,
    Reason,
    Refused,
    Write,
    WrongCluster,
)
from meshcache.codec.requests import Request
from meshcache.codec.subscriptions import SubscriptionNews, Unfollow
from meshcache.config import Config
from meshcache.engine import ops
from meshcache.engine.backups.receiver import BackupReceiver, BackupRequest
from meshcache.engine.backups.sender import BackupSender
from meshcache.engine.core import Core
from meshcache.engine.effects import Changed, Effect
from meshcache.engine.handover.arrivals import Arrivals
from meshcache.engine.handover.departures import DepartureRequest, Departures
from meshcache.engine.handover.hosts import Hosts
from meshcache.engine.handover.merging import contact_after_reunion
from meshcache.engine.handover.probation import Probation
from meshcache.engine.legacy.requests import LegacyClient, LegacyServer
from meshcache.engine.loads.server import LoadServer
from meshcache.engine.ops import Asked, Closed, Done, Note, Operation, Ticket
from meshcache.engine.outbox.deletes import Deletes
from meshcache.engine.outbox.invalidations import InvalidationRequest, Invalidations
from meshcache.engine.partitions.holding import Holding
from meshcache.engine.partitions.peers import Peer, Peers
from meshcache.engine.partitions.readers import BEAT, LOOK, Readers
from meshcache.engine.partitions.routes import Routes
from meshcache.engine.replication.progress import update_progress
from meshcache.engine.requests.calls import Answer, Calls
from meshcache.engine.requests.listings import list_for, list_keys_of
from meshcache.engine.requests.reads import Answers
from meshcache.engine.requests.reports import Reports
from meshcache.engine.requests.tables import Tables
from meshcache.engine.requests.upstreams import Upstream, Upstreams
from meshcache.engine.requests.waiting import WaitingRequests
from meshcache.engine.routing import Routing
from meshcache.engine.serving import Dispatcher
from meshcache.membership.effects import Effect as SwimEffect
from meshcache.membership.effects import Reached
from meshcache.membership.machine import Swim
from meshcache.membership.settings import Settings
from meshcache.model import Member, State
from meshcache.placement.placement import Placement
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.store import Store

__all__ = ["Engine"]


@final
class Engine:
    """The machine described above. Confined to the driver thread.

    For any thread are `table` and `routes`, which change by assignment, `moved`, what
    `upstreams` has for them, and `stats()`. `answers` is for the thread that receives
    reads.

    Args:
        me: this node as its peers shall see it; its addresses are already bound.
        config: the settings; every bound of the engine is in there.
        rng: the only source of randomness.
        now: the time, in monotonic seconds.
        wall_offset_ns: wall time less monotonic time, for the versions of writes.
        store: this host's.
        recovery: the memory of its outbox and write histories.
        lingered: its floors, if nobody lived in it and it may go on as it was.
        founder: whether this process has found it empty.
        expecting: whether others are looked for. If so nothing is held before discovery
            has found somebody or nobody.
        probation: whether to take no partitions at first.
    """

    def __init__(  # noqa: PLR0913 - what describes the store has defaults
        self,
        me: Member,
        config: Config,
        rng: random.Random,
        now: float,
        wall_offset_ns: int = 0,
        *,
        store: Store,
        recovery: mmap,
        lingered: array[int] | None = None,
        founder: bool = True,
        expecting: bool = False,
        probation: bool = False,
    ) -> None:
        withheld = me.weight if probation else 0
        me = me._replace(weight=me.weight - withheld)
        placement = Placement()
        table = placement.update([me])
        self.recovery: Final = RecoveryState(store, recovery, now)
        core = Core(
            me=me,
            config=config,
            rng=rng,
            store=store,
            recovery=self.recovery,
            holding=Holding(store, placement, self.recovery, lingered),
            peers=Peers(),
            readers=Readers(me, store.shared),
            wall_offset_ns=wall_offset_ns,
            table=table,
            routes=Routes(table.homes, table.homes, set(), me.home),
            now=now,
            born=now,
            founder=founder,
        )
        self._core = core
        self._calls = Calls(core, self._suspect)
        self.answers: Final = Answers(core)
        self.upstreams: Final = Upstreams(core, self._calls)
        waiting = WaitingRequests(core, self._fetch_arriving)
        self._loads = LoadServer(core, self._fetch_arriving)
        self._dispatcher = Dispatcher(core, waiting, self._loads)
        self._legacy_client = LegacyClient(core, self._calls)
        self._legacy_server = LegacyServer(core, waiting, self._loads)
        self._deletes = Deletes(core, self._calls, waiting)
        self._invalidations = Invalidations(core, self._calls, self._deletes)
        self._tables = Tables(core, self._calls)
        self._reports = Reports(core, self._calls)
        self._arrivals = Arrivals(core, self._calls)
        self._departures = Departures(core)
        self._backup_sender = BackupSender(core, self._calls)
        self._backup_receiver = BackupReceiver(core)
        self.swim = Swim(me, Settings.of(config), rng)
        self.probation: Final = Probation(core, withheld, self._announce)
        wake = self._invalidations.courier.wake
        self._hosts = Hosts(core, self.swim, self._arrivals, wake, self.probation)
        parts = self.swim, self.upstreams, self._hosts
        self._routing = Routing(core, placement, *parts)
        if not expecting:
            self._hosts.joining.expect(set())
        core.timers.at(now + BEAT, self._beat)
        core.timers.at(now + LOOK, self._look)

    # --- what others may look at ---------------------------------------------------

    @property
    def me(self) -> Member:
        """This node as membership knows it."""
        return self.swim.me

    @property
    def table(self) -> Any:
        """Who owns which partition, as this node sees it."""
        return self._core.table

    @property
    def routes(self) -> list[bytes]:
        """The host to ask for each partition: some are still where they were."""
        return self._core.routes.homes

    def moved(self, hashed: int, home: bytes, holder: int = 0) -> bool:
        """Hear that a host does not hold a key; see `Core.moved`."""
        self._core.counters.not_owner_received += 1
        return self._core.moved(hashed, home, holder)

    def place_of(self, address: str) -> str:
        """Return where the member takes messages to which *address* leads."""
        peer = self._core.peers.at(address)
        return address if peer is None else peer.member.address

    @property
    def settled(self) -> bool:
        """Whether it is settled which partitions this host holds."""
        return self._core.holding.opened

    @property
    def searching(self) -> bool:
        """Whether the seeds have been silent for longer than a request may take."""
        return self._hosts.joining.searching

    def listen(self, port: int) -> None:
        """Have this node told at *port* of what happens in the store; see `woken`."""
        self._loads.port = port

    # --- inputs ------------------------------------------------------------------

    def join(self, seeds: Iterable[str], now: float) -> list[Effect]:
        """Begin: look for the cluster at the control addresses *seeds*."""
        self._core.now = now
        self._take(self.swim.join(seeds, now))
        return self._out()

    def seeds(
        self,
        addresses: Iterable[str],
        now: float,
        siblings: Iterable[str] = (),
        *,
        resolved: bool = True,
    ) -> list[Effect]:
        """Take discovery's latest addresses in place of those before.

        *siblings* are those among them that are known to share this host's store.
        Unless *resolved*, the lookup of some seed has not had an answer yet.
        """
        known = tuple(addresses)
        self._core.now = now
        self._hosts.joining.expect(set(known) - set(siblings), resolved=resolved)
        self._take(self.swim.seeds(known, now))
        self._hosts.look()
        return self._out()

    def receive(self, message: Message, route: Route, now: float) -> list[Effect]:
        """Take one message of a peer."""
        self._core.now = now
        if isinstance(message, Control):
            self._receive_control(message, route)
        elif not isinstance(message, WrongCluster):
            self._receive_data(message, route)
        return self._out()

    def request(self, ticket: Ticket, op: Operation, now: float) -> list[Effect]:
        """Take one operation of this process; see `ops` for what comes back."""
        self._core.now = now
        if self._core.leaving and isinstance(op, Asked):
            self._core.complete(ticket, Closed(taken=False))
        else:
            self._operate(ticket, op)
        return self._out()

    def serve(self, request: Request, route: Route, now: float) -> list[Effect]:
        """Start a waiting request that arrived on a TCP connection."""
        self._core.now = now
        self._dispatcher.serve(route, request)
        return self._out()

    def woken(self, now: float) -> list[Effect]:
        """Hear that something was written, or a load has ended, in the store."""
        self._core.now = now
        self._loads.check_waiters()
        if not self._core.telling:
            self._core.follow_writes(now)
        self._backup_sender.on_write()
        return self._out()

    def tick(self, now: float) -> list[Effect]:
        """Do everything that is due."""
        core = self._core
        core.now = now
        for action in core.timers.due(now):
            action(now)
        due = self.swim.deadline()
        if due is not None and due <= now:
            self._take(self.swim.tick(now))
        return self._out()

    def deadline(self) -> float | None:
        """Return when `tick` is wanted next, in monotonic seconds."""
        dues = (self._core.timers.next(), self.swim.deadline())
        return min((due for due in dues if due is not None), default=None)

    def retire(self, now: float) -> list[Effect]:
        """Hand all that this host holds to other hosts; `remaining` tells how it goes.

        That begins when all nodes of the host have said so.
        """
        self._core.now, self.probation.weight = now, 0
        if self.me.weight:
            self._announce(0)
        return self._out()

    def end_probation(self, now: float) -> list[Effect]:
        """Ask for this host's share of the partitions, if that was put off."""
        self._core.now = now
        self.probation.end()
        return self._out()

    def _announce(self, weight: int) -> None:
        self._take(self.swim.announce(self.me._replace(weight=weight), self._core.now))

    @property
    def remaining(self) -> int:
        """How many partitions this host has something of; 0 if no other could take it.

        Others take them over as soon as they know that all its nodes have retired.
        """
        return self._core.holding.remaining

    @property
    def complete(self) -> bool:
        """Whether nothing is to come to this host or to go, be it a copy."""
        core = self._core
        return core.holding.is_complete(self._hosts.weights(), core.config.replicas)

    def leave(self, now: float) -> list[Effect]:
        """Say farewell and end all that waits. `left` tells when it has been said."""
        core = self._core
        core.now = now
        if not core.leaving:
            core.leaving = True
            self.upstreams.subscriptions.release_all()
            for peer in core.peers:
                self._calls.lose(peer)
            self._take(self.swim.leave(now))
        return self._out()

    @property
    def left(self) -> bool:
        """Whether the farewell has been said as often as it will be."""
        return self._core.leaving and self.swim.left

    def connection_lost(self, address: str, now: float) -> list[Effect]:
        """Hear that a connection was refused or broke. A probe decides what it means.

        Until then nothing is asked of that peer, what it was asked is done without it,
        and nothing read from it is trusted: its invalidations may be lost.
        """
        core = self._core
        core.now = now
        self._hosts.joining.connection_lost(address)
        peer = core.peers.at(address)
        if peer is not None:
            core.avoid(peer)
            self._gone(peer)
        if peer is not None and address != peer.member.address:
            # On the data plane a heartbeat may have waited behind a big value.
            self._suspect(peer)
        else:
            self._take(self.swim.connection_lost(address, now))
        return self._out()

    def connection_made(self, address: str, now: float) -> list[Effect]:
        """Hear that a process has answered to a new connection."""
        self._core.now = now
        self._take(self.swim.connection_made(address, now))
        return self._out()

    def route_lost(self, route: Route) -> None:
        """Hear that nobody is at the other end of *route* any more."""
        self._core.readers.drop(route)

    def silent(self, upstream: Upstream, now: float) -> list[Effect]:
        """Hear that a node did not answer a read in time."""
        self._core.now = now
        if not upstream.gone:
            self._calls.silent(upstream.peer)
        return self._out()

    def proof_of_death(self, node_id: Any, epoch: int, now: float) -> list[Effect]:
        """Hear from the host itself that a process is no more."""
        self._core.now = now
        self._take(self.swim.proof_of_death(node_id, epoch, now))
        return self._out()

    # --- messages ----------------------------------------------------------------

    def _receive_control(self, message: Control, route: Route) -> None:
        self._core.record_contact(message.sender.store)
        if isinstance(message, Ack | Ping):
            peer = self._core.peers.get(message.sender.node_id)
            if peer is not None and peer.avoided:
                # It lives, but that was the other plane: whether it answers requests
                # is for a request to find out, and not for somebody's read.
                self._tables.try_again(peer)
        self._take(self.swim.receive(message, route, self._core.now))

    def _receive_data(self, message: Data, route: Route) -> None:
        if isinstance(message, Answer):
            self._calls.answer(message, route)
            return
        match message:
            case Pending():
                self._calls.pending(message)
            case Cancel():
                self._loads.cancel(route, message.rid)
            case Invalidate() | Unfollow() | SubscriptionNews():
                self.upstreams.receive(message, route)
            case PartitionsOffered():
                self._arrivals.on_offered(message)
            case PartitionsTaken():
                self._departures.on_taken(message)
            case LeaseSet() | LeaseRelease():
                self._loads.leases.receive(message)
            case _:
                self._receive_request(message, route)

    def _receive_request(self, message: Any, route: Route) -> None:
        """Take what is meant for this very process, not for one before it."""
        core = self._core
        if message.epoch != core.me.epoch or core.leaving:
            core.counters.wrong_epoch += message.epoch != core.me.epoch
            reason = Reason.LEAVING if core.leaving else Reason.WRONG_EPOCH
            core.reply(route, Refused(message.rid, reason))
        else:
            self._serve(route, message)

    def _fetch_arriving(self, keys: Iterable[bytes], then: Callable[[], None]) -> None:
        if self._arrivals.idle:
            then()
        else:
            self._arrivals.fetch(keys, then)

    def _serve(self, route: Route, message: Any) -> None:
        match message:
            case messages.FetchKeys() | Load():
                self._legacy_server.serve(route, message)
            case Follow():
                self.upstreams.serve(route, message)
            case Write():
                self._deletes.serve(route, message)
            case _ if isinstance(message, DepartureRequest):
                self._departures.serve(route, message)
            case _ if isinstance(message, BackupRequest):
                self._backup_receiver.serve(route, message)
            case _ if isinstance(message, InvalidationRequest):
                self._invalidations.serve(route, message)
            case GetTableEpoch():
                self._tables.serve(route, message)
            case GetReport():
                self._reports.serve(route, message)
            case _:
                list_for(self._core, route, message)

    # --- operations --------------------------------------------------------------

    def _operate(self, ticket: Ticket, op: Operation) -> None:
        match op:
            case ops.FollowHosts() | ops.SelectLoader() | ops.FindBackups():
                self.upstreams.start(ticket, op)
            case ops.FetchArriving(keys):
                self._fetch_arriving(keys, partial(self._core.complete, ticket, Done()))
            case ops.LegacyRequest():
                self._legacy_client.send(ticket, op)
            case _ if isinstance(op, ops.OutboxOperation):
                self._invalidations.ask(ticket, op)
            case ops.FindKeys():
                list_keys_of(self._core, self._calls, ticket, op)
            case ops.GetTables():
                self._tables.ask(ticket, op.nodes)
            case ops.GetReports():
                self._reports.ask(ticket)
            case _:
                self._take_note(op)

    def _take_note(self, op: Note) -> None:
        match op:
            case ops.EndLoad():
                self._loads.leases.end(op)
            case ops.CancelRequest(cancelled):
                self._legacy_client.cancel(cancelled)
            case ops.RunEnded():
                self._loads.on_run_ended(op)
            case ops.Register():
                self._loads.register(op)
            case ops.ReportMade(body):
                self._reports.made(body)

    # --- membership --------------------------------------------------------------

    def _take(self, effects: list[SwimEffect]) -> None:
        """Pass membership's effects on, and follow what has changed."""
        core = self._core
        changed = False
        for effect in effects:
            changed |= isinstance(effect, Changed | Reached)
            if not isinstance(effect, Reached):
                core.out.append(effect)
            if isinstance(effect, Changed):
                self._follow(effect.member)
        if changed:
            self._routing.changed()

    def _follow(self, member: Member) -> None:
        core = self._core
        if member.home == core.me.home and not member.weight:
            # A handover may be over before gossip has told all who read here of it.
            news = messages.Gossip(self.me, (member,))
            core.out.extend(Reply(route, news) for route in core.readers)
        elif not member.weight and member.state is State.ALIVE:
            self.upstreams.subscriptions.forward_retirement(member)
        if member.node_id == core.me.node_id:
            core.me = member
            return
        known = core.peers.get(member.node_id)
        if member.state <= State.SUSPECT:
            peer = core.peers.learn(member)
            if known is not None and known is not peer:
                self._gone(known)  # another process has taken its place
        elif known is not None and known.member.epoch <= member.epoch:
            self._gone(known, left=member.state is State.LEFT)
            core.peers.drop(member)

    def _gone(self, peer: Peer, *, left: bool = False) -> None:
        """Go on without a peer: its answers, its leases, its invalidations."""
        self.upstreams.lose_peer(peer, left=left)
        self._calls.lose(peer, left=left)
        self._loads.drop_member(peer.member.node_id)

    def _suspect(self, peer: Peer) -> None:
        """A peer was silent: have membership probe it now."""
        self.upstreams.give_up(peer)
        self._take(self.swim.suspect(peer.member.address, self._core.now))

    # --- beats -------------------------------------------------------------------

    def _beat(self, now: float) -> None:
        core = self._core
        core.store.shared.heal(core.wall_ns)
        core.out.extend(core.readers.beat(now))
        for peer in core.peers:
            if peer.avoided and peer.member.state is State.ALIVE:
                # Few peers ping this node, so it cannot wait for a word of it.
                self._tables.try_again(peer)
        self.upstreams.subscriptions.check(now)
        contact_after_reunion(core, self._calls)
        self._hosts.look()
        core.timers.at(now + BEAT, self._beat)

    def _look(self, now: float) -> None:
        core = self._core
        core.tell_readers()
        self._backup_sender.poll()
        often = len(core.readers) or self._backup_sender.is_incomplete
        core.timers.at(now + (LOOK if often else BEAT), self._look)

    # --- outputs -----------------------------------------------------------------

    def _out(self) -> list[Effect]:
        core = self._core
        effects, core.out = core.out, []
        return effects

    def members(self) -> tuple[Member, ...]:
        """Return everyone this node knows of, itself included, in whatever state."""
        return self.swim.members()

    @property
    def watching(self) -> bool:
        """Whether to be woken at the next write: other hosts are to hear of it."""
        told = bool(len(self._core.readers)) and not self._core.telling
        return told or self._backup_sender.awaits_writes

    def stats(self) -> dict[str, Any]:
        """Return what the engine and its parts have counted."""
        core, counters = self._core, self._core.counters
        self._invalidations.update_gauges()
        update_progress(core)
        counters.calls_open = len(self._calls)
        counters.waiting = self._loads.waiting
        counters.readers = len(core.readers)
        counters.running = self._loads.running
        return {
            "membership": self.swim.counters.as_dict(),
            "engine": counters.as_dict(),
        }
