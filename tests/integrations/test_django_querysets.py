"""`depends_on` changes no query, and invalidates exactly the rows of a delete."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    "seeds", ["1 20", pytest.param("21 150", marks=pytest.mark.release)]
)
def test_generated_deletes_and_updates_do_what_they_do_in_plain_django(seeds):
    pytest.importorskip("django")
    script = Path(__file__).with_name("generated_querysets.py")

    subprocess.run([sys.executable, script, *seeds.split()], check=True, timeout=590)
