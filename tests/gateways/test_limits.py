"""Requests that would take too much memory or time are refused, and others are not."""

from __future__ import annotations

import tracemalloc

import pytest

from meshcache.gateways.parsing import RejectedData
from meshcache.gateways.redis.parser import RespParser
from tests.gateways.conftest import Wire

pytestmark = pytest.mark.slow

MEGABYTE = b"x" * 10**6
TOO_LARGE = "-ERR the reply would exceed 67108864 bytes; ask for less at a time"


@pytest.fixture
def peak():
    """Return a function that gives the most megabytes allocated during the test."""
    tracemalloc.start()
    yield lambda: tracemalloc.get_traced_memory()[1] / 10**6
    tracemalloc.stop()


@pytest.mark.parametrize("chunk", [1, 7, 1000])
@pytest.mark.parametrize("words", [["set", "k", "*1\r\n$1\r\na\r\n" * 3], ["\r\n"] * 9])
def test_the_request_after_a_discarded_one_is_intact(chunk, words):
    parser, requests = RespParser(10, 200, authenticated=True), []
    data = Wire.encode(*words) + Wire.encode("ping")
    for start in range(0, len(data), chunk):
        parser.buffer += data[start : start + chunk]
        while batch := parser.parse():
            requests += batch

    assert [RejectedData, list] == list(map(type, requests))
    assert [[], [b"ping"]] == requests


def test_a_huge_value_is_refused_without_being_buffered(member, port_of, wire, peak):
    client = wire(port_of(member))
    client.call("MULTI")
    client.say(b"*3\r\n$3\r\nSET\r\n$4\r\nhuge\r\n$100000000\r\n")
    for _ in range(100):
        client.say(MEGABYTE)
    client.say(b"\r\n")

    assert "exceeds max_value_bytes" in client.reply()
    assert client.call("EXEC").startswith("-EXECABORT")
    assert peak() < 20


def test_huge_replies_are_refused(hosts, port_of, wire, peak):
    assert "OK" == wire(port_of(hosts[0])).call("SET", "large", MEGABYTE * 7)
    for host in hosts:  # One of them owns the key.
        client = wire(port_of(host))

        assert TOO_LARGE == client.call("MGET", *["large"] * 100)
        assert 2 == len(client.call("MGET", "large", "large"))
        assert 11 == client.call("EXISTS", *["large"] * 11, "absent")
    assert peak() < 250


def test_a_pipeline_may_read_more_than_one_reply_holds(member, port_of, wire):
    client = wire(port_of(member))
    client.call("SET", "large", MEGABYTE)
    client.say(Wire.encode("GET", "large") * 100 + Wire.encode("PING"))

    assert all(client.reply() == MEGABYTE for _ in range(100))
    assert "PONG" == client.reply()
    replies = client.transact(*["GET large"] * 70, "SET other 1")
    assert [MEGABYTE, TOO_LARGE, "OK"] == [replies[0], *replies[-2:]]
    client.call("HSET", "hash", "field", MEGABYTE)
    assert "too large" in client.call("HMGET", "hash", *["field"] * 100)


@pytest.mark.parametrize(
    "commands",
    [
        ["GET large"] * 100,
        ["GET large"] * 100 + ["EXPIRE large 600"],
        ["GETEX large"] * 100,
        pytest.param(["GETEX large"] * 100 + ["GET other"], marks=pytest.mark.release),
        ["STRLEN large", "MGET" + " large" * 100],
    ],
    ids=["reads", "reads and a write", "writes", "writes on two keys", "mget"],
)
def test_a_transaction_is_bounded_while_it_runs(hosts, port_of, wire, peak, commands):
    assert "OK" == wire(port_of(hosts[0])).call("SET", "large", MEGABYTE * 7)
    for host in hosts:  # One of them owns the key.
        replies = wire(port_of(host)).transact(*commands)

        errors = [replies] if isinstance(replies, str) else map(str, replies[-3:])
        assert any("exceed" in error[:200] for error in errors)
        del replies, errors
    assert peak() < 400


def test_compressed_values_count_by_their_full_size(member, port_of, wire, peak):
    member.cache("redis:0", compress="zlib").set("packed", MEGABYTE * 7)

    assert TOO_LARGE == wire(port_of(member)).call("MGET", *["packed"] * 100)
    assert peak() < 250


@pytest.mark.parametrize("command", [b"get", b"gat 0"])
def test_a_huge_memcached_reply_is_refused(hosts, port_of, wire, peak, command):
    clients = [wire(port_of(host, "memcached")) for host in hosts]
    clients[0].ask(b"set large 0 0 1000000\r\n%b\r\n" % MEGABYTE, b"STORED\r\n")

    for client in clients:  # One of their hosts owns the key.
        request = command + b" large" * 700 + b"\r\n"
        client.ask(request, b"SERVER_ERROR the reply would")
    assert peak() < 250


@pytest.mark.parametrize(
    "command",
    ["KEYS", "SCAN 0 MATCH", "PSUBSCRIBE a", "PUBSUB CHANNELS", "CONFIG GET"],
)
def test_a_huge_pattern_is_refused(member, port_of, wire, command):
    client = wire(port_of(member))

    assert "the limit is 16384" in client.call(*command.split(), b"a*" * 500_000)
    assert "PONG" == client.call("PING")
