"""A site on django-tenants answers as it does without meshcache, and has hits."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from uuid import uuid4

import pytest

from tests.integrations.generated_applications.databases import (
    find_program,
    run_database,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]


def run_site(database, mode, folder):
    settings = {
        "MESHCACHE_CLUSTER": f"test-{uuid4().hex[:12]}",
        "MESHCACHE_RUNTIME_DIR": str(folder),
    }
    done = subprocess.run(
        [sys.executable, "-m", "tests.integrations.tenant_site", database.path, mode],
        cwd=Path(__file__).parents[2],
        env=os.environ | settings,
        capture_output=True,
        text=True,
        check=False,
        timeout=150,
    )
    assert 0 == done.returncode, done.stderr
    return json.loads(done.stdout)


def test_tenants_languages_and_zones_get_their_own_answers(tmp_path):
    if not (find_spec("django_tenants") and find_program("postgres")):
        stop = pytest.fail if os.environ.get("CI") else pytest.skip
        stop("needs django-tenants and PostgreSQL")

    with run_database("postgresql") as database:
        plain = run_site(database, "plain", tmp_path)
        cached = run_site(database, "meshcache", tmp_path)

    pairs = zip(plain["answers"], cached["answers"], strict=True)
    assert [] == [(expected, found) for expected, found in pairs if expected != found]
    assert 6 == len(plain["loads"])
    for function, loads in plain["loads"].items():
        assert cached["loads"][function] < 0.7 * loads, (
            cached["loads"],
            plain["loads"],
        )
