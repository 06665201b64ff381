"""The I/O thread: it feeds the engine and does what the engine returns.

One turn: wait for frames, operations or a deadline; take a bounded number of each;
do the effects; wake the loops of tasks that were answered. It owns the engine and
every socket, and it never runs a loader, never blocks but in its poll, and never calls
the application's code.

Other threads reach it by `submit`, which appends to a deque and writes to the poll's
wake descriptor only if the thread may be asleep:

1. the driver says that it sleeps, then looks at the deque, then polls;
2. a caller appends to the deque, then looks whether the driver sleeps.

Whatever the interleaving, either the driver sees the operation or the caller sees the
driver asleep and wakes it.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias, final

from meshcache.clock import NEVER, monotonic
from meshcache.codec.frames import REFUSAL, FrameCodec
from meshcache.codec.mail import Route
from meshcache.codec.messages import CONTROL, Message, Publish, WrongCluster
from meshcache.codec.requests import WAITING_KINDS, request_of
from meshcache.config import Config
from meshcache.engine.effects import (
    Changed,
    Complete,
    Effect,
    MakeReport,
    Outbid,
    Reply,
    Respond,
    Retabled,
    RunLoader,
    Send,
    Unreached,
)
from meshcache.engine.engine import Engine
from meshcache.engine.ops import CancelRequest, Closed, Operation
from meshcache.engine.requests.calls import LAST_WORDS
from meshcache.errors import LocalProtocolError, RemoteProtocolError
from meshcache.host.stores import Place
from meshcache.host.wakes import Port
from meshcache.model import State
from meshcache.runtime.loops import LOOK, Loops
from meshcache.runtime.tickets import AsyncTicket, SyncTicket, Ticket, Wakeups
from meshcache.store.layout import WATCHERS
from meshcache.transport.arrivals import Arrival, Garbage
from meshcache.transport.zeromq import ZmqTransport

__all__ = ["Driver", "Post", "Told"]

OPERATIONS_PER_TURN: Final = 256
IDLE_POLL: Final = 1.0
FAREWELL_POLL: Final = 0.05
LONG_TURN: Final = 0.02
"""Seconds after which a turn of the I/O thread looks for answers before time-outs."""
_CONTROL: Final = frozenset(CONTROL.values())

Told: TypeAlias = Changed | Retabled | Publish | MakeReport | Outbid
Post: TypeAlias = Callable[[Engine, float], list[Effect]]

_log = logging.getLogger("meshcache.driver")


@final
class Driver:
    """Runs one engine over one transport. `run` is the I/O thread's body.

    `submit`, `post` and `stop` are thread-safe; all else is the thread's own.

    Args:
        engine: the machine.
        transport: its sockets, open.
        config: the cluster's name and the bounds.
        run_loader: starts a loader's run elsewhere; must not block.
        told: takes news of members and tables; must not block.
        place: this process's place in the store of its host.
        loops: the application's event loops that are at work for others.
    """

    def __init__(
        self,
        engine: Engine,
        transport: ZmqTransport,
        config: Config,
        run_loader: Callable[[RunLoader], None],
        told: Callable[[Told], None],
        *,
        place: Place,
        loops: Loops,
    ) -> None:
        self._loops = loops
        self._engine = engine
        self._transport = transport
        self._frames = FrameCodec(config.cluster)
        self._mailbox: deque[tuple[Ticket | None, Operation]] = deque()
        self._posts: deque[Post] = deque()
        self._mailbox_max = config.mailbox
        self._run_loader = run_loader
        self._told = told
        self._store = place.store
        self._slot = place.store.me % WATCHERS
        self._port = Port()
        transport.watch(self._port.socket.fileno())
        engine.listen(self._port.number)
        self._wakeups = Wakeups()
        self._sleeping = False
        self._awake_since = NEVER
        self._turn_max = config.request_timeout
        self._stop_by: float | None = None
        self._warned: set[str] = set()
        self._parted: deque[tuple[float, str]] = deque()
        self._is_behind = False
        self.closed = False
        self.garbage = Garbage()
        self.errors = 0

    # --- from any thread ---------------------------------------------------------

    def submit(self, ticket: Ticket | None, operation: Operation) -> bool:
        """Put *operation* to the engine.

        Returns:
            False if nobody would see to it in time: too many wait, the driver has
            closed, or its present turn takes longer than a request may.
        """
        late = monotonic() - self._awake_since > self._turn_max
        if self.closed or late or len(self._mailbox) >= self._mailbox_max:
            return False
        self._mailbox.append((ticket, operation))
        self._wake()
        return True

    def post(self, post: Post) -> None:
        """Have something else done to the engine on its own thread."""
        self._posts.append(post)
        self._wake()

    def stop(self, timeout: float) -> None:
        """Say farewell for at most *timeout* seconds, then end the thread."""
        self._stop_by = monotonic() + timeout
        self._wake()

    def _wake(self) -> None:
        if self._sleeping:
            self._transport.wake()

    # --- the thread --------------------------------------------------------------

    def run(self) -> None:
        """Turn until told to stop, then close everything."""
        try:
            while not self._done():
                self._turn()
        finally:
            self.closed = True
            self._abandon_waiters()
            self.close()

    def close(self) -> None:
        """Close all sockets; without a `run` they are closed so."""
        self._transport.close()
        self._port.close()

    def _done(self) -> bool:
        if self._stop_by is None:
            return False
        now = monotonic()
        self._do(self._engine.leave(now))
        return self._engine.left or now >= self._stop_by

    def _turn(self) -> None:
        self._awake_since = NEVER
        self._sleeping = True
        self._transport.poll(self._patience())
        self._sleeping = False
        self._awake_since = monotonic()
        # What an input does must not end the thread: the others would hang.
        try:
            self._inputs()
        except Exception:  # noqa: BLE001 - logged and counted; nobody else can
            self.errors += 1
            _log.exception("a turn of the I/O thread failed; going on with the next")
        self._wake_loops()

    def _wake_loops(self) -> None:
        """Settle what tasks wait for; a lease that reached nobody passes on."""
        while gone := self._wakeups.flush():
            for ticket in gone:
                cancelled = CancelRequest(ticket)
                self._do(self._engine.request(None, cancelled, monotonic()))

    def _patience(self) -> float:
        if self._mailbox or self._posts:
            return 0
        longest = IDLE_POLL if self._stop_by is None else FAREWELL_POLL
        if self._loops.busy:
            longest = min(longest, LOOK)
        due = self._engine.deadline()
        return longest if due is None else min(longest, due - monotonic())

    def _inputs(self) -> None:
        engine, transport, began = self._engine, self._transport, monotonic()
        for arrival in transport.receive():
            self._take(arrival)
        if transport.woken:
            self._port.drain()
            self._do(engine.woken(monotonic()))
        for address in transport.lost():
            self._do(engine.connection_lost(address, monotonic()))
        for address in transport.made():
            self._do(engine.connection_made(address, monotonic()))
        for route in transport.dead_routes():
            engine.route_lost(route)
        while self._posts:
            self._do(self._posts.popleft()(engine, monotonic()))
        for _ in range(min(len(self._mailbox), OPERATIONS_PER_TURN)):
            ticket, operation = self._mailbox.popleft()
            self._do(engine.request(ticket, operation, monotonic()))
        now = monotonic()
        self._tick(began, now)
        if engine.watching:
            self._store.watch(self._slot, self._port.number)
        self._close_links(now)
        transport.sweep(now)
        self._loops.look()

    def _tick(self, began: float, now: float) -> None:
        """Have done what is due at the end of a turn that has read all by *began*.

        After a long turn there may be answers to read, and they come before time-outs.
        """
        due = self._engine.deadline()
        if due is None or due > now:
            return
        self._is_behind = now - began > LONG_TURN and not self._is_behind
        if not self._is_behind:
            self._do(self._engine.tick(now))

    def _take(self, arrival: Arrival) -> None:
        frame = arrival.frame
        if frame and frame[0] in WAITING_KINDS and (request := request_of(frame)):
            self._do(self._engine.serve(request, arrival.route, monotonic()))
            return
        try:
            message = self._frames.decode(frame)
        except RemoteProtocolError as error:
            self._drop(arrival, error)
            return
        if type(message) is Publish:
            self._told(message)
            return
        self._do(self._engine.receive(message, arrival.route, monotonic()))

    def _drop(self, arrival: Arrival, error: RemoteProtocolError) -> None:
        """Count a frame that is not for us; say why, once for each kind of reason."""
        setattr(self.garbage, error.reason, getattr(self.garbage, error.reason) + 1)
        if error.reason not in self._warned:
            self._warned.add(error.reason)
            _log.warning("a frame was dropped: %s", error)
        # The other side logs the same. Only who knows this cluster's name is told more.
        if arrival.inbound and error.reason == "cluster":
            self._transport.reply(arrival.route, REFUSAL)
        elif arrival.inbound and error.reason == "protocol":
            self._transport.reply(arrival.route, self._frames.encode(WrongCluster()))

    # --- effects -----------------------------------------------------------------

    def _do(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(address, message):
                    self._send(address, message)
                case Reply(route, message):
                    self._reply(route, message)
                case Respond():
                    self._transport.respond(*effect)
                case Complete(ticket, outcome):
                    if type(ticket) is SyncTicket:
                        ticket.resolve(outcome)
                    elif type(ticket) is AsyncTicket:
                        self._wakeups.add(ticket, outcome)
                case RunLoader():
                    self._run_loader(effect)
                case Changed() | Retabled() | MakeReport() | Outbid() | Unreached():
                    self._tell(effect)

    def _send(self, address: str, message: Message) -> None:
        frame = self._encode(message)
        if frame is not None:
            control = type(message) in _CONTROL
            plane = self._transport.control if control else self._transport.data
            self._transport.send(address, frame, plane)

    def _reply(self, route: Route, message: Message) -> None:
        frame = self._encode(message)
        if frame is not None:
            self._transport.reply(route, frame)

    def _encode(self, message: Message) -> bytes | None:
        try:
            return self._frames.encode(message)
        except LocalProtocolError:
            self.errors += 1
            _log.exception("a message could not be encoded and was not sent")
            return None

    def _tell(self, news: Told | Unreached) -> None:
        if isinstance(news, Unreached):
            self._warn_of(news.address)
            return
        if isinstance(news, Changed) and news.member.state >= State.DEAD:
            member, now = news.member, monotonic()
            self._transport.forget(member.address)
            # The last answers of one that has left may be on their way.
            when = now + 2 * LAST_WORDS if member.state is State.LEFT else now
            self._parted.append((when, member.data_address))
            self._close_links(now)
        self._told(news)

    def _warn_of(self, address: str) -> None:
        if address == self._engine.me.address:
            _log.warning(
                "no member has connected to this node, which says that it lives at %s: "
                "it holds no keys, and asks the others for all; set advertise= to an "
                "address that they reach, and open its port",
                address,
            )
        else:
            _log.warning(
                "a node says that it lives at %s, where nobody answers: it holds no "
                "keys; its advertise= must be an address that others reach, and its "
                "port be open",
                address,
            )

    def _close_links(self, now: float) -> None:
        """Close the data links of members that are gone, if nobody else is there."""
        while self._parted and self._parted[0][0] <= now:
            _, address = self._parted.popleft()
            members = self._engine.members()
            if not any(
                m.data_address == address and m.state <= State.SUSPECT for m in members
            ):
                self._transport.forget(address)

    def _abandon_waiters(self) -> None:
        while self._mailbox:
            ticket, _ = self._mailbox.popleft()
            if isinstance(ticket, SyncTicket):
                ticket.resolve(Closed(taken=False))
            elif isinstance(ticket, AsyncTicket):
                self._wakeups.add(ticket, Closed(taken=False))
        self._wakeups.flush()
