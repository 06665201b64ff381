"""What the tasks of one event loop ask of one node, over one connection.

What is asked while a request is under way goes out together, once the tasks that are
ready have had their turn. So does what tasks ask that went on together. One request
after another, with many keys each, is what makes a thousand tasks cheap.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias, final

from meshcache.clock import monotonic
from meshcache.codec.requests import (
    MAX_STRINGS,
    READ,
    TAKE,
    U32_MAX,
    Answer,
    Item,
    answer_of,
    request,
)
from meshcache.engine.requests.upstreams import Upstream
from meshcache.transport.tcp import TcpSocket

if TYPE_CHECKING:
    import asyncio

__all__ = ["LOOK", "Came", "Part", "Stream", "Waiting", "lost"]

Came: TypeAlias = tuple[int, Sequence[Item]]
"""The number of a request, and what came of the part that one task has in it."""

Waiting: TypeAlias = "asyncio.Future[Came | None]"

LOOK: Final = 0.02
"""Seconds between two looks whether it is worth waiting on."""


@dataclass(slots=True)
class Part:
    """What one node is asked: a request of `codec.requests`, yet without a number."""

    upstream: Upstream
    kind: int
    strings: Sequence[bytes]


def lost(part: Part) -> Sequence[Item] | None:
    """Return what comes of a request whose connection was lost.

    What does no harm twice is asked again.
    """
    return [] if part.kind in {READ, TAKE} else None


_Asked: TypeAlias = tuple[Part, float, Waiting]
"""What one task waits for, and until when."""


class _Sent(NamedTuple):
    """A request under way: the keys of a read, each once; who waits."""

    keys: dict[bytes, None]
    asked: list[_Asked]


class Release(Protocol):
    """Takes a connection back."""

    def __call__(self, *, idle: bool) -> None: ...


@final
class Stream:
    """One connection of one event loop. Confined to its thread.

    It does not keep the loop alive.

    Args:
        loop: it must be able to watch descriptors.
        socket: the connection.
        numbers: for requests, each of which is used once.
        cancel: makes the frame that takes a request back.
        release: takes the connection back, and whether no answer is under way on it.

    Raises:
        NotImplementedError: this loop cannot.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        socket: TcpSocket,
        numbers: Iterator[int],
        cancel: Callable[[int], bytes],
        release: Release,
    ) -> None:
        self._socket = socket
        self._numbers = numbers
        self._cancel = cancel
        self._release = release
        self._descriptor = socket.fileno()
        self._next: list[_Asked] = []
        self._sent: dict[int, _Sent] = {}
        self._looking = False
        self._many = False
        self._broken = False
        self.closed = False
        loop.add_reader(self._descriptor, self._receive)

    def ask(self, loop: asyncio.AbstractEventLoop, part: Part, until: float) -> Waiting:
        """Return what will have the answer; None if there is none in time."""
        future: Waiting = loop.create_future()
        asked = part, until, future
        if part.kind != READ:
            self._send(_Sent({}, [asked]))
        else:
            self._next.append(asked)
            if not self._sent and not self._many:
                self._flush()
            elif len(self._next) == 1:
                loop.call_soon(self._flush)
        if not self._looking:
            self._looking = True
            loop.call_later(LOOK, self._look, loop)
        return future

    def _flush(self) -> None:
        """Send all reads that were asked for, in requests of bounded size."""
        while self._next and not self.closed:
            keys: dict[bytes, None] = {}
            many = 0
            for part, _, _ in self._next:
                if many and len(keys) + len(part.strings) > MAX_STRINGS:
                    break
                many += 1
                for key in part.strings:
                    keys[key] = None
            sent = _Sent(keys, self._next[:many])
            del self._next[:many]
            self._send(sent)

    def _send(self, sent: _Sent) -> None:
        number = next(self._numbers) & U32_MAX
        self._sent[number] = sent
        part = sent.asked[0][0]
        strings = list(sent.keys) or part.strings
        frame = request(part.kind, number, part.upstream.epoch, strings)
        try:
            self._socket.channel.send(frame, 1)
        except OSError:  # It broke before, so nothing was done.
            del self._sent[number]
            for _, _, future in sent.asked:
                if not future.done():
                    future.set_result((number, []))
            self._lose()

    def _receive(self) -> None:
        """Take the answers that have come."""
        more, woken = True, 0
        while more and not self.closed:
            try:
                frame = self._socket.recv(1)
            except BlockingIOError:
                return
            except OSError:
                self._lose()
                return
            found = answer_of(frame)
            sent = None if found is None else self._sent.pop(found.number, None)
            if found is not None and sent is not None:
                self._settle(found, sent)
                woken += len(sent.asked)
                self._many = woken > 1
            more = bool(self._sent)

    def _settle(self, found: Answer, sent: _Sent) -> None:
        """Give everybody who waits for a request the part of the answer that is his."""
        number, epoch, items = found
        came = dict(zip(sent.keys, items, strict=False))
        item_of, whole = came.__getitem__, len(came) == len(sent.keys)
        for part, _, future in sent.asked:
            if future.done():
                self._give_up(number, part, future)
            elif part.upstream.epoch != epoch:
                # Another process is there now, and did nothing.
                part.upstream.gone = True
                future.set_result((number, []))
            elif not sent.keys:
                future.set_result((number, items))
            else:
                keys = part.strings
                his = keys if whole else takewhile(came.__contains__, keys)
                future.set_result((number, [*map(item_of, his)]))

    def _lose(self) -> None:
        """Let all go on: the connection is lost."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        sent, self._sent = self._sent, {}
        for part, _, future in (one for each in sent.values() for one in each.asked):
            items = lost(part)
            if not future.done():
                future.set_result(None if items is None else (0, items))
        self._broken = True
        self.close(asyncio.get_running_loop())

    def _look(self, loop: asyncio.AbstractEventLoop) -> None:
        """Give up what is late, or asked of a node that is gone."""
        if self.closed:
            return  # The connection may be another thread's by now.
        self._receive()  # What there was no room for is sent, too.
        now = monotonic()
        for number, sent in list(self._sent.items()):
            for part, until, future in sent.asked:
                if part.upstream.gone or now >= until:
                    self._give_up(number, part, future)
            if all(future.done() for _, _, future in sent.asked):
                del self._sent[number]
        self._looking = bool(self._sent or self._next)
        if self._looking:
            loop.call_later(LOOK, self._look, loop)

    def _give_up(self, number: int, part: Part, future: Waiting) -> None:
        """Let a task go on without its answer, which may come yet, or has come."""
        if not future.done():
            future.set_result(None)
        if part.kind == TAKE:
            self._take_back(number)

    def _take_back(self, number: int) -> None:
        with suppress(OSError):
            self._socket.channel.send(self._cancel(number), 1)

    def forget(self, part: Part, future: Waiting) -> None:
        """Hear that a task was cancelled, or its loop closed, before it had an answer.

        Or just after: then it has a lease, and will not load.
        """
        if part.kind == TAKE and not self.closed:
            for number, sent in self._sent.items():
                if sent.asked[0][2] is future:
                    self._take_back(number)
            if future.done() and not future.cancelled():
                came = future.result()
                if came is not None:
                    self._take_back(came[0])
        with suppress(RuntimeError):  # A closed loop cancels nothing any more.
            future.cancel()

    def close(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Let go of the connection; who waits goes on without an answer.

        Without its *loop*, that has ended.
        """
        if self.closed:
            return
        self.closed = True
        if loop is not None:
            loop.remove_reader(self._descriptor)
            for number, sent in self._sent.items():
                for part, _, future in sent.asked:
                    self._give_up(number, part, future)
            for part, _, future in self._next:
                self._give_up(0, part, future)
        self._release(idle=not self._sent and not self._broken)
