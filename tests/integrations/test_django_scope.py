"""Django's default scope works with any `KEY_FUNCTION`."""

from __future__ import annotations

import subprocess
import sys

import pytest

SITE = """
from django.conf import settings

def make_key(key, prefix, version):
    return f"{find_tenant(host)}:{key}"

settings.configure(CACHES={"default": {"KEY_FUNCTION": make_key}})

import meshcache
from meshcache.testing import isolated

loads = []

@meshcache.memoize
def find_tenant(host):
    loads.append(host)
    return host.upper()

@meshcache.memoize
def greet():
    return host

with isolated():
    for host in "abab":
        assert host == greet()
assert ["a", "b"] == loads, loads
"""


@pytest.mark.slow
def test_a_key_function_may_call_a_memoized_function(tmp_path):
    pytest.importorskip("django")
    (script := tmp_path / "shop.py").write_text(SITE)

    command = [sys.executable, script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert 0 == done.returncode, done.stderr
