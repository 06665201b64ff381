"""With default options, an application answers as it does without its cache."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

for module in ("django", "sqlalchemy", "fastapi", "httpx"):
    pytest.importorskip(module)

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("orm", ["django", "sqlalchemy"])
@pytest.mark.parametrize("tenants", ["", "--tenants"])
@pytest.mark.parametrize(
    "size",
    [
        "--seeds 3",
        pytest.param("--seeds 10 --length 20 --hosts 3", marks=pytest.mark.release),
    ],
)
def test_answers_equal_those_without_the_cache(orm, tenants, size):
    module = "tests.integrations.generated_applications"
    done = subprocess.run(
        [sys.executable, "-m", module, orm, *f"{tenants} {size}".split()],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )

    assert 0 == done.returncode, done.stdout + done.stderr
    totals = json.loads(done.stdout)
    assert totals["with the cache"] < 0.7 * totals["without"]
