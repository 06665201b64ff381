"""The client connections of the request path, for threads and event loops.

A thread borrows an idle connection, sends its request and blocks for the reply, so no
other thread has to wake. An event loop shares one connection per node (`streams`).

A caller waits until its deadline, or until the node is known to be gone. A refused
connection is retried until then. A caller that stops waiting for a lease cancels the
request on the same connection, so that the cancellation cannot overtake it.

A reply is a list of items. It is empty if nothing was executed, and None if the request
may have been executed.
"""

from __future__ import annotations

import errno
import time
from _thread import RLock  # not patched by gevent
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple, final
from weakref import WeakKeyDictionary, finalize

from meshcache import native
from meshcache.clock import NEVER, monotonic
from meshcache.transport.keys import Keyring
from meshcache.transport.streams import (
    MERGED_KINDS,
    POLL_INTERVAL,
    NumberedReply,
    PeerRequest,
    ReplyFuture,
    Stream,
)
from meshcache.transport.tcp import CONNECT_TIMEOUT, TcpSocket, connect_with_keyring
from meshcache.transport.threads import allocate_lock, is_patched, start_thread
from meshcache.wire.requests import (
    BUSY,
    LEASING_KINDS,
    LOAD,
    U32_MAX,
    WRITING_KINDS,
    Item,
    encode_request,
    is_keepalive,
    parse_reply,
    status_item,
)

if TYPE_CHECKING:
    import asyncio


MIN_CONNECT_TIMEOUT: Final = 0.001
RECONNECT_DELAY: Final = 0.005

GREENLET_POLL_INTERVAL: Final = 0.0005
"""Seconds between a greenlet's first checks for its reply; later ones back off."""

MAX_NONBLOCKING_BYTES: Final = 1 << 16
"""A larger write of a task is sent from a thread, because sending it may block."""

MAX_IDLE_PER_NODE: Final = 64

MAX_DELIVERING: Final = 64
DELIVERY_TIMEOUT: Final = 30.0
"""The limits on connections that stay open only until their data has arrived."""

MAX_WAITING_THREADS: Final = 128
"""Threads and greenlets that may each hold a connection while they wait for a load."""

LOAD_POLL_INTERVAL: Final = 0.1
"""Seconds after which any further thread is told `BUSY`, so that it asks again."""


@native.exchange((encode_request, parse_reply, MAX_IDLE_PER_NODE))
def _exchange_at_once(
    _parts: Sequence[PeerRequest],
    _idle: dict[str, list[TcpSocket]],
    _numbers: Iterator[int],
    /,
) -> Sequence[Sequence[Item]] | None:
    """Return the replies to small requests on idle connections, if all come promptly.

    Only native/exchange.h does that. After None, each request is unsent or `in_flight`.
    """
    return None


@final
class Connections:
    """The connection pool of this process. Thread-safe.

    Args:
        keyring: the keys that peers may use.
        max_frame: the size of the largest reply that is accepted.
        encode_cancel: returns the frame that cancels a request.
        lacks_descriptors: returns whether to close idle connections before connecting.

    Attributes:
        abandoned: the writes that may be executed although their callers have left.
    """

    def __init__(
        self,
        keyring: Keyring,
        max_frame: int,
        encode_cancel: Callable[[int], bytes],
        lacks_descriptors: Callable[[], bool],
    ) -> None:
        self.abandoned: Final = AbandonedWrites()
        self._keyring = keyring
        self._lacks_descriptors = lacks_descriptors
        self._encode_cancel = encode_cancel
        self._max_frame = max_frame
        # A greenlet that blocked on a socket would block its whole thread.
        self._greenlets = is_patched("time")
        self._lock = allocate_lock()
        self._closed = False
        self._numbers = count(1)  # Unique, so a late reply matches no other request.
        self._idle: dict[str, list[TcpSocket]] = {}
        self._delivering: deque[tuple[TcpSocket, float]] = deque()
        self._waiting_loads: set[int] = set()
        self._connecting: dict[tuple[object, str], asyncio.Future[bool]] = {}
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, Stream]]
        self._loops = WeakKeyDictionary()

    # --- threads -----------------------------------------------------------------

    def exchange(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> Iterable[Sequence[Item] | None]:
        """Send all requests, and return their replies.

        Unless all come promptly, several replies are read lazily, so the caller
        processes one while the other nodes are still working.
        """
        if len(parts) == 1 and parts[0].kind == LOAD:
            return (self._wait_for_load(parts[0], deadline),)
        try:
            if not self._greenlets and (
                replies := _exchange_at_once(parts, self._idle, self._numbers)
            ):
                if self._closed:  # It may have missed the borrowed connections.
                    self._close_idle(())
                return replies
            if len(parts) != 1:
                return self._exchange_many(parts, deadline)
            part, socket, number = self._send(parts[0], deadline)
        except BaseException:
            self._abandon_in_flight(parts)
            raise
        return (self._finish(part, socket, number, deadline),)

    def _exchange_many(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> Iterator[Sequence[Item] | None]:
        sent: list[tuple[PeerRequest, TcpSocket | None, int]] = []
        try:
            sent += (self._send(part, deadline) for part in parts)
            sent.reverse()
            while sent:
                yield self._finish(*sent.pop(), deadline)
        finally:
            for part, socket, number in sent:  # Only if the caller was interrupted.
                self._abandon(part, socket, number)
            self._abandon_in_flight(parts)

    def _abandon_in_flight(self, parts: Sequence[PeerRequest]) -> None:
        for part in parts:
            if part.in_flight is not None:
                self._abandon(*self._send(part, 0.0))

    def _wait_for_load(
        self, part: PeerRequest, deadline: float
    ) -> Sequence[Item] | None:
        if len(self._waiting_loads) >= MAX_WAITING_THREADS:
            time.sleep(LOAD_POLL_INTERVAL)
            return [status_item(BUSY)]
        self._waiting_loads.add(id(part))
        try:
            return self._finish(*self._send(part, deadline), deadline)
        finally:
            self._waiting_loads.discard(id(part))

    def _send(
        self, part: PeerRequest, deadline: float
    ) -> tuple[PeerRequest, TcpSocket | None, int]:
        if (sent := part.in_flight) is not None:
            part.in_flight = None
            return part, *sent
        number, address = next(self._numbers) & U32_MAX, part.upstream.address
        frame = encode_request(part.kind, number, part.upstream.epoch, part.strings)
        is_new = False
        while not is_new:
            is_new = not self._idle.get(address)
            try:
                socket = self._acquire(part, deadline)
            except OSError:  # The node is down, or descriptors have run out.
                break
            try:
                socket.channel.send(frame, self._greenlets)
            except OSError:  # It may have been closed while it was idle.
                socket.close()
            else:
                part.is_idle = False
                return part, socket, number
        part.is_idle = True
        return part, None, number

    def _finish(
        self, part: PeerRequest, socket: TcpSocket | None, number: int, deadline: float
    ) -> Sequence[Item] | None:
        while socket is None:
            if self._closed or part.is_overdue(deadline, monotonic()):
                return _reply_if_unsent(part, deadline)
            time.sleep(RECONNECT_DELAY)
            _, socket, number = self._send(part, deadline)
        try:
            items = self._receive(socket, number, part, deadline)
        except OSError:
            socket.close()
            return part.reply_if_lost
        except BaseException:
            self._abandon(part, socket, number)
            raise
        if items is None:
            self._abandon(part, socket, number)
        elif not socket.closed:
            part.is_idle = part.is_answered = True
            self._release(part.upstream.address, socket)
        return items

    def _receive(
        self, socket: TcpSocket, number: int, part: PeerRequest, deadline: float
    ) -> Sequence[Item] | None:
        upstream, pause = part.upstream, GREENLET_POLL_INTERVAL
        while True:
            if part.was_silent and not self._wait_on(part, deadline, pause):
                return None
            try:
                reply = parse_reply(frame := socket.recv(self._greenlets))
            except BlockingIOError:
                part.was_silent, pause = True, min(1.1 * pause, POLL_INTERVAL)
                continue
            if reply is None:
                continue
            replied_to, epoch, items = reply
            if not epoch:
                socket.close()
                return part.accept_goodbye()
            if part.kind == LOAD and is_keepalive(frame):
                deadline = part.extend_deadline(items[0], monotonic())
            elif replied_to == number:
                if epoch == upstream.epoch:
                    return items
                upstream.gone = True  # Another process has this address now.
                return []

    def _wait_on(self, part: PeerRequest, deadline: float, pause: float) -> bool:
        """Return whether to keep waiting after a silence. A greenlet sleeps first."""
        part.was_silent, now = False, monotonic()
        is_stopping = self._closed and (part.kind == LOAD or now >= deadline)
        if is_stopping or part.is_overdue(deadline, now):
            return False
        if self._greenlets:
            time.sleep(pause)
        return True

    def _abandon(
        self, part: PeerRequest, socket: TcpSocket | None, number: int
    ) -> None:
        """Close a connection on which a reply may still arrive."""
        if socket is None or socket.closed:
            return
        if part.kind in LEASING_KINDS:
            with suppress(OSError):
                socket.channel.send(self._encode_cancel(number), 1)
            self._close_when_delivered(socket)
        else:
            socket.close()

    # --- the pool ----------------------------------------------------------------

    def _acquire(self, part: PeerRequest, deadline: float) -> TcpSocket:
        """Return an idle connection or a new one, or raise OSError."""
        address = part.upstream.address
        try:
            return self._idle[address].pop()
        except (KeyError, IndexError):
            part.is_idle = True

        def is_unwanted() -> bool:
            # The handshake needs the other process's GIL, but requests do not.
            return bool(self._idle.get(address)) or part.is_overdue(
                deadline, monotonic()
            )

        if not self._greenlets:
            return self._connect(address, deadline - monotonic(), is_unwanted)
        join = start_thread("connect", lambda: self.prepare(address))
        while not join(POLL_INTERVAL) and not is_unwanted():
            pass
        try:
            return self._idle[address].pop()
        except (KeyError, IndexError):
            raise OSError(errno.EHOSTUNREACH, address) from None

    def _connect(
        self,
        address: str,
        seconds: float = CONNECT_TIMEOUT,
        is_unwanted: Callable[[], bool] = bool,
    ) -> TcpSocket:
        if self._closed:
            raise OSError(errno.ESHUTDOWN, "the node has stopped")
        if self._lacks_descriptors():
            self._close_idle(())
        timeout = max(MIN_CONNECT_TIMEOUT, min(seconds, CONNECT_TIMEOUT))
        return connect_with_keyring(
            address,
            self._keyring,
            self._max_frame,
            POLL_INTERVAL,
            timeout,
            is_unwanted=is_unwanted,
        )

    def _release(self, address: str, socket: TcpSocket) -> None:
        idle = self._idle.setdefault(address, [])
        idle.append(socket)
        # Checked after appending, so that a concurrent `close` cannot miss the socket.
        if self._closed or len(idle) > MAX_IDLE_PER_NODE:
            self._close_one(idle)

    def prepare(self, address: str) -> bool:
        """Add a connection to the pool; return whether that succeeded."""
        try:
            self._release(address, self._connect(address))
        except OSError:
            return False
        return True

    # --- event loops -------------------------------------------------------------

    async def aexchange(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> list[Sequence[Item] | None]:
        """Send all requests, and return their replies."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        loop = asyncio.get_running_loop()
        streams = self._loops.get(loop) or self._register_loop(loop)
        if len(parts) == 1 and parts[0].kind in MERGED_KINDS:
            # The common case. A read needs no cleanup if the task is cancelled.
            stream = streams.get(parts[0].upstream.address)
            if stream is not None and not stream.closed:
                reply = await stream.submit(loop, parts[0], deadline)
                return [reply and reply[1]]
        # Decided before any request is sent, so that none is sent twice.
        if any(map(_may_block, parts)):
            return await asyncio.to_thread(lambda: [*self.exchange(parts, deadline)])
        futures: list[ReplyFuture] = []
        try:
            for part in parts:
                stream = streams.get(part.upstream.address)
                if stream is None or stream.closed:
                    part.is_idle = True
                    later = self._connect_and_submit(loop, streams, part, deadline)
                    futures.append(loop.create_task(later))
                else:
                    futures.append(stream.submit(loop, part, deadline))
            replies = [await future for future in futures]
        except NotImplementedError:  # This loop has no `add_reader`.
            return await asyncio.to_thread(lambda: [*self.exchange(parts, deadline)])
        except BaseException:
            for part, future in zip(parts, futures, strict=False):
                if part.upstream.address in streams:
                    streams[part.upstream.address].cancel(part, future)
                with suppress(RuntimeError):  # The loop is closed.
                    future.cancel()
            raise
        return [reply and reply[1] for reply in replies]

    def _register_loop(self, loop: asyncio.AbstractEventLoop) -> dict[str, Stream]:
        streams = self._loops.get(loop)
        if streams is None:
            with self._lock:
                streams = self._loops[loop] = {}
            finalize(loop, _close_streams, streams).atexit = False
        return streams

    async def _connect_and_submit(
        self,
        loop: asyncio.AbstractEventLoop,
        streams: dict[str, Stream],
        part: PeerRequest,
        deadline: float,
    ) -> NumberedReply | None:
        stream = await self._get_stream(loop, streams, part, deadline)
        if stream is None:
            return None if _reply_if_unsent(part, deadline) is None else (0, [])
        future = stream.submit(loop, part, deadline)
        try:
            return await future
        except BaseException:
            stream.cancel(part, future)
            raise

    async def _get_stream(
        self,
        loop: asyncio.AbstractEventLoop,
        streams: dict[str, Stream],
        part: PeerRequest,
        deadline: float,
    ) -> Stream | None:
        """Return this loop's connection to a node; None if there is none in time."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        address = part.upstream.address
        while True:
            stream = streams.get(address)
            if stream is not None and not stream.closed:
                return stream
            try:
                socket = self._idle[address].pop()
            except (KeyError, IndexError):
                if await self._aprepare(loop, address):
                    continue
                if self._closed or part.is_overdue(deadline, monotonic()):
                    return None
                await asyncio.sleep(RECONNECT_DELAY)
            else:
                streams[address] = self._open_stream(loop, socket, address)

    async def _aprepare(self, loop: asyncio.AbstractEventLoop, address: str) -> bool:
        """Run `prepare` in a thread, once for all tasks of a loop.

        Returns:
            False also if it is still running after `POLL_INTERVAL`.
        """
        import asyncio  # noqa: PLC0415 - only tasks need it

        key = loop, address
        connecting = self._connecting.get(key)
        if connecting is None:
            connecting = asyncio.ensure_future(asyncio.to_thread(self.prepare, address))
            self._connecting[key] = connecting
            connecting.add_done_callback(lambda _: self._connecting.pop(key))
        done, _ = await asyncio.wait([connecting], timeout=POLL_INTERVAL)
        return bool(done) and connecting.result()

    def _open_stream(
        self, loop: asyncio.AbstractEventLoop, socket: TcpSocket, address: str
    ) -> Stream:
        def release(*, idle: bool) -> None:
            if idle:
                self._release(address, socket)
            else:
                self._close_when_delivered(socket)

        try:
            return Stream(loop, socket, self._numbers, self._encode_cancel, release)
        except BaseException:
            release(idle=True)
            raise

    # --- closing -----------------------------------------------------------------

    def _close_when_delivered(self, socket: TcpSocket, until: float = NEVER) -> None:
        """Close a connection, or leave that to `sweep` if it has data on the way.

        A request can arrive long after a network fault. Its reply would reset a closed
        connection before the cancellation has followed, and its lease would remain.
        """
        now = monotonic()
        may_wait = now < until and not self._closed
        if may_wait and len(self._delivering) < MAX_DELIVERING and socket.is_delivering:
            self._delivering.append((socket, min(until, now + DELIVERY_TIMEOUT)))
            if self._closed:  # A concurrent `close` may have missed it.
                self._close_idle(())
        else:
            socket.close()

    def _close_one(self, idle: list[TcpSocket]) -> None:
        with suppress(IndexError):
            self._close_when_delivered(idle.pop())

    def _close_idle(self, keep: Collection[str]) -> None:
        with suppress(IndexError):  # Another thread is doing the same.
            for _ in range(len(self._delivering)):
                self._close_when_delivered(*self._delivering.popleft())
        for address in set(self._idle).difference(keep):
            idle = self._idle[address]
            while idle:
                self._close_one(idle)

    def sweep(self, keep: Collection[str]) -> None:
        """Close the connections of closed loops, and to addresses not in *keep*."""
        self._close_idle(keep)
        with self._lock:
            loops = list(self._loops.items())
        for loop, streams in loops:
            for address in set(streams).difference(() if loop.is_closed() else keep):
                stream = streams.get(address)
                if stream and (self._closed or monotonic() >= stream.busy_until):
                    streams.pop(address, None)
                    _close_on_loop(loop, stream)

    def close(self) -> None:
        """Close all connections. A borrowed one is closed when it is returned."""
        self._closed = True
        self.sweep(())


def _may_block(part: PeerRequest) -> bool:
    has_values = part.kind in WRITING_KINDS
    return has_values and sum(map(len, part.strings)) > MAX_NONBLOCKING_BYTES


def _close_streams(streams: dict[str, Stream]) -> None:
    for address in list(streams):
        streams.pop(address).close(None)


def _close_on_loop(loop: asyncio.AbstractEventLoop, stream: Stream) -> None:
    """Close a stream on its loop's thread, or here if the loop is closed."""
    try:
        loop.call_soon_threadsafe(stream.close, loop)
    except RuntimeError:
        stream.close(None)


def _reply_if_unsent(part: PeerRequest, deadline: float) -> Sequence[Item] | None:
    return [] if part.upstream.gone and monotonic() < deadline else None


# --- The writes of this process whose callers were cancelled or interrupted ---------
#
# Such a write may still be executed, until its reply arrives or it expires. A later
# write of the same key waits for that, because the two can take different ways to the
# owner.

HEAD_START: Final = 0.1
"""Seconds for a write that has waited to make the outbox's delete unnecessary."""


class AbandonedCall(NamedTuple):
    """The requests of a call that had no reply, and when its delete is due."""

    parts: Sequence[PeerRequest]
    until: float


@final
class AbandonedWrites:
    """The abandoned calls by key hash, each until it expires. Thread-safe."""

    __slots__ = ("_lock", "by_key")

    def __init__(self) -> None:
        self.by_key: dict[int, list[AbandonedCall]] = {}
        self._lock = RLock()  # The garbage collector may close a call.

    def __bool__(self) -> bool:
        return bool(self.by_key)

    def add(
        self, hashes: Iterable[int], parts: Sequence[PeerRequest], now: float
    ) -> float:
        """Record the requests of a call; return when the outbox may delete its keys."""
        running = [part for part in parts if part.may_run(now)]
        if not running:
            return now
        call = AbandonedCall(
            running, max(part.expires for part in running) + HEAD_START
        )
        with self._lock:
            self._remove_expired(now)
            for hashed in hashes:
                earlier = self.by_key.pop(hashed, ())  # The newest keys come last.
                self.by_key[hashed] = [*(c for c in earlier if c.until > now), call]
        return call.until

    def find(self, hashes: Iterable[int] | None, now: float) -> list[AbandonedCall]:
        """Return the calls that have written one of these keys; None for any key."""
        with self._lock:
            self._remove_expired(now)
            keys = [*self.by_key] if hashes is None else hashes
            return [call for hashed in keys for call in self.by_key.get(hashed, ())]

    def _remove_expired(self, now: float) -> None:
        while self.by_key:
            oldest = next(iter(self.by_key))
            if any(call.until > now for call in self.by_key[oldest]):
                return
            del self.by_key[oldest]
