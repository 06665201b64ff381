"""Let another thread read the replies that cancelled tasks have left on a connection.

Their event loop cannot be relied on for that: it may stop, close, or block in a sync
call that waits for one of those replies. So whichever side looks first reads the
socket, and keeps the other side's frames for it.
"""

from __future__ import annotations

from _thread import RLock  # not patched by gevent
from collections import deque
from collections.abc import Callable
from typing import Final, final

from meshcache.transport.tcp import TcpSocket
from meshcache.wire.requests import is_keepalive, parse_reply


@final
class Splitter:
    """Divides the frames of a loop's *socket* between the loop and its `branches`.

    Only the loop adds a branch, so it may use the socket directly while there is none.

    Attributes:
        branches: by the number of their request.
        frames: those that were read for the loop.
    """

    def __init__(self, socket: TcpSocket) -> None:
        self.socket: Final = socket
        self.branches: Final[dict[int, Branch]] = {}
        self.frames: Final[deque[bytes]] = deque()
        self._lock = RLock()  # A finalizer may close the stream.
        self._is_lost = False
        self._close: Callable[[], None] | None = None

    def open_branch(self, number: int, wake_loop: Callable[[], None]) -> Branch:
        """Divert the reply to a request. *wake_loop* makes the loop call `recv`."""
        with self._lock:
            self.branches[number] = branch = Branch(self, number, wake_loop)
            for _ in range(len(self.frames)):
                self._route(self.frames.popleft())
            return branch

    def close_branch(self, number: int) -> None:
        """End a request. A reply that still arrives goes to the loop."""
        with self._lock:
            if self.branches.pop(number, None) and self._close and not self.branches:
                self._close()

    def close_later(self, close: Callable[[], None]) -> None:
        """Call *close* once no branch is left."""
        with self._lock:
            self._close = close
            if not self.branches:
                close()

    def send(self, frame: bytes, flags: int) -> None:
        """Send a frame, or raise OSError."""
        with self._lock:
            self.socket.channel.send(frame, flags)

    def recv(self, _flags: int) -> bytes:
        """Return the loop's next frame, as `TcpSocket.recv` does without blocking."""
        return self.take_frame(self.frames)

    def take_frame(self, frames: deque[bytes]) -> bytes:
        """Read what has arrived, and return the first of one side's *frames*."""
        with self._lock:
            try:
                while not self._is_lost:
                    self._route(self.socket.recv(1))
            except BlockingIOError:
                pass
            except OSError:
                self._is_lost = True
            if frames:
                return frames.popleft()
            raise ConnectionResetError if self._is_lost else BlockingIOError

    def _route(self, frame: bytes) -> None:
        if (reply := parse_reply(frame)) is None:
            return
        number, epoch, _ = reply
        if not epoch:  # A goodbye is for everybody.
            for branch in self.branches.values():
                branch.frames.append(frame)
        elif number in self.branches and not is_keepalive(frame):
            self.branches[number].frames.append(frame)
            return
        self.frames.append(frame)


@final
class Branch:
    """One request's view of a loop's connection, with the methods of a `TcpSocket`."""

    __slots__ = ("_number", "_splitter", "_wake_loop", "frames")

    is_delivering: Final = False
    """The loop decides whether to keep the connection."""

    def __init__(
        self, splitter: Splitter, number: int, wake_loop: Callable[[], None]
    ) -> None:
        self._splitter = splitter
        self._number = number
        self._wake_loop = wake_loop
        self.frames: Final[deque[bytes]] = deque()

    def send(self, frame: bytes, flags: int) -> None:
        """Send a frame."""
        self._splitter.send(frame, flags)

    def recv(self, _flags: int, _until: float = 0.0) -> bytes:
        """Return the next frame for this request, without blocking."""
        try:
            return self._splitter.take_frame(self.frames)
        finally:
            if self._splitter.frames:
                self._wake_loop()

    def close(self) -> None:
        """End the request."""
        self._splitter.close_branch(self._number)
