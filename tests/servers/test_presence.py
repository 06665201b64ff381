"""A server's host is present before any traffic, and hands over on SIGTERM."""

from __future__ import annotations

import shlex
import signal
import socket
import urllib.request
from contextlib import suppress

import pytest

from meshcache import Cache, Node, State

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

KEYS = range(400)
SECRET = "a secret of these tests only"

GUNICORN = "gunicorn --workers 2 --bind 127.0.0.1:{port} "
UVICORN = "uvicorn --port {port} --timeout-worker-healthcheck 60 quiet_app:asgi "
HYPERCORN = "hypercorn --workers 2 --bind 127.0.0.1:{port} quiet_app:asgi"
GRANIAN = "granian --workers 2 --port {port} "
UWSGI = (
    "uwsgi --http-socket 127.0.0.1:{port} --master --processes 2 --enable-threads "
    "--module quiet_app:wsgi "
)
GRACEFUL = "--hook-master-start 'unix_signal:15 gracefully_kill_them_all'"
CELERY = "celery --app quiet_app:app worker --without-mingle --concurrency 2 "

SERVERS = {
    # The command, its nodes, and the application's style and SIGTERM handler.
    "gunicorn": (GUNICORN + "quiet_app:wsgi", 2, "django", "chain"),
    "gunicorn-preload": (GUNICORN + "--preload quiet_app:wsgi", 2, "flask", ""),
    "gunicorn-gevent": (GUNICORN + "-k gevent quiet_app:wsgi", 2, "flask", ""),
    "gunicorn-uvicorn": (
        GUNICORN + "-k uvicorn_worker.UvicornWorker quiet_app:asgi",
        *(2, "django", ""),
    ),
    "uvicorn": (UVICORN, 1, "memoize", "chain"),
    "uvicorn-workers": (UVICORN + "--workers 2", 2, "django", "chain"),
    "hypercorn": (HYPERCORN, 2, "memoize", ""),
    "hypercorn-handler": (HYPERCORN, 2, "django", "exit"),
    "hypercorn-lifespan": (HYPERCORN, 2, "fastapi", ""),
    "granian-asgi": (GRANIAN + "--interface asginl quiet_app:asgi", 2, "django", ""),
    "granian-wsgi": (GRANIAN + "--interface wsgi quiet_app:wsgi", 2, "flask", "chain"),
    "daphne": ("daphne --port {port} quiet_app:asgi", 1, "django", ""),
    "uwsgi": (UWSGI + GRACEFUL, 2, "django", ""),
    "uwsgi-lazy": (UWSGI + "--lazy-apps --die-on-term", 2, "flask", ""),
    "celery": (CELERY, 2, "django", ""),
    "celery-threads": (CELERY + "--pool threads", 1, "memoize", ""),
    "rq": ("rq worker -c quiet_app --url redis://127.0.0.1:{port}", 1, "memoize", ""),
}


@pytest.fixture
def address(shop, free_port):
    """Return the address of the server's host."""
    bind = f"127.0.0.1:{free_port()}"
    shop.environ |= {"MESHCACHE_BIND": bind, "MESHCACHE_SECRET": SECRET}
    return bind


@pytest.fixture
def other(address, cluster):
    """Return a node on a second host, which has not started yet."""
    settings = {"directory": False, "host_lane": False, "secret": SECRET}
    node = Node(cluster=cluster, seeds=[address], **settings)
    yield node
    node.stop(1.0)


def is_listening(address: str) -> bool:
    with suppress(OSError), socket.create_connection(address.split(":")):
        return True
    return False


def count_owners(node: Node) -> int:
    return sum(m.state is State.ALIVE and m.weight > 0 for m in node.members())


def read_log(shop) -> str:
    return (shop.at / "server.log").read_text()


@pytest.mark.parametrize("name", SERVERS)
def test_workers_join_unasked_and_hand_over(shop, address, other, until, name):
    command, workers, style, handler = SERVERS[name]
    if name == "rq":
        shop.start(f"redis-server --bind 127.0.0.1 --port {shop.port}".split())
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)
    command = shlex.split(command.format(port=shop.port))
    server = shop.start(command, STYLE=style, HANDLER=handler)
    until(lambda: is_listening(address), 90)
    until(lambda: count_owners(other) == 1 + workers and other.settled, 90)
    things = Cache("things", ttl=600, node=other)
    assert [] == things.set_many(dict.fromkeys(KEYS, "value"))
    assert any(other.explain("things", key).owner != other.me for key in KEYS)
    if name == "rq":
        return  # An idle RQ worker can take a minute to stop, with or without a node.

    with socket.socket() as request:
        if name == "hypercorn":
            request.connect(("127.0.0.1", shop.port))
            request.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
            until((shop.at / "requested").exists, 60)
        assert 1 + workers == count_owners(other)  # No master has joined.
        server.stop()

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)


def test_old_worker_serves_until_a_slow_one_has_loaded(shop, address, other, until):
    (shop.at / "slow.py").write_text(
        "import os, time\n"
        "time.sleep(5 * os.path.exists('reloaded'))\n"
        "from quiet_app import wsgi\n"
    )
    command = f"gunicorn --bind 127.0.0.1:{shop.port} slow:wsgi"
    server = shop.start(command.split(), STYLE="django")
    until(lambda: is_listening(address), 90)
    until(lambda: count_owners(other) == 2 and other.settled, 90)
    (old,) = (m.node_id for m in other.members() if m.node_id != other.me.node_id)

    (shop.at / "reloaded").touch()
    server.signal(signal.SIGHUP)

    until(lambda: not any(m.node_id == old and m.routable for m in other.members()), 90)
    assert 2 == count_owners(other)


def test_django_without_the_app_is_told_to_add_it(shop, address, until):
    command = f"gunicorn --bind 127.0.0.1:{shop.port} quiet_app:wsgi"
    shop.start(command.split(), STYLE="django-backend", MESHCACHE_SEEDS=address)
    until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)

    urllib.request.urlopen(f"http://127.0.0.1:{shop.port}/", timeout=60).close()

    assert 'Add "meshcache" to INSTALLED_APPS' in read_log(shop)


def test_command_starts_no_node(shop):
    program = (
        "import quiet_app, meshcache, time; time.sleep(1); print(meshcache.node())"
    )

    assert 0 == shop.start(["python", "-c", program], STYLE="django").process.wait(60)

    assert ": new>" in read_log(shop)


def test_lifespan_can_still_give_other_settings(shop, until):
    (shop.at / "late.py").write_text(
        "import asyncio, meshcache, quiet_app\n"
        "async def asgi(scope, receive, send):\n"
        "    while not meshcache.nodes.running():\n"
        "        await asyncio.sleep(0.05)\n"
        "    node = meshcache.start(near_entries=7)\n"
        "    print('nodes:', meshcache.nodes.running() == [node], flush=True)\n"
    )
    shop.start(["uvicorn", "--port", str(shop.port), "late:asgi"])

    until(
        lambda: "nodes:" in read_log(shop) or is_listening(f"127.0.0.1:{shop.port}"), 60
    )

    assert "nodes: True" in read_log(shop)


UNKNOWN_RELEASES = {
    "uvicorn": "import uvicorn.server; del uvicorn.server.Server.capture_signals",
    "Hypercorn": (
        "import multiprocessing, hypercorn.run; "
        "multiprocessing.current_process()._target = hypercorn.run.run"
    ),
}


@pytest.mark.parametrize("server", UNKNOWN_RELEASES)
def test_server_without_the_expected_internals_is_named(shop, server):
    start = "import meshcache, os; meshcache.start(); os._exit(0)"
    program = f"{UNKNOWN_RELEASES[server]}; {start}"

    assert 0 == shop.start(["python", "-c", program]).process.wait(60)

    assert f"does not recognise this release of {server}" in read_log(shop)
