"""`manage.py check` warns of sessions that the death of one host would lose."""

from __future__ import annotations

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

pytest.importorskip("django")

from meshcache.integrations import django_checks
from meshcache.runtime import default

pytestmark = pytest.mark.slow

OURS = {"BACKEND": "meshcache.integrations.django.MeshCache"}
SETTINGS = {
    "CACHES": {"default": {"BACKEND": "other.Cache"}, "sessions": OURS},
    "SESSION_CACHE_ALIAS": "sessions",
    "SESSION_ENGINE": "django.contrib.sessions.backends.cache",
}
CLUSTER = {"MESHCACHE_SEEDS": "127.0.0.1:9", "MESHCACHE_SECRET": "s" * 32}


@pytest.mark.parametrize(
    ("settings", "variables", "is_warned"),
    [
        ({}, {}, True),
        ({}, {"MESHCACHE_REPLICAS": "1"}, False),
        ({}, {"MESHCACHE_SEEDS": ""}, False),
        ({}, {"MESHCACHE_DISABLE": "1"}, False),
        ({}, {"MESHCACHE_REPLICAS": "many"}, False),
        ({"SESSION_CACHE_ALIAS": "default"}, {}, False),
        ({"SESSION_CACHE_ALIAS": "missing"}, {}, False),
        ({"SESSION_ENGINE": "django.contrib.sessions.backends.cached_db"}, {}, False),
    ],
)
def test_only_sessions_at_risk_get_a_warning(
    monkeypatch, settings, variables, is_warned
):
    monkeypatch.setattr(
        django_checks, "settings", SimpleNamespace(**SETTINGS | settings)
    )
    monkeypatch.setattr(default._default, "node", None)
    for name, value in (CLUSTER | variables).items():
        monkeypatch.setenv(name, value)

    assert is_warned == bool(django_checks.check_session_backups())
    assert default._default.node is None


@pytest.mark.processes
def test_the_app_registers_the_check(tmp_path):
    settings = SETTINGS | {"CACHES": {"default": OURS, "sessions": OURS}}
    settings |= {"SECRET_KEY": "key", "INSTALLED_APPS": ["meshcache"]}
    (tmp_path / "site_settings.py").write_text(f"globals().update({settings!r})")

    ended = subprocess.run(
        [sys.executable, "-m", "django", "check", "--settings", "site_settings"],
        cwd=tmp_path,
        env=os.environ | CLUSTER,
        capture_output=True,
        text=True,
        check=True,
    )

    assert "(meshcache.W001)" in ended.stderr
