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


@pytest.mark.parametrize("selection", ["not mariadb", "mariadb"])
def test_a_django_site_with_several_databases(request, postgresql, replica, selection):
    mariadb = request.getfixturevalue("mariadb").path if selection == "mariadb" else ""
    folder = request.getfixturevalue("tmp_path")
    paths = [postgresql.path, replica.path, mariadb, str(folder)]
    tests = Path(__file__).with_name("django_databases.py")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short", "-k", selection, tests],
        cwd=tests.parents[3],
        env=os.environ | {"DATABASES": json.dumps(paths)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert 0 == done.returncode, done.stdout + done.stderr
