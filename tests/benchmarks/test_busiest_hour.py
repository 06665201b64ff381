"""Overload makes a site slower, and does nothing else."""

from __future__ import annotations

import shutil
from importlib.util import find_spec

import pytest

from tests.benchmarks.bench_busiest_hour import measure, measure_all, parse_options
from tests.hosts.cgroups import why_no_limits
from tests.processes.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

HARMS = "logouts", "lost_sessions", "old_sessions", "failed_writes", "pages_failed"


@pytest.fixture(autouse=True)
def require_lab():
    if not all(map(find_spec, ("django", "gunicorn", "gevent", "fastapi", "uvicorn"))):
        pytest.skip("needs the extra `dev`")
    if reason := why_not() or why_no_limits():
        pytest.skip(reason)


@pytest.mark.parametrize(
    ("cache", "worker"),
    [
        ("backups", "threads"),
        pytest.param("plain", "threads", marks=pytest.mark.release),
        pytest.param("backups", "sync", marks=pytest.mark.release),
        pytest.param("backups", "gevent", marks=pytest.mark.release),
        pytest.param("backups", "asyncio", marks=pytest.mark.release),
    ],
)
def test_a_rush_loses_nothing_and_repeats_few_loads(tmp_path, cache, worker):
    arguments = f"--worker {worker} --threads 16 --rates 90 --seconds 15".split()

    (row,) = measure(cache, parse_options([*arguments, "--logs", str(tmp_path)]))

    assert {} == {name: row[name] for name in HARMS if row[name]}, row
    assert 0 < row["loads_needed"] <= row["loads"] <= 1.2 * row["loads_needed"]
    assert row["refused"], "the site was not overloaded"


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_figures_include_the_round_trip_and_the_workers_that_have_ended():
    arguments = "--together --caches backups redis --worker sync --hosts 2 --cores 1"
    arguments += " --rates 10 --seconds 10 --max-requests 12 --round-trip-ms 4"
    arguments += " --master-imports"

    (ours,), (redis,) = measure_all(parse_options(arguments.split()))

    assert redis["cache_ms"] >= 9 * 4
    for row in (ours, redis):
        assert row["round_trip_ms"] >= 4
        assert row["cpu_ms"] >= 20
        assert 0 < row["recycled"] <= row["pages"] / 12
