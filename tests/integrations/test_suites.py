"""The frameworks' own tests, unmodified, on our caches.

They come from the source package of the release that is installed, and `suites/` has
the module that is put among them: it names our class, and what stands there in its way.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import pytest

ADAPTERS = Path(__file__).parent / "suites"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.processes,
    pytest.mark.timeout(400),
]


@pytest.fixture
def source(tmp_path):
    """Fetch the source package of an installed release; return its folder."""

    def fetch(project: str) -> Path:
        try:
            release = f"{project}=={version(project)}"
        except PackageNotFoundError:
            pytest.skip(f"{project} is not installed")
        pip = [
            sys.executable,
            "-m",
            "pip",
            "download",
            "-q",
            "--no-deps",
            "--no-build-isolation",
        ]
        subprocess.run(
            [*pip, f"--no-binary={project}", "--dest", tmp_path, release], check=True
        )
        [archive] = tmp_path.glob("*.tar.gz")
        subprocess.run(["tar", "-xzf", archive, "-C", tmp_path], check=True)
        [folder] = (path for path in tmp_path.iterdir() if path.is_dir())
        return folder

    return fetch


def outcome(command: list[str], folder: Path) -> str:
    """Run a suite in its own folder; return what it says last."""
    done = subprocess.run(
        [sys.executable, *command],
        cwd=folder,
        env=os.environ | {"MESHCACHE_RUNTIME_DIR": str(folder)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )

    assert 0 == done.returncode, done.stdout[-10_000:]
    return done.stdout[-300:]


def test_backend_passes_the_django_suite(source):
    tests = source("django") / "tests"
    ours = tests / "meshcache_tests"
    ours.mkdir()
    (ours / "__init__.py").touch()
    shutil.copy(ADAPTERS / "django.py", ours / "tests.py")
    shutil.copy(ADAPTERS / "django_settings.py", tests / "meshcache_settings.py")
    labels = [
        "meshcache_tests",
        "cache.tests.CacheMiddlewareTest",  # also for the models that ours need
        "sessions_tests",
        "template_tests.syntax_tests.test_cache",
    ]
    options = ["--settings=meshcache_settings", "--parallel=1", "--verbosity=0"]

    said = outcome(["runtests.py", *options, *labels], tests)

    # Three skips are about culling, which neither Redis nor memcached have; four are
    # of the sessions' own: they have no expiry in cookies.
    assert "OK (skipped=7, expected failures=1)" in said


def run_pytest(folder: Path, adapter: str, *options: str) -> str:
    """Run the tests that *adapter* puts among those of *folder*."""
    shutil.copy(ADAPTERS / adapter, folder / "tests" / "test_meshcache.py")
    return outcome(["-m", "pytest", "-q", *options, "tests/test_meshcache.py"], folder)


def test_backend_passes_the_cachelib_suite(source):
    said = run_pytest(source("cachelib"), "cachelib.py")

    assert "14 passed in" in said


def test_backend_passes_the_flask_caching_suite(source):
    folder = source("flask-caching")

    # Two of them are about a method that only its cache on Redis has.
    said = run_pytest(folder, "flask_caching.py", "-k=not test_cache_unlink")

    assert "128 passed" in said


def test_backend_passes_the_dogpile_suite(source):
    said = run_pytest(source("dogpile.cache"), "dogpile.py")

    assert "56 passed in" in said
