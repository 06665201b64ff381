"""Finding the server reads the main thread's stack while the application runs."""

from __future__ import annotations

import gc
import subprocess
import sys

import pytest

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
