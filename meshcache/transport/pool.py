"""The connections of this process to other nodes: few for each, and lasting.

A node has up to `MAX_BORROWED` connections that one thread or event loop uses at a
time, which is fastest, and one shared connection for each `Lane`. A background thread
opens them, one at a time, and finishes its handshake even if no caller waits any more.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, final
from weakref import ref

from meshcache.clock import NEVER, monotonic
from meshcache.threads import start_detached
from meshcache.transport.keys import Keyring
from meshcache.transport.multiplexing import SharedConnection, Slot
from meshcache.transport.streams import POLL_INTERVAL, PeerRequest
from meshcache.transport.tcp import TcpSocket, connect_with_keyring

MAX_BORROWED: Final = 4
TOTAL_BORROWED: Final = 64
"""Those of all nodes together, although each node gets at least one."""

SHARED_IDLE_SECONDS: Final = 30.0
"""If that total limits the nodes, a shared connection is closed after this long."""

START_TIMEOUT: Final = 5.0
RECONNECT_DELAY: Final = 0.02
"""Seconds between a failed attempt to connect and the next."""

MAX_DELIVERING: Final = 64
DELIVERY_TIMEOUT: Final = 30.0
"""The limits on connections that stay open only until their data has arrived."""


class Lane(Enum):
    """The requests that share a connection."""

    QUICK = "small ones that find no idle connection"
    SLOW = "large ones that find none, and all that wait for a load or a lock"


@dataclass(slots=True)
class Dial:
    """One attempt to connect.

    Attributes:
        silence: seconds for which its handshake has waited for the node.
        error: why it has failed.
        starts_by: when to give up on its thread. Python 3.11 can deliver a task's time
            limit to a thread that the task is starting, which then never runs.
    """

    silence: float = 0.0
    error: OSError | None = None
    starts_by: float = NEVER


@dataclass(slots=True)
class _Node:
    """The connections to one address. An event loop can lose a borrowed one."""

    borrowable: list[ref[TcpSocket]] = field(default_factory=list)
    shared: dict[Lane, SharedConnection] = field(default_factory=dict)
    failed_at: float = -NEVER

    def list_open(self) -> list[TcpSocket]:
        sockets = (each() for each in self.borrowable)
        return [socket for socket in sockets if socket and not socket.closed]


@final
class Pool:
    """The open connections, by address. Thread-safe.

    Args:
        keyring: the keys that peers may use.
        max_frame: the size of the largest reply that is accepted.
        lacks_descriptors: returns whether to close idle connections before connecting.
        first_wait: seconds for which a caller sleeps before it begins to poll.

    Attributes:
        idle: the connections that can be borrowed, which compiled code does too.
        dials: the attempts to connect that are in progress.
    """

    def __init__(
        self,
        keyring: Keyring,
        max_frame: int,
        lacks_descriptors: Callable[[], bool],
        first_wait: float = POLL_INTERVAL,
    ) -> None:
        self.first_wait: Final = first_wait
        self.idle: Final[dict[str, list[TcpSocket]]] = {}
        self.dials: Final[dict[str, Dial]] = {}
        self.closed = False
        self._keyring = keyring
        self._max_frame = max_frame
        self._lacks_descriptors = lacks_descriptors
        self._nodes: dict[str, _Node] = {}
        self._delivering: deque[tuple[TcpSocket, float]] = deque()

    def borrow(self, address: str) -> TcpSocket | None:
        """Return an idle connection, if there is one."""
        try:
            (socket,) = map(list.pop, (self.idle[address],))  # See `interrupts`.
        except (KeyError, IndexError):
            return None
        return socket

    def open_slot(self, address: str, lane: Lane, number: int) -> Slot | None:
        """Return a slot on a shared connection, if that is open and has room."""
        shared = self._get_node(address).shared.get(lane)
        return shared and shared.open_slot(number)

    def release(
        self,
        address: str,
        connection: TcpSocket | Slot,
        user: PeerRequest | None = None,
    ) -> None:
        """Take back a connection. Its next user skips any reply that is still due.

        After an interrupt, either its last *user* has the connection or the pool has.
        """
        if isinstance(connection, Slot):
            connection.connection.close_slot(connection)
        elif connection.channel.unsent:
            self.discard(connection)
        else:
            idle = self.idle.setdefault(address, [])
            if user is not None:
                user.in_flight = None
            idle.append(connection)
        if self.closed:  # Checked last, so that a concurrent `close` cannot miss it.
            self.sweep(())

    def discard(self, connection: TcpSocket | Slot) -> None:
        """Take back a connection that must not be used again."""
        if isinstance(connection, Slot):
            connection.connection.retire()
            connection.connection.close_slot(connection)
        else:
            self._close_when_delivered(connection)

    def _get_node(self, address: str) -> _Node:
        return self._nodes.get(address) or self._nodes.setdefault(address, _Node())

    # --- connecting --------------------------------------------------------------

    def is_full(self, address: str) -> bool:
        """Return whether a node has all the connections that can be borrowed."""
        return len(self._get_node(address).list_open()) >= self._count_allowed()

    def _count_allowed(self) -> int:
        return min(TOTAL_BORROWED // (len(self._nodes) or 1), MAX_BORROWED) or 1

    def grow(self, address: str, lane: Lane | None = None) -> Dial | None:
        """Begin to open a connection to borrow, or that of a *lane*, if it is lacking.

        Returns:
            the attempt that is in progress, which may be for another connection.
        """
        node, new = self._get_node(address), Dial(starts_by=monotonic() + START_TIMEOUT)
        if monotonic() > self.dials.get(address, new).starts_by:
            self.dials.pop(address, None)
        try:
            if (dial := self.dials.setdefault(address, new)) is not new:
                return dial
            if lane is None:
                is_lacking = not self.is_full(address)
            else:
                is_lacking = lane not in node.shared or node.shared[lane].is_retired
            is_due = (
                not node.failed_at <= monotonic() < node.failed_at + RECONNECT_DELAY
            )
            if is_lacking and is_due and not self.closed:
                _run_in_background(lambda: self._connect(address, lane, dial))
                return dial
            self.dials.pop(address, None)
        except BaseException:
            if self.dials.get(address) is new:
                self.dials.pop(address, None)
            raise
        return None

    def _connect(self, address: str, lane: Lane | None, dial: Dial) -> None:
        def is_unwanted(silence: float) -> bool:
            dial.silence = silence
            return self.closed

        try:
            dial.starts_by = NEVER
            if self._lacks_descriptors():
                self.sweep((address,))
            limits = self._max_frame, POLL_INTERVAL
            socket = connect_with_keyring(
                address, self._keyring, *limits, is_unwanted=is_unwanted
            )
            socket.set_first_wait(self.first_wait)
            self._add(address, lane, socket)
        except OSError as error:
            dial.error, self._get_node(address).failed_at = error, monotonic()
        finally:
            self.dials.pop(address, None)

    def _add(self, address: str, lane: Lane | None, socket: TcpSocket) -> None:
        node = self._get_node(address)
        if lane is None:
            node.borrowable = [*map(ref, node.list_open()), ref(socket)]
            self.release(address, socket)
            return
        node.shared[lane] = shared = SharedConnection(
            socket, self._close_when_delivered
        )
        if self.closed or self._nodes.get(address) is not node:
            shared.retire()

    # --- closing -----------------------------------------------------------------

    def _close_when_delivered(self, socket: TcpSocket, until: float = NEVER) -> None:
        """Close a connection, or leave that to `sweep` if it has data on the way.

        A request can arrive long after a network fault. Its reply would reset a closed
        connection before the cancellation has followed, and its lease would remain.
        """
        now, socket.closed = monotonic(), True
        may_wait = now < until and not self.closed
        if may_wait and len(self._delivering) < MAX_DELIVERING and socket.is_delivering:
            self._delivering.append((socket, min(until, now + DELIVERY_TIMEOUT)))
            if self.closed:  # A concurrent `close` may have missed it.
                self.sweep(())
        else:
            socket.close()

    def disconnect(self, address: str) -> None:
        """Close a node's idle connections, and the shared ones after their requests."""
        while (socket := self.borrow(address)) is not None:
            self._close_when_delivered(socket)
        node = self._get_node(address)
        if not node.list_open() and address not in self.dials:
            self._nodes.pop(address, None)
            self.idle.pop(address, None)
        for shared in [*node.shared.values()]:
            shared.retire()

    def sweep(self, keep: Collection[str]) -> None:
        """Disconnect from the addresses that are not in *keep*."""
        with suppress(IndexError):  # Another thread is doing the same.
            for _ in range(len(self._delivering)):
                self._close_when_delivered(*self._delivering.popleft())
        for address in {*self.idle, *self._nodes}.difference(keep):
            self.disconnect(address)
        if self._count_allowed() < MAX_BORROWED:
            oldest = monotonic() - SHARED_IDLE_SECONDS
            for node in [*self._nodes.values()]:
                for shared in [*node.shared.values()]:
                    if shared.used_at < oldest:
                        shared.retire()


def _run_in_background(connect: Callable[[], None]) -> None:
    try:
        start_detached(connect)
    except RuntimeError:  # The interpreter is exiting, or has too many threads.
        connect()
