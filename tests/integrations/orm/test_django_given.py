"""Runs `django_given.py`, whose settings need a process of their own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("django")

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WITHOUT_DEPENDS_ON = """
import django
from django.conf import settings

backend = {"BACKEND": "meshcache.integrations.django.MeshCache"}
settings.configure(INSTALLED_APPS=["meshcache"], CACHES={"default": backend})
django.setup()
from django.core.cache import cache
from django.db.models import Model, QuerySet
from django.middleware.cache import FetchFromCacheMiddleware
from django.templatetags.cache import CacheNode

cache.set("key", 1)
assert "__getattribute__" not in vars(Model)
assert "_result_cache" not in vars(QuerySet)
for method in Model.from_db, CacheNode.render, FetchFromCacheMiddleware.process_request:
    assert not hasattr(method, "__wrapped__"), method
assert 0 == cache.get_region().runtime.store.shared.tag_version
"""


def run_python(*arguments):
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, done.stdout + done.stderr


def test_results_follow_given_rows_and_pages_follow_results():
    tests = Path(__file__).with_name("django_given.py")

    run_python("-m", "pytest", "-q", "--tb=short", tests)


def test_a_project_without_depends_on_gets_no_hook_and_no_broadcast(
    monkeypatch, cluster, tmp_path
):
    monkeypatch.setenv("MESHCACHE_CLUSTER", cluster)
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))

    run_python("-c", WITHOUT_DEPENDS_ON)
