"""A master that has imported meshcache forks a worker after a new installation."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import meshcache

MASTER = """
import os, sys, meshcache

os.rename("meshcache-1.0.dist-info", f"meshcache-{sys.argv[1]}.dist-info")
if not os.fork():
    assert meshcache.memoize
    import meshcache.integrations.asgi
    print("imported", flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("version", "warnings"), [("1.0", 0), ("1.1", 1)])
def test_a_worker_that_mixes_two_versions_runs_and_warns(tmp_path, version, warnings):
    shutil.copytree(Path(meshcache.__file__).parent, tmp_path / "meshcache")
    (tmp_path / "meshcache-1.0.dist-info").mkdir()
    command = [sys.executable, "-c", MASTER, version]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True)

    assert b"imported\n" == done.stdout
    assert warnings == done.stderr.count(b"Restart the server")


DJANGO_MASTER = """
import os, meshcache.apps, meshcache.integrations.django

os.rename("meshcache-1.0.dist-info", "meshcache-1.1.dist-info")
if not os.fork():
    import django
    from django.conf import settings
    from django.core.cache import cache

    backend = {"BACKEND": "meshcache.integrations.django.MeshCache"}
    settings.configure(INSTALLED_APPS=["meshcache"], CACHES={"default": backend})
    django.setup()
    print(cache.get_or_set("page", "served"), flush=True)
    meshcache.stop()
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_django_worker_runs_its_masters_version_after_an_upgrade(tmp_path, cluster):
    shutil.copytree(Path(meshcache.__file__).parent, tmp_path / "meshcache")
    (tmp_path / "meshcache-1.0.dist-info").mkdir()
    command = [sys.executable, "-c", DJANGO_MASTER]
    env = os.environ | {"MESHCACHE_CLUSTER": cluster}

    output = subprocess.check_output(
        command, cwd=tmp_path, env=env, stderr=subprocess.STDOUT
    )

    assert b"served\n" == output
