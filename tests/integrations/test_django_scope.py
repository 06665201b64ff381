"""Django's tenants, languages and time zones keep callers apart, and no more."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

SITES = Path(__file__).with_name("django_scopes.py")


@pytest.mark.slow
@pytest.mark.parametrize("name", re.findall(r"def (\w+)\(folder\)", SITES.read_text()))
def test_site(name):
    pytest.importorskip("django")

    command = [sys.executable, "-m", "tests.integrations.django_scopes", name]
    done = subprocess.run(
        command, cwd=SITES.parents[2], capture_output=True, text=True, check=False
    )

    assert 0 == done.returncode, done.stderr
