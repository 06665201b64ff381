"""The shops serve their pages on both caches. How fast is for people to look at."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from shutil import which

import pytest

RUN = Path(__file__).parents[2] / "demos" / "shops" / "run.py"


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(180)
@pytest.mark.parametrize("shop", ["django", "fastapi"])
def test_a_shop_serves_its_pages_on_meshcache_and_on_redis(shop):
    pytest.importorskip(shop)
    if which("redis-server") is None:
        pytest.skip("redis-server is not installed")
    short = ["--hosts", "2", "--workers", "1", "--rounds", "1", "--seconds", "1"]
    done = subprocess.run(
        [sys.executable, RUN, shop, *short], capture_output=True, text=True, check=True
    )

    lines = [line.split() for line in done.stdout.splitlines()[1:]]
    assert [[shop, "meshcache", "0"], [shop, "redis", "0"]] == [
        [name, side, failed] for name, side, *_, failed in lines
    ]
    assert all(float(pages) > 0 for _, _, pages, *_ in lines)
