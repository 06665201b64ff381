"""Answering other hosts over plain TCP: one thread, which waits for all connections.

It answers each request as it comes, from this host's store (`codec.requests`). What is
no request is handed on. Members are answered by compiled code, where there is any and
nothing unusual is asked: it waits for no Python, whatever this process computes.

A stranger gets as far as the handshake. Few may be at that at once, and the first of
them has to go when there are more. Where nobody has a key all are strangers, and what
they have begun to send is bounded, as `inflow` does it.
"""

from __future__ import annotations

import logging
import os
from _socket import socket as Socket  # noqa: N812 - gevent leaves it alone
from collections.abc import Callable
from itertools import count
from typing import Any, Final, NamedTuple, TypeAlias, final

from meshcache import native
from meshcache.engine.requests.reads import Answers
from meshcache.transport.arrivals import Traffic
from meshcache.transport.channel import Channel
from meshcache.transport.descriptors import EIGHTH, Descriptors
from meshcache.transport.inflow import TOGETHER
from meshcache.transport.tcp import TcpSocket, close_in_child
from meshcache.transport.threads import new_poller, pause, start_thread
from meshcache.transport.waker import drain, wake, waker

__all__ = ["Deal", "TcpServer"]

Deal: TypeAlias = Callable[[bytes, bytes], bytes | None]
"""Answers a frame, given the connection that it came by, or hands it on."""

STRANGERS: Final = 64
"""Connections whose handshake is under way."""

SMALL: Final = 1 << 16
"""Bytes of a frame that is not complete, with which nobody takes up much."""

RELIEF: Final = 0.02
"""Seconds before the next is let in where descriptors have run out."""

_IN: Final = 1
_OUT: Final = 4

_log = logging.getLogger("meshcache.transport")


class _Caller(NamedTuple):
    """A connection, and its name."""

    socket: TcpSocket
    name: bytes


@final
class TcpServer:
    """A server with its own thread. Its methods are for the thread that made it.

    Args:
        key: the cluster's, if it has one.
        most: the largest frame that is taken.
        deal: deals with each frame, on this server's thread.
        descriptors: of this process; where they are short, nobody is let in.
        traffic: the transport's.
        reads: returns what may be answered from without *deal*.
    """

    def __init__(  # noqa: PLR0917 - all of them once, in one place
        self,
        key: bytes | None,
        most: int,
        deal: Deal,
        descriptors: Descriptors,
        traffic: Traffic,
        reads: Callable[[], Answers | None] = lambda: None,
    ) -> None:
        self._reads = reads
        self._key = key
        self._most = most
        self._deal = deal
        self._descriptors = descriptors
        self._traffic = traffic
        self._names = count(1)
        self._callers: dict[int, _Caller] = {}
        self._strangers: dict[int, None] = {}
        self._closing = False
        self._listeners: dict[int, Any] = {}
        self._waker, self._wake_fd = waker()
        self._poller = new_poller()
        self._poller.register(self._waker, _IN)
        self._desk = native.desk(self._poller)
        self._join = start_thread("tcp", self._run)

    def add_listener(self, listener: Socket) -> int:
        """Accept connections from *listener* as well, and return its port."""
        close_in_child(listener)
        self._listeners[listener.fileno()] = listener
        self._poller.register(listener.fileno(), _IN)
        wake(self._wake_fd)  # poll(2), unlike epoll, has to be restarted.
        port: int = listener.getsockname()[1]
        return port

    def close(self) -> None:
        """End the thread and all connections."""
        if self._closing:
            return
        self._closing = True
        wake(self._wake_fd)
        while not self._join(1.0):
            pass
        for fd in list(self._callers):
            self._drop(fd)
        for listener in self._listeners.values():
            listener.close()
        for fd in {self._waker, self._wake_fd}:
            os.close(fd)

    # --- the thread --------------------------------------------------------------

    def _run(self) -> None:
        while not self._closing:
            for fd, events in self._wait():
                # What comes must not end the thread: nobody would answer any more.
                try:
                    if fd in self._callers:
                        self._serve(fd, events)
                    elif fd in self._listeners:
                        self._accept(self._listeners[fd])
                    elif fd == self._waker:
                        drain(fd)
                except Exception:  # noqa: BLE001 - logged and counted; nobody else can
                    self._traffic.errors += 1
                    _log.exception("a request was not dealt with; going on")
                    self._drop(fd)

    def _wait(self) -> list[tuple[int, int]]:
        """Return what is to be done, and answer requests until there is any."""
        if self._desk is None:
            return [*self._poller.poll()]
        reads = self._reads()
        found = [*self._desk.poll(*(() if reads is None else reads.shelf()))]
        counted = self._desk.counted()
        if counted is not None and reads is not None:
            frames, received, sent, *keys = counted
            self._traffic.frames_received += frames
            self._traffic.frames_sent += frames
            self._traffic.bytes_received += received
            self._traffic.bytes_sent += sent
            reads.count(*keys)
        return found

    def _accept(self, listener: Any) -> None:
        try:
            fd, _ = listener._accept()  # noqa: SLF001 - all that _socket has
        except (BlockingIOError, ConnectionError):
            return
        except OSError:
            pause(RELIEF)
            return
        accepted = Socket(fileno=fd)
        if self._descriptors.are_short(EIGHTH):
            accepted.close()
            return
        accepted.setblocking(False)
        socket = TcpSocket(accepted, self._key, self._most, server=True)
        self._callers[fd] = _Caller(socket, b"tcp %d" % next(self._names))
        self._poller.register(fd, _IN)
        self._strangers[fd] = None
        if len(self._strangers) > STRANGERS:
            self._drop(next(iter(self._strangers)))

    def _serve(self, fd: int, events: int) -> None:
        """Answer what has come, as long as the other end takes the answers."""
        socket, name = self._callers[fd]
        channel = socket.channel
        try:
            frame = _next(channel, events)
            while frame is not None:
                self._traffic.frames_received += 1
                self._traffic.bytes_received += len(frame)
                answer = self._deal(name, frame)
                if answer is not None:
                    self._traffic.frames_sent += 1
                    self._traffic.bytes_sent += len(answer)
                    channel.send(answer, 1)
                frame = None if channel.unsent else channel.next()
        except BlockingIOError:
            pass
        except OSError:
            self._drop(fd)
            return
        if fd in self._strangers and channel.open:
            del self._strangers[fd]
            if self._desk is not None:
                self._desk.trust(fd, channel, hash(name))
        if channel.unsent or events & _OUT:
            self._poller.modify(fd, _OUT if channel.unsent else _IN)
        if self._key is None and channel.begun > SMALL:
            self._relieve()

    def _relieve(self) -> None:
        """Drop who has sent most of a frame, while all together have sent too much."""
        begun = {fd: each.socket.channel.begun for fd, each in self._callers.items()}
        while sum(begun.values()) > TOGETHER * self._most:
            greatest = max(begun, key=begun.__getitem__)
            del begun[greatest]
            self._traffic.endless += 1
            self._drop(greatest)

    def _drop(self, fd: int) -> None:
        caller = self._callers.pop(fd, None)
        if caller is not None:
            self._strangers.pop(fd, None)
            self._traffic.refused_keys += not caller.socket.channel.open
            self._poller.unregister(fd)
            if self._desk is not None:
                self._desk.forget(fd)
            caller.socket.close()


def _next(channel: Channel, events: int) -> bytes | None:
    """Return the next frame that may be answered, after what an event tells of."""
    if events & _OUT:
        channel.flush(1)
    if channel.unsent:
        return None
    frame = channel.next() if channel.begun else None
    return channel.take(1) if frame is None and not events & _OUT else frame
