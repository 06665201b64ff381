"""TCP connections: frames of any size, and clients without the key."""

from __future__ import annotations

import errno
import os
import resource
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from meshcache import native
from meshcache.transport import tcp, tcp_server
from meshcache.transport.binding import listen
from meshcache.transport.channel import Channel, create_channel
from meshcache.transport.descriptors import Descriptors
from meshcache.transport.identity import create_contexts, load_identity
from meshcache.transport.inflow import MAX_PARTIAL_MESSAGES
from meshcache.transport.tcp import TcpSocket, connect, drop_inherited
from meshcache.transport.tcp_server import TcpServer
from meshcache.transport.traffic import Traffic
from meshcache.wire.requests import GOODBYE

KEY = b"k" * 32
MOST = 20_000_000
Lost = OSError
"""What is raised when a connection is lost, or was never made."""
SIZES = [0, 1, 100, 16_384, 65_536, 1_000_000, 12_000_000]


class Echo:
    """A server that answers each frame with itself, but those that begin with `no`."""

    def __init__(self, key: bytes | None, most: int = MOST) -> None:
        self.key = key
        self._traffic = Traffic()
        self.handed_on: list[bytes] = []
        self.callers: list[TcpSocket] = []
        self.descriptors = Descriptors()
        self.server = TcpServer(key, most, self.deal, self.descriptors, self._traffic)
        self.port = self.server.add_listener(listen("127.0.0.1", 0))

    @property
    def traffic(self) -> Traffic:
        self.server.update_compiled()
        return self._traffic

    def deal(self, _by: bytes, frame: bytes) -> bytes | None:
        if frame.startswith(b"no"):
            self.handed_on.append(frame)
            return None
        return frame

    def caller(self, patience: float = 5.0, **other: Any) -> TcpSocket:
        key = other.get("key", self.key)
        made = connect(f"127.0.0.1:{self.port}", key, MOST, patience)
        self.callers.append(made)
        return made

    def close(self) -> None:
        for caller in self.callers:
            caller.close()
        self.server.close()


@pytest.fixture(params=["compiled", "python_answers", "python_asks"])
def ends(request, monkeypatch) -> None:
    """Choose which end uses the Python channel."""

    def end(socket: Any, key: bytes | None, most: int, *, server: bool) -> Channel:
        if request.param == ("python_answers" if server else "python_asks"):
            return Channel(socket, key, most, server=server)
        return create_channel(socket, key, most, server=server)

    monkeypatch.setattr(tcp, "create_channel", end)
    if request.param == "python_answers":
        monkeypatch.setattr(native, "desk", lambda: None)


@pytest.fixture(params=[KEY, None], ids=["tls", "plain"])
def echo(request, ends) -> Iterator[Echo]:
    made = Echo(request.param)
    yield made
    made.close()


@pytest.fixture
def guarded(ends) -> Iterator[Echo]:
    made = Echo(KEY)
    yield made
    made.close()


def asked(caller: TcpSocket, frame: bytes) -> bytes:
    caller.channel.send(frame, 0)
    return caller.recv()


def test_frames_of_any_size_are_echoed(echo):
    caller = echo.caller()
    for size in SIZES:
        frame = os.urandom(size)
        assert frame == asked(caller, frame)


def test_pipelined_frames_are_answered_in_order(echo):
    caller = echo.caller()
    frames = [b"%d" % number * (number % 50) for number in range(500)]
    for frame in frames:
        caller.channel.send(frame, 1)

    assert frames == [caller.recv() for _ in frames]


def test_client_that_does_not_read_does_not_block_others(echo):
    greedy, other = echo.caller(), echo.caller()
    frame = bytes(1_000_000)
    while not greedy.channel.unsent:
        greedy.channel.send(frame, 1)

    assert b"hello" == asked(other, b"hello")
    assert frame == greedy.recv()


def test_frame_without_a_reply_reaches_the_handler(echo):
    caller = echo.caller()
    caller.channel.send(b"no answer", 0)

    assert b"next" == asked(caller, b"next")
    assert [b"no answer"] == echo.handed_on


def test_recv_without_a_frame_raises_blocking_io_error(echo):
    caller = echo.caller(patience=0.01)
    for flags in (0, 1):
        with pytest.raises(BlockingIOError):
            caller.recv(flags)


def test_recv_detects_a_closed_server(echo):
    caller = echo.caller()
    assert b"hello" == asked(caller, b"hello")
    echo.server.close()
    assert GOODBYE == caller.recv()
    with pytest.raises(Lost) as raised:
        caller.recv()

    assert not isinstance(raised.value, BlockingIOError)


@pytest.mark.parametrize("is_caller_late", [False, True])
def test_a_server_that_closes_in_a_handshake_leaves_no_request_in_doubt(
    guarded, monkeypatch, is_caller_late
):
    server, shake_hands = guarded.server, tcp._shake_hands
    listener = listen("127.0.0.1", 0)
    guarded.port = listener.getsockname()[1]

    def close_meanwhile(caller, is_unwanted):
        with pytest.raises(BlockingIOError):
            caller.channel.shake()
        server.add_listener(listener)
        assert caller.wait()  # For the server's half.
        if is_caller_late:
            server.close()
            shake_hands(caller, is_unwanted)
            return

        def finish_after_the_threads():
            if threading.current_thread() is threading.main_thread():
                shake_hands(caller, is_unwanted)

        server._send_late_replies = finish_after_the_threads
        server.close()

    monkeypatch.setattr(tcp, "_shake_hands", close_meanwhile)

    if is_caller_late:
        with pytest.raises(Lost):
            guarded.caller()
    else:
        assert GOODBYE == guarded.caller().recv()


@pytest.mark.parametrize("key", [None, b"another" * 4 + b"key."])
def test_client_without_the_key_is_refused(guarded, key, until):
    with pytest.raises(Lost):
        asked(guarded.caller(key=key), b"no")

    until(lambda: guarded.traffic.refused_keys)
    assert [] == guarded.handed_on


@pytest.mark.slow
def test_server_without_the_key_receives_no_request():
    plain = Echo(None)
    with pytest.raises(Lost):
        plain.caller(key=KEY)
    plain.close()

    assert [] == plain.handed_on


def test_connect_times_out_where_the_kernel_ignores_the_send_timeout(monkeypatch):
    monkeypatch.setattr(tcp, "_set_timeout", lambda *_: None)
    with ExitStack() as stack:
        # A listener whose queue is full drops new connections, as a lost host does.
        listener = stack.enter_context(
            socket.create_server(("127.0.0.1", 0), backlog=0)
        )
        address = listener.getsockname()
        for _ in range(200 if sys.platform == "darwin" else 2):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(address)
        started = time.monotonic()

        with pytest.raises(OSError, match="timed out") as raised:
            connect("{}:{}".format(*address), None, MOST, 5.0, within=0.05)

    assert errno.EHOSTUNREACH == raised.value.errno
    assert time.monotonic() - started < 30  # The kernel gives up after two minutes.


def test_idle_handshakes_do_not_lock_out_members(guarded, monkeypatch):
    monkeypatch.setattr(tcp_server, "MAX_HANDSHAKES", 3)
    address = "127.0.0.1", guarded.port
    strangers = [socket.create_connection(address) for _ in range(9)]

    assert b"hello" == asked(guarded.caller(), b"hello")
    assert b"" == strangers[0].recv(1)
    for each in strangers:
        each.close()


def test_new_connections_are_refused_when_descriptors_are_scarce(guarded):
    member = guarded.caller()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(path.name) for path in Path("/dev/fd").iterdir())
    with ExitStack() as stack:
        while (last := stack.enter_context(socket.socket()).fileno()) < highest:
            pass
        # Fewer than the reserve of 16 are left, but enough for other threads too.
        resource.setrlimit(resource.RLIMIT_NOFILE, (last + 14, limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        # The compiled server goes by the number of the new descriptor. So it accepts a
        # connection in the place of one that a finalizer or another thread has closed.
        with pytest.raises(PermissionError):
            [guarded.caller() for _ in range(5)]

    assert b"hello" == asked(member, b"hello")


def test_oversized_frame_closes_the_connection(echo):
    caller = echo.caller()
    with pytest.raises(Lost):
        asked(caller, bytes(MOST + 1))


def test_partial_frames_are_bounded_without_a_key(until):
    echo, frame = Echo(None, most=1_000_000), (1_000_000).to_bytes(4, "little")
    for _ in range(MAX_PARTIAL_MESSAGES + 4):
        echo.caller()._socket.sendall(frame + bytes(999_000))
    until(lambda: echo.traffic.endless == 4)

    assert b"hello" == asked(echo.caller(), b"hello")
    echo.close()


def test_forked_child_closes_inherited_connections(echo):
    caller = echo.caller()
    child = os.fork()
    if not child:
        drop_inherited()
        os._exit(0 if -1 == caller.fileno() else 1)

    assert (child, 0) == os.waitpid(child, 0)
    assert b"hello" == asked(caller, b"hello")


# --- authentication -----------------------------------------------------------------


def shake(server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    """Shake hands in memory."""
    ends: list[Callable[[], None]] = []
    pipes = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends.append(server.wrap_bio(*pipes, server_side=True).do_handshake)
    ends.append(client.wrap_bio(*pipes[::-1]).do_handshake)
    for _ in range(3):
        for end in ends[::-1]:
            try:
                end()
            except ssl.SSLWantReadError:
                continue


def test_handshake_succeeds_only_with_the_same_key():
    ours, theirs = create_contexts(KEY), create_contexts(b"t" * 32)

    shake(*ours)
    for server, client in ((ours[0], theirs[1]), (theirs[0], ours[1])):
        with pytest.raises(ssl.SSLError):
            shake(server, client)


def test_the_certificate_is_valid_der():
    certificate = x509.load_der_x509_certificate(load_identity(KEY).certificate)

    assert "CN=meshcache" == certificate.issuer.rfc4514_string()


def test_the_authority_is_the_certificate_that_release_0_1_presents():
    """The signature covers every field; 164860c produced this one."""
    signature = (
        "582857cd5968e53587e6447f36ebfa6845241543ea1d4ed79fb802920d7de0ff"
        "e70d4c53808705f76b65efcbdca1b47f0e4530f25f1f4bf85535bb0b4bdf130b"
    )

    assert signature == load_identity(KEY).authority[-64:].hex()


@pytest.mark.slow
def test_a_closed_socket_does_not_stop_the_cleanup_after_a_fork_under_gevent():
    pytest.importorskip("gevent")
    program = """
from gevent import monkey; monkey.patch_all()
import socket
from meshcache.transport.tcp import close_in_child, drop_inherited
sockets = [socket.socket() for _ in range(2)]
for each in sockets:
    close_in_child(each)
sockets[0].close()
drop_inherited()
assert sockets[1].fileno() == -1
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
