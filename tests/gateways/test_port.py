"""Authentication, TLS, and the takeover of a gateway's port."""

from __future__ import annotations

import errno
import os
import socket
import ssl
import struct
import subprocess
import sys
from pathlib import Path
from threading import Event

import pytest

import meshcache
from meshcache.config import Config
from meshcache.errors import ConfigError
from meshcache.gateways.port import open_listener
from meshcache.gateways.redis.commands import COMMANDS
from meshcache.testing import isolated
from tests.conftest import find_free_port
from tests.gateways.conftest import list_ports

PASSWORD = "open-sesame"


# --- authentication and TLS ----------------------------------------------------------


@pytest.mark.parametrize("setting", ["redis", "memcached"])
def test_password_is_required_beyond_loopback(setting):
    with pytest.raises(ConfigError, match="gateway_password"):
        Config(**{setting: "0.0.0.0:0"})
    Config(**{setting: "0.0.0.0:0"}, gateway_password=PASSWORD)
    Config(**{setting: 6379})


def test_redis_commands_are_refused_before_authentication(make_node, wire, port_of):
    node = make_node(redis="127.0.0.1:0", gateway_password=PASSWORD)
    client = wire(port_of(node))
    assert client.call("GET", "k").startswith("-NOAUTH")
    assert client.call("HELLO", 3).startswith("-NOAUTH")
    assert client.call("AUTH", "wrong-password").startswith("-WRONGPASS")
    assert client.call("AUTH", "root", PASSWORD).startswith("-WRONGPASS")
    assert client.call("HELLO", 3, "AUTH", "default", PASSWORD)[b"proto"] == 3
    assert client.call("GET", "k") is None
    stranger = wire(port_of(node))
    stranger.say(b"*2\r\n$4\r\nAUTH\r\n$1000000\r\n")
    assert b"-ERR Protocol error: invalid bulk length\r\n" == stranger.over()


def test_a_memcached_client_authenticates_with_a_set(make_node, wire, port_of):
    node = make_node(memcached="127.0.0.1:0", gateway_password=PASSWORD)
    client = wire(port_of(node, "memcached"))
    client.ask(b"get k\r\n", b"CLIENT_ERROR unauthenticated\r\n")
    client.ask(b"set a 0 0 5\r\nx bad\r\n", b"CLIENT_ERROR authentication failure\r\n")
    client.ask(b"set a 0 0 13\r\nx open-sesame\r\n", b"STORED\r\n")
    client.ask(b"get a\r\n", b"END\r\n")


@pytest.fixture
def pem(tmp_path):
    """A file with a key and its self-signed certificate."""
    pem = tmp_path / "cache.pem"
    made = subprocess.run(
        [
            *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"),
            *("-subj", "/CN=localhost", "-addext", "subjectAltName=IP:127.0.0.1"),
            *("-keyout", pem, "-out", tmp_path / "cert.pem"),
        ],
        capture_output=True,
        check=False,
    )
    if made.returncode:
        pytest.skip("there is no openssl here")
    pem.write_text(pem.read_text() + (tmp_path / "cert.pem").read_text())
    return pem


def connect_tls(port, pem):
    trust = ssl.create_default_context(cafile=str(pem))
    with socket.create_connection(("127.0.0.1", port), timeout=60) as plain:
        return trust.wrap_socket(plain, server_hostname="127.0.0.1")


@pytest.mark.slow
def test_with_a_certificate_clients_use_tls(make_node, port_of, pem):
    node = make_node(redis="127.0.0.1:0", gateway_cert=pem)

    with connect_tls(port_of(node), pem) as client:
        client.sendall(b"PING\r\n")
        assert b"+PONG\r\n" == client.recv(100)
        value = b"$900000\r\n" + os.urandom(900_000) + b"\r\n"
        client.sendall(b"*2\r\n$4\r\nECHO\r\n" + value)
        with client.makefile("rb") as reader:
            assert value == reader.read(len(value))
        client.unwrap().close()  # Waits until the gateway closes the session too.


@pytest.mark.slow
def test_with_a_certificate_a_plain_client_is_disconnected(
    make_node, port_of, pem, wire
):
    node = make_node(redis="127.0.0.1:0", gateway_cert=pem)
    client = wire(port_of(node))
    client.say(b"SET key value\r\n")

    assert b"OK" not in client.over()
    assert 0 == node.stats()["gateways"]["requests"]


@pytest.mark.slow
def test_requests_survive_the_reset_of_a_tls_connection(
    make_node, port_of, pem, until, monkeypatch
):
    """The reply to PING cannot be sent, while further requests are still unread."""
    running, reset = Event(), Event()

    def ping_until_reset(session, request):
        running.set()
        reset.wait(60)
        return b"+PONG\r\n"

    node = make_node(redis="127.0.0.1:0", gateway_cert=pem)
    monkeypatch.setitem(
        COMMANDS, b"ping", COMMANDS[b"ping"]._replace(run=ping_until_reset)
    )
    with connect_tls(port_of(node), pem) as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.sendall(b"PING\r\n")
        assert running.wait(60)
        client.sendall(100 * b"INCR n\r\n")
    reset.set()

    until(lambda: 100 == node.cache("redis:0", near_ttl=0).get("n"))


def test_an_invalid_certificate_is_named_in_the_error(make_node, tmp_path):
    (tmp_path / "x.pem").write_text("nothing")
    with pytest.raises(ConfigError, match=r"x\.pem"):
        make_node(redis="127.0.0.1:0", gateway_cert=tmp_path / "x.pem")


# --- port takeover -------------------------------------------------------------------


@pytest.mark.slow
def test_a_port_in_use_is_reported(make_node):
    with (
        socket.create_server(("127.0.0.1", 0)) as other,
        pytest.raises(ConfigError, match="another program listens there"),
    ):
        make_node(redis=other.getsockname()[1])


@pytest.mark.slow
@pytest.mark.processes
def test_sibling_takes_over_the_port_when_its_holder_stops(
    make_node, cluster, tmp_path, wire, until
):
    port = find_free_port()
    code = (
        "import meshcache, sys, time; meshcache.start(); print('up', flush=True)\n"
        "sys.stdin.read()"
    )
    ours = {
        "MESHCACHE_CLUSTER": cluster,
        "MESHCACHE_RUNTIME_DIR": str(tmp_path),
        "MESHCACHE_REDIS": str(port),
        "PYTHONPATH": str(Path(meshcache.__file__).parents[1]),
    }
    with subprocess.Popen(
        [sys.executable, "-c", code],
        env=os.environ | ours,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as first:
        assert b"up\n" == first.stdout.readline()
        node = make_node(redis=port)
        assert "OK" == wire(port).call("SET", "k", "kept")
        assert 0 == node.stats()["gateways"]["accepted"]
        first.kill()

    until(lambda: node.stats()["gateways"] and answers(port))
    assert b"kept" == wire(port).call("GET", "k")


@pytest.mark.slow
def test_a_failing_takeover_is_logged_once(make_node, monkeypatch, caplog, until):
    port, failures = find_free_port(), iter(range(4))

    def open_after_failures(address):
        if next(failures, None) is not None:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        return open_listener(address)

    first, second = make_node(redis=port), make_node(redis=port)
    monkeypatch.setattr("meshcache.gateways.port.open_listener", open_after_failures)
    first.stop()
    until(lambda: list_ports(second))

    assert 1 == caplog.text.count("Cannot assign requested address")


def answers(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=1).close()
    except OSError:
        return False
    return True


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_a_forked_child_closes_the_port(make_node, wire, port_of):
    node = make_node(redis="127.0.0.1:0")
    port = port_of(node)
    client = wire(port)
    assert "PONG" == client.call("PING")
    read, write = os.pipe()
    child = os.fork()
    if not child:
        os.close(write)
        os.read(read, 1)  # Until the parent has finished its checks.
        os._exit(0)
    os.close(read)
    node.stop()

    assert b"" == client.over()
    assert not answers(port)
    os.close(write)
    os.waitpid(child, 0)


def test_an_isolated_node_opens_no_gateway(monkeypatch):
    monkeypatch.setenv("MESHCACHE_REDIS", "127.0.0.1:0")
    with isolated() as node:
        node.start()
        assert [] == list_ports(node)
