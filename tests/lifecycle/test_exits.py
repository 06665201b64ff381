"""The node outlives the application's exit handlers, whatever was imported when."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.servers.two_hosts import KEYS, SECRET, count_owners, fill

pytestmark = [pytest.mark.slow, pytest.mark.processes]

HEAD = """
import atexit, sys

def count_exit():
    print(sys.modules["meshcache"].Cache("exits").incr("all"), flush=True)

def serve():
    import meshcache
    meshcache.start()
    meshcache.Cache("exits").incr("all")
"""
IN_CHILD = """
import multiprocessing.util

def run():
    {}
    serve()

if __name__ == "__main__":
    multiprocessing.get_context("{}").Process(target=run).start()
"""
FINALIZE = "multiprocessing.util.Finalize(None, count_exit, exitpriority=0)"
PROGRAMS = {
    "before the import": "atexit.register(count_exit); serve()",
    "before multiprocessing": (
        "import meshcache; atexit.register(count_exit); "
        "import multiprocessing.util; serve()"
    ),
    "in a spawned child": IN_CHILD.format("atexit.register(count_exit)", "spawn"),
    "in a forked child": IN_CHILD.format(FINALIZE, "fork"),
    "in a child of a fork server": IN_CHILD.format(FINALIZE, "forkserver"),
}


@pytest.fixture
def environ(tmp_path, cluster):
    (tmp_path / "run").mkdir()
    return os.environ | {
        "MESHCACHE_CLUSTER": cluster,
        "MESHCACHE_RUNTIME_DIR": str(tmp_path / "run"),
        "MESHCACHE_LINGER": "0",
    }


@pytest.mark.parametrize("name", PROGRAMS)
def test_an_exit_handler_writes_before_the_node_stops(tmp_path, environ, name):
    (program := tmp_path / "program.py").write_text(HEAD + PROGRAMS[name])

    done = subprocess.run(
        [sys.executable, program], env=environ, capture_output=True, check=True
    )

    assert (b"2\n", b"") == (done.stdout, done.stderr)
    assert [] == [*tmp_path.rglob("shared")], "only a stop removes the store"


CELERY_APP = """
import os, signal, celery, celery.signals, meshcache

app = celery.Celery(broker="memory://")
exits = meshcache.Cache("exits")
exits.incr("all")
celery.signals.worker_process_init.connect(lambda **_: exits.get("all"), weak=False)
celery.signals.worker_process_shutdown.connect(
    lambda **_: open("count", "w").write(str(exits.incr("all"))), weak=False
)
celery.signals.worker_ready.connect(
    lambda **_: os.kill(os.getpid(), signal.SIGTERM), weak=False
)
app.worker_main(["worker", "--concurrency", "1", "--without-mingle"])
"""


def test_a_receiver_of_celerys_shutdown_writes_before_the_node_stops(tmp_path, environ):
    pytest.importorskip("celery")
    command = [sys.executable, "-c", CELERY_APP]

    subprocess.run(command, env=environ, cwd=tmp_path, timeout=90, check=True)

    assert "2" == (tmp_path / "count").read_text()


LOG_AT_EXIT = """
import logging, meshcache

logging.basicConfig(filename="log", filemode="w")
meshcache.start(seeds="127.0.0.1:1").wait_ready()
meshcache.Cache("sessions").set("visitor", "logged in")
"""


def test_a_warning_of_the_stop_reaches_a_handler_before_that_is_closed(
    tmp_path, environ
):
    command = [sys.executable, "-c", LOG_AT_EXIT]

    subprocess.run(command, env=environ, cwd=tmp_path, check=True)

    assert "They are lost" in (tmp_path / "log").read_text()


IMPORT_AT_EXIT = """
import atexit, logging.handlers

buffer = logging.handlers.MemoryHandler(9, target=logging.FileHandler("log"))
logging.root.addHandler(buffer)
logging.warning("buffered")
atexit.register(lambda: __import__("meshcache").Cache("exits").incr("all"))
"""


def test_a_first_import_in_an_exit_handler_leaves_the_logs_flushed(tmp_path, environ):
    command = [sys.executable, "-c", IMPORT_AT_EXIT]

    subprocess.run(command, env=environ, cwd=tmp_path, check=True)

    assert "buffered" in (tmp_path / "log").read_text()


STUCK_HANDLER = """
import atexit, sys
atexit.register(sys.stdin.read)
import meshcache
meshcache.start()
sys.stdin.readline()
"""


def test_a_stuck_exit_handler_does_not_hold_up_the_handover(
    environ, make_node, free_port, until
):
    address = f"127.0.0.1:{free_port()}"
    other = make_node(seeds=[address], secret=SECRET, directory=False, host_lane=False)
    environ |= {"MESHCACHE_BIND": address, "MESHCACHE_SECRET": SECRET}
    command = [sys.executable, "-c", STUCK_HANDLER]
    with subprocess.Popen(command, env=environ, stdin=subprocess.PIPE) as process:
        try:
            until(lambda: count_owners(other) == 2 and other.settled, 60)
            things = fill(other)
            os.write(process.stdin.fileno(), b"exit\n")
            until(lambda: count_owners(other) == 1 and other.settled, 30)
        finally:
            process.kill()

    assert len(KEYS) == len(things.get_many(KEYS))


SERVICE = """
import atexit, os, sys

def count_exit():
    print(meshcache.Cache("exits").incr("all"), flush=True)

{before}
import meshcache
meshcache.start()
{after}
atexit.register(count_exit)
sys.stdin.readline()
"""
DIRECT, CALLED = "atexit.register(os._exit, 0)", "atexit.register(lambda: os._exit(0))"
ENDINGS = {
    # The code before and after the import, and whether the node announces its leave.
    "os._exit before": (DIRECT, "", True),
    "os._exit after": ("", DIRECT, True),
    "a call after": ("", CALLED, True),
    "a call before": (CALLED + "; atexit.register(count_exit)", "", True),
    "a kill before": ("atexit.register(os.kill, os.getpid(), 9)", "", False),
}


@pytest.mark.parametrize("name", ENDINGS)
def test_an_exit_handler_that_ends_the_process_loses_nothing(
    environ, make_node, free_port, until, name
):
    before, after, leaves = ENDINGS[name]
    address = f"127.0.0.1:{free_port()}"
    other = make_node(seeds=[address], secret=SECRET, directory=False, host_lane=False)
    environ |= {"MESHCACHE_BIND": address, "MESHCACHE_SECRET": SECRET}
    environ["MESHCACHE_SEEDS"] = other.me.address
    command = [sys.executable, "-c", SERVICE.format(before=before, after=after)]
    with subprocess.Popen(command, env=environ, stdin=subprocess.PIPE) as process:
        try:
            until(lambda: count_owners(other) == 2 and other.settled, 60)
            things = fill(other)
            (service,) = (m for m in other.members() if m.address == address)
            process.communicate(b"exit\n", 60)
        finally:
            process.kill()

    assert len(KEYS) == len(things.get_many(KEYS))
    assert 1 + before.count("count_exit") == other.cache("exits").get("all")
    states = {m.state.name for m in other.members() if m.node_id == service.node_id}
    assert not leaves or states <= {"LEFT"}


QUEUED_LOGS = """
import atexit, logging.handlers, queue
{before}
log = logging.handlers.QueueListener(queue.SimpleQueue(), logging.FileHandler("log"))
logging.root.addHandler(logging.handlers.QueueHandler(log.queue))
log.start()
atexit.register(log.stop)
import meshcache
meshcache.start(seeds="127.0.0.1:1").wait_ready()
meshcache.Cache("sessions").set("visitor", "logged in")
"""


@pytest.mark.parametrize("before", ["", "import meshcache", f"import os; {DIRECT}"])
def test_a_warning_of_the_stop_is_printed_if_an_exit_handler_ends_the_logging(
    tmp_path, environ, before
):
    command = [sys.executable, "-c", QUEUED_LOGS.format(before=before)]

    done = subprocess.run(
        command, env=environ, cwd=tmp_path, capture_output=True, check=True
    )

    assert 1 == done.stderr.count(b"They are lost")
