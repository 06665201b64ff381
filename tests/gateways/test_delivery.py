"""Received requests are executed, and published messages are delivered."""

from __future__ import annotations

import socket
from threading import Event

import pytest

import meshcache
from meshcache.gateways import connection
from meshcache.gateways.redis import channels
from meshcache.gateways.redis.commands import COMMANDS, Command

slow = pytest.mark.slow


@pytest.fixture
def gate(monkeypatch):
    """Add the command HOLD, which waits like a slow owner until the event is set."""
    opened = Event()

    def hold(_session, _request):
        while not opened.is_set():
            yield 0.001
        return b"+OK\r\n"

    monkeypatch.setitem(COMMANDS, b"hold", Command(b"hold", hold, 1))
    yield opened
    opened.set()


def count(node, name):
    return node.stats()["gateways"][name]


@pytest.mark.parametrize("reading", ["continues", "is paused"])
def test_a_backlog_is_executed_after_a_reset(
    member, wire, port_of, gate, *, until, monkeypatch, reading
):
    if reading == "is paused":
        monkeypatch.setattr(connection, "_READ_AHEAD_BYTES", -1)
    client, observer = wire(port_of(member)), wire(port_of(member))
    client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client.say(b"PING\r\n")
    client.socket.recv(1)  # Closing with unread data sends a reset.
    for part in (b"DEL n\r\nHOLD\r\n", b"INCR n\r\n", 99 * b"INCR n\r\n"):
        client.say(part)
        observer.call("PING"), observer.call("PING")  # The loop has polled again.
    client.close()
    observer.call("PING")
    gate.set()

    until(lambda: b"100" == observer.call("GET", "n"))
    until(lambda: 1 == observer.call("CLIENT", "LIST").count(b"\n"))


def test_a_half_closed_client_gets_its_replies(member, wire, port_of, gate):
    client = wire(port_of(member))
    client.say(b"HOLD\r\nPING\r\nPIN")
    client.socket.shutdown(socket.SHUT_WR)
    wire(port_of(member)).call("PING")
    gate.set()

    assert b"+OK\r\n+PONG\r\n" == client.over()


def test_requests_before_garbage_are_executed(member, wire, port_of):
    client = wire(port_of(member))
    client.say(b"SET k 1\r\n*x\r\nDEL k\r\n")

    assert b"+OK\r\n-ERR Protocol error: invalid multibulk length\r\n" == client.over()


def test_shutdown_executes_the_backlog(
    make_node, wire, port_of, gate, *, until, monkeypatch
):
    finish = connection.Connection.finish
    node = make_node(redis="127.0.0.1:0")
    client = wire(port_of(node))
    client.say(b"HOLD\r\nINCR n\r\n")
    until(lambda: count(node, "requests"))
    monkeypatch.setattr(
        connection.Connection, "finish", lambda c: (finish(c), gate.set())
    )
    node.stop()

    assert b"+OK\r\n:1\r\n" == client.over()


@slow
def test_a_client_may_send_a_whole_pipeline_before_it_reads(
    member, wire, port_of, monkeypatch
):
    monkeypatch.setattr(connection, "MAX_OUTPUT_BYTES", 2**16)
    client, value = wire(port_of(member)), bytes(2**17)
    client.say(500 * client.encode("ECHO", value))

    assert all(value == client.reply() for _ in range(500))


def test_a_large_request_may_follow_auth_in_one_packet(make_node, wire, port_of):
    password = "a long enough password"
    client = wire(port_of(make_node(redis="127.0.0.1:0", gateway_password=password)))
    requests = client.encode("AUTH", password) + client.encode("DEL", *range(50))

    client.ask(requests, b"+OK\r\n:0\r\n")
    client.ask(b"RESET\r\nGET k\r\n", b"+RESET\r\n-NOAUTH")


@slow
def test_noreply_deletes_survive_a_disconnect(hosts, wire, port_of, until):
    python = meshcache.Cache("memcached", node=hosts[1], near_ttl=0)
    keys = [f"k{number}" for number in range(100)]
    python.set_many(dict.fromkeys([*keys, "kept"], b"x"))
    client = wire(port_of(hosts[0], "memcached"))
    client.say("".join(f"delete {key} noreply\r\n" for key in keys).encode())
    client.close()

    until(lambda: {"kept": b"x"} == python.get_many([*keys, "kept"]))


@slow
def test_bursts_reach_another_member_complete_and_in_order(hosts, wire, port_of):
    subscriber, received = wire(port_of(hosts[1])), {b"a": [], b"b": []}
    subscriber.call("PSUBSCRIBE", "?")
    for name in received:
        burst = b"".join(b"PUBLISH %b %d\r\n" % (name, n) for n in range(5000))
        wire(port_of(hosts[0])).say(burst)
    for _ in range(10_000):
        *_, name, message = subscriber.reply()
        received[name].append(int(message))

    assert 2 * [list(range(5000))] == list(received.values())


@pytest.mark.slow
def test_a_silent_member_delays_publishers_once(
    make_node, wire, port_of, monkeypatch, caplog
):
    monkeypatch.setattr(channels, "_ACK_TIMEOUT", 0.01)
    monkeypatch.setattr(channels.Publisher, "_get_live_peers", lambda _: {bytes(16)})
    node = make_node(redis="127.0.0.1:0")
    wire(port_of(node)).ask(200 * b"PUBLISH c m\r\n", 200 * b":0\r\n")

    assert 1 == count(node, "unconfirmed") == caplog.text.count("not acknowledged")


@slow
def test_a_subscriber_is_disconnected_rather_than_skipped(
    hosts, wire, port_of, monkeypatch
):
    monkeypatch.setattr(channels, "MAX_OUTPUT_BYTES", -1)
    subscriber = wire(port_of(hosts[1]))
    subscriber.call("SUBSCRIBE", "news")
    wire(port_of(hosts[0])).call("PUBLISH", "news", "m")

    assert b"" == subscriber.over()
