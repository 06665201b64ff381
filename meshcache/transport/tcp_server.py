"""The server of the request path, which answers other hosts over TCP.

It replies to each request from this host's store (`wire.requests`). Requests that have
to wait go to the engine, whose replies come back through `send_later`.

One thread accepts connections. After the handshake it passes them to a compiled thread
that never takes the GIL, so a busy application does not delay them. That thread queues
the frames that it cannot answer for the first one, and goes on with the next.

A client without the cluster key gets no further than the handshake, and the oldest
handshakes are dropped when there are too many. Without a key every client is untrusted,
so the total size of partial frames is limited, as in `inflow`.
"""

from __future__ import annotations

import errno
import logging
import os
from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import nullcontext, suppress
from itertools import count
from typing import Any, Final, NamedTuple, TypeAlias, final

from meshcache import native
from meshcache.forks import delay_forks
from meshcache.transport.descriptors import HARD_RESERVE_DIVISOR, Descriptors
from meshcache.transport.inflow import MAX_PARTIAL_MESSAGES
from meshcache.transport.interfaces import RequestHandler
from meshcache.transport.tcp import TcpSocket, close_in_child
from meshcache.transport.threads import (
    create_waker,
    drain,
    new_poller,
    pause,
    start_thread,
    wake,
)
from meshcache.transport.traffic import Traffic
from meshcache.wire.requests import GOODBYE

FrameHandler: TypeAlias = Callable[[bytes, bytes], bytes | None]
"""Takes a connection's name and a frame; returns the immediate reply, if any."""

MAX_HANDSHAKES: Final = 64

SMALL_FRAME_BYTES: Final = 1 << 16
"""A partial frame up to this size does not trigger a check of the total."""

ACCEPT_RETRY_DELAY: Final = 0.02
"""Seconds to wait when the process has run out of file descriptors."""

_READABLE: Final = 1
_WRITABLE: Final = 4

_log = logging.getLogger("meshcache.transport")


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
        self._compiled_clients: set[int] = set()
        self._join_compiled: Callable[[float], bool] = lambda _timeout: True
        self._join = start_thread("tcp", self._run)

    def add_listener(self, listener: Socket) -> int:
        """Accept connections from *listener* as well, and return its port."""
        close_in_child(listener)
        self._listeners[listener.fileno()] = listener
        self._poller.register(listener.fileno(), _READABLE)
        wake(self._wake_fd)  # poll(2), unlike epoll, has to be restarted.
        port: int = listener.getsockname()[1]
        return port

    def send_later(
        self, connection: Hashable, frame: bytes, on_lost: Callable[[], object]
    ) -> None:
        """Queue a reply. The server's thread calls *on_lost* if the client is gone."""
        self._late_replies.append((connection, _LateReply(frame, on_lost)))
        if len(self._late_replies) <= 1:  # Otherwise the thread has been woken.
            wake(self._wake_fd)

    def update_compiled(self) -> None:
        """Give the compiled thread the current store, and take its counts.

        Any thread may call this.
        """
        compiled, handler = self._compiled, self._get_handler()
        if compiled is None or handler is None:
            return
        compiled.configure(*handler.get_context())
        if (counts := compiled.counted()) is not None:
            frames, received, sent, *keys = counts
            self._traffic.frames_received += frames
            self._traffic.frames_sent += frames
            self._traffic.bytes_received += received
            self._traffic.bytes_sent += sent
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
            if fd not in self._handshaking:
                with suppress(OSError):
                    self._send(client, GOODBYE)
            self._drop(fd)
        self.update_compiled()
        self._compiled = self._compiled_poller = None
        for listener in self._listeners.values():
            listener.close()
        for fd in {self._waker, self._wake_fd}:
            os.close(fd)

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
                    self._guard(fd, self._send_late_replies)
                    self._guard(fd, self._serve_queued)

    def _guard(self, fd: int, action: Callable[..., None], *arguments: object) -> None:
        try:
            action(*arguments)
        except Exception:  # noqa: BLE001 - other clients still need the thread
            self._traffic.errors += 1
            _log.exception(
                "unexpected error while serving a request from another host; "
                "closing its connection. Please report this as a bug."
            )
            self._drop(fd)

    def _pass_to_compiled(self, fd: int, client: _Client) -> None:
        """Let the compiled thread serve a connection from now on, if there is one."""
        if self._compiled is None:
            if (kind := native.desk()) is None:
                return
            self._compiled_poller = poller = new_poller()
            max_partial_bytes = MAX_PARTIAL_MESSAGES * self._max_frame
            compiled = kind(poller.fileno(), self._wake_fd, max_partial_bytes)
            self._join_compiled = start_thread("requests", compiled.run)
            self._compiled = compiled
        self.update_compiled()
        if self._compiled.trust(fd, client.socket.channel, hash(client.name)):
            self._poller.unregister(fd)
            self._compiled_clients.add(fd)

    def _serve_queued(self) -> None:
        """Handle the frames and the errors that the compiled thread has queued."""
        if not self._compiled:
            return
        for fd, route, frame in self._compiled.take():
            client = self._clients.get(fd)
            if client is None or hash(client.name) != route:
                continue
            if isinstance(frame, bytes):
                self._guard(fd, self._answer, client, frame)
            else:
                self._traffic.endless += frame == errno.ENOBUFS
                self._drop(fd)
        self.update_compiled()  # A segment may have been resized.

    def _answer(self, client: _Client, frame: bytes) -> None:
        self._traffic.frames_received += 1
        self._traffic.bytes_received += len(frame)
        if (reply := self._handle_frame(client.name, frame)) is not None:
            self._send(client, reply)

    def _accept(self, listener: Any) -> None:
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
        socket = TcpSocket(accepted, self._key, self._max_frame, server=True)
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
            if fd in self._compiled_clients:
                if not self._send(client, reply.frame):
                    reply.on_lost()
                continue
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

    def _send(self, client: _Client, frame: bytes) -> bool:
        """Send a frame; False if the compiled thread has found the connection lost."""
        self._traffic.frames_sent += 1
        self._traffic.bytes_sent += len(frame)
        if (fd := client.socket.fileno()) in self._compiled_clients:
            return bool(self._compiled.send(fd, frame))
        client.socket.channel.send(frame, 1)
        return True

    def _serve(self, fd: int, events: int) -> None:
        """Serve a client's requests for as long as it reads the replies."""
        client = self._clients[fd]
        channel = client.socket.channel
        try:
            with nullcontext() if channel.open else delay_forks():
                frame = self._read_first_frame(client, events)
            while frame is not None:
                self._answer(client, frame)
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
        elif channel.open and not (channel.begun or channel.unsent or client.backlog):
            self._pass_to_compiled(fd, client)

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
        if fd in self._compiled_clients:
            self._compiled_clients.remove(fd)
            self._compiled.forget(fd)
        else:
            self._poller.unregister(fd)
        client.socket.close()
        for reply in client.backlog:
            reply.on_lost()
