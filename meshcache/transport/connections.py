"""The connections by which threads and event loops ask the stores of other hosts.

A thread takes one that is idle, sends its request and waits there for the answer: no
other thread of this process has to wake. An event loop has one for each node, and sends
what its tasks read in one turn as one request (`streams`). All nodes are asked before
any is waited for.

Nobody waits beyond its time, nor for a node that is known to be gone (`Upstream.gone`).
Until that is known, one that refuses connections is tried again: it may be on its way
out, and another node of its host answers as well.
Who stops waiting for leases says so on the same connection, so that it is heard after
the request: they are for the next.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final, final
from weakref import WeakKeyDictionary, finalize

from meshcache.clock import monotonic
from meshcache.codec.requests import (
    FILL,
    READ,
    TAKE,
    U32_MAX,
    WRITE,
    Item,
    parse,
    request,
)
from meshcache.engine.requests.upstreams import Upstream
from meshcache.transport.streams import LOOK, Came, Part, Stream, Waiting, lost
from meshcache.transport.tcp import CONNECT, TcpSocket, connect
from meshcache.transport.threads import allocate_lock, is_patched, start_thread

if TYPE_CHECKING:
    import asyncio

__all__ = ["Connections"]

SHORTEST: Final = 0.001
"""Seconds that a connection may take in any case."""

AGAIN: Final = 0.005
"""Seconds before a connection that was refused is tried again."""

BREATH: Final = 0.0005
"""Seconds between two looks of a greenlet for its answer."""

LARGE: Final = 1 << 16
"""Bytes that a connection takes in any case without a wait."""

IDLE: Final = 64
"""Connections to one node that are kept for the next thread."""

_BEARING: Final = frozenset({FILL, WRITE})
"""What has values in it, which may be large."""


@final
class Connections:
    """All such connections of this process. Thread-safe.

    Args:
        key: the cluster's, if it has one.
        max_frame: the largest answer that is accepted.
        cancel: makes the frame that takes a request back.
        short: tells whether what is idle has to make room for a new connection.
    """

    def __init__(
        self,
        key: bytes | None,
        max_frame: int,
        cancel: Callable[[int], bytes],
        short: Callable[[], bool],
    ) -> None:
        self._key = key
        self._short = short
        self._cancel = cancel
        self._max_frame = max_frame
        # One that waited for a socket would block its whole thread.
        self._greenlets = is_patched("time")
        self._lock = allocate_lock()
        self._closed = False
        self._numbers = count(1)  # Never twice: a late answer is to nobody's request.
        self._idle: dict[str, list[TcpSocket]] = {}
        self._connecting: dict[tuple[object, str], asyncio.Future[bool]] = {}
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, Stream]]
        self._loops = WeakKeyDictionary()

    # --- threads -----------------------------------------------------------------

    def ask(
        self, parts: Sequence[Part], until: float
    ) -> Iterable[Sequence[Item] | None]:
        """Return the answers to *parts*; None for each that has not come in time.

        All are asked before the first is waited for. What is done with one answer is
        done while other nodes are at theirs.
        """
        if len(parts) == 1:
            part, socket, number = self._start(parts[0], until)
            return (self._finish(part, socket, number, until),)
        return self._ask_all(parts, until)

    def _ask_all(
        self, parts: Sequence[Part], until: float
    ) -> Iterator[Sequence[Item] | None]:
        started: list[tuple[Part, TcpSocket | None, int]] = []
        try:
            started += (self._start(part, until) for part in parts)
            started.reverse()
            while started:
                yield self._finish(*started.pop(), until)
        finally:
            # None, unless the caller was interrupted.
            for part, socket, number in started:
                self._abandon(part, socket, number)

    def _start(self, part: Part, until: float) -> tuple[Part, TcpSocket | None, int]:
        number, address = next(self._numbers) & U32_MAX, part.upstream.address
        frame = request(part.kind, number, part.upstream.epoch, part.strings)
        is_new = False
        while not is_new:
            is_new = not self._idle.get(address)
            try:
                socket = self._take(address, until)
            except OSError:  # Nobody is there, or descriptors have run out.
                break
            try:
                socket.channel.send(frame, self._greenlets)
            except OSError:  # It may have been closed while it was idle.
                socket.close()
            else:
                return part, socket, number
        return part, None, number

    def _finish(
        self, part: Part, socket: TcpSocket | None, number: int, until: float
    ) -> Sequence[Item] | None:
        while socket is None:
            if part.upstream.gone or self._closed or monotonic() >= until:
                return None
            time.sleep(AGAIN)
            _, socket, number = self._start(part, until)
        try:
            items = self._receive(socket, number, part.upstream, until)
        except OSError:
            socket.close()
            return lost(part)
        except BaseException:
            self._abandon(part, socket, number)
            raise
        if items is None:
            self._abandon(part, socket, number)
        else:
            self._give_back(part.upstream.address, socket)
        return items

    def _receive(
        self, socket: TcpSocket, number: int, upstream: Upstream, until: float
    ) -> Sequence[Item] | None:
        """Wait for the answer to request *number*, as long as there is hope."""
        while True:
            try:
                found = parse(socket.recv(self._greenlets))
            except BlockingIOError:
                if upstream.gone or monotonic() >= until:
                    return None
                if self._greenlets:
                    time.sleep(BREATH)
                continue
            if found is None or found[0] != number:
                continue
            _, epoch, items = found
            if epoch != upstream.epoch:
                upstream.gone = True  # Another process is there now, and did nothing.
                return []
            return items

    def _abandon(self, part: Part, socket: TcpSocket | None, number: int) -> None:
        """Close a connection on which an answer may still come."""
        if socket is None or socket.closed:
            return
        if part.kind == TAKE:
            with suppress(OSError):
                socket.channel.send(self._cancel(number), 1)
        socket.close()

    def _take(self, address: str, until: float) -> TcpSocket:
        """Return an idle connection, or a new one.

        Raises:
            OSError: there can be none.
        """
        try:
            return self._idle[address].pop()
        except (KeyError, IndexError):
            if not self._greenlets:
                return self._connect(address, until - monotonic())
        start_thread("connect", lambda: self.prepare(address))(until - monotonic())
        try:
            return self._idle[address].pop()
        except (KeyError, IndexError):
            raise OSError(errno.EHOSTUNREACH, address) from None

    def _connect(self, address: str, seconds: float = CONNECT) -> TcpSocket:
        if self._closed:
            raise OSError(errno.ESHUTDOWN, "the node has ended")
        if self._short():
            self._close_idle(())
        within = max(SHORTEST, min(seconds, CONNECT))
        return connect(address, self._key, self._max_frame, LOOK, within)

    def _give_back(self, address: str, socket: TcpSocket) -> None:
        others = self._idle.setdefault(address, [])
        others.append(socket)
        # Looked at last: `close` has seen what was put here before.
        if self._closed or len(others) > IDLE:
            _close_one(others)

    def prepare(self, address: str) -> bool:
        """Have a connection ready for who asks next; False if there can be none."""
        try:
            self._give_back(address, self._connect(address))
        except OSError:
            return False
        return True

    # --- event loops -------------------------------------------------------------

    async def aask(
        self, parts: Sequence[Part], until: float
    ) -> list[Sequence[Item] | None]:
        """Return the answers to *parts*, as `ask` does."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        loop = asyncio.get_running_loop()
        streams = self._loops.get(loop) or self._begin(loop)
        if len(parts) == 1 and parts[0].kind == READ:
            # As most are. There is nothing to take back if the task is cancelled.
            known = streams.get(parts[0].upstream.address)
            if known is not None and not known.closed:
                came = await known.ask(loop, parts[0], until)
                return [came and came[1]]
        coming: list[Waiting] = []
        try:
            for part in parts:
                if part.kind in _BEARING and sum(map(len, part.strings)) > LARGE:
                    return await asyncio.to_thread(lambda: [*self.ask(parts, until)])
                stream = streams.get(part.upstream.address)
                if stream is None or stream.closed:
                    later = self._ask_later(loop, streams, part, until)
                    coming.append(loop.create_task(later))
                else:
                    coming.append(stream.ask(loop, part, until))
            answers = [await each for each in coming]
        except NotImplementedError:  # This loop watches no descriptors.
            return await asyncio.to_thread(lambda: [*self.ask(parts, until)])
        except BaseException:
            for part, each in zip(parts, coming, strict=False):
                each.cancel()
                if part.upstream.address in streams:
                    streams[part.upstream.address].forget(part, each)
            raise
        return [came and came[1] for came in answers]

    def _begin(self, loop: asyncio.AbstractEventLoop) -> dict[str, Stream]:
        """Return the connections of a loop that may be new."""
        streams = self._loops.get(loop)
        if streams is None:
            with self._lock:
                streams = self._loops[loop] = {}
            finalize(loop, _close, streams).atexit = False
        return streams

    async def _ask_later(
        self,
        loop: asyncio.AbstractEventLoop,
        streams: dict[str, Stream],
        part: Part,
        until: float,
    ) -> Came | None:
        """Ask by a connection that is yet to be made, while others are asked."""
        stream = await self._stream(loop, streams, part.upstream, until)
        if stream is None:
            return None
        future = stream.ask(loop, part, until)
        try:
            return await future
        except BaseException:
            stream.forget(part, future)
            raise

    async def _stream(
        self,
        loop: asyncio.AbstractEventLoop,
        streams: dict[str, Stream],
        upstream: Upstream,
        until: float,
    ) -> Stream | None:
        """Return this loop's connection to a node; None if there is none in time."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        address = upstream.address
        while True:
            found = streams.get(address)
            if found is not None and not found.closed:
                return found
            try:
                socket = self._idle[address].pop()
            except (KeyError, IndexError):
                if await self._prepare(loop, address):
                    continue
                if upstream.gone or self._closed or monotonic() >= until:
                    return None
                await asyncio.sleep(AGAIN)
            else:
                streams[address] = self._open(loop, socket, address)

    async def _prepare(self, loop: asyncio.AbstractEventLoop, address: str) -> bool:
        """Do what `prepare` does, once for all tasks, while the loop goes on."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        place = loop, address
        connecting = self._connecting.get(place)
        if connecting is None:
            connecting = asyncio.ensure_future(asyncio.to_thread(self.prepare, address))
            self._connecting[place] = connecting
            connecting.add_done_callback(lambda _: self._connecting.pop(place))
        return await asyncio.shield(connecting)

    def _open(
        self, loop: asyncio.AbstractEventLoop, socket: TcpSocket, address: str
    ) -> Stream:
        def release(*, idle: bool) -> None:
            if idle:
                self._give_back(address, socket)
            else:
                socket.close()

        try:
            return Stream(loop, socket, self._numbers, self._cancel, release)
        except BaseException:
            release(idle=True)
            raise

    # --- ending ------------------------------------------------------------------

    def _close_idle(self, wanted: Collection[str]) -> None:
        for address in set(self._idle).difference(wanted):
            idle = self._idle[address]
            while idle:
                _close_one(idle)

    def sweep(self, wanted: Collection[str]) -> None:
        """Close what is idle, and all that goes to none of the *wanted* addresses."""
        self._close_idle(wanted)
        with self._lock:
            loops = list(self._loops.items())
        for loop, streams in loops:
            for address in set(streams).difference(wanted):
                stream = streams.pop(address, None)
                if stream is not None:
                    _close_soon(loop, stream)

    def close(self) -> None:
        """Close all connections; those in use are closed by who uses them."""
        self._closed = True
        self.sweep(())


def _close_one(idle: list[TcpSocket]) -> None:
    with suppress(IndexError):
        idle.pop().close()


def _close(streams: dict[str, Stream]) -> None:
    for address in list(streams):
        streams.pop(address).close(None)


def _close_soon(loop: asyncio.AbstractEventLoop, stream: Stream) -> None:
    """Close a stream on its loop's own thread, or here if that has ended."""
    try:
        loop.call_soon_threadsafe(stream.close, loop)
    except RuntimeError:
        stream.close(None)
