"""A compiled exchange ends as one in Python does, whatever arrives on its sockets."""

from __future__ import annotations

import random
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from hashlib import sha256
from itertools import count
from unittest.mock import patch

import pytest

from meshcache.clock import NEVER, monotonic
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.transport import connections
from meshcache.transport.keys import Keyring
from meshcache.transport.streams import PeerRequest
from meshcache.transport.tcp import connect
from meshcache.wire.requests import (
    GOODBYE,
    HIT,
    READ,
    TAKE,
    WRITE,
    encode_reply,
    encode_request,
)
from tests.fuzz.test_seeded import mutate

pytestmark = pytest.mark.usefixtures("compiled")

EPOCH, CANCEL = 7, b"cancel"


def frame(data):
    return len(data).to_bytes(4, "little") + data


def reply(number, epoch=EPOCH):
    return frame(encode_reply(number, epoch, [(HIT, b"value", 1, 0, 1.0)]))


class Wires:
    """A pool with one connection to each of some nodes, whose ends the test holds."""

    def __init__(self, stack, listener, nodes, patience=0.001):
        self.pool = connections.Connections(Keyring(None), 999, lambda _: CANCEL, bool)
        self.pool._pool.grow = lambda *_: None
        self.ends, self.sockets = [], []
        for node in range(nodes):
            address = "{}:{}".format(*listener.getsockname())
            self.sockets.append(connect(address, None, 999, patience))
            self.ends.append(stack.enter_context(listener.accept()[0]))
            self.pool._pool.release(str(node), self.sockets[-1])
            stack.callback(self.sockets[-1].close)

    def make_parts(self, kind):
        upstreams = (Upstream(None, str(node), EPOCH) for node in range(len(self.ends)))
        return [PeerRequest(upstream, kind, [b"key"]) for upstream in upstreams]


@pytest.fixture(scope="module")
def listener():
    with socket.create_server(("127.0.0.1", 0)) as made:
        yield made


def draw_stream(draw, number):
    """Return what a node sends, and whether it then closes the connection."""
    usual = reply(number)
    stream = draw.choice([
        *[usual] * 6,
        *(mutate(draw, b"\0" + usual)[1:] for _ in range(6)),
        reply(number + 9) + usual,
        usual + frame(GOODBYE),
        reply(number, EPOCH + 1),
        frame(GOODBYE),
        usual[: draw.randrange(len(usual))],
    ])  # fmt: skip
    return stream, draw.random() < 0.5


def exchange(listener, kind, streams):
    """Return the replies, and the state of the requests and the pool afterwards."""
    with ExitStack() as stack:
        wires = Wires(stack, listener, len(streams))
        for end, (stream, closes) in zip(wires.ends, streams, strict=True):
            end.sendall(stream)
            if closes:
                end.shutdown(socket.SHUT_WR)
        parts = wires.make_parts(kind)
        replies = wires.pool.exchange(parts, 0.0)  # It ends at the first silence.
        found = [items and repr([*items]) for items in replies]
        states = [
            (p.is_idle, p.is_answered, p.upstream.gone, p.in_flight) for p in parts
        ]
        idle = [
            (len(wires.pool._pool.idle[str(n)]), s.closed)
            for n, s in enumerate(wires.sockets)
        ]
        return [items or items is None for items in found], states, idle


@pytest.mark.parametrize("rounds", [20, pytest.param(600, marks=pytest.mark.slow)])
def test_any_stream_has_the_outcome_that_it_has_in_python(listener, rounds):
    draw = random.Random(rounds)
    for _ in range(rounds):
        kind = draw.choice([READ, TAKE, WRITE])
        streams = [draw_stream(draw, node + 1) for node in range(draw.randint(1, 3))]
        with patch.object(connections, "_exchange_at_once", lambda *_: None):
            expected = exchange(listener, kind, streams)

        assert expected == exchange(listener, kind, streams), streams


def test_usual_replies_need_no_python_and_keep_no_reference(listener, check_leaks):
    with ExitStack() as stack:
        wires, numbers = Wires(stack, listener, 2, patience=5), count(1)
        parts, wires.pool._receive = wires.make_parts(READ), None

        def work():
            for end in wires.ends:
                end.sendall(reply(next(numbers)))
            replies = wires.pool.exchange(parts, NEVER)
            assert [b"value"] * 2 == [items[0][1] for items in replies]
            assert all(end.recv(999) for end in wires.ends)

        check_leaks(work, *wires.sockets, *parts, parts[0].strings)


def test_a_request_that_does_not_fit_the_socket_is_sent_whole(listener):
    large = random.Random(1).randbytes(20_000_000)
    expected = frame(encode_request(WRITE, 1, EPOCH, [large]))
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        wires = Wires(stack, listener, 1, patience=5)
        (part,), (end,) = wires.make_parts(WRITE), wires.ends
        part.strings, part.expires = [large], monotonic() + 30
        part.upstream.late_after = part.upstream.patience = NEVER

        def answer():
            time.sleep(0.05)  # The buffers fill meanwhile.
            request = end.recv(len(expected), socket.MSG_WAITALL)
            end.sendall(reply(1))
            return request

        received = pool.submit(answer)
        (items,) = wires.pool.exchange([part], part.expires)

    assert b"value" == items[0][1]
    assert sha256(expected).digest() == sha256(received.result()).digest()


def test_a_request_on_a_broken_connection_counts_as_unsent(listener):
    with ExitStack() as stack:
        wires = Wires(stack, listener, 2, patience=5)
        wires.sockets[0]._socket.shutdown(socket.SHUT_WR)
        wires.ends[1].sendall(reply(2))
        parts = wires.make_parts(WRITE)
        unsent, answered = wires.pool.exchange(parts, 0.0)

    assert None is unsent
    assert parts[0].is_idle
    assert not parts[0].is_answered
    assert b"value" == answered[0][1]


@pytest.mark.parametrize("nodes", [1, 2])
def test_an_interrupt_cancels_the_leases_that_were_requested(listener, nodes):
    def interrupt(*_):
        raise KeyboardInterrupt

    def signal_after_the_request():
        wires.ends[-1].recv(999, socket.MSG_PEEK)
        signal.pthread_kill(caller, signal.SIGUSR1)

    with ExitStack() as stack:
        wires, caller = Wires(stack, listener, nodes, 0.4), threading.get_ident()
        stack.callback(
            signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, interrupt)
        )
        parts = wires.make_parts(TAKE)
        sender = threading.Thread(target=signal_after_the_request)
        sender.start()
        stack.callback(sender.join)
        with pytest.raises(KeyboardInterrupt):
            wires.pool.exchange(parts, monotonic() + 10)

        for end, borrowed, part in zip(wires.ends, wires.sockets, parts, strict=True):
            assert borrowed.closed
            assert not part.is_idle
            assert end.recv(999, socket.MSG_WAITALL).endswith(frame(CANCEL))
