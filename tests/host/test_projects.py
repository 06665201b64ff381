"""Projects on one host are warned about each other, and test runs are isolated."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from meshcache.host.projects import register_project


@pytest.fixture
def warnings_for(tmp_path, monkeypatch, caplog):
    """Return a function that starts a script in a store and returns its warnings."""
    for name in "shop", "clinic":
        (tmp_path / name).mkdir()
        (tmp_path / name / "pyproject.toml").touch()
    monkeypatch.chdir(tmp_path / "shop")

    def start(script, store_id=1):
        main = sys.modules["__main__"]
        monkeypatch.setattr(main, "__file__", str(tmp_path / script), raising=False)
        caplog.clear()
        register_project(tmp_path, store_id)
        return caplog.messages

    return start


def test_only_another_project_causes_a_warning_and_only_once(warnings_for):
    for script in "shop/app.py", "shop/jobs/night.py", "bin/gunicorn", "a/meshcache":
        assert [] == warnings_for(script)
    (warning,) = warnings_for("clinic/app.py")
    assert all(word in warning for word in ("shop", "clinic", "MESHCACHE_CLUSTER"))
    assert [] == warnings_for("clinic/app.py")


def test_an_emptied_store_has_no_other_project(warnings_for):
    assert [] == warnings_for("shop/app.py") == warnings_for("clinic/app.py", 2)


@pytest.fixture
def run_python(tmp_path):
    environment = {k: v for k, v in os.environ.items() if "MESHCACHE" not in k}
    environment |= {"MESHCACHE_RUNTIME_DIR": str(tmp_path), "MESHCACHE_LINGER": "600"}

    def run(folder, *arguments):
        folder.mkdir(exist_ok=True)
        (folder / "pyproject.toml").touch()
        command = [sys.executable, *arguments]
        done = subprocess.run(
            command,
            cwd=folder,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert 0 == done.returncode, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "warns"), [("", True), ("cluster='ours'", False)])
def test_only_the_unnamed_cluster_warns(run_python, tmp_path, settings, warns):
    code = (
        f"import meshcache; meshcache.start({settings}); meshcache.Cache('c').set(1, 1)"
    )
    assert "" == run_python(tmp_path / "shop", "-c", code)
    assert warns == ("MESHCACHE_CLUSTER" in run_python(tmp_path / "clinic", "-c", code))


SETTINGS = """
import meshcache
for _ in range(2):
    meshcache.start(cluster="site", host_lane=True)
cache = meshcache.Cache("c")
"""
TESTS = """
from django.test import SimpleTestCase
from settings import cache

class One(SimpleTestCase):
    def test(self):
        self.assertIsNone(cache.get("owner"))
        cache.set("owner", "test")
        self.assertEqual(cache.get("owner"), "test")
        cache.clear()

class Two(One):
    pass
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["1", pytest.param("2", marks=pytest.mark.release)])
def test_django_tests_neither_read_nor_change_the_site(run_python, tmp_path, workers):
    pytest.importorskip("django")
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "test_site.py").write_text(TESTS)
    run_python(tmp_path, "-c", "from settings import cache; cache.set('owner', 'site')")
    options = "--settings=settings", "--parallel", workers
    assert "Ran 2 tests" in run_python(tmp_path, "-m", "django", "test", *options)
    read = "from settings import cache; print(cache.get('owner'))"
    assert "site\n" == run_python(tmp_path, "-c", read)
