"""A server's host is present before any traffic, and hands over on SIGTERM."""

from __future__ import annotations

import re
import shlex
import signal
import socket
import sys
import time
import urllib.request
from contextlib import ExitStack, suppress

import pytest

from meshcache import Cache, Node, State
from meshcache.config.timers import LOADING_TIMEOUT
from meshcache.engine.replication import follower
from tests.servers.two_hosts import (
    ABRUPT,
    GRACEFUL,
    KEYS,
    LATE,
    SECRET,
    count_by_job,
    count_by_request,
    count_owners,
    fill,
    is_listening,
    read_log,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

SYNC_GUNICORN = "gunicorn --workers 2 --bind 127.0.0.1:{port} "
GUNICORN = SYNC_GUNICORN + "--keep-alive 75 --graceful-timeout 15 "
"""An idle connection keeps these workers running until gunicorn kills them."""
UVICORN = "uvicorn --port {port} --timeout-worker-healthcheck 60 quiet_app:asgi "
HYPERCORN = "hypercorn --workers 2 --bind 127.0.0.1:{port} quiet_app:asgi"
GRANIAN = "granian --workers 2 --port {port} "
UWSGI = (
    "uwsgi --http-socket 127.0.0.1:{port} --master --processes 2 --enable-threads "
    "--module quiet_app:wsgi "
)
PURE = "--py-call-uwsgi-fork-hooks "
CELERY = "celery --app quiet_app:app worker --without-mingle --concurrency 2 "
FASTAPI = "fastapi run quiet_app.py --host 127.0.0.1 --port {port} "
RQ = "-c quiet_app --url redis://127.0.0.1:{port}"

SERVERS = {
    # The command, its nodes, and the application's style and SIGTERM handler.
    "gunicorn": (SYNC_GUNICORN + "quiet_app:wsgi", 2, "django", "chain"),
    "gunicorn-preload": (SYNC_GUNICORN + "--preload quiet_app:wsgi", 2, "flask", ""),
    "gunicorn-gevent": (GUNICORN + "-k gevent quiet_app:wsgi", 2, "flask", ""),
    "gunicorn-preload-gevent": (
        GUNICORN + "--preload -k gevent quiet_app:wsgi",
        *(2, "flask", ""),
    ),
    "gunicorn-asgi": (GUNICORN + "-k asgi quiet_app:asgi", 2, "memoize", ""),
    "gunicorn-uvicorn": (
        GUNICORN + "-k uvicorn_worker.UvicornWorker quiet_app:asgi",
        *(2, "django", ""),
    ),
    "uvicorn": (UVICORN, 1, "memoize", "chain"),
    "uvicorn-workers": (UVICORN + "--workers 2", 2, "django", "chain"),
    "uvicorn-script": ("python serve.py uvicorn {port}", 1, "memoize", ""),
    "fastapi-run": (FASTAPI, 1, "fastapi-plain", ""),
    "fastapi-run-workers": (FASTAPI + "--workers 2", 2, "fastapi-plain", ""),
    "litestar-run": (
        "litestar --app quiet_app:app run --port {port}",
        1,
        "litestar",
        "",
    ),
    "waitress": (
        "waitress-serve --listen 127.0.0.1:{port} quiet_app:wsgi",
        1,
        "flask",
        "",
    ),
    "waitress-script": ("python serve.py waitress {port} exit", 1, "django", ""),
    "unknown": ("python serve.py werkzeug {port} exit", 1, "flask", ""),
    "hypercorn": (HYPERCORN, 2, "memoize", ""),
    "hypercorn-handler": (HYPERCORN, 2, "django", "exit"),
    "hypercorn-lifespan": (HYPERCORN, 2, "fastapi", ""),
    "granian-asgi": (GRANIAN + "--interface asginl quiet_app:asgi", 2, "django", ""),
    "granian-wsgi": (GRANIAN + "--interface wsgi quiet_app:wsgi", 2, "flask", "chain"),
    "daphne": ("daphne --port {port} quiet_app:asgi", 1, "django", ""),
    "uwsgi": (UWSGI + GRACEFUL, 2, "django", ""),
    "uwsgi-lazy": (UWSGI + "--lazy-apps " + GRACEFUL, 2, "flask", ""),
    "uwsgi-pure": (UWSGI + PURE + GRACEFUL, 2, "flask", ""),
    "celery": (CELERY, 2, "django", ""),
    "celery-threads": (CELERY + "--pool threads", 1, "memoize", ""),
    "rq": ("rq worker " + RQ, 1, "memoize", ""),
    "rq-pool": ("rq worker-pool -n 2 " + RQ, 2, "memoize", ""),
}
PRELOADING = {"gunicorn-preload", "gunicorn-preload-gevent", "rq-pool"}
PRELOADING |= {"celery", "fastapi-run-workers"}
"""A master that reads during the import is a member too. uWSGI's leaves again."""

COMMON_SERVERS = "gunicorn", "uvicorn", "uwsgi", "celery"
ROWS = [
    pytest.param((name, reads), id=f"{name}-reading" if reads else name)
    for name in SERVERS
    for reads in (False, True)
]


def count_reads(node: Node):
    """Yield the hits that other nodes have counted for their hosts."""
    for node_id, report in node.reports().items():
        if node_id != node.me.node_id:
            counts = report["caches"].get("things", {})
            yield counts.get("host", 0) + counts.get("peer", 0)


@pytest.mark.release_unless(row=[(name, False) for name in COMMON_SERVERS])
@pytest.mark.parametrize("row", ROWS)
def test_workers_join_unasked_and_hand_over(shop, address, other, until, row):
    name, reads = row
    command, nodes, style, handler = SERVERS[name]
    nodes += reads and name in PRELOADING
    has_jobs = name.startswith(("rq", "celery"))
    if has_jobs:
        shop.environ["REDIS"] = f"redis://127.0.0.1:{shop.port}"
        shop.start(f"redis-server --bind 127.0.0.1 --port {shop.port}".split())
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)
    environ = {"STYLE": style, "HANDLER": handler, "MESHCACHE_SEEDS": address}
    environ["READS_WHILE_LOADING"] = "yes" if reads else ""
    if name.endswith("-pure"):
        environ["MESHCACHE_NATIVE"] = "no"
    server = shop.start(shlex.split(command.format(port=shop.port)), **environ)
    if not has_jobs:
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 90)
    until(lambda: is_listening(address), 90)
    until(lambda: count_owners(other) == 1 + nodes and other.settled, 90)
    if name == "gunicorn-asgi":  # uvloop drops a signal that comes before it runs.
        until(lambda: read_log(shop).count("ASGI server listening") == nodes, 60)
    things = fill(other)

    with ExitStack() as stack:
        until(lambda: 1 + nodes == count_owners(other), 60)  # No idle master stays.
        if has_jobs:
            assert len(KEYS) == count_by_job(shop, name, until)
        else:
            assert len(KEYS) == count_by_request(shop.port, stack)
        if name == "hypercorn":  # One worker stops later than the other.
            request = stack.enter_context(socket.socket())
            request.connect(("127.0.0.1", shop.port))
            request.sendall(b"GET /2 HTTP/1.1\r\nHost: shop\r\n\r\n")
            until((shop.at / "requested").exists, 60)
        if name.startswith("rq"):  # It can take a minute to exit, even without a node.
            until(lambda: sum(count_reads(other)) >= len(KEYS), 60)
            assert not any(member.state is State.DEAD for member in other.members())
            server.signal(signal.SIGTERM)
            until(lambda: count_owners(other) == 1 and other.settled, 40)
            server.kill()
        else:
            server.stop()

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)
    assert LATE not in read_log(shop)
    assert ABRUPT not in read_log(shop)


LATE_UVICORN = """
import os, signal, time, meshcache
meshcache.start()
while not os.path.exists("filled"):
    time.sleep(0.01)
import uvicorn

async def app(scope, receive, send):
    await receive()
    await send({"type": "lifespan.startup.complete"})
    os.kill(os.getpid(), signal.SIGTERM)

uvicorn.run(app, port=0)
"""


def test_a_script_hands_over_if_uvicorn_stops_just_after_its_import(
    shop, address, other, until
):
    pytest.importorskip("uvicorn")
    server = shop.start(["python", "-c", LATE_UVICORN], MESHCACHE_SEEDS=address)
    until(lambda: count_owners(other) == 2 and other.settled, 90)
    things = fill(other)

    (shop.at / "filled").touch()

    assert -signal.SIGTERM == server.process.wait(60)
    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)


@pytest.mark.parametrize(
    ("command", "nodes"),
    [
        ("uvicorn --port {port}", 1),
        pytest.param(
            "gunicorn --bind 127.0.0.1:{port} --preload -k asgi --graceful-timeout 99",
            2,
            marks=pytest.mark.release,
        ),
    ],
    ids=["uvicorn", "preloading master"],
)
def test_server_that_is_killed_while_it_waits_has_handed_over(
    shop, other, until, command, nodes
):
    command = [*command.format(port=shop.port).split(), "quiet_app:asgi"]
    server = shop.start(command, READS_WHILE_LOADING="yes")
    until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 90)
    until(lambda: count_owners(other) == 1 + nodes and other.settled, 90)
    things = fill(other)

    with socket.create_connection(("127.0.0.1", shop.port)) as request:
        request.sendall(b"GET /600 HTTP/1.1\r\nHost: shop\r\n\r\n")
        until((shop.at / "requested").exists, 60)
        server.signal(signal.SIGTERM)
        until(lambda: count_owners(other) == 1 and other.settled, 60)
        server.kill()

    assert len(KEYS) == len(things.get_many(KEYS))


@pytest.mark.parametrize(
    "command",
    [
        "python serve.py werkzeug {port}",
        pytest.param("python serve.py waitress {port}", marks=pytest.mark.release),
        pytest.param(UWSGI, marks=pytest.mark.release),
    ],
    ids=["unknown", "waitress", "uwsgi"],
)
def test_server_that_sigterm_would_not_stop_gracefully_says_so(
    shop, address, until, command
):
    shop.start(command.format(port=shop.port).split(), STYLE="flask")

    until(lambda: ABRUPT in read_log(shop), 60)


def test_late_worker_of_an_unknown_server_says_so(shop, address, until):
    command = f"python serve.py werkzeug {shop.port} exit"
    shop.start(command.split(), STYLE="django-backend", MESHCACHE_SEEDS=address)
    until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)

    for _ in range(2):
        with ExitStack() as stack:
            count_by_request(shop.port, stack)

    assert 1 == read_log(shop).count(LATE)


def test_script_does_not_take_a_nodes_ports_for_a_servers(shop, address, free_port):
    program = (
        "import quiet_app, meshcache, time; "
        f"meshcache.Node(redis='127.0.0.1:{free_port()}').start(); "
        "time.sleep(1); print(meshcache.node())"
    )

    assert 0 == shop.start(["python", "-c", program]).process.wait(60)

    assert ": new>" in read_log(shop)


def test_old_worker_serves_until_a_slow_one_has_loaded(shop, address, other, until):
    (shop.at / "slow.py").write_text(
        "import os, sys, time\n"
        "loaded_at = time.monotonic() + 5 * os.path.exists('reloaded')\n"
        "from quiet_app import wsgi\n"
        "sys.addaudithook(\n"
        "    lambda *event: event == ('os.listdir', ('/proc',))\n"
        "    and os.write(2, b'searching all processes\\n')\n"
        ")\n"
        "time.sleep(max(0, loaded_at - time.monotonic()))\n"
    )
    command = f"gunicorn --bind 127.0.0.1:{shop.port} --graceful-timeout 3 slow:wsgi"
    server = shop.start(command.split(), STYLE="django")
    until(lambda: is_listening(address), 90)
    until(lambda: count_owners(other) == 2 and other.settled, 90)
    (old,) = (m.node_id for m in other.members() if m.node_id != other.me.node_id)

    (shop.at / "reloaded").touch()
    gives_up_at = time.monotonic() + LOADING_TIMEOUT
    server.signal(signal.SIGHUP)

    until(lambda: not any(m.node_id == old and m.routable for m in other.members()), 90)
    if time.monotonic() >= gives_up_at:
        raise TimeoutError(f"the new worker has not joined in time:\n{read_log(shop)}")
    assert 2 == sum(member.routable for member in other.members()), read_log(shop)
    # A search at each step of the wait would take CPU time from the new worker.
    assert 0 < read_log(shop).count("searching all processes") < 10


def test_django_without_the_app_is_told_to_add_it(shop, address, until):
    command = f"gunicorn --bind 127.0.0.1:{shop.port} quiet_app:wsgi"
    shop.start(command.split(), STYLE="django-backend", MESHCACHE_SEEDS=address)
    until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)

    urllib.request.urlopen(f"http://127.0.0.1:{shop.port}/", timeout=60).close()

    assert 'Add "meshcache" to INSTALLED_APPS' in read_log(shop)


def test_a_uwsgi_master_can_write_while_it_loads_beside_another_process(shop, until):
    (shop.at / "writing.py").write_text(
        "import meshcache, time\n"
        "from quiet_app import wsgi\n"
        "for number in range(150):\n"
        "    meshcache.Cache('things').set(number, 1)\n"
        "    time.sleep(0.01)\n"
    )
    worker = "import meshcache as m, time; m.start(); open('up', 'x'); time.sleep(90)"
    shop.start(["python", "-c", worker])
    until((shop.at / "up").exists, 60)

    command = UWSGI.replace("quiet_app", "writing").format(port=shop.port)
    shop.start(command.split(), STYLE="flask")

    until(lambda: "spawned uWSGI worker" in read_log(shop), 60)
    assert "Traceback" not in read_log(shop)


def test_a_thread_in_a_uwsgi_master_can_write_while_its_node_leaves(shop, until):
    (shop.at / "writing.py").write_text(
        "import meshcache, threading, time\n"
        "from quiet_app import wsgi\n"
        "def write():\n"
        "    for number in range(200):\n"
        "        meshcache.Cache('things').set(number, 1)\n"
        "        time.sleep(0.01)\n"
        "    print('written', flush=True)\n"
        "threading.Thread(target=write).start()\n"
    )
    command = UWSGI.replace("quiet_app", "writing").format(port=shop.port)
    shop.start(command.split(), STYLE="flask")

    until(lambda: re.search("written|Traceback", read_log(shop)), 60)

    assert "Traceback" not in read_log(shop)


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
        "    print(f'nodes: {meshcache.nodes.running() == [node]}', flush=True)\n"
    )
    shop.start(["uvicorn", "--port", str(shop.port), "late:asgi"])

    until(
        lambda: "nodes:" in read_log(shop) or is_listening(f"127.0.0.1:{shop.port}"), 60
    )

    assert "nodes: True" in read_log(shop)


def test_secret_that_is_given_late_still_finds_its_store(shop, cluster, until):
    with Node(
        cluster=cluster, runtime_dir=shop.place, secret=SECRET, linger=600
    ) as node:
        node.cache("sessions").set("visitor", "logged in")
    (shop.at / "late.py").write_text(
        "import asyncio, meshcache, quiet_app\n"
        "async def asgi(scope, receive, send):\n"
        "    while not meshcache.nodes.running():\n"
        "        await asyncio.sleep(0.05)\n"
        f"    cache = meshcache.start(secret={SECRET!r}).cache('sessions')\n"
        "    print(f'visitor: {cache.get(\"visitor\")}', flush=True)\n"
    )
    shop.start(["uvicorn", "--port", str(shop.port), "late:asgi"])

    until(lambda: "visitor:" in read_log(shop), 60)

    assert "visitor: logged in" in read_log(shop)


FILL = "import meshcache as m; m.start(); m.Cache('things').set_many({1: 1, 2: 2})"
SLOW_START = """
import pathlib, time
from meshcache.lifecycle import default, lifecycle, member

def delay(owner, name):
    def call(*arguments):
        pathlib.Path("due").touch()
        time.sleep(1)
        return original(*arguments)
    original = getattr(owner, name)
    setattr(owner, name, call)

{}
from quiet_app import asgi
"""
MOMENTS = {
    "before": "default.START_DELAY = 600; pathlib.Path('due').touch()",
    "early": "delay(member.ClusterRunner, '_await_start')",
    "late": "delay(lifecycle.Gateways, 'open')",
}


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_worker_that_is_stopped_before_its_node_has_started_hands_over(
    shop, other, until, moment
):
    shop.environ |= {"MESHCACHE_LINGER": "10m", "STYLE": "memoize", "HANDLER": ""}
    assert 0 == shop.start([sys.executable, "-c", FILL]).process.wait(60)
    (shop.at / "slow_app.py").write_text(SLOW_START.format(MOMENTS[moment]))
    command = f"uvicorn --port {shop.port} slow_app:asgi".split()
    server = shop.start(command, MESHCACHE_SEEDS=other.start().me.address)
    until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 90)
    until((shop.at / "due").exists, 60)

    server.stop()

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert {1: 1, 2: 2} == Cache("things", node=other).get_many([1, 2]), read_log(shop)


UVICORN_WORKER = "-k uvicorn_worker.UvicornWorker quiet_app:asgi"


@pytest.mark.parametrize(
    "row",
    [
        pytest.param(("quiet_app:wsgi", "flask", False), id="exit"),
        pytest.param((UVICORN_WORKER, "memoize", False), id="uvicorn"),
        pytest.param((UVICORN_WORKER, "memoize", True), id="slow-request"),
        pytest.param((UVICORN_WORKER, "fastapi", False), id="lifespan"),
    ],
)
def test_a_short_graceful_timeout_keeps_the_sessions_that_were_read(
    shop, other, until, monkeypatch, row
):
    application, style, is_busy = row
    command = f"gunicorn --bind 127.0.0.1:{shop.port} --graceful-timeout 8"
    # With backups, the other host would have all entries before the stop.
    words = f"{command} {application}".split()
    server = shop.start(words, STYLE=style, MESHCACHE_REPLICAS="0")
    until(lambda: is_listening(shop.environ["MESHCACHE_BIND"]), 90)
    until(lambda: count_owners(other) == 2 and other.settled, 90)
    things, cold = fill(other), dict.fromkeys(range(1000, 21_000), bytes(500))
    assert [] == things.set_many(cold)
    things.get_many(KEYS)
    # A slow link: on any machine, all entries would take over 12 s.
    monkeypatch.setattr(follower, "MAX_BATCH_BYTES", 2000)
    monkeypatch.setattr(follower, "MIN_BATCH_BYTES", 2000)
    monkeypatch.setattr(follower.FlowControl, "charge", lambda *_: time.sleep(0.005))

    with socket.socket() as request:
        if is_busy:
            request.connect(("127.0.0.1", shop.port))
            request.sendall(b"GET /600 HTTP/1.1\r\nHost: shop\r\n\r\n")
            until((shop.at / "requested").exists, 60)
        server.stop()

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)
    (counted,) = re.findall(r"left about (\d+) entries", read_log(shop))
    lost = len(cold) - len(things.get_many(cold))
    assert 0 < lost == pytest.approx(int(counted), rel=0.1)


PATIENT = """
import os, meshcache.lifecycle.shutdown as shutdown
shutdown.REPLACEMENT_TIMEOUT = shutdown.WAIT_SHARE = 600
import meshcache, quiet_app
from quiet_app import asgi, wsgi

def count_things():
    meshcache.start().cache("things").set(os.getpid(), "kept")
    return str(os.getpid())

quiet_app.count_things = count_things
"""


@pytest.mark.parametrize(
    "command",
    [
        "gunicorn --bind {} --timeout 600 patient:wsgi",
        "gunicorn --bind {} --timeout 600 -k uvicorn_worker.UvicornWorker patient:asgi",
        pytest.param("hypercorn --bind {} patient:asgi", marks=pytest.mark.release),
        pytest.param(
            "uwsgi --http-socket {} --master --enable-threads --module patient:wsgi "
            "--min-worker-lifetime 1",
            marks=pytest.mark.release,
        ),
    ],
    ids=["gunicorn", "uvicorn", "hypercorn", "uwsgi"],
)
def test_a_sole_worker_that_is_recycled_waits_for_nobody(shop, address, until, command):
    (shop.at / "patient.py").write_text(PATIENT)
    command = command.format(f"127.0.0.1:{shop.port}") + " --max-requests 20"
    shop.start(command.split(), STYLE="django", MESHCACHE_SEEDS=address)
    until(lambda: is_listening(address), 90)
    workers = set()

    def count_workers():
        with ExitStack() as stack, suppress(ConnectionError):
            workers.add(count_by_request(shop.port, stack))
        return len(workers)

    until(lambda: count_workers() > 1, 60)
