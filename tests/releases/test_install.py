"""The demo runs outside the checkout, when pip has installed the package from git.

`.ci/build-release` checks the sdist and the wheels.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshcache import native

pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.processes,
    pytest.mark.timeout(600),
]

ROOT = Path(__file__).parents[2]
OFFLINE = ["--no-index", "--no-deps", "--no-build-isolation", "--no-cache-dir"]
DEMO = ["demo", "--nodes=2", "--seconds=2", "--rate=100", "--no-kill", "--json"]


def run_python(*arguments, cwd, exit_codes=(0,)):
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=cwd,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode in exit_codes, done.stdout + done.stderr
    return done.stdout


def test_the_demo_runs_from_an_installed_package(tmp_path, monkeypatch):
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    compiled = native.built and "TESTS_LONG" in os.environ  # Compiling is slow.
    monkeypatch.setenv("MESHCACHE_NATIVE", "yes" if compiled else "no")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    package, site = f"git+{ROOT.as_uri()}", tmp_path / "site"

    run_python("-m", "pip", "install", *OFFLINE, "-t", site, package, cwd=tmp_path)

    monkeypatch.setenv("PYTHONPATH", str(site))
    probe = "from meshcache import native; print(native.built, native.__file__)"
    assert run_python("-c", probe, cwd=tmp_path).startswith(f"{compiled} {site}")
    # The demo exits with 1 if it misses a time limit, as it may on a busy machine.
    command = site / "bin" / "meshcache"
    summary = json.loads(run_python(command, *DEMO, cwd=tmp_path, exit_codes=(0, 1)))
    assert summary["requests"] > 0
    assert (0, 0, []) == (summary["failed"], summary["wrong"], summary["crashed"])
