"""Behaviour of the cachelib backend that cachelib's own suite does not cover."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from meshcache import NodeClosed
from meshcache.testing import isolated

pytest.importorskip("cachelib")

from meshcache.integrations.cachelib import MeshCache

pytestmark = pytest.mark.slow


@pytest.fixture
def node():
    with isolated(max_value_bytes=4096) as node:
        yield node


@pytest.fixture
def cache(node) -> MeshCache:
    return MeshCache()


def test_oversized_value_is_refused_and_deletes_the_old_one(cache):
    cache.set("a", 1)

    assert not cache.set("a", "x" * 5000)
    assert ["b"] == cache.set_many({"a": "x" * 5000, "b": 2})
    assert [None, 2] == cache.get_many("a", "b")


def test_caches_of_one_name_share_their_data(cache):
    cache.set("a", 1)

    assert 1 == MeshCache("cachelib", default_timeout=9).get("a")
    assert None is MeshCache("sessions").get("a")


def test_failed_writes_return_false_but_a_failed_add_raises(node, cache):
    node.stop()

    assert not cache.set("a", 1)
    with pytest.raises(NodeClosed):
        cache.add("a", 1)
    assert not cache.delete("a")
    assert not cache.clear()
    assert [] == cache.set_many({"a": 1})
    assert None is cache.inc("a")
    assert None is cache.get("a")


TWO_SITES = """
import flask, flask_caching

def open_cache(**settings):
    settings["CACHE_TYPE"] = "meshcache.integrations.cachelib.MeshCache"
    return flask_caching.Cache(flask.Flask("site"), config=settings)

shop = open_cache(CACHE_KEY_PREFIX="shop_", CACHE_OPTIONS={"socket_timeout": 1})
blog = open_cache(CACHE_KEY_PREFIX="blog_", CACHE_DEFAULT_TIMEOUT=-5)
named = open_cache(CACHE_OPTIONS={"name": "other", "key_prefix": "shop_"})
shop.set("page", "shop"), blog.set("page", "blog"), blog.set("lasting", 1, 0)
print(shop.get("page"), blog.get("page"), named.get("page"), blog.get("lasting"))
blog.clear()
print(shop.get("page"), blog.get("lasting"), shop.delete_many("page"))
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    "releases",
    [
        "flask-caching==2.0.2 cachelib==0.9.0",
        pytest.param("flask-caching==2.3.1", marks=pytest.mark.release),
        pytest.param("", marks=pytest.mark.release),
    ],
    ids=["2.0", "2.3", "installed"],
)
def test_flask_caching_settings_apply_in_each_release(releases, tmp_path):
    pytest.importorskip("flask_caching")
    if releases:
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--target"]
        subprocess.run([*pip, tmp_path / "old", *releases.split()], check=True)
    environ = {"PYTHONPATH": f"{tmp_path}/old", "MESHCACHE_RUNTIME_DIR": str(tmp_path)}

    done = subprocess.run(
        [sys.executable, "-c", TWO_SITES],
        env=os.environ | environ,
        capture_output=True,
        text=True,
        check=False,
    )

    assert "shop None None 1\nshop None ['page']\n" == done.stdout, done.stderr
    assert "socket_timeout in CACHE_OPTIONS is ignored" in done.stderr


def test_default_flask_settings_keep_the_cache_name_of_earlier_releases(node):
    flask_caching = pytest.importorskip("flask_caching")
    import flask

    node.cache("cachelib", codec="pickle").set("a", 1)
    config = {"CACHE_TYPE": "meshcache.integrations.cachelib.MeshCache"}

    assert 1 == flask_caching.Cache(flask.Flask("site"), config=config).get("a")


def test_memory_is_reserved_for_the_prefix_at_startup(monkeypatch):
    declared = {}
    monkeypatch.setattr("meshcache.cache.declare_reservation", declared.__setitem__)

    MeshCache(key_prefix="sessions_", reserve="1MB")

    assert {"cachelib#sessions_": 1_000_000} == declared


def test_each_backend_has_its_own_outage_timeout(caplog):
    assert 0 == MeshCache("fragments", outage_timeout=0)._cache.region.outage_timeout
    assert [] == caplog.messages
