"""TCP connections: frames of any size, and clients without the key."""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from cryptography import x509

from meshcache.transport import tcp, tcp_server
from meshcache.transport.binding import listen
from meshcache.transport.channel import Channel, create_channel
from meshcache.transport.descriptors import Descriptors
from meshcache.transport.identity import create_contexts, load_identity
from meshcache.transport.inflow import MAX_PARTIAL_MESSAGES
from meshcache.transport.tcp import TcpSocket, connect, drop_inherited
from meshcache.transport.tcp_server import TcpServer
from meshcache.transport.traffic import Traffic

KEY = b"k" * 32
MOST = 20_000_000
Lost = OSError
"""What is raised when a connection is lost, or was never made."""
SIZES = [0, 1, 100, 16_384, 65_536, 1_000_000, 12_000_000]


class Echo:
    """A server that answers each frame with itself, but those that begin with `no`."""

    def __init__(self, key: bytes | None, most: int = MOST) -> None:
        self.key = key
        self.traffic = Traffic()
        self.handed_on: list[bytes] = []
        self.callers: list[TcpSocket] = []
        self.descriptors = Descriptors()
        self.server = TcpServer(key, most, self.deal, self.descriptors, self.traffic)
        self.port = self.server.add_listener(listen("127.0.0.1", 0))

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
    """Who does in Python what is compiled where it can be."""

    def end(socket: Any, key: bytes | None, most: int, *, server: bool) -> Channel:
        if request.param == ("python_answers" if server else "python_asks"):
            context = None if key is None else create_contexts(key)[not server]
            return Channel(socket, context, most, server=server)
        return create_channel(socket, key, most, server=server)

    monkeypatch.setattr(tcp, "create_channel", end)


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


def test_frames_of_any_size_come_back(echo):
    caller = echo.caller()
    for size in SIZES:
        frame = os.urandom(size)
        assert frame == asked(caller, frame)


def test_many_frames_may_be_under_way(echo):
    caller = echo.caller()
    frames = [b"%d" % number * (number % 50) for number in range(500)]
    for frame in frames:
        caller.channel.send(frame, 1)

    assert frames == [caller.recv() for _ in frames]


def test_who_takes_no_answers_is_not_asked_for_more_and_costs_others_nothing(echo):
    greedy, other = echo.caller(), echo.caller()
    frame = bytes(1_000_000)
    while not greedy.channel.unsent:
        greedy.channel.send(frame, 1)

    assert b"hello" == asked(other, b"hello")
    assert frame == greedy.recv()


def test_what_is_no_request_is_handed_on(echo):
    caller = echo.caller()
    caller.channel.send(b"no answer", 0)

    assert b"next" == asked(caller, b"next")
    assert [b"no answer"] == echo.handed_on


def test_nothing_to_receive_is_not_waited_for(echo):
    caller = echo.caller(patience=0.01)
    for flags in (0, 1):
        with pytest.raises(BlockingIOError):
            caller.recv(flags)


def test_an_end_that_closes_is_noticed(echo):
    caller = echo.caller()
    assert b"hello" == asked(caller, b"hello")
    echo.server.close()
    with pytest.raises(Lost) as raised:
        caller.recv()

    assert not isinstance(raised.value, BlockingIOError)


@pytest.mark.parametrize("key", [None, b"another" * 4 + b"key."])
def test_who_has_another_key_or_none_asks_nothing(guarded, key, until):
    with pytest.raises(Lost):
        asked(guarded.caller(key=key), b"no")

    until(lambda: guarded.traffic.refused_keys)
    assert [] == guarded.handed_on


def test_a_server_without_the_key_is_asked_nothing():
    plain = Echo(None)
    with pytest.raises(Lost):
        plain.caller(key=KEY)
    plain.close()

    assert [] == plain.handed_on


def test_strangers_leave_room_for_members(guarded, monkeypatch):
    monkeypatch.setattr(tcp_server, "MAX_HANDSHAKES", 3)
    address = "127.0.0.1", guarded.port
    strangers = [socket.create_connection(address) for _ in range(9)]

    assert b"hello" == asked(guarded.caller(), b"hello")
    assert b"" == strangers[0].recv(1)
    for each in strangers:
        each.close()


def test_where_descriptors_are_short_nobody_is_let_in(guarded, monkeypatch):
    member = guarded.caller()
    monkeypatch.setattr(Descriptors, "are_scarce", lambda *_: True)
    with pytest.raises(Lost):
        guarded.caller()

    assert b"hello" == asked(member, b"hello")


def test_a_frame_over_the_limit_ends_the_connection(echo):
    caller = echo.caller()
    with pytest.raises(Lost):
        asked(caller, bytes(MOST + 1))


def test_without_a_key_all_together_begin_sixteen_of_the_largest_frames(until):
    echo, frame = Echo(None, most=1_000_000), (1_000_000).to_bytes(4, "little")
    for _ in range(MAX_PARTIAL_MESSAGES + 4):
        echo.caller()._socket.sendall(frame + bytes(999_000))
    until(lambda: echo.traffic.endless == 4)

    assert b"hello" == asked(echo.caller(), b"hello")
    echo.close()


def test_a_child_lets_go_of_what_it_inherited(echo):
    caller = echo.caller()
    child = os.fork()
    if not child:
        drop_inherited()
        os._exit(0 if -1 == caller.fileno() else 1)

    assert (child, 0) == os.waitpid(child, 0)
    assert b"hello" == asked(caller, b"hello")


# --- who is a member ----------------------------------------------------------------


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


def test_members_know_each_other_by_the_key_alone():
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
