"""`Node.redis_url` gives the Redis clients of a worker a gateway of their own."""

from __future__ import annotations

import asyncio
import sys
import threading
from os import getpid
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

import meshcache
from meshcache.config import Config
from meshcache.config.address import Address
from meshcache.config.gateways import format_redis_url
from meshcache.testing import isolated
from tests.conftest import PATIENCE, find_free_port


@pytest.mark.slow
def test_a_connection_outlives_the_sibling_that_started_first(make_pair, wire, caplog):
    first, second = make_pair(redis=0)
    leaving, staying = (wire(urlsplit(n.redis_url).port) for n in (first, second))
    for client, node in (leaving, first), (staying, second):
        assert "OK" == client.call("AUTH", urlsplit(node.redis_url).password)
    assert "OK" == leaving.call("SET", "price", "old")
    assert b"old" == staying.call("GET", "price")

    first.stop()

    assert 1 == staying.call("DEL", "price")
    assert staying.call("GET", "price") is None
    assert "redis_url" not in caplog.text


@pytest.mark.slow
def test_a_client_that_knows_only_the_port_reads_nothing(make_node, wire):
    node = make_node(redis=0)
    node.cache("redis:0").set("session", "logged in")

    reply = wire(urlsplit(node.redis_url).port).call("GET", "session")

    assert "NOAUTH" in str(reply)


@pytest.mark.slow
def test_a_client_logs_in_with_the_url(make_node):
    redis = pytest.importorskip("redis")
    node = make_node(redis=0, gateway_password="p@ss:/w%41 #?é")

    with redis.Redis.from_url(node.redis_url) as client:
        assert client.set("tea", "green")
    assert b"green" == node.cache("redis:0").get("tea")


@pytest.mark.parametrize(
    ("host", "settings", "url"),
    [
        ("0.0.0.0", {}, "redis://127.0.0.1:7"),
        ("::", {}, "redis://[::1]:7"),
        ("127.0.0.2", {"gateway_cert": "cache.pem"}, "rediss://127.0.0.2:7"),
    ],
)
def test_the_url_names_an_address_to_connect_to(host, settings, url):
    assert url == format_redis_url(Config(redis=7, **settings), Address(host, 7))


@pytest.mark.slow
def test_a_shared_port_has_one_url_and_one_warning(make_pair, caplog):
    port = find_free_port()

    urls = {node.redis_url for node in make_pair(redis=port)}

    assert {f"redis://127.0.0.1:{port}"} == urls
    assert 1 == caplog.text.count("set redis=0")


def test_the_master_of_uwsgi_is_told_to_leave_the_url_to_its_workers(
    monkeypatch, caplog
):
    with isolated():
        node = meshcache.start(redis=0)
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "uwsgi", SimpleNamespace(masterpid=getpid))
            assert node.redis_url

    assert "lazy-apps" in caplog.text


def test_a_gateway_that_stops_while_it_starts_closes_its_ports(monkeypatch):
    listeners, start = [], asyncio.Server._start_serving

    def stop_at_the_second_port(server):
        start(server)
        listeners.extend(server._sockets)
        if len(listeners) == 2:
            asyncio.current_task().cancel()
            is_cancelled.set()

    is_cancelled = threading.Event()
    monkeypatch.setattr(asyncio.Server, "_start_serving", stop_at_the_second_port)
    with isolated():
        assert meshcache.start(redis=0).redis_url
        assert is_cancelled.wait(PATIENCE)

    assert [-1, -1] == [listener.fileno() for listener in listeners]


def test_each_isolated_test_gets_an_empty_gateway(wire):
    for _ in range(2):
        with isolated():
            url = meshcache.start(redis=0).redis_url

            assert url == meshcache.node().redis_url
            client = wire(urlsplit(url).port)
            client.call("AUTH", urlsplit(url).password)
            assert 1 == client.call("INCR", "visits")


def test_without_a_gateway_the_error_names_the_setting(monkeypatch):
    with pytest.raises(meshcache.ConfigError, match="redis=0"):
        _ = meshcache.Node().redis_url
    monkeypatch.setenv("MESHCACHE_DISABLE", "1")
    with pytest.raises(meshcache.NodeClosed, match="MESHCACHE_DISABLE"):
        _ = meshcache.Node(redis=0).redis_url
