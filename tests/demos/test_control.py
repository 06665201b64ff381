"""Stopping the demo's worker processes."""

from __future__ import annotations

import signal
import sys

import pytest
from launcher import control

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def stop_worker(exit_seconds):
    """Stop a worker that closes its output, and then takes so long to exit."""
    script = f"import os, time; input(); os.close(1); time.sleep({exit_seconds})"
    fleet = control.Fleet(lambda _: [sys.executable, "-c", script])
    worker = fleet.start(0)
    fleet.close()
    return worker.process.returncode, worker in fleet.forced


def test_a_worker_that_exits_slowly_is_not_killed():
    assert (0, False) == stop_worker(exit_seconds=1.5)


def test_a_worker_that_does_not_exit_is_killed_and_reported(monkeypatch):
    monkeypatch.setattr(control, "_STOP_S", 0.2)

    assert (-signal.SIGKILL, True) == stop_worker(exit_seconds=60)
