"""The options that public projects ship keep the entries, or get a warning.

They follow NetBox, Nautobot, Healthchecks, OpenStack, Superset, Redash, Saleor, Flathub
and common container images. Each server joins, reloads and stops, with a busy worker.
"""

from __future__ import annotations

import os
import shlex
import signal
import socket
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple
from urllib.request import urlopen

import pytest

import meshcache
from tests.servers.conftest import Shop
from tests.servers.test_apache import is_public
from tests.servers.two_hosts import (
    ABRUPT,
    GRACEFUL,
    KEYS,
    LATE,
    count_owners,
    fill,
    is_listening,
    read_log,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

BARE_UWSGI = "uwsgi --http-socket 127.0.0.1:{port} --module stock_app:wsgi --need-app "
MASTER = BARE_UWSGI + "--master --processes 2 --enable-threads --die-on-term "
UWSGI = f"{MASTER} {GRACEFUL} "
DAEMON = "--attach-daemon '{python} stock_app.py' "
EXEC_DAEMON = "--attach-daemon 'exec {python} stock_app.py' "
# The emperor starts its own program again, which for the package pyuwsgi is Python.
EMPEROR = "uwsgi --emperor vassals --die-on-term --binary-path {uwsgi} "
GUNICORN = "gunicorn --bind 127.0.0.1:{port} --workers 2 "
GRANIAN = "granian --port {port} --workers 2 "
CELERY = "celery --app stock_app:app worker --without-mingle "
VASSAL = """[uwsgi]
http-socket = 127.0.0.1:{port}
chdir = {at}
module = stock_app:wsgi
master = true
processes = 2
enable-threads = true
"""
EMPEROR_HOOK = "hook-emperor-stop = callint:gracefully_kill_them_all 0"


class Stock(NamedTuple):
    """A command, and what its application does; see `stock_app`.

    Attributes:
        nodes: how many of its processes join the cluster.
        overlaps: whether a reload starts the new workers first, and so moves no entry.
    """

    command: str
    habits: str = ""
    nodes: int = 2
    overlaps: bool = False
    environ: tuple[tuple[str, str], ...] = ()


SAFE = {
    "uwsgi-decorators": Stock(UWSGI + "--strict --single-interpreter", "postfork"),
    "uwsgi-own-hook": Stock(UWSGI + "--harakiri 10 --thunder-lock", "hook reads"),
    "uwsgi-lazy-user": Stock(
        UWSGI + "--lazy-apps --uid nobody --gid nogroup --worker-reload-mercy 15"
    ),
    "uwsgi-threads": Stock(
        UWSGI + "--threads 2 --max-requests 1000 --max-worker-lifetime 3600 "
        "--reload-on-rss 1024 --py-call-osafterfork"
    ),
    "uwsgi-cheaper": Stock(UWSGI + "--cheaper 1 --master-as-root --uid nobody", "", 1),
    "uwsgi-idle-helpers": Stock(UWSGI + "--mule --spooler spool"),
    "uwsgi-cron": Stock(UWSGI + "--cron '-1 -1 -1 -1 -1 {python} stock_app.py once'"),
    "uwsgi-mule": Stock(UWSGI + "--mule=stock_app:stay", "", 3),
    "uwsgi-daemon": Stock(UWSGI + EXEC_DAEMON + "--reload-mercy 30", "exits", 3),
    "uwsgi-emperor": Stock(
        EMPEROR + f"--vassal-set '{EMPEROR_HOOK.replace(' = ', '=')}'"
    ),
    "gunicorn-threads": Stock(
        GUNICORN + "--threads 3 --timeout 120 --max-requests 5000 "
        "--max-requests-jitter 500 stock_app:wsgi",
        overlaps=True,
    ),
    "gunicorn-user": Stock(
        GUNICORN + "--preload --user nobody --group nogroup stock_app:wsgi",
        overlaps=True,
    ),
    "gunicorn-gevent": Stock(
        GUNICORN + "--config imports.py -k gevent stock_app:wsgi", overlaps=True
    ),
    "gunicorn-uvicorn": Stock(
        GUNICORN + "-k uvicorn_worker.UvicornWorker stock_app:asgi", overlaps=True
    ),
    "gunicorn-dirty": Stock(
        GUNICORN + "--dirty-app stock_app:Model --dirty-workers 1 stock_app:wsgi",
        *("dirty", 3, True),
    ),
    "granian-asgi": Stock(
        GRANIAN + "--interface asginl --workers-lifetime 3600 "
        "--respawn-failed-workers --workers-kill-timeout 30 stock_app:asgi",
        overlaps=True,
    ),
    "granian-wsgi": Stock(
        GRANIAN + "--interface wsgi --blocking-threads 2 stock_app:wsgi", overlaps=True
    ),
    "celery-user": Stock(CELERY + "-c 2 --uid nobody --max-tasks-per-child 10 -Ofair"),
    "celery-autoscale": Stock(
        CELERY + "--autoscale 2,1 --max-tasks-per-child 1 --beat", nodes=1
    ),
    "celery-solo": Stock(CELERY + "--pool solo", nodes=1),
    "celery-cold": Stock(CELERY + "-c 2", environ=(("REMAP_SIGTERM", "SIGQUIT"),)),
}

UNSAFE = {
    # The server, and what its warning must name.
    "die-on-term": (Stock(MASTER), "gracefully_kill_them_all"),
    "other-hook": (
        Stock(MASTER + "--hook-master-start 'unix_signal:15 kill_them_all'"),
        "gracefully_kill_them_all",
    ),
    "no-master": (Stock(BARE_UWSGI + "--enable-threads " + GRACEFUL), "master = true"),
    "skip-atexit": (Stock(UWSGI + "--skip-atexit"), "skip-atexit"),
    "skip-teardown": (Stock(UWSGI + "--skip-atexit-teardown"), "skip-atexit-teardown"),
    "async": (Stock(UWSGI + "--async 4 --ugreen"), "async"),
    "emperor": (Stock(EMPEROR), EMPEROR_HOOK),
    "spooler": (
        Stock(UWSGI + "--spooler spool --spooler-frequency 1", "spools"),
        "mule",
    ),
    "daemon": (Stock(UWSGI + DAEMON), "attach-daemon"),
    "graceful-timeout": (
        Stock(GUNICORN + "--graceful-timeout 2 stock_app:wsgi"),
        "--graceful-timeout",
    ),
    "kill-timeout": (
        Stock(GRANIAN + "--interface wsgi --workers-kill-timeout 2s stock_app:wsgi"),
        "--workers-kill-timeout",
    ),
    "root-preloads": (
        Stock(GUNICORN + "--preload --user nobody stock_app:wsgi", "reads"),
        "--user",
    ),
    "root-imports-tasks": (Stock(CELERY + "-c 1 --uid nobody", "reads"), "--uid"),
}


@pytest.fixture
def shop(cluster, free_port, until):
    """A shop in a folder that other users can enter and write to."""
    with tempfile.TemporaryDirectory() as name:
        found = Shop(Path(name), cluster, free_port())
        for folder in (found.at, found.place):
            folder.chmod(0o1777)
        (found.at / "imports.py").write_text("import meshcache\n")
        (found.at / "spool").mkdir()
        (found.at / "vassals").mkdir()
        vassal = VASSAL.format(port=found.port, at=found.at)
        (found.at / "vassals" / "shop.ini").write_text(vassal)
        yield found
        found.close()
        until(lambda: not kill_daemons(found))


def kill_daemons(shop):
    """Return whether any was left. uWSGI gives each a session of its own."""
    pids = []
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with suppress(OSError):
            if link.readlink() == shop.at.resolve():
                pids.append(int(link.parent.name))
                os.kill(pids[-1], signal.SIGKILL)
    return bool(pids)


def start(shop, stock, until, **environ):
    places = map(Path, (meshcache.__file__, pytest.__file__, sys.executable))
    may_drop_root = not os.geteuid() and all(
        is_public(p.resolve().parent) for p in places
    )
    if "nobody" in stock.command and not may_drop_root:
        pytest.skip("needs root, and packages that other users can read")
    if stock.command.startswith("celery"):
        shop.environ["REDIS"] = f"redis://127.0.0.1:{shop.port}"
        shop.start(f"redis-server --bind 127.0.0.1 --port {shop.port}".split())
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)
    uwsgi = Path(sys.executable).with_name("uwsgi")
    command = stock.command.format(port=shop.port, python=sys.executable, uwsgi=uwsgi)
    environ |= dict(stock.environ, HABITS=stock.habits)
    return shop.start(shlex.split(command), **environ)


def keep_busy(shop, stack, until):
    """Give one worker three seconds of work."""
    (shop.at / "requested").unlink(missing_ok=True)
    if url := shop.environ.get("REDIS"):
        send = f"celery --broker {url} call stock_app.work --args [3]"
        assert 0 == shop.start(send.split()).process.wait(60)
    else:
        request = stack.enter_context(
            socket.create_connection(("127.0.0.1", shop.port))
        )
        request.sendall(b"GET /3 HTTP/1.0\r\nHost: shop\r\n\r\n")
    until((shop.at / "requested").exists, 60)


def list_nodes(other):
    return {m.node_id for m in other.members() if m.routable} - {other.me.node_id}


@pytest.mark.release_unless(name=["uwsgi-decorators", "gunicorn-user"])
@pytest.mark.parametrize("name", SAFE)
def test_a_server_keeps_its_entries_through_a_reload_and_a_stop(
    shop, other, until, name
):
    stock = SAFE[name]
    server = start(shop, stock, until, MESHCACHE_SEEDS=other.start().me.address)
    if name == "uwsgi-cron":
        until((shop.at / "ran").exists, 90)
    until(lambda: len(list_nodes(other)) == stock.nodes and other.settled, 90)
    things, old = fill(other), list_nodes(other)
    moved = other.stats()["engine"]["partitions_moved"]

    def has_reloaded():
        nodes = list_nodes(other)
        if "dirty" in name:  # gunicorn 27 ends the old dirty worker, the new, or both.
            return len(nodes - old) >= stock.nodes - 1 and len(nodes & old) <= 1
        return len(nodes) == stock.nodes and not nodes & old

    with ExitStack() as stack:
        keep_busy(shop, stack, until)
        if name == "celery-user":  # It cannot drop root again after a SIGHUP.
            server.stop()
            server = shop.start(server.process.args, MESHCACHE_SEEDS=other.me.address)
        else:
            server.signal(signal.SIGHUP)
        until(lambda: has_reloaded() and other.settled, 90)
        assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)
        if stock.overlaps:
            assert moved == other.stats()["engine"]["partitions_moved"]
        if "dirty" in name:  # After that, its own stop may leave a worker behind.
            server.kill()
            until(lambda: not list_nodes(other) and other.settled, 90)
            (shop.at / "server.log").unlink()
            server = start(shop, stock, until, MESHCACHE_SEEDS=other.me.address)
            until(lambda: len(list_nodes(other)) == stock.nodes and other.settled, 90)
            fill(other)
        keep_busy(shop, stack, until)
        server.stop()

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)
    log = read_log(shop)
    assert not any(text in log for text in (LATE, ABRUPT, "Traceback", "Patch")), log
    if {"postfork", "hook"} & {*stock.habits.split()}:
        assert (shop.at / "forked").exists()


@pytest.mark.release_unless(name=["die-on-term", "root-preloads"])
@pytest.mark.parametrize("name", UNSAFE)
def test_a_server_that_could_lose_entries_names_the_option(shop, address, until, name):
    stock, option = UNSAFE[name]

    def find_warnings():
        lines = read_log(shop).splitlines()
        return [line for line in lines if ABRUPT in line or "not share the" in line]

    start(shop, stock, until, MESHCACHE_SEEDS=address)

    until(lambda: any(option in line for line in find_warnings()), 60)


BUSY = {
    # The server, and the signal that stops it.
    "uwsgi-timer": (Stock(UWSGI, "timer"), signal.SIGTERM),
    "uwsgi-die-on-term": (Stock(MASTER), signal.SIGTERM),
    "uwsgi-quick": (Stock(UWSGI), signal.SIGINT),
    "gunicorn-quick": (Stock(GUNICORN + "stock_app:wsgi"), signal.SIGQUIT),
    "gunicorn-kills": (
        Stock(GUNICORN + "--graceful-timeout 2 stock_app:wsgi"),
        signal.SIGTERM,
    ),
    "uvicorn": (
        Stock("uvicorn --port {port} --workers 2 stock_app:asgi"),
        signal.SIGTERM,
    ),
    "hypercorn": (
        Stock("hypercorn --bind 127.0.0.1:{port} --workers 2 stock_app:asgi"),
        signal.SIGTERM,
    ),
    "granian": (Stock(GRANIAN + "--interface wsgi stock_app:wsgi"), signal.SIGINT),
    "celery-cold": (Stock(CELERY + "-c 2"), signal.SIGQUIT),
}


@pytest.mark.release_unless(name=["uwsgi-timer"])
@pytest.mark.parametrize("name", BUSY)
def test_an_idle_worker_does_not_rely_on_a_busy_one_that_the_stop_ends(
    shop, other, until, name
):
    stock, number = BUSY[name]
    server = start(shop, stock, until, MESHCACHE_SEEDS=other.start().me.address)
    until(lambda: len(list_nodes(other)) == stock.nodes and other.settled, 90)
    things = fill(other)

    with ExitStack() as stack:
        if stock.habits == "timer":
            (shop.at / "due").touch()
            until((shop.at / "requested").exists, 60)
        else:
            keep_busy(shop, stack, until)
        server.signal(number)
        server.process.wait(60)

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)


SHORT_WAIT = """
from meshcache.engine.cluster import joining
joining.BOOTSTRAP_TIMEOUT = 8.0
from stock_app import wsgi
"""


def test_a_host_serves_although_its_workers_time_out_while_it_waits(
    shop, address, until
):
    (shop.at / "impatient.py").write_text(SHORT_WAIT)
    command = f"gunicorn -b 127.0.0.1:{shop.port} --preload --timeout 4 impatient:wsgi"

    def is_served():
        with suppress(OSError), urlopen(f"http://127.0.0.1:{shop.port}/0", timeout=20):
            return True
        time.sleep(0.2)
        return False

    with socket.create_server(("127.0.0.1", 0)) as silent:
        seed = f"127.0.0.1:{silent.getsockname()[1]}"
        shop.start(command.split(), MESHCACHE_SEEDS=seed, MESHCACHE_LINGER="10m")
        until(is_served, 60)

    assert "WORKER TIMEOUT" in read_log(shop)
