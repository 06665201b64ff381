"""A server whose internals have changed costs one warning, and its host hands over.

Each server runs from a copy of its package, in which one name is replaced throughout.
"""

from __future__ import annotations

import re
import shlex
import shutil
import signal
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.servers.two_hosts import (
    GRACEFUL,
    KEYS,
    count_by_job,
    count_by_request,
    count_owners,
    fill,
    is_listening,
    read_log,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

COMMANDS = {
    "gunicorn": "python -m gunicorn --bind 127.0.0.1:{port} quiet_app:wsgi",
    "uvicorn": "python -m uvicorn --port {port} quiet_app:asgi",
    "hypercorn": "python -m hypercorn --bind 127.0.0.1:{port} quiet_app:asgi",
    "celery": "python -m celery --app quiet_app:app worker --without-mingle -c 1",
    "rq": "rq worker -c quiet_app --url redis://127.0.0.1:{port}",
    "uwsgi": "uwsgi --http-socket 127.0.0.1:{port} --master --enable-threads "
    f"--module changed:wsgi {GRACEFUL}",
}
NEEDED = [
    *("gunicorn.alive", "gunicorn.booted", "gunicorn.nr", "gunicorn.max_requests"),
    *("gunicorn.pid", "gunicorn.cfg", "gunicorn.graceful_timeout", "gunicorn.run"),
    "gunicorn.age",
    *("uvicorn._captured_signals", "rq._shutdown_requested_date"),
    *("hypercorn.shutdown_event", "hypercorn.max_requests"),
    *("celery.worker_process_init", "celery.worker_process_shutdown"),
    *("celery.worker_ready", "celery.worker_shutdown"),
    *("uwsgi.opt", "uwsgi.workers", "uwsgi.numproc"),
]
DISPENSABLE = ["gunicorn.spawn_worker", "uvicorn.capture_signals", "uvicorn.signal"]
"""Nothing is lost without these, so they get no warning."""


def change_server(shop, server, name):
    if server == "uwsgi":  # It is compiled, and only offers these names to Python.
        text = f"import uwsgi\ndel uwsgi.{name}\nfrom quiet_app import wsgi\n"
        (shop.at / "changed.py").write_text(text)
        return
    source = Path(find_spec(server).origin).parent
    copy = shutil.copytree(source, shop.at / server, ignore=lambda *_: ["__pycache__"])
    pattern = rf"\b{name.replace('_', '[-_]')}(?![-\w])"  # Also as an option.
    for path in copy.rglob("*.py"):
        text = re.sub(pattern, r"\g<0>_2", path.read_text())
        text = text.replace("import signal_2\n", "import signal as signal_2\n")
        text = text.replace("signal_2.signal_2", "signal_2.signal")
        path.write_text(text)
        if path.stem == name:
            path.rename(path.with_stem(f"{name}_2"))


@pytest.mark.release_unless(attribute=["gunicorn.nr", "uvicorn._captured_signals"])
@pytest.mark.parametrize("attribute", NEEDED + DISPENSABLE)
def test_a_host_hands_over_without_an_attribute(shop, other, until, attribute):
    server, name = attribute.split(".")
    change_server(shop, server, name)
    if has_jobs := server in {"rq", "celery"}:
        shop.environ["REDIS"] = f"redis://127.0.0.1:{shop.port}"
        shop.start(f"redis-server --bind 127.0.0.1 --port {shop.port}".split())
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)
    command = shlex.split(COMMANDS[server].format(port=shop.port))
    style = "flask" if "wsgi" in " ".join(command) else "memoize"
    running = shop.start(command, STYLE=style, MESHCACHE_SEEDS=other.start().me.address)
    until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 90)
    with ExitStack() as stack:  # Without its hook, a worker joins on first use.
        if server == "celery":
            count_by_job(shop, server, until)
        elif not has_jobs:
            count_by_request(shop.port, stack)
    until(lambda: count_owners(other) == 2 and other.settled, 90)
    things = fill(other)

    if server == "rq":  # Its subscriber can delay the exit by just over a minute.
        running.signal(signal.SIGTERM)
        running.process.wait(120)
    running.stop()

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    log = read_log(shop)
    assert len(KEYS) == len(things.get_many(KEYS)), log
    assert (attribute in NEEDED) == log.count("does not recognise this release"), log
    assert "Traceback" not in log, log
