"""docs/reference/process.md lists each change to a process, and each is needed."""

from __future__ import annotations

import json
import re
import shlex
from contextlib import ExitStack

import pytest

from tests.manual import DOCS
from tests.servers.two_hosts import count_by_request, is_listening, read_log

pytestmark = [pytest.mark.slow, pytest.mark.processes]

EVERYWHERE = {"atexit", "os.register_at_fork", "sys.meta_path"}
FINALIZE = "multiprocessing.util.Finalize"
CELERY = "worker_process_init worker_ready worker_process_shutdown worker_shutdown"
WAYS = {
    # The command, and the further hooks that it needs.
    "script": ("python audited_app.py", ""),
    "gunicorn": ("gunicorn --bind 127.0.0.1:{port} audited_app:wsgi", "worker.run"),
    "uvicorn": ("uvicorn --port {port} audited_app:asgi", "signal.raise_signal"),
    "hypercorn": ("hypercorn --bind 127.0.0.1:{port} audited_app:asgi", FINALIZE),
    "granian": ("granian --port {port} --interface wsgi audited_app:wsgi", FINALIZE),
    "waitress": (
        "waitress-serve --listen 127.0.0.1:{port} audited_app:wsgi",
        "signal.SIGTERM",
    ),
    "uwsgi": (
        "uwsgi --http-socket 127.0.0.1:{port} --master --module audited_app:wsgi",
        "uwsgi.post_fork_hook uwsgi.__class__",
    ),
    "celery": (
        "celery --app audited_app:app worker --without-mingle -c 1",
        f"{CELERY} {FINALIZE}",
    ),
    "rq": ("rq worker --url {redis}", "os._exit"),
}
JOBS = {
    "celery": "celery --broker {redis} call audited_app.report",
    "rq": "rq enqueue --url {redis} audited_app.report",
}


@pytest.mark.release_unless(way=["script", "gunicorn", "uvicorn", "uwsgi"])
@pytest.mark.parametrize("way", WAYS)
def test_a_process_gets_only_the_listed_hooks_that_its_server_needs(shop, until, way):
    command, needed = WAYS[way]
    redis = shop.environ["REDIS"] = f"redis://127.0.0.1:{shop.port}"
    if way in JOBS:
        shop.start(f"redis-server --bind 127.0.0.1 --port {shop.port}".split())
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)
        shop.start(JOBS[way].format(redis=redis).split()).process.wait(60)
    shop.start(shlex.split(command.format(port=shop.port, redis=redis)))
    if "{port}" in command:
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)
        with ExitStack() as stack:
            count_by_request(shop.port, stack)
    until(lambda: (shop.at / "hooks").exists() or "Traceback" in read_log(shop), 60)

    assert "Traceback" not in read_log(shop)
    hooks = {*json.loads((shop.at / "hooks").read_text())}
    page = (DOCS / "reference" / "process.md").read_text()
    table = "".join(line for line in page.splitlines() if line.startswith("|"))
    assert set() == hooks - {*re.findall(r"`(.+?)`", table)}
    assert EVERYWHERE | {*needed.split()} == hooks
