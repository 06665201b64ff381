"""Every gateway serves all keys: two hosts, with a client on each."""

from __future__ import annotations

from threading import Thread

import pytest

import meshcache
from tests.store.test_listing import record_lookups

pytestmark = [pytest.mark.slow, pytest.mark.processes]

KEYS = [b"key:%d" % number for number in range(60)]


@pytest.fixture
def clients(hosts, wire, port_of):
    one, two = (wire(port_of(node)) for node in hosts)
    one.call("FLUSHDB")
    return one, two


def test_a_write_on_one_host_is_read_on_the_other(clients):
    one, two = clients
    for key in KEYS:
        assert "OK" == one.call("SET", key, key)
    assert KEYS == two.call("MGET", *KEYS)
    assert KEYS == [two.call("GET", key) for key in KEYS]
    assert len(KEYS) == two.call("DEL", *KEYS)
    assert [None] * len(KEYS) == one.call("MGET", *KEYS)


def test_conditional_commands_are_exact_from_both_hosts(clients):
    one, two = clients
    for key in KEYS:
        assert "OK" == one.call("SET", key, 1, "NX", "EX", 50)
        assert two.call("SET", key, 1, "NX") is None
        assert 2 == two.call("INCR", key)
        assert 50 == one.call("TTL", key)
        assert b"2" == one.call("SET", key, 3, "XX", "GET", "KEEPTTL")
        assert b"3" == two.call("GETDEL", key)
        assert two.call("GETDEL", key) is None


def test_concurrent_increments_from_two_hosts_are_exact(clients):
    def count(client):
        for _ in range(100):
            for key in KEYS[:4]:
                client.call("INCR", key)

    threads = [Thread(target=count, args=(client,)) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert [b"200"] * 4 == clients[0].call("MGET", *KEYS[:4])


def test_either_host_lists_and_flushes_all_keys(clients):
    one, two = clients
    one.call("MSET", *(part for key in KEYS for part in (key, 1)))
    assert len(KEYS) == two.call("DBSIZE")
    assert sorted(KEYS) == sorted(two.call("KEYS", "key:*"))
    found, cursor = [], b"0"
    while cursor != b"0" or not found:
        cursor, some = one.call("SCAN", cursor)
        found += some
    assert sorted(KEYS) == sorted(found)
    assert "OK" == two.call("FLUSHDB")
    assert 0 == one.call("DBSIZE")


def test_no_host_looks_up_a_key_that_a_pattern_does_not_match(clients, monkeypatch):
    one, two = clients
    one.call("MSET", *(part for key in KEYS for part in (key, 1)))
    one.call("SET", b"\xff:7", 1)
    wanted = sorted([b"\xff:7", *KEYS[7::10]])
    looked_up = record_lookups(monkeypatch)

    assert wanted == sorted(two.call("KEYS", "*:*7"))
    cursor, found = one.call("SCAN", 0, "MATCH", "*:*7")
    while cursor != b"0":
        cursor, some = one.call("SCAN", cursor, "MATCH", "*:*7")
        found += some

    assert wanted == sorted(found)
    assert [b"7"] * 2 * len(wanted) == [key[-1:] for key in looked_up]


def test_a_message_reaches_subscribers_on_the_other_host(clients):
    one, two = clients
    two.call("SUBSCRIBE", "celery")
    one.call("PUBLISH", "celery", "done")

    assert [b"message", b"celery", b"done"] == two.reply()


def test_a_pipeline_over_both_hosts_is_answered_in_order(clients):
    one, _ = clients
    one.say(b"".join(b"SET %b %b\r\nGET %b\r\n" % (key, key, key) for key in KEYS))

    for key in KEYS:
        assert ["OK", key] == [one.reply(), one.reply()]


def test_memcached_serves_the_keys_of_both_hosts(hosts, wire, port_of):
    one, two = (wire(port_of(node, "memcached")) for node in hosts)
    python = meshcache.Cache("memcached", node=hosts[0])
    for key in KEYS:
        one.ask(b"set %b 7 0 1\r\n5\r\n" % key, b"STORED\r\n")
        two.ask(b"incr %b 2\r\n" % key, b"7\r\n")
        two.ask(b"append %b 0 0 1\r\n0\r\n" % key, b"STORED\r\n")
        one.ask(b"get %b\r\n" % key, b"VALUE %b 7 2\r\n70\r\nEND\r\n" % key)
        assert b"70" == python.get(key.decode())


def test_tracking_covers_writes_on_the_other_host(clients):
    one, two = clients
    one.call("HELLO", 3)
    one.call("CLIENT", "TRACKING", "ON")
    one.call("MSET", *(part for key in KEYS for part in (key, 1)))
    told = set()
    for key in KEYS:
        assert b"1" == one.call("GET", key)
        two.call("SET", key, 2)
        kind, (stale,) = one.reply()
        told.add((kind, stale))

    assert {(b"invalidate", key) for key in KEYS} == told


def test_a_lagging_replica_is_not_read(make_standing, wire, port_of, until):
    settings = {"redis": "127.0.0.1:0", "host_lane": False, "replicas": 1}
    nodes = make_standing(settings, settings)
    until(lambda: all(node.settled for node in nodes))
    one, two = (wire(port_of(node)) for node in nodes)
    for key in 4 * KEYS:
        assert b"%d" % one.call("INCR", key) == two.call("GET", key)
