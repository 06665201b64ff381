"""The connection that the tasks of one event loop share to one node.

Reads that are issued in the same iteration of the loop are merged into one request,
which makes a thousand concurrent tasks cheap. Requests for copies are merged if they
renew the lease from the same cursor. Each of their tasks gets the renewal, and counts
it from its own earlier start. Replies may arrive in any order, so a request that waits
for a load delays no other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeAlias, final

from meshcache import native
from meshcache.clock import NEVER, monotonic
from meshcache.transport.interfaces import Upstream
from meshcache.transport.splitting import Branch, Splitter
from meshcache.transport.tcp import TcpSocket
from meshcache.wire.requests import (
    LEASING_KINDS,
    MAX_STRINGS,
    READ,
    READ_COPY,
    U32_MAX,
    WAITING_KINDS,
    WRITE_WAIT,
    WRITING_KINDS,
    ReplyItem,
    encode_request,
    is_keepalive,
    parse_reply,
)

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future

    from meshcache.transport.multiplexing import Slot


NumberedReply: TypeAlias = tuple[int, Sequence[ReplyItem]]
"""The number of a request, and one task's items of its reply."""

ReplyFuture: TypeAlias = "asyncio.Future[NumberedReply | None]"

POLL_INTERVAL: Final = 0.02
"""Seconds between checks for expired requests and for nodes that are gone."""

MERGED_KINDS: Final = frozenset({READ, READ_COPY})


@dataclass(slots=True)
class PeerRequest:
    """A request of `wire.requests` to one node, before it is numbered.

    Keep-alives can extend the deadline of a `LOAD` up to `wait_until`. A write may be
    executed from `sent_at` until it `expires`, so its caller waits at least that long
    for a reply. One that must not be sent twice waits on, up to `wait_until`, unless
    its node dies.
    A request `is_idle` while it is known to be unsent or answered. It `is_answered`
    also if the reply came after its caller had stopped waiting. If it `may_switch`, its
    caller stops waiting for a silent node once a sibling has answered.
    Its caller, who has `asked_at` some time, need not check on it before `check_at`.

    A thread's request that was sent has its connection and number `in_flight`. The node
    `was_silent` if compiled code has already waited in vain.

    One that `is_resumable` outlives an interrupted caller; see `Connections.resume`.
    It then is `in_flight`, has its `reply`, or belongs to a thread's `job`. Its
    connection `is_torn` if the interrupt may have come in the middle of a frame.
    """

    upstream: Upstream
    kind: int
    strings: Sequence[bytes]
    wait_until: float = 0.0
    expires: float = 0.0
    sent_at: float = 0.0
    is_idle: bool = False
    is_answered: bool = False
    may_switch: bool = True
    silent_since: float = 0.0
    kept_until: float = 0.0
    in_flight: tuple[TcpSocket | Slot | Branch, int] | None = None
    was_silent: bool = False
    is_resumable: bool = False
    is_torn: bool = False
    reply: Sequence[ReplyItem] | None = ()
    job: Future[list[Sequence[ReplyItem] | None]] | None = None
    asked_at: float = 0.0
    check_at: float = 0.0

    def plan_first_check(self, now: float, first_wait: float, deadline: float) -> None:
        """Let the caller sleep through a pause of the node, as by its CPU limit."""
        self.asked_at = now
        self.check_at = now if self.upstream.gone else min(now + first_wait, deadline)

    def may_run(self, now: float) -> bool:
        """Return whether this is a write that its owner may still execute."""
        return not self.is_idle and now < self.expires

    def is_overdue(self, deadline: float, now: float) -> bool:
        """Return whether to stop waiting. Call it every `POLL_INTERVAL` of silence."""
        # The checks that were slept through count, but no pause of the caller's own.
        skipped = max(min(now, self.check_at) - self.asked_at - POLL_INTERVAL, 0.0)
        upstream, self.silent_since = self.upstream, self.silent_since or now - skipped
        silence = now - self.silent_since
        is_late = silence >= upstream.late_after
        may_be_slow = self.is_idle or self.kind not in WAITING_KINDS
        is_slow = may_be_slow and silence >= upstream.patience
        if (is_late or is_slow) and not upstream.gone:
            upstream.report_silence(now, is_late=is_late)
        if self.may_run(now):
            return False
        if self.expires and not self.is_idle and now < self.wait_until:
            return upstream.is_dead
        # The search for a sibling has doubled the patience.
        has_waited = may_be_slow and 2 * silence >= upstream.patience
        if upstream.is_replaced and (is_late or (has_waited and self.may_switch)):
            return True
        return upstream.gone or now >= max(deadline, self.kept_until)

    @property
    def reply_if_lost(self) -> Sequence[ReplyItem] | None:
        """The reply if the connection breaks: empty to retry, None if in doubt."""
        return None if self.kind in WRITING_KINDS else []

    def accept_goodbye(self) -> Sequence[ReplyItem] | None:
        """Return the reply if the node closes the connection in an orderly way."""
        self.upstream.gone = True
        self.is_idle = self.kind != WRITE_WAIT
        return [] if self.is_idle else None

    def keep_alive(self, keepalive: ReplyItem, now: float) -> None:
        """Extend the wait for a load, whose node has said that it goes on."""
        self.upstream.used, self.silent_since = True, now
        self.kept_until = min(self.wait_until, now + keepalive[4])


_Waiter: TypeAlias = tuple[PeerRequest, float, ReplyFuture]
"""One task's request, its deadline and its future."""


class _InFlight(NamedTuple):
    """A request that was sent. `keys` are the distinct keys, if reads were merged."""

    keys: dict[bytes, None]
    waiters: list[_Waiter]


def _split_read(part: PeerRequest) -> tuple[Sequence[bytes], Sequence[bytes]]:
    """Return the keys of a read, and the reader's string if it asks for copies."""
    end = len(part.strings) - (part.kind == READ_COPY)
    return part.strings[:end], part.strings[end:]


class Release(Protocol):
    """Takes a connection back; it is *idle* if no reply is outstanding."""

    def __call__(self, *, idle: bool) -> None:
        """Release the connection."""


@final
class Stream:
    """One connection of an event loop, confined to its thread.

    It keeps no reference to the loop.

    Args:
        loop: it must support `add_reader`.
        socket: the connection.
        numbers: unique request numbers.
        encode_cancel: returns the frame that cancels a request.
        release: called when the stream closes.
        first_wait: seconds of silence before a request is first checked.

    Raises:
        NotImplementedError: the loop does not support `add_reader`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        socket: TcpSocket,
        numbers: Iterator[int],
        encode_cancel: Callable[[int], bytes],
        release: Release,
        *,
        first_wait: float,
    ) -> None:
        self._socket = socket
        self._splitter = Splitter(socket)
        self._numbers = numbers
        self._encode_cancel = encode_cancel
        self._release = release
        self._descriptor = socket.fileno()
        self._queued: list[_Waiter] = []
        self._in_flight: dict[int, _InFlight] = {}
        self._leasing: dict[ReplyFuture, int] = {}
        self._first_wait = first_wait
        self._check_at = NEVER
        self._is_batching = False
        self._is_broken = False
        self.closed = False
        loop.add_reader(self._descriptor, self._receive)

    @property
    def is_idle(self) -> bool:
        """Whether no request is in progress. Any thread may read it."""
        return self.closed or not (self._in_flight or self._queued)

    def _break(self) -> None:
        """Close after an interrupt, which may have lost a frame or a timer."""
        if not self.closed:
            self._cancel_leases()
            self._on_connection_lost()

    @native.cleanup(_break)
    def submit(
        self, loop: asyncio.AbstractEventLoop, part: PeerRequest, deadline: float
    ) -> ReplyFuture:
        """Send a request; return a future of its reply, or of None after a timeout."""
        future: ReplyFuture = loop.create_future()
        waiter = part, deadline, future
        part.is_idle = False
        part.plan_first_check(monotonic(), self._first_wait, deadline)
        if part.kind not in MERGED_KINDS:
            part.reply = None
            self._send(_InFlight({}, [waiter]))
        else:
            self._queued.append(waiter)
            if len(self._in_flight) == len(self._leasing) and not self._is_batching:
                self._flush_reads(loop)
            elif len(self._queued) == 1:
                loop.call_soon(self._flush_reads, loop)
        self._schedule_check(loop, part.check_at)
        return future

    def _schedule_check(self, loop: asyncio.AbstractEventLoop, at: float) -> None:
        """Have the requests checked *at* a time, or sooner if bytes are unsent."""
        soonest = (now := monotonic()) + POLL_INTERVAL
        at = soonest if self._socket.channel.unsent else max(at, soonest)
        if at < self._check_at:
            self._check_at = at
            loop.call_later(at - now, self._expire_requests, loop, at)

    @native.cleanup(_break)
    def _flush_reads(self, loop: asyncio.AbstractEventLoop) -> None:
        while self._queued and not self.closed:
            if len(self._queued) == 1:
                self._send(_InFlight({}, self._queued))
                self._queued = []
                break
            merged, others = _InFlight({}, []), []
            reader = [*_split_read(self._queued[0][0])[1]]
            for waiter in self._queued:
                keys, its_reader = _split_read(waiter[0])
                is_full = merged.keys and len(merged.keys) + len(keys) >= MAX_STRINGS
                if is_full or [*its_reader] != reader:
                    others.append(waiter)
                else:
                    merged.keys.update(dict.fromkeys(keys))
                    merged.waiters.append(waiter)
            self._send(merged)
            self._queued = others
        if self._socket.channel.unsent:
            self._schedule_check(loop, 0.0)

    def _send(self, sent: _InFlight) -> None:
        number = next(self._numbers) & U32_MAX
        part, _, future = sent.waiters[0]
        strings = [*sent.keys, *_split_read(part)[1]] if sent.keys else part.strings
        frame = encode_request(part.kind, number, part.upstream.epoch, strings)
        splitter = self._splitter
        self._in_flight[number] = sent
        if part.kind in LEASING_KINDS:
            self._leasing[future] = number
        try:
            (splitter if splitter.branches else self._socket.channel).send(frame, 1)
        except OSError:  # The connection was already broken, so nothing was executed.
            del self._in_flight[number]
            for unsent, _, future in sent.waiters:
                unsent.is_idle, unsent.reply = True, ()
                if not future.done():
                    future.set_result((number, []))
            self._receive()  # Replies and a goodbye may have arrived before.
            self._on_connection_lost()

    @native.cleanup(_break)
    def _receive(self) -> None:
        more, woken, splitter = True, 0, self._splitter
        source = splitter if splitter.branches or splitter.frames else self._socket
        while more and not self.closed:
            try:
                reply = parse_reply(frame := source.recv(1))
            except BlockingIOError:
                return
            except OSError:
                self._on_connection_lost()
                return
            if reply is None:
                continue
            number, epoch, items = reply
            if not epoch:
                self._on_connection_lost(is_orderly=True)
            elif is_keepalive(frame):
                self._extend_deadlines(items)
            elif sent := self._in_flight.get(number):
                self._deliver(sent, number, epoch, items)
                del self._in_flight[number]
                woken += len(sent.waiters)
                self._is_batching = woken > 1
            more = bool(self._in_flight or splitter.frames)

    def _extend_deadlines(self, keepalives: Sequence[ReplyItem]) -> None:
        now = monotonic()
        for item in keepalives:
            if sent := self._in_flight.get(item[2]):
                sent.waiters[0][0].keep_alive(item, now)

    def _deliver(
        self, sent: _InFlight, number: int, epoch: int, items: Sequence[ReplyItem]
    ) -> None:
        """Give each waiting task its items of a reply."""
        by_key, renewal = dict[bytes, ReplyItem](), list[ReplyItem]()
        if sent.keys and items:
            found = [*items]
            if sent.waiters[0][0].kind == READ_COPY:
                renewal.append(found.pop())
            by_key.update(zip(sent.keys, found, strict=False))
        for part, _, future in sent.waiters:
            part.is_idle = part.is_answered = True
            if part.is_resumable or part.kind in LEASING_KINDS:
                is_its_own = part.upstream.epoch == epoch and not sent.keys
                part.reply = items if is_its_own else []
            if future.done():
                self._abandon(future)
            elif part.upstream.epoch != epoch:
                part.upstream.gone = True  # Another process has this address now.
                future.set_result((number, []))
            elif not sent.keys:
                future.set_result((number, items))
            else:
                served = takewhile(by_key.__contains__, _split_read(part)[0])
                future.set_result(
                    (number, [*map(by_key.__getitem__, served), *renewal])
                )
        self._leasing.pop(sent.waiters[0][2], None)

    def _on_connection_lost(self, *, is_orderly: bool = False) -> None:
        import asyncio  # noqa: PLC0415 - only tasks need it

        for part, _, future in self._list_waiters():
            items = part.accept_goodbye() if is_orderly else part.reply_if_lost
            part.reply = items
            if not future.done():
                future.set_result(None if items is None else (0, items))
        self._is_broken = True
        self._leasing.clear()
        self.close(asyncio.get_running_loop())

    def _list_waiters(self) -> list[_Waiter]:
        sent = [waiter for each in self._in_flight.values() for waiter in each.waiters]
        return sent + self._queued

    @native.cleanup(_break)
    def _expire_requests(self, loop: asyncio.AbstractEventLoop, at: float) -> None:
        """Abandon the requests that are late, or whose node is gone."""
        if at != self._check_at:
            return  # An earlier check has replaced this one.
        now, self._check_at = monotonic(), NEVER
        self._receive()  # This also flushes unsent bytes.
        if self.closed:
            return  # The connection may belong to another thread by now.
        for number, sent in list(self._in_flight.items()):
            is_awaited = False
            for part, deadline, future in sent.waiters:
                if part.is_overdue(deadline, now) or future.done():
                    self._abandon(future)
                    # A task that was just cancelled has yet to call `divert`.
                    is_awaited |= part.is_resumable and future.cancelled()
                else:
                    is_awaited = True
            if not is_awaited:
                del self._in_flight[number]
        if waiters := self._list_waiters():
            self._schedule_check(loop, min(part.check_at for part, _, _ in waiters))

    def _abandon(self, future: ReplyFuture) -> None:
        if not future.done():
            future.set_result(None)
        if future in self._leasing:
            self._send_cancel(self._leasing.pop(future))

    def _cancel_leases(self) -> None:
        while self._leasing:
            self._send_cancel(self._leasing.popitem()[1])

    def _send_cancel(self, number: int) -> None:
        with suppress(OSError):
            self._splitter.send(self._encode_cancel(number), 1)

    def divert(
        self, loop: asyncio.AbstractEventLoop, part: PeerRequest, cause: BaseException
    ) -> None:
        """Let any thread read the reply to a cancelled task's request, if it is due."""

        def wake_loop() -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(self._receive)

        # The garbage collector closes a task on any thread.
        if self.closed or not part.is_resumable or isinstance(cause, GeneratorExit):
            return
        for number, sent in self._in_flight.items():
            if sent.waiters[0][0] is part and not sent.keys:
                del self._in_flight[number]
                part.in_flight = self._splitter.open_branch(number, wake_loop), number
                return

    def cancel(self, part: PeerRequest, future: ReplyFuture) -> None:
        """Withdraw a cancelled task's request, with any lease it was just granted."""
        if part.kind in LEASING_KINDS and not self.closed:
            if future in self._leasing:
                self._send_cancel(self._leasing.pop(future))
            elif (
                future.done() and not future.cancelled() and (reply := future.result())
            ):
                self._send_cancel(reply[0])
        with suppress(RuntimeError):  # The loop is closed.
            future.cancel()

    def close(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Release the connection, and abandon all requests. No *loop* if it closed."""
        if self.closed:
            return
        self.closed = True
        self._cancel_leases()
        if loop is not None:
            loop.remove_reader(self._descriptor)
            for _, _, future in self._list_waiters():
                self._abandon(future)
        if self._splitter.branches:
            self._splitter.close_later(lambda: self._release(idle=False))
        else:
            self._release(idle=not self._in_flight and not self._is_broken)
