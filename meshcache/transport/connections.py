"""Send the requests of threads and event loops, and wait for their replies.

A thread borrows an idle connection from the `pool`, sends its request and blocks for
the reply, so no other thread has to wake. If none is idle, it shares one with other
threads (`multiplexing`). An event loop keeps one connection per node (`streams`).

A caller waits until its deadline, or until the node is known to be gone. A refused
connection is retried until then. A caller that stops waiting for a lease cancels the
request on the same connection, so that the cancellation cannot overtake it.

A reply is a list of items. It is empty if nothing was executed, and None if the request
may have been executed.
"""

from __future__ import annotations

import time
from collections.abc import (
    Callable,
    Collection,
    Generator,
    Iterable,
    Iterator,
    Sequence,
)
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final, final
from weakref import WeakKeyDictionary, finalize

from meshcache import native
from meshcache.clock import monotonic
from meshcache.interrupts import raise_if_time_limit
from meshcache.model import PortState
from meshcache.threads import allocate_lock, is_patched, pause
from meshcache.transport.interfaces import Upstream
from meshcache.transport.keys import Keyring
from meshcache.transport.multiplexing import Slot
from meshcache.transport.pool import Dial, Lane, Pool
from meshcache.transport.splitting import Branch
from meshcache.transport.streams import (
    MERGED_KINDS,
    POLL_INTERVAL,
    NumberedReply,
    PeerRequest,
    ReplyFuture,
    Stream,
)
from meshcache.transport.tcp import TcpSocket
from meshcache.wire.requests import (
    LEASING_KINDS,
    LOAD,
    READ,
    U32_MAX,
    WAITING_KINDS,
    WRITING_KINDS,
    ReplyItem,
    encode_request,
    is_keepalive,
    parse_reply,
)

if TYPE_CHECKING:
    import asyncio


MIN_POLL_INTERVAL: Final = 0.0005
"""Seconds between the first checks of a caller that cannot block; it then backs off."""

MAX_RESUMED_INTERVAL: Final = 0.1
"""The longest pause for a request without a caller. There can be thousands of those."""

MAX_SMALL_BYTES: Final = 1 << 16
"""Sending a larger request may block, so a task leaves such a write to a thread."""

ACKNOWLEDGEMENT_TIMEOUT: Final = 0.2
"""Seconds within which a kernel acknowledges data, however busy its process is."""


@native.exchange((encode_request, parse_reply))
def _exchange_at_once(
    _parts: Sequence[PeerRequest],
    _idle: dict[str, list[TcpSocket]],
    _numbers: Iterator[int],
    /,
) -> Sequence[Sequence[ReplyItem]] | None:
    """Return the replies to small requests on idle connections, if all come promptly.

    Only native/exchange.h does that. After None, each request is unsent or `in_flight`.
    """
    return None


@final
class Connections:
    """The requests of this process. Thread-safe.

    Args:
        keyring: the keys that peers may use.
        max_frame: the size of the largest reply that is accepted.
        encode_cancel: returns the frame that cancels a request.
        lacks_descriptors: returns whether to close idle connections before connecting.
        first_wait: seconds for which a caller sleeps before it begins to poll.
    """

    def __init__(
        self,
        keyring: Keyring,
        max_frame: int,
        encode_cancel: Callable[[int], bytes],
        lacks_descriptors: Callable[[], bool],
        first_wait: float = POLL_INTERVAL,
    ) -> None:
        self._pool = Pool(keyring, max_frame, lacks_descriptors, first_wait)
        self._encode_cancel = encode_cancel
        # A greenlet that blocked on a socket would block its whole thread.
        self._greenlets = is_patched("time")
        self._lock = allocate_lock()
        self._numbers = count(1)  # Unique, so a late reply matches no other request.
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, Stream]]
        self._loops = WeakKeyDictionary()

    # --- threads -----------------------------------------------------------------

    def exchange(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> Iterable[Sequence[ReplyItem] | None]:
        """Send all requests, and return their replies.

        Unless all come promptly, several replies are read lazily, so the caller
        processes one while the other nodes are still working.
        """
        pool, now = self._pool, monotonic()
        try:
            is_usual = parts and not (self._greenlets or parts[0].kind in WAITING_KINDS)
            # Compiled code knows no deadline, and sleeps through the whole first wait.
            has_time = deadline - now >= pool.first_wait - POLL_INTERVAL
            if (is_usual and has_time) and (
                replies := _exchange_at_once(parts, pool.idle, self._numbers)
            ):
                if pool.closed:  # It may have missed the borrowed connections.
                    pool.sweep(())
                return replies
            for part in parts:
                part.plan_first_check(now, pool.first_wait, deadline)
            waiting = self._exchange_slowly(parts, deadline)
            return (*waiting,) if len(parts) == 1 else waiting
        except BaseException:
            self.stop_waiting(parts)
            raise

    def post(self, part: PeerRequest) -> bool:
        """Send a small request without blocking; return whether that was possible.

        Nobody waits for its reply, which the connection's next user skips. That may be
        the next post: an event loop reads only the connections that it keeps.
        """
        try:
            self._send(part, 1)
            if part.in_flight is None:
                return False
            with suppress(BlockingIOError):
                return bool(self._receive(part, 1))
            used = part.in_flight[0]
            socket = used.connection.socket if isinstance(used, Slot) else used
            is_sent = not (isinstance(socket, TcpSocket) and socket.channel.unsent)
            self._end(part, is_usable=True)
        except BaseException:
            self.stop_waiting([part])
            raise
        return is_sent

    def _exchange_slowly(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> Iterator[Sequence[ReplyItem] | None]:
        try:
            for index, part in enumerate(parts):
                polls = self._poll(parts[index:], deadline, self._greenlets)
                part.reply = _finish(polls, time.sleep)
                yield part.reply
        finally:
            self.stop_waiting(parts)  # Any are left only if the caller was interrupted.

    def _poll(
        self, parts: Sequence[PeerRequest], deadline: float, flags: int
    ) -> Generator[float, None, Sequence[ReplyItem] | None]:
        """Send *parts*, and return the reply to the first. Yields the times to sleep.

        With *flags* it never blocks. It gives up only just after reading the socket, so
        a caller that is late itself still finds its reply.
        """
        part, delay = parts[0], MIN_POLL_INTERVAL
        while True:
            for each in parts:
                if each.in_flight is None:
                    self._send(each, flags)
            if part.in_flight is not None:
                until = part.check_at if all(p.in_flight for p in parts) else 0.0
                with suppress(BlockingIOError):
                    return self._receive(part, flags or part.was_silent, until)
            part.was_silent, now = False, monotonic()
            must_stop = self._pool.closed and (
                part.kind == LOAD or part.in_flight is None or now >= deadline
            )
            if must_stop or part.is_overdue(deadline, now):
                break
            if flags or part.in_flight is None:
                yield delay
                delay = min(1.1 * delay, POLL_INTERVAL)
        if part.in_flight is None:
            return _reply_if_unsent(part, deadline)
        is_lost = now >= part.silent_since + ACKNOWLEDGEMENT_TIMEOUT and (
            part.in_flight[0].is_delivering
        )
        self._abandon(part, is_usable=not is_lost)
        return None

    def _send(self, part: PeerRequest, flags: int) -> Dial | None:
        """Send a request, or else begin to connect and return that attempt."""
        pool, address = self._pool, part.upstream.address
        number, waits = next(self._numbers) & U32_MAX, part.kind in WAITING_KINDS
        lane = Lane.SLOW if waits or _is_large(part) else Lane.QUICK
        connection: TcpSocket | Slot | None
        while connection := (None if waits else pool.borrow(address)) or pool.open_slot(
            address, lane, number
        ):
            part.in_flight, part.is_idle = (connection, number), False
            frame = encode_request(part.kind, number, part.upstream.epoch, part.strings)
            try:
                connection.send(frame, flags)
            except OSError as error:  # It may have been closed while it was idle.
                raise_if_time_limit(error)
                self._end(part, is_usable=False)
            else:
                if not waits and isinstance(connection, Slot):
                    pool.grow(address)  # In case a connection has broken.
                return None
        part.is_idle, part.reply = True, ()
        return pool.grow(address, lane if waits or pool.is_full(address) else None)

    def _receive(
        self, part: PeerRequest, flags: int, until: float = 0.0
    ) -> Sequence[ReplyItem] | None:
        """Return the reply to a request, or raise BlockingIOError."""
        assert part.in_flight is not None
        connection, number = part.in_flight
        while True:
            try:
                reply = parse_reply(frame := connection.recv(flags, until))
            except BlockingIOError:
                raise
            except OSError as error:
                raise_if_time_limit(error)
                self._end(part, is_usable=False)
                return part.reply_if_lost
            if reply is None:
                continue
            replied_to, epoch, items = reply
            if not epoch:
                self._end(part, is_usable=False)
                return part.accept_goodbye()
            if part.kind == LOAD and is_keepalive(frame):
                part.keep_alive(items[0], monotonic())
            elif replied_to == number:
                if epoch != part.upstream.epoch:  # Another process has the address now.
                    part.upstream.gone, items = True, []
                part.is_idle = part.is_answered = True
                part.reply = items
                self._end(part, is_usable=True)
                return items

    def _end(self, part: PeerRequest, *, is_usable: bool) -> None:
        """Give a request's connection back to the pool."""
        assert part.in_flight is not None
        connection, _ = part.in_flight
        if not part.is_answered:
            part.reply = None
        if isinstance(connection, Branch):
            connection.close()
        elif is_usable and not part.is_torn:
            self._pool.release(part.upstream.address, connection, part)
        else:
            self._pool.discard(connection)
        part.in_flight = None

    def _abandon(self, part: PeerRequest, *, is_usable: bool) -> None:
        """Stop waiting for a request that was sent."""
        assert part.in_flight is not None
        connection, number = part.in_flight
        if part.kind in LEASING_KINDS:
            with suppress(OSError):
                connection.send(self._encode_cancel(number), 1)
        self._end(part, is_usable=is_usable)

    def stop_waiting(self, parts: Sequence[PeerRequest]) -> None:
        """Clean up after an interrupt, which may have come in the middle of a frame."""
        for part in parts:
            if (in_flight := part.in_flight) is not None:
                part.is_torn = not isinstance(in_flight[0], Slot)
                if not part.is_resumable:
                    self._abandon(part, is_usable=True)

    def resume(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> Generator[float, None, list[Sequence[ReplyItem] | None]]:
        """Return the replies of an interrupted exchange. Yields the times to sleep.

        Any thread may do this for resumable *parts*, and must then call `abandon`. It
        sends nothing: the reply to a request that was not sent is empty.
        """
        delay = MIN_POLL_INTERVAL
        if parts and (job := parts[0].job) and not job.cancel():
            while not job.done():
                yield (delay := min(2 * delay, MAX_RESUMED_INTERVAL))
            return job.result()
        for part in parts:
            if part.in_flight is not None and not part.is_answered:
                polls = self._poll([part], deadline, 1)
                try:
                    while next(polls):
                        yield (delay := min(2 * delay, MAX_RESUMED_INTERVAL))
                except StopIteration as end:
                    part.reply = end.value
            elif part.reply == ():
                part.reply = []
        return [part.reply for part in parts]

    def abandon(self, parts: Sequence[PeerRequest]) -> None:
        """Give up the resumable requests of an interrupted exchange."""
        if parts and (job := parts[0].job):
            job.cancel()
            return
        for part in parts:
            if part.in_flight is not None:
                self._abandon(part, is_usable=True)
            part.is_resumable = False

    def test_port(self, upstream: Upstream, timeout: float) -> PortState:
        """Ask a node for a reply that needs no GIL, blocking the OS thread.

        The *timeout* counts only the waits for that node, and not this process's own.
        """
        part, pool, waited = PeerRequest(upstream, READ, ()), self._pool, 0.0
        while waited < timeout and not (pool.closed or upstream.gone):
            dial = self._send(part, 0)
            while dial and dial is pool.dials.get(upstream.address):
                if dial.silence >= timeout:
                    return PortState.SILENT
                pause(POLL_INTERVAL / 4)
            if dial and dial.error:
                is_open = isinstance(dial.error, TimeoutError)
                return PortState.SILENT if is_open else PortState.CLOSED
            if part.in_flight is not None:
                reply = _finish(self._poll([part], monotonic() + timeout, 0), pause)
                if part.is_answered and not upstream.gone:
                    return PortState.ANSWERS
                if reply is None:
                    break
            elif dial:
                continue
            pause(POLL_INTERVAL)
            waited += POLL_INTERVAL
        return PortState.SILENT

    # --- event loops -------------------------------------------------------------

    async def aexchange(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> list[Sequence[ReplyItem] | None]:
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
            return await self._exchange_in_thread(parts, deadline)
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
            return await self._exchange_in_thread(parts, deadline)
        except BaseException as error:
            for part, future in zip(parts, futures, strict=False):
                if stream := streams.get(part.upstream.address):
                    stream.cancel(part, future)
                    stream.divert(loop, part, error)
                with suppress(RuntimeError):  # The loop is closed.
                    future.cancel()
            raise
        return [reply and reply[1] for reply in replies]

    async def _exchange_in_thread(
        self, parts: Sequence[PeerRequest], deadline: float
    ) -> list[Sequence[ReplyItem] | None]:
        import asyncio  # noqa: PLC0415 - only tasks need it

        job = parts[0].job = Future[list[Sequence[ReplyItem] | None]]()

        def exchange() -> None:
            if job.set_running_or_notify_cancel():
                try:
                    job.set_result([*self.exchange(parts, deadline)])
                except Exception as error:  # noqa: BLE001 - `result` raises it
                    job.set_exception(error)

        await asyncio.to_thread(exchange)
        return job.result()

    def _register_loop(self, loop: asyncio.AbstractEventLoop) -> dict[str, Stream]:
        streams = self._loops.get(loop)
        if streams is None:
            with self._lock:
                streams = self._loops[loop] = {}
            finalize(loop, _release_streams, streams).atexit = False
        return streams

    async def _connect_and_submit(
        self,
        loop: asyncio.AbstractEventLoop,
        streams: dict[str, Stream],
        part: PeerRequest,
        deadline: float,
    ) -> NumberedReply | None:
        import asyncio  # noqa: PLC0415 - only tasks need it

        pool, address, delay = self._pool, part.upstream.address, MIN_POLL_INTERVAL
        while (stream := streams.get(address)) is None or stream.closed:
            if (socket := pool.borrow(address)) is not None:
                try:
                    streams[address] = self._open_stream(loop, socket, address)
                except BaseException:
                    with suppress(NotImplementedError):
                        loop.remove_reader(socket.fileno())
                    pool.release(address, socket)
                    raise
            elif pool.is_full(address) and address not in pool.dials:
                return await self._apoll(part, deadline)
            elif pool.closed or part.is_overdue(deadline, monotonic()):
                return None if _reply_if_unsent(part, deadline) is None else (0, [])
            else:
                pool.grow(address)
                await asyncio.sleep(delay := min(2 * delay, POLL_INTERVAL))
        future = stream.submit(loop, part, deadline)
        try:
            return await future
        except BaseException:
            stream.cancel(part, future)
            raise

    async def _apoll(self, part: PeerRequest, deadline: float) -> NumberedReply | None:
        """Use a shared connection, because other loops and threads have the rest."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        self._close_streams(None)
        polls = self._poll([part], deadline, 1)
        try:
            while True:  # noqa: ASYNC110 - no loop watches that connection
                await asyncio.sleep(next(polls))
        except StopIteration as end:
            part.reply = end.value
            return None if end.value is None else (0, end.value)
        finally:
            self.stop_waiting([part])

    def _open_stream(
        self, loop: asyncio.AbstractEventLoop, socket: TcpSocket, address: str
    ) -> Stream:
        def release(*, idle: bool) -> None:
            if idle:
                self._pool.release(address, socket)
            else:
                self._pool.discard(socket)

        cancel, wait = self._encode_cancel, self._pool.first_wait
        return Stream(loop, socket, self._numbers, cancel, release, first_wait=wait)

    # --- closing -----------------------------------------------------------------

    def sweep(self, keep: Collection[str]) -> None:
        """Close the connections to the addresses that are not in *keep*."""
        self._pool.sweep(keep)
        self._close_streams(keep)

    def has_closed_loop(self) -> bool:
        """Return whether a closed event loop has streams, which may hold leases."""
        if not self._loops:
            return False
        with self._lock:
            return any(ours and loop.is_closed() for loop, ours in self._loops.items())

    def _close_streams(self, keep: Collection[str] | None) -> None:
        """Close the streams of closed loops, and the idle ones not in *keep*."""
        with self._lock:
            loops = list(self._loops.items())
        for loop, streams in loops:
            is_over = self._pool.closed or loop.is_closed()
            for address, stream in streams.copy().items():
                is_unused = keep is not None and address not in keep and stream.is_idle
                if (is_over or is_unused) and streams.pop(address, None) is not None:
                    _close_on_loop(loop, stream)

    def close(self) -> None:
        """Close all connections. A borrowed one is closed when it is returned."""
        self._pool.closed = True
        self.sweep(())


def _finish(
    polls: Generator[float, None, Sequence[ReplyItem] | None],
    sleep: Callable[[float], None],
) -> Sequence[ReplyItem] | None:
    try:
        while True:
            sleep(next(polls))
    except StopIteration as end:
        reply: Sequence[ReplyItem] | None = end.value
        return reply


def _is_large(part: PeerRequest) -> bool:
    return sum(map(len, part.strings)) > MAX_SMALL_BYTES


def _may_block(part: PeerRequest) -> bool:
    return part.kind in WRITING_KINDS and _is_large(part)


def _release_streams(streams: dict[str, Stream]) -> None:
    for address in list(streams):
        streams.pop(address).close(None)


def _close_on_loop(loop: asyncio.AbstractEventLoop, stream: Stream) -> None:
    """Close a stream on its loop's thread, or here if the loop is closed."""
    try:
        loop.call_soon_threadsafe(stream.close, loop)
    except RuntimeError:
        stream.close(None)


def _reply_if_unsent(part: PeerRequest, deadline: float) -> Sequence[ReplyItem] | None:
    return [] if part.upstream.gone and monotonic() < deadline else None
