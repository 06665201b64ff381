"""Every benchmark runs, quickly, and prints what it measured as JSON."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from functools import cache
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.timeout(620)]

HERE = Path(__file__).parent
BENCHMARKS = sorted(HERE.glob("bench_*.py"))


@cache
def run(benchmark):
    return subprocess.run(
        [sys.executable, benchmark, "--quick", "--json"],
        env=os.environ | {"PYTHONPATH": str(HERE.parents[1])},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


def test_every_budget_names_a_measured_figure():
    ended = run(HERE / "bench_reads.py")
    series = json.loads(ended.stdout)["series"]
    budgets = tomllib.loads(HERE.joinpath("budgets.toml").read_text())

    assert {"near_hit", "host_hit"} < set(budgets)
    for budget in budgets.values():
        assert budget["reference"] in series[budget["series"]]
        assert 0 < budget["tolerance"] < 1


@pytest.mark.parametrize("benchmark", BENCHMARKS, ids=lambda path: path.stem)
def test_benchmark_runs_quickly_and_prints_json(benchmark):
    ended = run(benchmark)

    assert 0 == ended.returncode, ended.stderr
    assert json.loads(ended.stdout)


def test_a_shop_with_only_depends_on_has_no_old_page_and_few_queries():
    figures = json.loads(run(HERE / "bench_shop.py").stdout)
    plain, cached = figures["none"], figures["meshcache"]

    assert {} == cached["old"]
    assert cached["warm"]["queries"] < plain["warm"]["queries"] / 10
    assert {} == figures["rows"]["old"]
    busy = cached["a write in 5"]["queries"]
    assert figures["rows"]["a write in 5"]["queries"] < busy / 2


def test_a_shop_with_cache_depends_on_has_no_old_page_and_few_renders():
    figures = json.loads(run(HERE / "bench_templates.py").stdout)
    plain, cached = (sum(figures[x]["renders"].values()) for x in ("none", "meshcache"))

    assert {} == figures["meshcache"]["old"]
    assert cached < plain / 20


def test_a_month_of_traffic_keeps_the_hit_ratio_and_memory_use_steady():
    days = json.loads(run(HERE / "bench_month.py").stdout)
    ratios = [day["hit_ratio"] for day in days]

    assert 30 == len(days)
    # A day of the quick run varies by about a point, so compare five-day means.
    assert 30 < sum(ratios[1:6]) / 5 < sum(ratios[-5:]) / 5 + 1
    assert days[-1]["python_blocks"] < 1.02 * days[1]["python_blocks"]
    assert days[-1]["private_kb"] <= 1.1 * days[1]["private_kb"]
