"""What a node learns from the server in whose process it runs."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from meshcache.lifecycle.servers import gunicorn, notices
from meshcache.lifecycle.servers.workers import is_serving

# Freeing a `threading.local` takes the lock that `sys._current_frames` holds.
COLLECT_AT_EACH_ALLOCATION = """
import faulthandler, gc, threading
from meshcache.lifecycle.servers.workers import is_serving

faulthandler.dump_traceback_later(20, exit=True)
for allocations in range(1, 60):
    gc.set_threshold(1000)
    gc.collect(0)
    garbage = [threading.local()]
    garbage.append(garbage)
    del garbage
    gc.set_threshold(allocations)
    assert not is_serving()
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_garbage_collection_during_the_check_does_not_freeze_the_process():
    assert 0 == subprocess.call([sys.executable, "-c", COLLECT_AT_EACH_ALLOCATION])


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
    assert not notices.is_server_stopping()

    now, worker.alive = 100.9, False
    assert notices.is_server_stopping()

    now = 100.95
    assert deadline == pytest.approx(notices.read_notice().deadline, abs=0.01)
