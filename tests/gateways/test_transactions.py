"""Atomicity: owners run commands, and WATCH is honoured or refused."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
from msgpack import packb

import meshcache
from meshcache.atomic.program import Program
from meshcache.clock import monotonic, time_ns
from meshcache.gateways import keyspace
from meshcache.operations.steps import run as run_steps
from meshcache.store.changes import Clock
from meshcache.store.shared import Shared

slow = pytest.mark.slow
NUMBERS = count()


@pytest.fixture
def redis(member, wire, port_of):
    client = wire(port_of(member))
    client.call("FLUSHDB")
    return client


def find_remote_key(node, cache="redis:0"):
    space = keyspace.Keyspace(cache, node)
    keys = (b"key%d" % number for number in NUMBERS)
    return next(
        k for k in keys if not space.runtime.store.holds(space.locate(k)[1])
    ).decode()


@pytest.fixture
def key(hosts):
    """A new key that the second host owns."""
    return find_remote_key(hosts[0])


@pytest.fixture
def race(hosts, wire, port_of):
    """Run a function on four connections at once, two to each host."""
    clients = [wire(port_of(node)) for node in 2 * hosts]
    with ThreadPoolExecutor(4) as pool:
        yield lambda work: list(pool.map(work, clients))


@slow
def test_watch_loses_no_update(race, key):
    def add(client):
        done = 0
        while done < 20:
            client.call("WATCH", key)
            number = int(client.call("GET", key) or 0)
            done += ["OK"] == client.transact(f"SET {key} {number + 1}")

    race(add)
    assert 4 * [b"80"] == race(lambda client: client.call("GET", key))


@slow
def test_a_single_key_transaction_is_isolated(race, key):
    def run(client):
        return [
            client.transact(f"INCR {key}", "PING", f"DECR {key}") for _ in range(30)
        ]

    assert 4 * [30 * [[1, "PONG", 0]]] == race(run)


@slow
@pytest.mark.parametrize("more", [0, 2])
def test_msetnx_has_one_winner(race, key, more):
    def run(client):
        rounds = [[f"{key}:{n}:{m}" for m in range(1 + more)] for n in range(30)]
        return [client.call("MSETNX", *sorted(2 * keys)) for keys in rounds]

    assert 30 * [1] == [sum(wins) for wins in zip(*race(run), strict=True)]


@slow
def test_remote_updates_keep_the_exact_expiry(hosts, race, key):
    owner = keyspace.Keyspace("redis:0", hosts[1])

    def get_expiry():
        return owner.runtime.store.get(*owner.locate(key.encode()), monotonic()).expires

    race(lambda client: client.call("SET", key, 0, "EX", 600))
    expiry = get_expiry()
    totals = race(lambda client: [client.call("INCR", key) for _ in range(25)])
    race(lambda client: client.transact(f"APPEND {key} 0", f"SET {key} 1 KEEPTTL"))

    assert list(range(1, 101)) == sorted(n for each in totals for n in each)
    assert expiry == get_expiry()


@slow
def test_gats_returns_a_usable_token(hosts, wire, port_of):
    key = find_remote_key(hosts[0], "memcached").encode()
    client = wire(port_of(hosts[0], "memcached"))
    client.ask(b"set %b 0 0 1\r\nx\r\ngats 99 %b\r\n" % (key, key), b"STORED\r\n")
    token = client.read_line().split()[4]

    client.ask(b"cas %b 0 0 1 %b\r\ny\r\n" % (key, token), b"x\r\nEND\r\nSTORED\r\n")


@slow
def test_a_read_that_failed_open_aborts_the_watch(
    hosts, wire, port_of, key, monkeypatch
):
    def time_out(_runtime, keys, **_):
        yield 0.0
        return [None] * len(keys)

    client = wire(port_of(hosts[0]))
    client.call("SET", key, 41)
    client.call("WATCH", key)
    with monkeypatch.context() as patch:
        patch.setattr(keyspace, "read_remote", time_out)
        assert client.call("GET", key) is None

    assert client.transact(f"SET {key} 1") is None
    assert b"41" == client.call("GET", key)


@pytest.mark.parametrize(
    ("watched", "commands"),
    [
        ("a b", ["SET a 1"]),
        ("b", ["SET a 1"]),
        ("a", ["MSET a 1 b 1"]),
        ("a", ["SELECT 1", "SET a 1"]),
    ],
)
def test_a_watch_that_cannot_be_honoured_is_refused(redis, watched, commands):
    redis.call("WATCH", *watched.split())

    assert "does not support WATCH" in redis.transact(*commands)
    assert 0 == redis.call("DBSIZE")
    assert ["OK", "OK"] == redis.transact("SET a 1", "SET b 2")


def test_a_read_only_transaction_may_watch_several_keys(redis):
    redis.call("WATCH", "a", "b")
    assert [None] == redis.transact("GET a")
    redis.call("WATCH", "a", "b")
    redis.call("SET", "b", 1)
    assert redis.transact("UNWATCH", "GET a") is None


def test_watch_notices_a_key_that_was_created_and_deleted(redis):
    redis.ask(b"WATCH k\r\nSET k 1\r\nDEL k\r\n", b"+OK\r\n+OK\r\n:1\r\n")

    assert redis.transact("SET k 2") is None


def test_an_update_keeps_the_tags_that_python_gave_the_value(redis, member):
    python = meshcache.Cache("redis:0", node=member)
    python.set("k", 1, tags=["t"])
    assert [2, 1] == redis.transact("INCR k", "EXPIRE k 99")
    python.invalidate_tags("t")

    assert redis.call("GET", "k") is None


@pytest.mark.slow
def test_a_transaction_whose_value_is_too_large_changes_nothing(
    make_node, wire, port_of
):
    client = wire(port_of(make_node(redis="127.0.0.1:0", max_value_bytes=1024)))
    client.call("SET", "k", 1)

    assert "max_value_bytes" in client.transact("INCR k", f"APPEND k {3000 * 'x'}")
    assert b"1" == client.call("GET", "k")


@pytest.mark.parametrize(
    "commands", [[[b"future", b"k"]], [[b"incr"]], [[b"incr", 1]], [[]], 7]
)
def test_an_owner_declines_a_program_that_it_cannot_run(commands):
    valid = packb([[2, 0, 99], [[b"incr", b"k"]], None])

    assert Program.decode(valid) is not None
    assert Program.decode(valid[:-1]) is None
    assert Program.decode(packb([[2, 0, 99], commands, None])) is None


@slow
def test_a_command_does_not_see_a_value_whose_delete_is_queued(
    hosts, wire, port_of, key
):
    client, space = wire(port_of(hosts[0])), keyspace.Keyspace("redis:0", hosts[0])
    client.call("SET", key, "stale")
    full_key, clock = space.locate(key.encode())[0], Clock(monotonic(), time_ns())
    run_steps(
        space.runtime, space.runtime.recovery.outbox.queue_keys([full_key], clock)
    )

    assert client.call("GETEX", key, "EX", 99) is None


@slow
def test_getdel_removes_the_replica_before_it_replies(
    make_standing, wire, port_of, until
):
    settings = {"redis": "127.0.0.1:0", "host_lane": False, "replicas": 1}
    nodes = make_standing(settings, settings)
    until(lambda: all(node.settled for node in nodes))
    key, space = find_remote_key(nodes[0]), keyspace.Keyspace("redis:0", nodes[0])

    def get_replica():
        return space.runtime.store.get_any_state(
            space.locate(key.encode())[0], monotonic()
        )

    for client in 5 * [wire(port_of(node)) for node in nodes]:
        client.call("SET", key, "token")
        until(get_replica)
        assert b"token" == client.call("GETDEL", key)
        assert get_replica() is None


@slow
def test_a_command_at_the_owner_invalidates_the_copies_of_other_hosts(
    hosts, wire, port_of
):
    owner, reader = hosts
    key = find_remote_key(reader)
    client, cache = wire(port_of(owner)), reader.cache("redis:0")
    client.call("DEL", key)

    for length in range(1, 30):
        client.call("APPEND", key, "x")
        assert b"x" * length == cache.get(key)


@slow
def test_get_does_not_read_the_store_of_a_host_that_was_paused(member, monkeypatch):
    space = keyspace.Keyspace("redis:0", member)
    member.cache("redis:0").set("paused", b"old")
    assert b"old" == space.peek(b"paused")

    monkeypatch.setattr(Shared, "trusted_until", property(lambda _: 1.0, lambda *_: 0))

    assert space.peek(b"paused") is keyspace.NEEDS_READ


@pytest.mark.slow
def test_an_owner_that_lacks_a_command_says_so(hosts, wire, port_of, key, monkeypatch):
    client = wire(port_of(hosts[0]))
    monkeypatch.setattr(Program, "decode", lambda _data: None)

    assert "finish the upgrade" in str(client.call("HSET", key, "field", 1))
    assert 0 == client.call("EXISTS", key)
