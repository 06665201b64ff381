"""Behaviour of the dogpile backend that dogpile's own suite does not cover."""

from __future__ import annotations

import pytest

from meshcache.testing import isolated

pytest.importorskip("dogpile.cache")

from dogpile.cache import make_region

from meshcache.integrations.dogpile import MeshCache

pytestmark = pytest.mark.slow


@pytest.fixture
def node():
    with isolated() as node:
        yield node


def test_concurrent_regions_create_a_value_once(node, together):
    regions = [make_region().configure("meshcache") for _ in range(2)]
    created = []

    def create() -> int:
        created.append(1)
        return 7

    got = together(8, lambda i: regions[i % 2].get_or_create("a", create))

    assert ([7] * 8, [1]) == (got, created)


def test_releasing_an_expired_mutex_does_not_affect_the_next_holder(
    meshcache_time,
):
    backend = MeshCache({"lock_timeout": 5})
    old, new = backend.get_mutex("a"), backend.get_mutex("a")
    old.acquire()
    meshcache_time.advance(6)

    assert new.acquire(False)
    old.release()
    assert new.locked()


def test_region_falls_back_to_the_creator_when_writes_fail(node):
    region = make_region().configure("meshcache")
    node.stop()

    region.set("a", 1)
    region.delete("a")

    assert 2 == region.get_or_create("a", lambda: 2)


def test_an_argument_without_effect_is_logged_with_its_remedy(caplog):
    MeshCache({"name": "pages", "ttl": 60, "lock_timeout": 5})
    assert "" == caplog.text

    MeshCache({"redis_expiration_time": 60, "seeds": "cache-1"})

    assert 'write "ttl"' in caplog.text
    assert "MESHCACHE_SEEDS" in caplog.text
