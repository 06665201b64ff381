"""A compiled request server with one connected client."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from meshcache import native
from meshcache.engine.requests.immediate import ServingContext
from meshcache.store.layout import SharedHeader
from meshcache.store.store import Store
from meshcache.transport.channel import create_channel

ROUTE = 1 << 32
"""The name that a desk gives its first connection."""


@contextmanager
def expect_wakeup(store: Store) -> Iterator[None]:
    """Watch *store* as an engine does, and check that the block wakes the watcher."""
    with socket.socket(type=socket.SOCK_DGRAM) as watcher:
        watcher.bind(("127.0.0.1", 0))
        watcher.settimeout(10)
        store.watch(3, watcher.getsockname()[1])
        yield
        assert b"" == watcher.recv(1)
        assert not any(
            [store.shared.words[SharedHeader.WATCHED], *store.shared.watchers]
        )


class Office:
    """A desk that takes one turn at a time, and a caller."""

    def __init__(self, shelf: ServingContext) -> None:
        self.listener, self.socket = (socket.socket(socket.AF_UNIX) for _ in range(2))
        self.listener.bind("")
        self.listener.setblocking(False)
        self.listener.listen()
        self.socket.connect(self.listener.getsockname())
        self.caller = create_channel(self.socket, None, 10**6, server=False)
        self.poller = select.epoll()
        self.waker = os.eventfd(1)
        self.poller.register(self.waker, select.EPOLLIN)
        self.desk = native.desk()(
            self.poller.fileno(), self.waker, None, 10**6, 10**7, 1
        )
        self.desk.configure(*shelf)
        self.desk.listen(self.listener.fileno())
        self.desk.run()

    def turn(self) -> list[bytes]:
        """Let the desk work; return the frames that it leaves to Python."""
        self.desk.run()
        return [frame for _, frame in self.desk.take()]

    def ask(self, frame: bytes) -> bytes | None:
        """Return the answer to a request; None if it is left to Python."""
        self.caller.send(frame, 1)
        while not (left := self.turn()):
            self.caller.flush(1)
            with suppress(BlockingIOError):  # A large frame takes some turns.
                if (reply := self.caller.take(1)) is not None:
                    return reply
        assert [frame] == left
        return None

    def close(self) -> None:
        self.desk.close(b"")
        self.poller.close()
        os.close(self.waker)
        for each in self.listener, self.socket:
            each.close()
