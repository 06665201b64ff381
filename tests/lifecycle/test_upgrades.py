"""A master that has imported meshcache forks a worker."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

# A child of a process that listens counts as a server's worker.
MASTER = """
import os, socket, sys, meshcache.preload, forms

port = socket.create_server(("127.0.0.1", 0)) if sys.argv[3] == "server" else None
os.rename(f"{sys.argv[1]}-1.0.dist-info", f"{sys.argv[1]}-{sys.argv[2]}.dist-info")
if not os.fork():
    print("served", flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("meshcache 1.1 server", "meshcache"),
        ("PyForms 1.1 server", "pyforms"),
        ("PyForms 1.0 server", None),
        ("reports 1.1 server", None),
        ("PyForms 1.1 script", None),
    ],
)
def test_a_worker_names_the_replaced_packages_that_it_has_inherited(
    tmp_path, change, named
):
    packages = {"meshcache": "meshcache", "PyForms": "forms", "reports": "reports"}
    for package, module in packages.items():
        (record := tmp_path / f"{package}-1.0.dist-info").mkdir()
        (record / "RECORD").write_text(f"{module}/__init__.py,,\n")
    (tmp_path / "forms.py").touch()
    (tmp_path / "master.py").write_text(MASTER)
    command = [sys.executable, "master.py", *change.split()]

    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, check=True
    )

    assert "served\n" == done.stdout
    if named:
        (warning,) = done.stderr.splitlines()
        assert f"old version of {named}, and" in warning
        assert "Restart the server" in warning
    else:
        assert "" == done.stderr


DJANGO_MASTER = """
import os, sys, meshcache.preload, meshcache.apps, meshcache.integrations.django

if not os.fork():
    inherited = set(sys.modules)
    import django
    from django.conf import settings
    from django.core.cache import cache

    backend = {"BACKEND": "meshcache.integrations.django.MeshCache"}
    settings.configure(INSTALLED_APPS=["meshcache"], CACHES={"default": backend})
    django.setup()
    print(cache.get_or_set("page", "served"))
    print([m for m in sys.modules.keys() - inherited if "meshcache" in m], flush=True)
    meshcache.stop()
    os._exit(0)
os.wait()
"""


def test_a_django_worker_inherits_all_of_meshcache_that_it_needs(cluster):
    env = os.environ | {"MESHCACHE_CLUSTER": cluster}

    output = subprocess.check_output([sys.executable, "-c", DJANGO_MASTER], env=env)

    assert b"served\n[]\n" == output


CONFIGURE_LOGGING = """
import logging.config, meshcache.preload

handlers = {"console": {"class": "logging.StreamHandler"}}
config = {"version": 1, "handlers": handlers, "root": {"handlers": ["console"]}}
"""
SITES = {
    "plain": "logging.config.dictConfig(config); meshcache.Cache('pages')",
    "django": "import django.conf; django.conf.settings.configure("
    "INSTALLED_APPS=['meshcache'], LOGGING=config); django.setup()",
}


@pytest.mark.parametrize("site", SITES)
def test_a_preloaded_package_warns_although_existing_loggers_are_disabled(
    tmp_path, site
):
    start = "meshcache.start(arena_dir='missing', runtime_dir='.')"
    command = [sys.executable, "-c", f"{CONFIGURE_LOGGING}\n{SITES[site]}\n{start}"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True)

    assert b"Shared memory is unavailable" in done.stderr
