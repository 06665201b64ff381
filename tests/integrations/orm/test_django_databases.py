"""Runs `django_databases.py`, whose settings need a process of their own."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("django")

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_a_django_site_with_several_databases(postgresql, replica, mariadb, tmp_path):
    paths = [postgresql.path, replica.path, mariadb.path, str(tmp_path)]
    tests = Path(__file__).with_name("django_databases.py")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short", tests],
        cwd=tests.parents[3],
        env=os.environ | {"DATABASES": json.dumps(paths)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert 0 == done.returncode, done.stdout + done.stderr
