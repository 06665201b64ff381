"""Importing meshcache imports all that a node needs.

A later import fails if a deploy has removed the packages, or if the process has
dropped the right to read them.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from meshcache import native

pytestmark = pytest.mark.slow

PROGRAM = """
import logging, os, sys, tempfile
os.environ.update(MESHCACHE_RUNTIME_DIR=sys.argv[1], MESHCACHE_LINGER="0")
import asyncio, meshcache
logging.disable()
before = set(sys.modules)
settings = {"secret": "Zq8-nV3x-41Lm-Tt0c", "replicas": 1}
first = meshcache.Node(**settings).start()
folder = tempfile.mkdtemp(dir=sys.argv[1])
seeds = [first.members()[0].address]
with meshcache.Node(seeds=seeds, runtime_dir=folder, **settings) as second:
    second.wait_ready(1)
    cache = first.cache("c")
    double = cache.memoize(name="double")(lambda number: 2 * number)
    for key in range(20):
        cache.get_or_load(key, int, tags=["t"]), cache.incr(("n", key))
        asyncio.run(cache.aset(key, {"a": 1.5}))
        double(key), double.invalidate(key)
    with cache.lock("l"):
        cache.invalidate_tags("t"), cache.clear()
    first.host_stats()
first.stop()
print(*set(sys.modules) - before)
"""


@pytest.mark.skipif(not native.built, reason="connections in Python import `ssl`")
def test_a_node_imports_no_further_module(tmp_path):
    command = [sys.executable, "-c", PROGRAM, tmp_path]

    done = subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=False
    )

    assert (0, "", []) == (done.returncode, done.stderr, done.stdout.split())


def test_a_node_without_a_secret_runs_where_cryptography_cannot_be_imported(tmp_path):
    """It refuses every sub-interpreter but the first that imports it."""
    program = """
import sys
sys.modules["cryptography"] = None
import meshcache
with meshcache.Node(runtime_dir=sys.argv[1], linger=0) as node:
    assert 1 == node.cache("c").incr("visits")
"""
    subprocess.run([sys.executable, "-c", program, tmp_path], timeout=60, check=True)
