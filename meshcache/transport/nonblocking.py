"""Calls that never block, made without releasing the GIL.

pyzmq and `os` release the GIL for every call. Beside busy threads, getting it back
takes 5 ms for each of them, and many times that under a CPU limit. A message needs
several calls, so a node would take seconds to answer a ping. `ctypes.PyDLL` calls the
same C functions and keeps the GIL. Where they cannot be found, pyzmq is used.
"""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from contextlib import suppress
from ctypes import c_char_p, c_int, c_size_t, c_ssize_t, c_uint64, c_void_p
from functools import cache
from typing import Any, Final, NamedTuple

import zmq

# Plain integers, because arithmetic on pyzmq's enums takes over a microsecond.
_NOBLOCK: Final = int(zmq.NOBLOCK)
_MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)
_SOURCE: Final = int(zmq.SRCFD)

_Message: Final = c_uint64 * 8
"""A `zmq_msg_t`, which is 64 opaque bytes."""

_SIGNATURES: Final[dict[str, tuple[Any, ...]]] = {
    "zmq_send": (c_int, c_void_p, c_char_p, c_size_t, c_int),
    "zmq_msg_init": (c_int, c_void_p),
    "zmq_msg_recv": (c_int, c_void_p, c_void_p, c_int),
    "zmq_msg_data": (c_void_p, c_void_p),
    "zmq_msg_size": (c_size_t, c_void_p),
    "zmq_msg_more": (c_int, c_void_p),
    "zmq_msg_get": (c_int, c_void_p, c_int),
    "zmq_msg_close": (c_int, c_void_p),
    "read": (c_ssize_t, c_int, c_void_p, c_size_t),
    "write": (c_ssize_t, c_int, c_char_p, c_size_t),
}


class Part(NamedTuple):
    """One part of a message, and the descriptor of the connection that brought it."""

    data: bytes
    has_more: bool
    source: int


def find_library() -> str:
    """Return the path of pyzmq's extension."""
    return str(sys.modules[zmq.zmq_poll.__module__].__file__)


@cache
def _load_library() -> ctypes.PyDLL | None:
    """Return the functions that pyzmq's extension is linked with."""
    try:
        library = ctypes.PyDLL(find_library(), use_errno=True)
        for name, (result, *arguments) in _SIGNATURES.items():
            function = getattr(library, name)
            function.restype, function.argtypes = result, arguments
    except (AttributeError, KeyError, OSError):
        return None
    return library


class _Again(zmq.Again):
    """Ends every read of a socket, so it leaves out pyzmq's costly constructor."""

    __init__ = Exception.__init__
    errno, strerror = errno.EAGAIN, "no message can be passed now"


def _check_errno() -> None:
    """Raise the error of a call to libzmq, unless a signal has interrupted it."""
    if (code := ctypes.get_errno()) != errno.EINTR:
        raise _Again if code == errno.EAGAIN else zmq.ZMQError(code)


def send_part(
    socket: zmq.Socket[bytes], data: bytes, *, has_more: bool = False
) -> None:
    """Send a part of a message, or raise `zmq.Again` or another `ZMQError`."""
    flags = _MORE if has_more else _NOBLOCK
    if (library := _load_library()) is None:
        socket.send(data, flags)
        return
    while library.zmq_send(socket.underlying, data, len(data), flags) < 0:
        _check_errno()


def receive_part(socket: zmq.Socket[bytes]) -> Part:
    """Return the next part of a message, or raise `zmq.Again`."""
    if (library := _load_library()) is None:
        frame = socket.recv(_NOBLOCK, copy=False)
        try:
            return Part(frame.bytes, frame.more, int(frame.get(_SOURCE)))
        except zmq.ZMQError:  # It has not come over a connection.
            return Part(frame.bytes, frame.more, -1)
    library.zmq_msg_init(message := _Message())
    try:
        while library.zmq_msg_recv(message, socket.underlying, _NOBLOCK) < 0:
            _check_errno()
        start, size = library.zmq_msg_data(message), library.zmq_msg_size(message)
        return Part(
            ctypes.string_at(start, size),
            bool(library.zmq_msg_more(message)),
            library.zmq_msg_get(message, _SOURCE),
        )
    finally:
        library.zmq_msg_close(message)


# --- A descriptor by which one thread interrupts another thread's poll --------------

_WAKEUP: Final = (1).to_bytes(8, sys.byteorder)
_MAX_DRAINED: Final = 256


def create_waker() -> tuple[int, int]:
    """Return the descriptors to poll and to write to, in order to end a poll."""
    if hasattr(os, "eventfd"):
        fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        return fd, fd
    read, write = os.pipe()
    os.set_blocking(read, False)
    os.set_blocking(write, False)
    return read, write


def wake(fd: int) -> None:
    """End the current poll, or the next."""
    if (library := _load_library()) is None:
        os.write(fd, _WAKEUP)
    else:
        library.write(fd, _WAKEUP, len(_WAKEUP))


def drain(fd: int) -> None:
    """Discard the pending wake-ups of a waker, or of a socket for datagrams."""
    library, buffer = _load_library(), _Message()
    with suppress(BlockingIOError):
        for _ in range(_MAX_DRAINED):
            if library is None:
                os.read(fd, ctypes.sizeof(buffer))
            elif library.read(fd, buffer, ctypes.sizeof(buffer)) < 0:
                return
