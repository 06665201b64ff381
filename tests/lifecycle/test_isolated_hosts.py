"""Real nodes whose seeds are slow, whose ports are closed, or that get SIGTERM."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from threading import Event, Thread
from types import SimpleNamespace
from uuid import uuid4

import pytest

from meshcache import Cache, Node
from meshcache.cli.checks import list_broken_links
from meshcache.engine.cluster import joining
from meshcache.lifecycle import discovery
from meshcache.transport import links
from meshcache.transport.binding import choose_wildcard, is_greeted
from meshcache.wire.messages import KeysRead

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def make_host():
    common = {"cluster": uuid4().hex, "secret": uuid4().hex, "bind": "127.0.0.1:0"}
    nodes = []

    def make(**settings):
        nodes.append(Node(directory=False, host_lane=False, **common, **settings))
        return nodes[-1]

    yield make
    for node in nodes:
        node.stop(2.0)


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.parametrize(
    "write", [("add", "lock", 1), pytest.param(("clear",), marks=pytest.mark.release)]
)
def test_a_write_waits_for_a_slow_lookup(make_host, write):
    def look_up():
        time.sleep(4.0)
        return []

    cache = Cache("c", node=make_host(seeds=look_up).start())

    assert getattr(cache, write[0])(*write[1:]) is not False
    wait_until(lambda: cache.node.settled)


def test_a_host_whose_seeds_stay_silent_warns(make_host, monkeypatch, caplog):
    monkeypatch.setattr(joining, "BOOTSTRAP_TIMEOUT", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node = make_host(seeds=f"127.0.0.1:{silent.getsockname()[1]}").start()
        wait_until(lambda: "no seed has answered" in caplog.text and node.ready)


def test_a_host_with_a_closed_data_port_hands_its_keys_over(
    make_host, free_port, caplog
):
    values = dict.fromkeys(range(40), "kept")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        mapped = closed.getsockname()[1]
        hidden = make_host(data_port=free_port(), advertise_data_port=mapped).start()
        Cache("c", node=hidden).set_many(values)

        node = make_host(seeds=hidden.me.address).start()

        wait_until(lambda: "cannot connect to its data port" in caplog.text)
        wait_until(lambda: not hidden.stats()["engine"]["partitions_served"])
        for each in (node, hidden):
            assert values == Cache("c", node=each).get_many(values)


def test_a_closed_data_port_is_reported_and_costs_no_timeouts(
    make_host, free_port, caplog
):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        mapped = closed.getsockname()[1]
        hidden = make_host(data_port=free_port(), advertise_data_port=mapped).start()
        node = make_host(seeds=hidden.me.address, observer=True).start()
        wait_until(lambda: f"at 127.0.0.1:{mapped}; its keys" in caplog.text)
        wait_until(lambda: node.settled)
        before = node.stats()["engine"]["timeouts"]

        assert {None} == {Cache("c", node=node).get(key) for key in range(20)}

        assert before == node.stats()["engine"]["timeouts"]
        [link] = list_broken_links({"here": hidden.reports()[node.me.node_id]})
        assert link.startswith("here cannot reach the data port")


def test_a_host_is_reached_after_a_message_that_was_sent_while_it_was_gone(make_host):
    """A callback may still send one just after its receiver was declared dead."""
    seeds = []
    node = make_host().start()
    other = make_host(seeds=lambda: seeds, seed_interval=0.1).start()
    sent = Event()

    def send(engine, _now):
        engine.context.send(other.me, KeysRead((1,)))
        sent.set()
        return [engine.context.out.pop()]

    node._runtime._driver.post(send)
    assert sent.wait(60)
    seeds.append(node.me.address)

    node.wait_ready(peers=1, timeout=20)


def test_a_node_listens_on_the_family_that_it_advertises():
    assert "::" == choose_wildcard("0.0.0.0", "fd00::1")


def test_only_a_node_greets(make_host):
    def close_one(listener):
        connection, _ = listener.accept()
        connection.close()

    assert is_greeted(make_host().start().me.address)
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        closer = Thread(target=close_one, args=[proxy])
        closer.start()
        assert not is_greeted(f"127.0.0.1:{proxy.getsockname()[1]}")
        closer.join()


def explain_refusal(port, handshake_timeout=5.0):
    link = SimpleNamespace(
        dialled=f"127.0.0.1:{port}", established=False, is_explained=True
    )
    sockets = SimpleNamespace(has_secret=True, handshake_timeout=handshake_timeout)
    links._explain_refusal(link, sockets)
    return link


def test_a_node_that_is_slow_to_greet_is_not_called_a_proxy_but_asked_again(caplog):
    with socket.create_server(("127.0.0.1", 0)) as slow:
        link = explain_refusal(slow.getsockname()[1], handshake_timeout=0.05)

    assert ("", False) == (caplog.text, link.is_explained)


def test_refusals_by_a_process_that_has_exited_are_not_reported(free_port, caplog):
    explain_refusal(free_port())

    assert "" == caplog.text


SERVER = """
import os, signal, uvicorn, meshcache

async def app(scope, receive, send):
    meshcache.start().wait_ready(peers=1, timeout=60)
    meshcache.Cache("c").set_many({key: key for key in range(100)})
    os.kill(os.getpid(), signal.SIGTERM)
    raise ValueError("like Django, this application has no lifespan")

uvicorn.run(app, port=0)
"""

DJANGO_SERVER = """
import os, signal, socket, threading, urllib.request, uvicorn, meshcache
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

def fill(request):
    meshcache.start().wait_ready(peers=1, timeout=60)
    meshcache.Cache("c").set_many({key: key for key in range(100)})
    return HttpResponse()

def visit():
    urllib.request.urlopen(f"http://127.0.0.1:{listener.getsockname()[1]}/").close()
    os.kill(os.getpid(), signal.SIGTERM)

urlpatterns = [path("", fill)]
settings.configure(SECRET_KEY="test", ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
listener = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=visit).start()
uvicorn.Server(uvicorn.Config(get_asgi_application())).run([listener])
"""


@pytest.mark.parametrize(
    "program",
    [SERVER, pytest.param(DJANGO_SERVER, marks=pytest.mark.release)],
    ids=["asgi", "django"],
)
def test_uvicorn_hands_over_on_sigterm(make_host, tmp_path, program):
    pytest.importorskip("uvicorn")
    pytest.importorskip("django")
    node = make_host().start()
    settings = {
        "MESHCACHE_CLUSTER": node.config.cluster,
        "MESHCACHE_SECRET": node.config.secret,
        "MESHCACHE_SEEDS": node.me.address,
        "MESHCACHE_RUNTIME_DIR": str(tmp_path),
        "MESHCACHE_LINGER": "0",
    }
    command = sys.executable, "-c", program

    server = subprocess.run(command, env=os.environ | settings, timeout=90, check=False)

    assert -signal.SIGTERM == server.returncode
    wait_until(lambda: node.settled)
    assert 100 == len(Cache("c", node=node).get_many(range(100)))


def test_host_is_not_ready_until_dns_lists_the_others(make_host):
    other, answer = make_host().start(), []

    def look_up():
        if not answer:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return answer

    node = make_host(seeds=look_up, seed_interval=600)
    wait_until(lambda: node.settled)
    assert Cache("c", node=node).set("works", "as on a laptop")
    assert not node.ready

    answer.append(other.me.address)

    wait_until(lambda: node.ready)
    assert 2 == len(node.members())


def test_first_host_is_ready_once_dns_lists_it_or_cannot_be_stale(
    make_host, monkeypatch
):
    answer = []
    listed, unlisted = make_host(seeds=lambda: answer), make_host(seeds=list)
    answer.append(listed.me.address)

    wait_until(lambda: listed.ready and unlisted.settled)
    assert not unlisted.ready
    monkeypatch.setattr(discovery, "STALE_ANSWER_TIMEOUT", 0.0)
    wait_until(lambda: unlisted.ready)


@pytest.mark.parametrize(("seeds", "warnings"), [((), 0), (list, 1)])
def test_last_host_warns_unless_meant_to_be_alone(make_host, caplog, seeds, warnings):
    node = make_host(seeds=seeds).start()
    Cache("c", node=node).set_many(dict.fromkeys(range(50), 1))
    Cache("c (migration)", node=node).set_many(dict.fromkeys(range(1000), 0))

    node.stop()

    assert warnings == caplog.text.count("stopping with about 50 entries")
