"""The dashboard of two busy hosts, over HTTP."""

from __future__ import annotations

import json
import socket
from contextlib import contextmanager
from threading import Event, Thread
from urllib.request import urlopen

import pytest

from meshcache import ConfigError
from meshcache.config.address import parse
from meshcache.dashboard.pages import Pages, Watch
from meshcache.dashboard.server import Server


@contextmanager
def reading(cache):
    """Read one key often, on a thread."""
    done = Event()

    def work():
        while not done.wait(0.001):
            cache.get_or_load("hot", lambda: "tea")

    thread = Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def data(url, query=""):
    with urlopen(f"{url}data{query}", timeout=10) as answer:
        return json.load(answer)


def near_reads(seen, node):
    """Return how many near reads a node has had in the last second."""
    (row,) = (r for r in seen["members"] if r["id"] == node.me.node_id.hex())
    return row["rates"][seen["counted"].index("near")]


@pytest.mark.slow
def test_the_data_has_every_member_and_its_rates(pair, name, serve, until):
    here, there = pair
    with serve(here, names=True) as url, reading(there.cache(name)):
        # Of a member that is not the one that serves the page.
        until(lambda: any(key["key"] == "'hot'" for key in data(url)["hottest"]))
        until(lambda: data(url)["moments"])
        until(lambda: near_reads(data(url), there) > 10)
        seen = data(url)

    rows = {row["id"]: row for row in seen["members"]}
    assert {node.me.node_id.hex() for node in pair} == set(rows)
    assert 1 == pytest.approx(sum(row["share"] for row in rows.values()))
    assert here.config.cluster == seen["cluster"]


@pytest.mark.slow
def test_an_address_in_use_is_an_error_with_a_remedy(serve, full_solo):
    with serve(full_solo) as url:
        taken = parse(url.removeprefix("http://").rstrip("/"))
        with pytest.raises(ConfigError, match="choose another address with --bind"):
            Server(taken._replace(host="127.0.0.1"), None)


def test_a_request_whose_browser_has_gone_is_dropped_in_silence(solo, capsys):
    watch = Watch(lambda: solo)
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(b"GET / HTTP/1.0\r\n\r\n")

    with Server(
        parse("127.0.0.1:0", any_port=True), Pages(watch, names=False, public=True)
    ) as server:
        server.process_request_thread(ours, ("127.0.0.1", 1))

    assert "" == capsys.readouterr().err
