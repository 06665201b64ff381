"""What a node learns from the server in whose process it runs."""

from __future__ import annotations

import gc
import os
import pickle
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest

from meshcache import Cache, Node
from meshcache.clock import NEVER
from meshcache.lifecycle import lifecycle
from meshcache.lifecycle.servers import gunicorn, notices, uvicorn
from meshcache.lifecycle.servers.signals import hold_off_sigterm, is_sigterm_handled
from meshcache.lifecycle.servers.workers import is_serving
from meshcache.lifecycle.shutdown import TOLD, Expect, Notice

# Freeing a `threading.local` takes the lock that `sys._current_frames` holds.
COLLECT_AT_EACH_ALLOCATION = """
import faulthandler, gc, threading, unittest
from meshcache.lifecycle.servers.workers import is_serving
from meshcache.lifecycle.testruns import notice_run

faulthandler.dump_traceback_later(20, exit=True)
for allocations in range(1, 60):
    gc.set_threshold(1000)
    gc.collect(0)
    garbage = [threading.local()]
    garbage.append(garbage)
    del garbage
    gc.set_threshold(allocations)
    assert not {check}
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("check", ["is_serving()", "notice_run(print)"])
def test_a_garbage_collection_during_a_check_does_not_freeze_the_process(check):
    program = COLLECT_AT_EACH_ALLOCATION.format(check=check)

    assert 0 == subprocess.call([sys.executable, "-c", program])


NO_DESCRIPTORS = """
import os, resource, socket, time, meshcache

pages = meshcache.Cache("pages")  # From now on, a thread watches for a server.
server, files = socket.socket(), []
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
try:
    while True:
        files.append(open(os.devnull))
except OSError:
    time.sleep(1)
files.clear()
server.bind(("127.0.0.1", 0))
server.listen()
while not meshcache.lifecycle.lifecycle.running():
    time.sleep(0.01)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_worker_joins_although_its_descriptors_had_run_out(cluster, free_port):
    address = f"127.0.0.1:{free_port()}"
    env = os.environ | {"MESHCACHE_CLUSTER": cluster, "MESHCACHE_BIND": address}
    command = [sys.executable, "-c", NO_DESCRIPTORS]

    done = subprocess.run(command, env=env, capture_output=True, timeout=30, check=True)

    assert b"Traceback" not in done.stderr


@pytest.mark.parametrize("is_enabled", [False, True])
def test_the_check_leaves_the_garbage_collector_as_it_was(is_enabled, request):
    request.addfinalizer(gc.enable if gc.isenabled() else gc.disable)
    (gc.enable if is_enabled else gc.disable)()

    is_serving()

    assert is_enabled == gc.isenabled()


@pytest.mark.parametrize(("timeout", "deadline"), [(30, 130), (1, 101.73)])
def test_an_old_check_does_not_use_up_a_short_graceful_timeout(
    monkeypatch, timeout, deadline
):
    settings = SimpleNamespace(graceful_timeout=timeout, workers=1)
    worker = SimpleNamespace(pid=os.getpid(), cfg=settings, nr=0, max_requests=9)
    monkeypatch.setattr(gunicorn._Found, "worker", worker)
    monkeypatch.setattr(gunicorn, "list_workers", lambda **_: {})
    monkeypatch.setattr(notices, "_Checked", notices._Checked())
    for module in (gunicorn, notices):
        monkeypatch.setattr(module, "monotonic", lambda: now)
    now, worker.alive = 100, True
    assert not notices.poll_server()

    now, worker.alive = 100.9, False
    assert notices.poll_server()

    now = 100.95
    assert deadline == pytest.approx(notices.read_notice().deadline, abs=0.01)


STOP_ONE_OF_TWO_CHILDREN = """
import os, sys, time
from types import SimpleNamespace
from meshcache.clock import monotonic
from meshcache.lifecycle.servers import gunicorn
from meshcache.lifecycle.shutdown import Expect

has_forked, forking = os.pipe()
has_decided, deciding = os.pipe()
for role in sys.argv[1:]:
    if not os.fork():
        os.close(forking)
        os.read(has_forked, 1)
        if role == "stopped":
            settings = SimpleNamespace(graceful_timeout=30, workers=1)
            gunicorn._Found.worker = SimpleNamespace(pid=os.getpid(), cfg=settings)
            notice = gunicorn.read_notice(monotonic(), monotonic(), is_told=True)
            print("reload" if Expect.RELOAD in notice.expects else "stop", flush=True)
        os.close(deciding)
        os.read(has_decided, 1)
        os._exit(0)
    time.sleep(0.05)  # The kernel records a start in ticks of 10 ms.
os.close(forking)
os.close(deciding)
os.wait()
os.wait()
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    ("order", "expected"), [("other stopped", "stop"), ("stopped other", "reload")]
)
def test_only_a_process_that_was_forked_later_is_a_sign_of_a_reload(order, expected):
    command = [sys.executable, "-c", STOP_ONE_OF_TWO_CHILDREN, *order.split()]

    assert expected == subprocess.check_output(command, text=True).strip()


@pytest.mark.slow
def test_a_reload_is_awaited_only_beside_other_hosts(make_node, monkeypatch, until):
    node, reload = make_node(host_lane=False), Notice(TOLD | Expect.RELOAD)
    monkeypatch.setattr(lifecycle, "read_notice", lambda **_: reload)
    assert Expect.RELOAD not in node._read_notice(is_told=True).expects

    make_node(host_lane=False)

    until(lambda: Expect.RELOAD in node._read_notice(is_told=True).expects)
    monkeypatch.undo()


@pytest.mark.parametrize(
    ("ages", "is_reload"),
    [
        pytest.param([90, 90, 5, 5, 5], True, id="a new set"),
        pytest.param([90, 90, 0.1], True, id="a smaller set"),
        pytest.param([90, 0.1], False, id="a recycled worker"),
        pytest.param([99, 90, 5], False, id="a helper and a recycled worker"),
    ],
)
def test_one_of_three_workers_has_no_deadline_in_a_reload(monkeypatch, ages, is_reload):
    def list_workers(*, only_younger=False):
        return dict(enumerate(age for age in ages if age < 80 or not only_younger))

    settings = SimpleNamespace(graceful_timeout=10, workers=3)
    worker = SimpleNamespace(pid=os.getpid(), cfg=settings)
    monkeypatch.setattr(gunicorn._Found, "worker", worker)
    monkeypatch.setattr(gunicorn, "list_workers", list_workers)
    monkeypatch.setattr(gunicorn, "monotonic", lambda: 100)

    notice = gunicorn.read_notice(100, 100, is_told=True)

    assert (NEVER if is_reload else 110) == notice.deadline


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [False, True])
def test_a_lone_stop_promises_a_restart_only_with_shared_memory(
    make_node, free_port, caplog, is_shared
):
    node = make_node(seeds=[f"127.0.0.1:{free_port()}"], host_lane=is_shared)
    node.wait_ready().cache("sessions").set("visitor", "logged in")

    node.stop()

    (warning,) = (text for text in caplog.messages if "They are lost" in text)
    assert is_shared == ("same shared memory" in warning)


@pytest.mark.parametrize(
    ("module", "expected"), [("uvicorn.server", [False]), ("uvicorn.protocols", [])]
)
def test_only_uvicorns_own_sigterm_stops_the_nodes(monkeypatch, module, expected):
    """An application that raises it is called from uvicorn's protocols."""
    raised, stops = [], []
    monkeypatch.setattr(uvicorn._Hook, "is_installed", False)
    monkeypatch.setattr(uvicorn._Hook, "stop", None)
    monkeypatch.setitem(sys.modules, "uvicorn", SimpleNamespace())
    monkeypatch.setattr(signal, "raise_signal", raised.append)
    monkeypatch.setattr(signal, "getsignal", lambda _: signal.SIG_IGN)
    uvicorn.stop_with_uvicorn(stops.append, is_clustered=False)

    exec("signal.raise_signal(signal.SIGTERM)", {"__name__": module, "signal": signal})

    assert ([signal.SIGTERM], expected) == (raised, stops)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN])
def test_an_exiting_process_is_not_said_to_lack_a_sigterm_handler(request, handler):
    before = signal.signal(signal.SIGTERM, handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, before))

    assert not is_sigterm_handled()
    with hold_off_sigterm():
        assert is_sigterm_handled()
    assert not is_sigterm_handled()


def test_raise_signal_still_behaves_like_a_builtin(monkeypatch):
    monkeypatch.setattr(signal, "raise_signal", uvicorn._Hook(print))

    class Sender:
        send = signal.raise_signal

    assert signal.raise_signal is Sender().send
    assert signal.raise_signal is pickle.loads(pickle.dumps(signal.raise_signal))


def test_a_write_waits_for_a_leave_that_begins_during_its_own_wait(monkeypatch):
    node = Node(bind="127.0.0.1:0", cluster=f"leave-{os.getpid()}", linger=0).start()
    wait = node._await_leave

    def end_leave(_timeout):
        node._stopped = False

    def begin_leave():
        monkeypatch.setattr(node, "_await_leave", wait)
        node.stop()
        node._join_leave = end_leave

    monkeypatch.setattr(node, "_await_leave", begin_leave)
    try:
        Cache("things", node=node).set("key", 1)

        assert 1 == Cache("things", node=node).get("key")
    finally:
        node.stop()
