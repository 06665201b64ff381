"""Litestar's stores on our cache. Its own tests of them are not in its package."""

from __future__ import annotations

from datetime import timedelta

import pytest

pytest.importorskip("litestar")

from litestar import Litestar, get
from litestar.stores.registry import StoreRegistry
from litestar.testing import TestClient

from meshcache.integrations.litestar import MeshCache
from meshcache.testing import isolated

pytestmark = pytest.mark.slow


@pytest.fixture
def store(meshcache_node) -> MeshCache:
    return MeshCache()


def test_entries_expire_unless_renewed_or_permanent(store, meshcache_time, runner):
    async def use() -> list:
        await store.set("brief", "x", expires_in=10)
        await store.set("renewed", b"x", expires_in=timedelta(seconds=10))
        await store.set("lasting", b"x")
        said = [await store.expires_in(k) for k in ("brief", "lasting", "missing")]
        await store.get("renewed", renew_for=60)
        await store.get("lasting", renew_for=60)
        meshcache_time.advance(11)
        return said + [await store.get(k) for k in ("brief", "renewed", "lasting")]

    assert [10, -1, None, None, b"x", b"x"] == runner.run(use())


def test_a_value_over_the_limit_removes_the_old_one(runner):
    with isolated(max_value_bytes=4096):
        store = MeshCache()
        runner.run(store.set("session", b"old"))
        runner.run(store.set("session", bytes(5000)))

        assert runner.run(store.get("session")) is None


def test_delete_all_includes_nested_namespaces(store, runner):
    async def use() -> list:
        inner, other = store.with_namespace("a"), store.with_namespace("b")
        deep = inner.with_namespace("a")
        for one in (store, inner, other, deep):
            await one.set("key", b"x")
        await inner.delete_all()
        return [await one.exists("key") for one in (store, inner, other, deep)]

    assert [True, False, True, False] == runner.run(use())


def test_handler_response_is_cached():
    made = []

    @get("/tea", cache=60, sync_to_thread=False)
    def tea() -> str:
        made.append(1)
        return "green"

    stores = StoreRegistry(default_factory=MeshCache().with_namespace)
    # By default, Litestar would set the root logger to INFO for all later tests.
    app = Litestar([tea], stores=stores, logging_config=None)
    with isolated(), TestClient(app) as client:
        answers = [client.get("/tea").text for _ in range(2)]

    assert (["green"] * 2, [1]) == (answers, made)
