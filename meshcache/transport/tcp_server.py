"""The server of the request path, which answers other hosts over TCP.

It replies to each request from this host's store (`wire.requests`). Requests that have
to wait go to the engine, whose replies come back through `send_later`.

A compiled thread accepts the connections, shakes hands and answers without the GIL, so
a busy application does not delay it. It queues the frames that it cannot answer for a
Python thread, and goes on with the next. Without it, that thread does everything.

A client without the cluster key gets no further than the handshake, and the oldest
handshakes are dropped when there are too many. Without a key every client is untrusted,
so the total size of partial frames is limited, as in `inflow`.
"""

from __future__ import annotations

import os
from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import nullcontext, suppress
from itertools import count
from typing import Any, Final, NamedTuple, TypeAlias, final

from meshcache import native
from meshcache.forks import delay_forks, watch_forks
from meshcache.logs import Logger
from meshcache.threads import new_poller, pause, start_thread
from meshcache.transport.descriptors import HARD_RESERVE_DIVISOR, Descriptors
from meshcache.transport.identity import create_compiled_context
from meshcache.transport.inflow import MAX_PARTIAL_MESSAGES
from meshcache.transport.interfaces import RequestHandler
from meshcache.transport.nonblocking import create_waker, drain, wake
from meshcache.transport.tcp import TcpSocket, close_in_child
from meshcache.transport.traffic import Traffic
from meshcache.wire.requests import GOODBYE

FrameHandler: TypeAlias = Callable[[Hashable, bytes], bytes | None]
"""Takes a connection's name and a frame; returns the immediate reply, if any."""

MAX_HANDSHAKES: Final = 64

SMALL_FRAME_BYTES: Final = 1 << 16
"""A partial frame up to this size does not trigger a check of the total."""

ACCEPT_RETRY_DELAY: Final = 0.02
"""Seconds to wait when the process has run out of file descriptors."""

_READABLE: Final = 1
_WRITABLE: Final = 4

_log = Logger("meshcache.transport", defer=True)


class _LateReply(NamedTuple):
    frame: bytes
    on_lost: Callable[[], object]


class _Client(NamedTuple):
    """A connection. It is not read while it has a backlog, which bounds the backlog."""

    socket: TcpSocket
    name: bytes
    backlog: deque[_LateReply]


@final
class TcpServer:
    """A server with its own thread. Call its methods from the thread that created it.

    Args:
        key: the cluster key, if any.
        max_frame: the size of the largest frame that is accepted.
        handle_frame: called for each frame, on the server's thread.
        descriptors: connections are refused while these are scarce.
        traffic: the transport's counters.
        get_handler: returns the handler whose store compiled code may serve from.
    """

    def __init__(  # noqa: PLR0917 - called in one place
        self,
        key: bytes | None,
        max_frame: int,
        handle_frame: FrameHandler,
        descriptors: Descriptors,
        traffic: Traffic,
        get_handler: Callable[[], RequestHandler | None] = lambda: None,
    ) -> None:
        self._get_handler = get_handler
        self._key = key
        self._max_frame = max_frame
        self._handle_frame = handle_frame
        self._descriptors = descriptors
        self._traffic = traffic
        self._numbers = count(1)
        self._clients: dict[int, _Client] = {}
        self._by_name: dict[Hashable, int] = {}
        self._handshaking: dict[int, None] = {}
        self._late_replies: deque[tuple[Hashable, _LateReply]] = deque()
        self._closing = False
        self._listeners: dict[int, Any] = {}
        self._waker, self._wake_fd = create_waker()
        self._poller = new_poller()
        self._poller.register(self._waker, _READABLE)
        self._compiled: Any = None
        self._compiled_poller: Any = None
        self._is_wanted = self._is_prepared = False
        self._added: deque[Socket] = deque()
        self._join_compiled: Callable[[float], bool] = lambda _timeout: True
        self._join = start_thread("tcp", self._run)

    def add_listener(self, listener: Socket) -> int:
        """Accept connections from *listener* as well, and return its port."""
        close_in_child(listener)
        self._added.append(listener)
        wake(self._wake_fd)
        port: int = listener.getsockname()[1]
        return port

    def expect_clients(self) -> None:
        """Load TLS and start the compiled thread, before a client has to wait for it.

        That takes megabytes, which a cluster of one host does not need.
        """
        self._is_wanted = True
        wake(self._wake_fd)

    def send_later(
        self, connection: Hashable, frame: bytes, on_lost: Callable[[], object]
    ) -> None:
        """Send a reply, and have *on_lost* called if the client is gone."""
        if self._compiled is not None:
            if not self._send_compiled(connection, frame):
                on_lost()
            return
        self._late_replies.append((connection, _LateReply(frame, on_lost)))
        if len(self._late_replies) <= 1:  # Otherwise the thread has been woken.
            wake(self._wake_fd)

    def update_compiled(self) -> None:
        """Give the compiled thread the current store, and take its counts.

        Any thread may call this.
        """
        compiled, handler = self._compiled, self._get_handler()
        if compiled is None:
            return
        if handler is not None:
            compiled.configure(*handler.get_context())
        if (counts := compiled.counted()) is not None:
            frames, received, sent, *keys, refused, endless = counts
            self._traffic.refused_keys += refused
            self._traffic.endless += endless
            self._traffic.frames_received += frames
            self._traffic.frames_sent += frames
            self._traffic.bytes_received += received
            self._traffic.bytes_sent += sent
            if handler is not None:
                handler.record_served(*keys)

    def close(self) -> None:
        """Stop the threads, and close all connections after a goodbye."""
        if self._closing:
            return
        self._closing = True
        wake(self._wake_fd)
        while not self._join(1.0):
            pass
        if self._compiled is not None:
            self._compiled_poller.register(self._wake_fd, _WRITABLE)
        while not self._join_compiled(1.0):
            pass
        self._send_late_replies()
        for fd, client in list(self._clients.items()):
            with suppress(OSError):
                self._say_goodbye(client)
            self._drop(fd)
        if self._compiled is not None:
            self._compiled.close(GOODBYE)
        self.update_compiled()
        self._compiled = self._compiled_poller = None
        for listener in (*self._listeners.values(), *self._added):
            listener.close()
        for fd in {self._waker, self._wake_fd}:
            os.close(fd)

    def _say_goodbye(self, client: _Client) -> None:
        if not (channel := client.socket.channel).open:
            with delay_forks():  # The caller may have finished, and written.
                channel.take(1)
        if channel.open:
            self._send(client, GOODBYE)

    def after_fork_in_child(self) -> None:
        """Close the connections that the compiled thread has accepted."""
        compiled, self._compiled = self._compiled, None
        if compiled is not None:
            compiled.close_inherited()

    # --- the thread --------------------------------------------------------------

    def _run(self) -> None:
        while not self._closing:
            for fd, events in self._poller.poll():
                if fd in self._clients:
                    self._guard(fd, self._serve, fd, events)
                elif fd in self._listeners:
                    self._guard(fd, self._accept, self._listeners[fd])
                elif fd == self._waker:
                    drain(fd)
                    self._guard(fd, self._update_listeners)
                    self._guard(fd, self._send_late_replies)
                    self._guard(fd, self._serve_queued)

    def _guard(self, fd: int, action: Callable[..., None], *arguments: object) -> None:
        try:
            action(*arguments)
        except Exception:  # noqa: BLE001 - other clients still need the thread
            self._traffic.errors += 1
            _log.exception(
                "unexpected error while serving a request from another host. "
                "Please report this as a bug."
            )
            self._drop(fd)

    def _update_listeners(self) -> None:
        while self._added:
            listener = self._added.popleft()
            self._listeners[listener.fileno()] = listener
            if self._compiled is None:
                self._poller.register(listener.fileno(), _READABLE)
            else:
                self._compiled.listen(listener.fileno())
        if self._is_wanted:
            self._start_compiled()

    def _start_compiled(self) -> None:
        """Leave the listeners to the compiled thread, if there can be one."""
        if self._is_prepared or (kind := native.desk()) is None:
            return
        self._is_prepared = True
        with delay_forks():
            context = None if self._key is None else create_compiled_context(self._key)
        if context is None and self._key is not None:
            return
        self._compiled_poller = poller = new_poller()
        limits = self._max_frame, MAX_PARTIAL_MESSAGES * self._max_frame, MAX_HANDSHAKES
        compiled = kind(poller.fileno(), self._wake_fd, context, *limits)
        self._join_compiled = start_thread("requests", compiled.run)
        self._compiled = compiled
        watch_forks(self)
        self.update_compiled()
        for fd in self._listeners:
            self._poller.unregister(fd)
            compiled.listen(fd)

    def _serve_queued(self) -> None:
        """Handle the frames that the compiled thread has queued."""
        if self._compiled is None:
            return
        for route, frame in self._compiled.take():
            self._guard(self._waker, self._answer_queued, route, frame)
        self.update_compiled()  # A segment may have been resized.

    def _answer_queued(self, route: int, frame: bytes) -> None:
        if (reply := self._answer(route, frame)) is not None:
            self._send_compiled(route, reply)

    def _send_compiled(self, route: Hashable, frame: bytes) -> bool:
        """Send a frame; return False if its connection is lost."""
        self._count_sent(frame)
        return bool(self._compiled.send(route, frame))

    def _answer(self, connection: Hashable, frame: bytes) -> bytes | None:
        self._traffic.frames_received += 1
        self._traffic.bytes_received += len(frame)
        return self._handle_frame(connection, frame)

    def _count_sent(self, frame: bytes) -> None:
        self._traffic.frames_sent += 1
        self._traffic.bytes_sent += len(frame)

    # --- connections that are served in Python -----------------------------------

    def _accept(self, listener: Any) -> None:
        self._start_compiled()
        if self._compiled is not None:
            return
        try:
            fd, _ = listener._accept()  # noqa: SLF001 - all that _socket has
        except (BlockingIOError, ConnectionError):
            return
        except OSError:
            pause(ACCEPT_RETRY_DELAY)
            return
        accepted = Socket(fileno=fd)
        if self._descriptors.are_scarce(HARD_RESERVE_DIVISOR):
            accepted.close()
            return
        accepted.setblocking(False)
        try:
            socket = TcpSocket(accepted, self._key, self._max_frame, server=True)
        except OSError:  # macOS refuses options on a connection that was reset.
            accepted.close()
            return
        name = b"tcp %d" % next(self._numbers)
        self._clients[fd], self._by_name[name] = _Client(socket, name, deque()), fd
        self._poller.register(fd, _READABLE)
        self._handshaking[fd] = None
        if len(self._handshaking) > MAX_HANDSHAKES:
            self._drop(next(iter(self._handshaking)))

    def _send_late_replies(self) -> None:
        while self._late_replies:
            name, reply = self._late_replies.popleft()
            fd = self._by_name.get(name)
            if fd is None:
                reply.on_lost()
                continue
            client = self._clients[fd]
            client.backlog.append(reply)
            try:
                self._send_backlog(client)
                if client.socket.channel.unsent:
                    self._poller.modify(fd, _WRITABLE)
            except OSError:
                self._drop(fd)

    def _send_backlog(self, client: _Client) -> None:
        while client.backlog and not client.socket.channel.unsent:
            self._send(client, client.backlog[0].frame)
            client.backlog.popleft()

    def _send(self, client: _Client, frame: bytes) -> None:
        self._count_sent(frame)
        client.socket.channel.send(frame, 1)

    def _serve(self, fd: int, events: int) -> None:
        """Serve a client's requests for as long as it reads the replies."""
        client = self._clients[fd]
        channel = client.socket.channel
        try:
            with nullcontext() if channel.open else delay_forks():
                frame = self._read_first_frame(client, events)
            while frame is not None:
                if (reply := self._answer(client.name, frame)) is not None:
                    self._send(client, reply)
                frame = None if channel.unsent else channel.next()
        except BlockingIOError:
            pass
        except OSError:
            self._drop(fd)
            return
        if channel.open:
            self._handshaking.pop(fd, None)
        if channel.unsent or events & _WRITABLE:
            self._poller.modify(fd, _WRITABLE if channel.unsent else _READABLE)
        if self._key is None and channel.begun > SMALL_FRAME_BYTES:
            self._enforce_buffer_limit()

    def _read_first_frame(self, client: _Client, events: int) -> bytes | None:
        channel = client.socket.channel
        if events & _WRITABLE:
            channel.flush(1)
            self._send_backlog(client)
        if channel.unsent:
            return None
        frame = channel.next() if channel.begun else None
        return channel.take(1) if frame is None and not events & _WRITABLE else frame

    def _enforce_buffer_limit(self) -> None:
        """Close the connections with the largest partial frames until the rest fit."""
        sizes = {fd: each.socket.channel.begun for fd, each in self._clients.items()}
        while sum(sizes.values()) > MAX_PARTIAL_MESSAGES * self._max_frame:
            largest = max(sizes, key=sizes.__getitem__)
            del sizes[largest]
            self._traffic.endless += 1
            self._drop(largest)

    def _drop(self, fd: int) -> None:
        client = self._clients.pop(fd, None)
        if client is None:
            return
        del self._by_name[client.name]
        self._handshaking.pop(fd, None)
        self._traffic.refused_keys += not client.socket.channel.open
        self._poller.unregister(fd)
        client.socket.close()
        for reply in client.backlog:
            reply.on_lost()
