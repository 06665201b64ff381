"""No ordinary day of operations harms a visitor. See `python -m tests.days --help`."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec

import pytest

from tests.days.day import CHECKOUT, PREVIOUS_RELEASE
from tests.processes.namespaces import why_not
from tests.releases.test_upgrade import install_cached

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SAMPLE = [18, 35, 36]


@pytest.fixture(autouse=True)
def _require_lab():
    if not all(map(find_spec, ("django", "gunicorn", "uvicorn", "celery"))):
        pytest.skip("needs Django, gunicorn, uvicorn and Celery")
    if reason := why_not():
        pytest.skip(reason)


def run_days(*options: object) -> int:
    command = [sys.executable, "-m", "tests.days", *map(str, options)]
    return subprocess.run(command, cwd=CHECKOUT, check=False).returncode


@pytest.mark.timeout(400)
@pytest.mark.parametrize("seed", SAMPLE)
def test_a_day_harms_no_visitor(seed):
    assert 0 == run_days("--seeds", seed)


@pytest.mark.release
def test_a_host_that_is_removed_right_after_a_restart_of_all_hands_over():
    story = "platform=machines hosts=2 server=uvicorn; restart_all; scale_down 0"

    assert 0 == run_days("--story", story)


@pytest.mark.release
@pytest.mark.timeout(400)
def test_a_staggered_restart_of_a_slow_application_harms_no_visitor():
    site = "platform=pods hosts=3 signal_gap_ms=1500 start_gap_ms=4000 import_seconds=6"

    assert 0 == run_days("--seeds", 9, "--story", f"{site}; reload; restart_all")


@pytest.mark.release
@pytest.mark.timeout(400)
def test_backups_outlast_a_maintenance_beside_observers():
    story = "platform=machines hosts=2 replicas=1; watch; maintenance; rest; crash 0"

    assert 0 == run_days("--story", story)


@pytest.mark.release
def test_a_job_beside_an_observer_costs_no_entry_of_a_stopped_host():
    setup = (
        "platform=pods hosts=1 workers=2 tasks=1 signal_gap_ms=1500 start_gap_ms=300"
    )

    assert 0 == run_days("--story", f"{setup}; watch; maintenance 5")


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seeds", ["1-15", "16-30"])
def test_many_days_harm_no_visitor(seeds, pytestconfig):
    previous = install_cached(PREVIOUS_RELEASE, pytestconfig)
    assert 0 == run_days("--seeds", seeds, "--parallel", 3, "--previous", previous)
