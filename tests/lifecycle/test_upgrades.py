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
    try:
        import meshcache.integrations.asgi
        print("imported", flush=True)
    except ImportError as error:
        print(error, flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("version", "expected"), [("1.0", "imported"), ("1.1", "Restart the server")]
)
def test_a_worker_does_not_mix_two_versions(tmp_path, version, expected):
    shutil.copytree(Path(meshcache.__file__).parent, tmp_path / "meshcache")
    (tmp_path / "meshcache-1.0.dist-info").mkdir()
    command = [sys.executable, "-c", MASTER, version]

    assert expected in subprocess.check_output(command, cwd=tmp_path, text=True)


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

    assert b"served\n" == subprocess.check_output(command, cwd=tmp_path, env=env)
