"""Redis clients in the workers of two hosts, while gunicorn replaces those workers."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.conftest import find_free_port

pytest.importorskip("cashews")
pytest.importorskip("fastapi")
pytest.importorskip("uvicorn_worker")

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]

WORKERS = 2
PROCESSES_PER_HOST = 5
MAX_ROUNDS = 5000


def start_host(stack, variables):
    """Start gunicorn; return a function that requests a path from it."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    line = [sys.executable, "-m", "gunicorn", "cashews_site:app"]
    line += ["--bind", f"fd://{listener.fileno()}", "--workers", str(WORKERS)]
    line += ["--worker-class", "uvicorn_worker.UvicornWorker", "--timeout", "120"]
    line += ["--max-requests", "150", "--max-requests-jitter", "100"]
    server = subprocess.Popen(
        line,
        cwd=Path(__file__).parent,
        env=os.environ | variables,
        pass_fds=[listener.fileno()],
    )
    stack.enter_context(server)
    stack.callback(server.terminate)
    url, opener = (
        f"http://127.0.0.1:{listener.getsockname()[1]}",
        build_opener(ProxyHandler({})),
    )

    def request(path):
        for _ in range(2):
            try:
                with opener.open(url + path, timeout=120) as response:
                    return json.load(response)
            except ConnectionResetError:  # uvicorn accepted it, and exited unread.
                continue
        pytest.fail(f"{path} got no response")

    return request


@pytest.mark.timeout(400)
def test_no_call_fails_and_no_deleted_price_is_served(cluster, tmp_path, until):
    ports = find_free_port(), find_free_port()
    shared = {
        "MESHCACHE_CLUSTER": cluster,
        "MESHCACHE_SECRET": "a secret of enough characters",
        "MESHCACHE_SEEDS": ",".join(f"127.0.0.1:{port}" for port in ports),
        "MESHCACHE_LINGER": "60",
    }
    with ExitStack() as stack:
        hosts = []
        for port in ports:
            (folder := tmp_path / str(port)).mkdir()
            own = {"MESHCACHE_BIND": f"127.0.0.1:{port}"}
            own["MESHCACHE_RUNTIME_DIR"] = str(folder)
            hosts.append(start_host(stack, shared | own))
        until(lambda: all(host("/hosts") == 2 for host in hosts), 120)
        pids = [set(), set()]

        def call(side, action, name):
            pid, result = hosts[side % 2](f"/{action}/{name}")
            pids[side % 2].add(pid)
            return result

        for turn in range(MAX_ROUNDS):
            assert call(turn, "set", turn)
            assert "old" == call(turn + 1, "get", turn)
            assert call(turn, "delete", turn)
            assert call(turn + 1, "get", turn) is None
            if min(map(len, pids)) >= PROCESSES_PER_HOST:
                break
        else:
            pytest.fail("gunicorn did not replace its workers")
