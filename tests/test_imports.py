"""A command imports the engine only if it needs one, and a server early enough."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PRELUDE = """
import os, sys
os.environ.update(MESHCACHE_RUNTIME_DIR=sys.argv[1], MESHCACHE_LINGER="0")
def has_engine():
    return bool({"zmq", "meshcache.engine.engine"} & sys.modules.keys())
def list_modules():
    return {name for name in sys.modules if name.startswith(("meshcache", "zmq"))}
"""
AS_A_USER = "os.geteuid = lambda: 1000\n"


@pytest.fixture
def run(tmp_path):
    def run(code):
        command = [sys.executable, "-c", PRELUDE + code, tmp_path]
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=60, check=False
        )
        assert (0, "") == (done.returncode, done.stderr)
        return done.stdout.split()

    return run


def test_declaring_caches_imports_no_engine_until_a_fork(run):
    code = """
import meshcache
@meshcache.Cache("pages").memoize
def render(page): ...
print(has_engine(), flush=True)
if not os.fork():
    print(has_engine(), flush=True)
    os._exit(0)
os.wait()
"""
    assert ["False", "True"] == run(AS_A_USER + code)


def test_root_imports_the_engine_at_once_from_a_folder_that_others_cannot_read(
    run, tmp_path
):
    (private := tmp_path / "private").mkdir(mode=0o700)
    (private / "meshcache").symlink_to(Path(__file__).parents[1] / "meshcache")
    code = f"""
os.geteuid = lambda: 0
sys.path.insert(0, {str(private)!r})
import meshcache
print(has_engine())
"""
    assert ["True"] == run(code)


def test_a_running_node_imports_no_further_module_of_the_package(run):
    code = """
import asyncio, tempfile, meshcache
settings = {"secret": "Zq8-nV3x-41Lm-Tt0c", "replicas": 1}
first = meshcache.Node(**settings).start()
before = list_modules()
folder = tempfile.mkdtemp(dir=sys.argv[1])
seeds = [first.members()[0].address]
with meshcache.Node(seeds=seeds, runtime_dir=folder, **settings) as second:
    second.wait_ready(1)
    cache = first.cache("c")
    for key in range(20):
        cache.get_or_load(key, int, tags=["t"]), cache.incr(("n", key))
        asyncio.run(cache.aset(key, {"a": 1.5}))
    with cache.lock("l"):
        cache.invalidate_tags("t"), cache.clear()
    first.host_stats(), first._report()
first.stop()
print(*list_modules() - before)
"""
    assert [] == run("import logging; logging.disable()\n" + code)
