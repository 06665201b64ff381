"""Both ends of a connection, compiled and in Python."""

from __future__ import annotations

import ctypes
import os
import signal
import socket
import ssl
import threading
from _socket import socket as Socket  # noqa: N812 - as in tcp.py
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from meshcache import native
from meshcache.transport import channel as channels
from meshcache.transport.channel import Channel, create_channel
from meshcache.transport.identity import _list_libraries
from meshcache.transport.tcp import connect

KEY = b"k" * 32


@pytest.fixture(params=["compiled", "python"])
def make(request, monkeypatch) -> Callable[..., Channel]:
    """Makes one kind of ends."""
    if request.param == "python":
        monkeypatch.setattr(native, "channel", lambda: None)
    elif not native.built:
        pytest.skip("nothing was compiled")
    return create_channel


@pytest.fixture
def sockets() -> Any:
    made = [Socket(fileno=each.detach()) for each in socket.socketpair()]
    yield made
    for each in made:
        each.close()


def test_the_python_channel_is_used_if_openssl_is_not_found(monkeypatch, sockets):
    monkeypatch.setattr(channels, "create_compiled_context", lambda _key: None)

    assert type(create_channel(sockets[0], KEY, 9, server=True)) is Channel


def test_openssl_is_found_only_through_a_module_linked_with_it():
    identity = b"no certificate", b"no key", b"no authority"

    assert native.tls(None, *identity) is None
    assert native.tls("/nonexistent/module.so", *identity) is None


def test_a_signal_handler_that_raises_ends_a_wait(make, sockets):
    end = make(sockets[0], None, 9, server=False)

    def stop(*_: object) -> None:
        raise InterruptedError("by the test")

    before = signal.signal(signal.SIGALRM, stop)
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    try:
        with pytest.raises(InterruptedError, match="by the test"):
            end.take(0)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@pytest.mark.parametrize("size", [1, 20_000_000])
def test_frequent_signals_do_not_switch_a_timeout_off(make, size):
    caller, signals, has_ended = threading.get_ident(), [], threading.Event()

    def profile():
        while len(signals) < 2000 and not has_ended.wait(0.002):
            signals.append(signal.pthread_kill(caller, signal.SIGUSR1))

    before = signal.signal(signal.SIGUSR1, lambda *_: None)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        end = connect("{}:{}".format(*silent.getsockname()), None, 9, patience=0.05)
        (profiler := threading.Thread(target=profile)).start()
        try:
            end.send(bytes(size))
            with pytest.raises(BlockingIOError):
                end.recv()
        finally:
            has_ended.set()
            profiler.join()
            signal.signal(signal.SIGUSR1, before)
            end.close()

    assert len(signals) < 2000


def test_two_threads_cannot_use_one_compiled_channel_at_once(sockets):
    if not native.built:
        pytest.skip("nothing was compiled")
    end = create_channel(sockets[0], None, 9, server=False)
    first: list[bytes | None] = []
    thread = threading.Thread(target=lambda: first.append(end.take(0)))
    thread.start()
    with pytest.raises(RuntimeError, match="another thread"):
        for _ in iter(lambda: end.flush(1), "never"):
            pass
    sockets[1].send(b"\1\0\0\0x")
    thread.join()

    assert [b"x"] == first


def test_a_closed_channel_uses_no_descriptor(make, sockets):
    end = make(sockets[0], None, 9, server=False)
    end.close()
    sockets[0].close()
    for act in (lambda: end.send(b"x", 1), lambda: end.take(1)):
        with pytest.raises(OSError, match=os.strerror(9)):
            act()


def test_frames_are_read_one_by_one_however_they_are_split(make, sockets):
    end = make(sockets[0], None, 9, server=False)
    sockets[1].send(b"\1\0\0\0a\5\0\0\0")
    assert (b"a", None, 4) == (end.take(0), end.next(), end.begun)
    sockets[1].send(b"\1\0\0\0b")  # It looks like a frame, and is the rest of one.

    assert (b"\1\0\0\0b", 0) == (end.take(0), end.begun)


def test_a_peer_that_sends_after_closing_tls_is_disconnected(make, sockets):
    end = make(sockets[0], KEY, 9, server=True)
    other = Channel(sockets[1], KEY, 9, server=False)
    shaking = threading.Thread(target=other.shake)
    shaking.start()
    while not end.open:
        end.take(0)
    shaking.join()
    with suppress(ssl.SSLWantReadError):
        other._tls.unwrap()
    sockets[1].send(other._out.read() + b"and more")

    with pytest.raises(OSError):  # noqa: PT011 - each kind has its own words
        end.take(0)


def load_openssl():
    """Return the library that compiled channels use, which may not be Python's."""
    for name in _list_libraries():
        with suppress(OSError):
            if hasattr(library := ctypes.CDLL(name or None), "SSL_new"):
                return library
    return pytest.skip("there is no shared OpenSSL")


def test_an_error_left_in_openssls_queue_does_not_break_a_connection(sockets):
    end = create_channel(sockets[0], KEY, 9, server=True)
    if isinstance(end, Channel):
        pytest.skip("needs compiled TLS")
    other = Channel(sockets[1], KEY, 9, server=False)
    handshake = threading.Thread(target=other.shake)
    handshake.start()
    while not end.open:
        end.take(0)
    handshake.join()
    openssl = load_openssl()
    openssl.BIO_new_file(b"", b"r")  # Fails, and queues an error.
    assert openssl.ERR_peek_error()
    sockets[1].send(b"\x17")  # The first byte of a record.

    assert end.take(0) is None


@pytest.mark.parametrize("flags", [0, 1])
def test_large_encrypted_frames_arrive_whole_between_small_ones(make, sockets, flags):
    sizes = 3, 2**18 - 1, 2**18, 0, 700_001, 2**18 + 2**16, 5
    frames = [Random(size).randbytes(size) for size in sizes]
    caller = make(sockets[0], KEY, 2**20, server=False)
    server = make(sockets[1], KEY, 2**20, server=True)

    def send() -> None:
        caller.shake()
        for frame in frames:
            caller.send(frame, flags)
        caller.flush(0)

    sender, received = threading.Thread(target=send), []
    sender.start()
    while len(received) < len(frames):
        frame = server.next() if server.begun else None
        frame = server.take(0) if frame is None else frame
        received += [] if frame is None else [frame]
    sender.join()

    assert (frames, 0) == (received, server.begun)


@pytest.mark.parametrize("step", [1, 7, 4096])
def test_a_handshake_and_frames_arrive_however_they_are_split(make, sockets, step):
    near, far = socket.socketpair()
    frames, received = [b"a", b"", bytes(range(200))], []
    with near, far:
        far.setblocking(False)
        near.setblocking(False)
        sockets[1].setblocking(False)
        caller = Channel(far, KEY, 999, server=False)
        server = make(sockets[0], KEY, 999, server=True)

        def relay() -> None:
            with suppress(BlockingIOError):
                while sockets[1].send(near.recv(step)):
                    frame = server.take(1)
                    while frame is not None:
                        received.append(frame)
                        frame = server.next()
            with suppress(BlockingIOError):
                near.send(sockets[1].recv(1 << 16))

        for _ in range(3):
            relay()
            with suppress(BlockingIOError):
                caller.shake()
                break
        for frame in frames:  # They follow the end of the handshake at once.
            caller.send(frame, 1)
        relay()

    assert frames == received
