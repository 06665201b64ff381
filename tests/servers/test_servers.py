"""An application on the servers that its users run: nothing has to be wired up.

Eight clients read and write while all workers are replaced. Nobody sees an error or an
old name, each user is loaded once and once more for each new name, and nothing is left.
TESTS_LONG=1 makes each of them last a minute.
"""

from __future__ import annotations

import os
import shlex
import signal
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]

REQUESTS = 150
"""The least between two events of a test."""

SECONDS = 30 if os.environ.get("TESTS_LONG") else 0
"""The same."""

USERS = 40


def hang_up(server: Any) -> None:
    """Ask for a graceful reload."""
    server.signal(signal.SIGHUP)


def edit(server: Any) -> None:
    """Save a file of the application, as who works on it does."""
    os.utime(f"/proc/{server.pid}/cwd/fastapi_app.py")


class Way(NamedTuple):
    """How to serve the shop, and how to have it reloaded."""

    command: str
    reload: Callable[[Any], None] = hang_up


UWSGI = (
    "uwsgi --http-socket 127.0.0.1:{port} --master --processes 4 --enable-threads "
    "--hook-master-start 'unix_signal:15 gracefully_kill_them_all' "
)
GUNICORN = "gunicorn --workers 4 --bind 127.0.0.1:{port} "
UVICORN = "uvicorn --port {port} --no-access-log "

WAYS = {
    "gunicorn": Way(GUNICORN + "flask_app:app"),
    "gunicorn-async-views": Way(GUNICORN + "flask_async_app:app"),
    "gunicorn-threads": Way(GUNICORN + "--threads 4 flask_app:app"),
    "gunicorn-preload": Way(GUNICORN + "--preload flask_app:app"),
    "gunicorn-max-requests": Way(GUNICORN + "--max-requests 50 flask_app:app"),
    "gunicorn-gevent": Way(GUNICORN + "--worker-class gevent flask_app:app"),
    "gunicorn-uvicorn": Way(
        GUNICORN + "--worker-class uvicorn_worker.UvicornWorker fastapi_app:app"
    ),
    "uvicorn-workers": Way(
        # The last is for busy machines: else it gives up a reload after 5 s.
        UVICORN + "--workers 4 --timeout-worker-healthcheck 60 fastapi_app:app"
    ),
    "uvicorn-reload": Way(UVICORN + "--reload fastapi_app:app", edit),
    "uwsgi": Way(UWSGI + "--module flask_app:app"),
}


def check(
    shop: Any, command: list[str], clients: Any, reload: Callable[[Any], None]
) -> None:
    """Serve the shop while its workers are replaced, and then once more."""
    server = shop.start(command, MESHCACHE_LINGER="60")
    clients.see_all()

    assert ([], USERS) == (clients.errors, shop.count("loads"))

    replace_workers(server, clients, reload, SECONDS)

    assert shop.count("loads") == USERS + clients.writes
    assert [] == server.stop()

    # The next finds the cache warm, and is told to leave nothing.
    loads = shop.count("loads")
    server = shop.start(command, MESHCACHE_LINGER="0")
    clients.see_all(clients=1)

    assert ([], loads) == (clients.errors, shop.count("loads"))

    replace_workers(server, clients, reload)

    assert [] == server.stop()
    assert [] == shop.files()
    assert "" == shop.trouble()


def replace_workers(
    server: Any, clients: Any, reload: Callable[[Any], None], seconds: float = 0
) -> None:
    """Have visitors before, meanwhile and afterwards, who notice nothing."""
    with clients.browsing():
        clients.serve(REQUESTS, seconds)
        had = 0
        for _ in range(20):  # gunicorn closes its control socket around each fork.
            had = max(had, server.descriptors())
            time.sleep(0.05)
        old = set(server.processes())
        reload(server)
        clients.until(lambda: not old & set(clients.by))
        clients.serve(REQUESTS, seconds)

    assert [] == clients.errors

    clients.until(lambda: server.descriptors() <= had)  # Once the old are reaped.


@pytest.mark.release_unless(name=["gunicorn-preload"])
@pytest.mark.parametrize("name", WAYS)
def test_replacing_web_workers_keeps_the_cache(shop, web, visitors, name):
    way = WAYS[name]
    command = shlex.split(way.command.format(port=shop.port))
    check(shop, command, visitors(lambda: web(shop.port)), way.reload)


@pytest.mark.release
def test_replacing_celery_children_keeps_the_cache(shop, tasks, visitors):
    redis = f"redis://127.0.0.1:{shop.port}"
    shop.start(["redis-server", "--port", str(shop.port), "--save", ""])
    shop.environ["REDIS"] = redis
    command = "celery --app tasks worker --concurrency 4 --max-tasks-per-child 40"
    # They end by themselves: there is nothing to ask for.
    check(shop, command.split(), visitors(lambda: tasks(redis)), lambda _: None)


@pytest.mark.release
def test_xdist_suite_passes_with_one_event_loop_per_test(shop):
    """Without its isolation, it shares the cache like any other program."""
    command = "pytest --numprocesses 4 --override-ini python_files=suite.py suite.py"
    suite = shop.start(command.split(), MESHCACHE_ISOLATE_TESTS="no")

    assert 0 == suite.process.wait(120)
    assert shop.count("loads") == USERS + shop.count("saves")
    assert [] == suite.processes()
    assert [] == shop.files()
    assert "" == shop.trouble()


def test_waiting_greenlet_does_not_block_others(shop, cluster):
    command = ["python", "greenlets.py", cluster, str(shop.place)]
    program = shop.start(command)

    assert 0 == program.process.wait(120)
    name, loads, turns = (shop.at / "server.log").read_text().split()[:3]
    assert ("Ada", "1") == (name, loads)
    assert int(turns) > 20  # Of a hundred, on an idle machine.
