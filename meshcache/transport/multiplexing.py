"""A connection on which any number of threads wait for their replies.

No thread is dedicated to it. One of the waiting threads watches the socket, and passes
each frame to the `Slot` of its request. When it leaves, it wakes another to take over.
A thread that has waited in vain reads the socket itself, because the watcher may be
waiting for the GIL.
"""

from __future__ import annotations

import errno
from _thread import RLock  # not patched by gevent
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.interrupts import raise_if_time_limit
from meshcache.threads import allocate_lock
from meshcache.transport.tcp import TcpSocket
from meshcache.wire.requests import is_keepalive, parse_reply


@final
class SharedConnection:
    """A connection with many requests in flight. Thread-safe.

    Args:
        socket: the connection.
        close: closes it, once it is retired and its last request has ended.

    Attributes:
        is_retired: whether it takes no more requests.
        used_at: when it took its latest.
    """

    def __init__(self, socket: TcpSocket, close: Callable[[TcpSocket], None]) -> None:
        self.socket: Final = socket
        self.is_retired = False
        self.used_at = monotonic()
        self._close = close
        self._lock = RLock()  # A signal handler or a finalizer may use the cache.
        self._watcher: Slot | None = None
        self._slots: dict[int, Slot] = {}
        self._sleeping: dict[Slot, None] = {}

    def open_slot(self, number: int) -> Slot | None:
        """Return the slot for a request; None while earlier ones are still unsent."""
        with self._lock:
            if self.socket.channel.unsent and not self.is_retired:
                self._read_frames()
            if self.is_retired or self.socket.channel.unsent:
                return None
            self.used_at = monotonic()
            self._slots[number] = slot = Slot(self, number)
            return slot

    def close_slot(self, slot: Slot) -> None:
        """End a request. A reply that still arrives is dropped."""
        with self._lock:
            if slot is self._watcher or slot in self._sleeping:  # After an interrupt.
                self._stop_waiting(slot)
            was_open = self._slots.pop(slot.number, None)
            if was_open and self.is_retired and not self._slots:
                self._close(self.socket)

    def retire(self) -> None:
        """Take no more requests, and close the connection after the last one."""
        with self._lock:
            was_retired, self.is_retired = self.is_retired, True
            if not was_retired and not self._slots:
                self._close(self.socket)

    def send(self, frame: bytes) -> None:
        """Send a frame without blocking, or raise OSError."""
        with self._lock:
            try:
                self.socket.send(frame, 1)
            except BaseException:
                self._read_frames()  # Replies and a goodbye may have arrived before.
                self._break()
                raise

    def receive(self, slot: Slot, flags: int, until: float) -> bytes:
        """Return the next frame of a slot, as `TcpSocket.recv` does."""
        socket, is_last = self.socket, False
        end = monotonic() + socket.patience
        try:
            while not (slot.frames or socket.closed or is_last):
                is_last = bool(flags) or not self._wait(slot, until)
                if not slot.frames:
                    with self._lock:
                        self._read_frames()
                    is_last |= monotonic() >= end and not socket.channel.begun
        finally:
            self._stop_waiting(slot)
        if slot.frames:
            return slot.frames.popleft()
        raise OSError(errno.ECONNRESET if socket.closed else errno.EAGAIN, "no reply")

    def _wait(self, slot: Slot, until: float) -> bool:
        """Wait for the socket or for its watcher; return False after a timeout."""
        with self._lock:
            self._watcher = self._watcher or slot
            self._sleeping[slot] = None
        if slot.frames:
            return True
        if self._watcher is slot or self.socket.channel.unsent:
            # Only briefly: if another thread reads this one's frame, nothing wakes it.
            return self.socket.wait()
        return slot.sleep(max(self.socket.patience, until - monotonic()))

    def _stop_waiting(self, slot: Slot) -> None:
        with self._lock:
            self._sleeping.pop(slot, None)
            if self._watcher is slot:
                self._watcher = None
            if self._watcher is None and self._sleeping:
                next(iter(self._sleeping)).wake()

    def _read_frames(self) -> None:
        """Deliver the frames that have arrived. Requires the lock."""
        try:
            while not self.socket.closed:
                frame = self.socket.recv(1)
                for slot in filter(None, map(self._slots.get, self._address(frame))):
                    slot.frames.append(frame)
                    slot.wake()
        except BlockingIOError:
            pass
        except OSError as error:
            self._break()
            raise_if_time_limit(error)
        except BaseException:  # An interrupt may have lost a frame, or a part of one.
            self._break()
            raise

    def _address(self, frame: bytes) -> Iterable[int]:
        """Return the numbers of the requests that a frame is for."""
        if (reply := parse_reply(frame)) is None:
            return ()
        number, epoch, items = reply
        if not epoch:  # A goodbye.
            self.retire()
            return [*self._slots]
        return [item[2] for item in items] if is_keepalive(frame) else (number,)

    def _break(self) -> None:
        self.is_retired = True
        self.socket.close()
        for slot in [*self._sleeping]:
            slot.wake()


@final
class Slot:
    """One request's view of a shared connection, with the methods of a `TcpSocket`."""

    __slots__ = ("_asleep", "connection", "frames", "number")

    def __init__(self, connection: SharedConnection, number: int) -> None:
        self.connection: Final = connection
        self.number: Final = number
        self.frames: Final[deque[bytes]] = deque()
        self._asleep = allocate_lock()
        self._asleep.acquire()

    @property
    def is_delivering(self) -> bool:
        """See `TcpSocket.is_delivering`."""
        return self.connection.socket.is_delivering

    def send(self, frame: bytes, _flags: int = 0) -> None:
        """Send a frame."""
        self.connection.send(frame)

    def recv(self, flags: int = 0, until: float = 0.0) -> bytes:
        """Return the next frame for this request."""
        return self.connection.receive(self, flags, until)

    def sleep(self, seconds: float) -> bool:
        """Wait for `wake`; return False after *seconds*."""
        return self._asleep.acquire(timeout=seconds)

    def wake(self) -> None:
        """End the current `sleep`, or the next."""
        with suppress(RuntimeError):
            self._asleep.release()
