"""Under each configuration of docs/guides/servers.md, a host joins and hands over."""

from __future__ import annotations

import shlex
import signal
from contextlib import ExitStack

import pytest

from tests.manual import DOCS, list_blocks
from tests.servers.two_hosts import (
    ABRUPT,
    KEYS,
    LATE,
    count_by_job,
    count_by_request,
    count_owners,
    fill,
    is_listening,
    read_log,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.release,
    pytest.mark.timeout(300),
]

BLOCKS = list_blocks(DOCS / "guides" / "servers.md")
COMMANDS = {b.text.split()[0]: b.text for b in BLOCKS if b.language == "sh"}
COMMANDS["uwsgi"] = "uwsgi --ini uwsgi.ini --module shop.wsgi"

APPLICATIONS = {
    "shop": "quiet_app:app",
    "shop.asgi:application": "quiet_app:asgi",
    "shop.tasks": "quiet_app",
    "shop.wsgi": "quiet_app:wsgi",
    "shop.wsgi:application": "quiet_app:wsgi",
}
SERVERS = {
    # The option that gives it the test's address, and its number of nodes.
    "celery": ("", 2),
    "daphne": ("--port={port}", 1),
    "granian": ("--port={port}", 2),
    "gunicorn": ("--bind=127.0.0.1:{port}", 2),
    "hypercorn": ("--bind=127.0.0.1:{port}", 2),
    "rq": ("--url=redis://127.0.0.1:{port}", 2),
    "uvicorn": ("--port={port}", 2),
    "uwsgi": ("--http-socket=127.0.0.1:{port}", 1),
    "waitress-serve": ("--listen=127.0.0.1:{port}", 1),
}


@pytest.mark.parametrize("name", COMMANDS)
def test_a_host_joins_unasked_and_hands_over(shop, address, other, until, name):
    option, nodes = SERVERS[name]
    command = [APPLICATIONS.get(word, word) for word in shlex.split(COMMANDS[name])]
    at = len(command) if name == "rq" else 1
    command[at:at] = option.format(port=shop.port).split()
    [ini] = (block.text for block in BLOCKS if block.language == "ini")
    (shop.at / "uwsgi.ini").write_text(ini)
    if has_jobs := name in {"celery", "rq"}:
        shop.environ["REDIS"] = f"redis://127.0.0.1:{shop.port}"
        shop.start(f"redis-server --bind 127.0.0.1 --port {shop.port}".split())
        until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)

    style = "memoize" if name == "rq" else "django"
    server = shop.start(command, STYLE=style, HANDLER="", MESHCACHE_SEEDS=address)
    until(lambda: is_listening(f"127.0.0.1:{shop.port}"), 60)
    until(lambda: is_listening(address), 60)  # Or both hosts would begin alone.
    until(lambda: count_owners(other) == 1 + nodes and other.settled, 60)
    things = fill(other)
    with ExitStack() as stack:
        if has_jobs:
            assert len(KEYS) == count_by_job(shop, name, until)
        else:
            assert len(KEYS) == count_by_request(shop.port, stack)
    server.signal(signal.SIGTERM)

    until(lambda: count_owners(other) == 1 and other.settled, 60)
    assert len(KEYS) == len(things.get_many(KEYS)), read_log(shop)
    assert not any(warning in read_log(shop) for warning in (LATE, ABRUPT))
