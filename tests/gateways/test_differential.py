"""The gateways answer generated commands as redis-server and memcached do.

Replies are compared on the wire, types and error texts included. `TESTS_LONG=1` sends
160,000 commands instead of 16,000, and `TESTS_SEED` selects other sequences.
"""

from __future__ import annotations

import os
import re
from collections import deque
from itertools import islice

import pytest

from tests.gateways.workloads import META, TEXT, MemcachedWorkload, RedisWorkload

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(1200)]

COMMANDS = 20_000 if os.environ.get("TESTS_LONG") else 2000
SEED = int(os.environ.get("TESTS_SEED", "0"))
CLOCK_SLACK = 20
"""Seconds by which two servers' TTLs may differ. Generated TTLs are far apart."""


@pytest.fixture(params=["one host", "two hosts"])
def nodes(request):
    if request.param == "two hosts":
        return request.getfixturevalue("hosts")
    return 2 * [request.getfixturevalue("member")]


def read_resp(client):
    """Return a reply as (type marker, content)."""
    line = client.read_line()
    kind, rest = line[:1], line[1:]
    if rest != b"-1" and kind == b"$":
        return kind, client.read(int(rest) + 2)
    if rest != b"-1" and kind in b"*~%>":
        return kind, [
            read_resp(client) for _ in range(int(rest) * (1 + (kind == b"%")))
        ]
    return kind, rest


def normalize(name, reply, *, expected):
    """Remove what Redis leaves unspecified: the order of elements, and timing."""
    kind, content = reply
    if kind == b"-":
        # Redis appends the arguments, or the position in the script.
        return kind, re.sub(rb"(unknown command '\w+').*| script: .*", rb"\1", content)
    if kind == b":" and name.endswith((b"TTL", b"EXPIRETIME")) and int(content) > 0:
        slack = CLOCK_SLACK * (1000 if name.startswith(b"P") else 1)
        return kind, pytest.approx(int(content), abs=slack) if expected else int(
            content
        )
    if not isinstance(content, list):
        return reply
    if name in {b"HSCAN", b"SSCAN"}:
        whole = b"HGETALL" if name == b"HSCAN" else b"SMEMBERS"
        content = [content[0], normalize(whole, content[1], expected=expected)]
    elif name == b"HGETALL":
        content = sorted(zip(content[::2], content[1::2], strict=True))
    elif name in {b"KEYS", b"HKEYS", b"HVALS", b"SMEMBERS", b"SPOP"}:
        content = sorted(content)
    return kind, content


def run_pipeline(client, pipeline, *, expected=False):
    client.say(b"".join(client.encode(*command) for command in pipeline))
    names, replies = [command[0].upper() for command in pipeline], []
    for name in names:
        kind, content = read_resp(client)
        if name == b"EXEC" and isinstance(content, list):
            pairs = zip(names[1:-1], content, strict=True)
            content = [normalize(*pair, expected=expected) for pair in pairs]
        replies.append(normalize(name, (kind, content), expected=expected))
    return replies


def load_lock_scripts(client):
    from redis.lock import Lock

    arguments = {
        Lock.LUA_RELEASE_SCRIPT: "{v}",
        Lock.LUA_EXTEND_SCRIPT: "{v} {long_ms} {i}",
        Lock.LUA_REACQUIRE_SCRIPT: "{v} {long_ms}",
    }
    return [
        f"EVALSHA {client.call('SCRIPT', 'LOAD', source).decode()} 1 {{k}} {rest}"
        for source, rest in arguments.items()
    ]


@pytest.mark.release_unless(nodes=["two hosts"], protocol=[3])
@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_commands_match_a_real_server(nodes, protocol, real_redis, wire, port_of):
    ours, real = [wire(port_of(n)) for n in nodes], [wire(real_redis) for _ in nodes]
    for client in ours + real:
        client.call("HELLO", protocol)
        client.call("FLUSHALL")
    seed = 100 * SEED + 10 * len(set(nodes)) + protocol
    history, sent, may_abort = deque(maxlen=3), 0, False
    for index, pipeline in RedisWorkload(seed, load_lock_scripts(real[0])):
        history.append(pipeline)
        expected = run_pipeline(real[index], pipeline, expected=True)
        actual = run_pipeline(ours[index], pipeline)
        if pipeline and pipeline[0][0] == b"WATCH":
            may_abort = not real[index].call("EXISTS", *pipeline[0][1:])
        elif pipeline[-1:] == [[b"EXEC"]]:
            # Another client's write aborts a watch on a missing key, even if it
            # changes nothing. A client then runs its transaction again.
            is_aborted = actual[-1] in ((b"*", b"-1"), (b"_", b""))
            if may_abort and is_aborted and isinstance(expected[-1][1], list):
                actual = run_pipeline(ours[index], pipeline)
            may_abort = False
        for command, want, got in zip(pipeline, expected, actual, strict=True):
            assert want == got, f"{command} in {history}"
        if (sent := sent + len(pipeline)) >= COMMANDS:
            break


@pytest.mark.release_unless(nodes=["two hosts"], protocol=[3])
@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_pubsub_matches_a_real_server(nodes, protocol, real_redis, wire, port_of):
    def converse(subscriber, publisher):
        subscriber.call("HELLO", protocol)
        subscriber.say(b"UNSUBSCRIBE\r\nPSUBSCRIBE c?\r\nPING\r\nSUBSCRIBE c1 c2\r\n")
        replies = [read_resp(subscriber) for _ in range(5)]
        publisher.call("PUBLISH", "c1", "\r\n")
        replies += [read_resp(subscriber) for _ in range(2)]
        subscriber.say(b"GET no\r\nPING x\r\nPUNSUBSCRIBE\r\nRESET\r\nGET no\r\n")
        return replies + [read_resp(subscriber) for _ in range(5)]

    expected = converse(wire(real_redis), wire(real_redis))
    assert expected == converse(*(wire(port_of(node)) for node in nodes))


class MemcachedServer:
    """Two connections to a server, and the CAS tokens that it has issued."""

    def __init__(self, clients, *, expected):
        self.clients, self.expected, self.tokens = clients, expected, {}
        clients[0].ask(b"flush_all\r\n", b"OK\r\n")

    def run(self, index, command):
        name, *arguments = command.partition(b"\r")[0].split(b" ")
        key, client = b"".join(arguments[:1]), self.clients[index]
        client.say(command.replace(b"TOKEN", self.tokens.get(key, b"1")) + b"mn\r\n")
        # A listed difference: a new TTL also changes the token, as does a W flag.
        if name in {b"touch", b"gat", b"gats"} or re.match(rb"mg .* T", command):
            self.tokens = {k: t for k, t in self.tokens.items() if k not in arguments}
        replies = []
        while (line := client.read_line()) != b"MN":
            replies.append(self.read_reply(client, key, line.split(b" ")))
        return replies

    def read_reply(self, client, key, words):
        data = b""
        if words[0] == b"VALUE":
            key, data = words[1], client.read(int(words.pop(3)) + 2)
            if words[3:]:
                self.tokens[key], words[3] = words[3], b"token"
        elif words[0] in {b"VA", b"HD"}:
            if words[0] == b"VA":
                data = client.read(int(words.pop(1)) + 2)
            if b"W" in words:
                self.tokens.pop(key, None)
            words = [self.normalize_flag(key, word) for word in words]
        assert int(self.tokens.get(key, 0)) < 2**53
        return words, re.sub(
            rb"^(\d+) +", rb"\1", data
        )  # A listed difference: padding.

    def normalize_flag(self, key, word):
        if word.startswith(b"c"):
            self.tokens[key] = word[1:]
            return b"token"
        if word.startswith(b"t") and (ttl := int(word[1:])) >= 0:
            return pytest.approx(ttl, abs=CLOCK_SLACK) if self.expected else ttl
        return word


@pytest.mark.release_unless(nodes=["two hosts"], templates=[META])
@pytest.mark.parametrize("templates", [TEXT, META], ids=["text", "meta"])
def test_memcached_commands_match_a_real_server(
    nodes, templates, real_memcached, wire, port_of
):
    ports = [port_of(node, "memcached") for node in nodes]
    ours = MemcachedServer([wire(port) for port in ports], expected=False)
    real = MemcachedServer([wire(real_memcached) for _ in nodes], expected=True)
    workload = MemcachedWorkload(100 * SEED + len(set(nodes)), templates)
    history = deque(maxlen=8)
    for index, command in islice(workload, COMMANDS):
        history.append(command)
        assert real.run(index, command) == ours.run(index, command), f"{history}"
