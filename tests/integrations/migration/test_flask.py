"""`MigratingCache` and its commands in Flask-Caching, against a real Redis."""

from __future__ import annotations

import pickle
import random
import socket
import threading

import pytest

pytest.importorskip("flask_caching")

import flask_caching
from cachelib import serializers
from cachelib.serializers import RedisSerializer
from flask_caching.backends import RedisCache

from meshcache import ConfigError
from meshcache.integrations.migration.monitor import stop_monitors
from tests.integrations.test_differential import (
    IS_RECENT,
    TENANTS,
    Site,
    make_flask_operation,
    run_operation,
)

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Call to deprecated")]


@pytest.fixture
def describe(server, full_solo, raw, name):
    def make(stage, database=0):
        url = f"{server.url}/{database}"
        redis = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url}
        mesh = {
            "CACHE_TYPE": "meshcache.integrations.cachelib.MeshCache",
            "CACHE_OPTIONS": {"node": full_solo, "name": name},
        }
        both = mesh | {
            "CACHE_TYPE": "meshcache.integrations.flask.MigratingCache",
            "CACHE_STAGE": stage,
            "CACHE_REDIS": redis,
        }
        return {"redis": redis, "meshcache": mesh}.get(stage, both)

    return make


def run(site, command, *arguments, fails=False):
    runner = site.app.test_cli_runner()
    result = runner.invoke(
        args=[f"meshcache_{command}", *arguments], catch_exceptions=False
    )
    assert fails == result.exit_code, result.output
    return result.output


@pytest.mark.parametrize(
    "stages",
    [
        ["redis", "shadow", "redis-first"],
        ["redis-first", "mesh-first"],
        ["mesh-first", "meshcache"],
    ],
    ids="+".join,
)
def test_neighbouring_stages_answer_as_redis_alone(describe, stages):
    rng, tenant = random.Random(1), [TENANTS[0]]
    prefix = {"CACHE_KEY_PREFIX": lambda: tenant[0]} if IS_RECENT else {}
    oracle = Site(describe("redis", 1) | prefix)
    sites = [Site(describe(stage) | prefix) for stage in stages]

    for step in range(500):
        name, operation = make_flask_operation(rng, tenant)
        found = run_operation(operation, rng.choice(sites))
        assert run_operation(operation, oracle) == found, (step, name)
    if stages[0] == "redis-first" and prefix:
        assert "--prefix" in run(sites[0], "sync", "--check", fails=True)
        run(sites[0], "sync", "--check", *(f"--prefix={each}" for each in TENANTS))


JSON = getattr(serializers, "JSONSerializer", None)  # The oldest cachelib has none.


@pytest.mark.parametrize(
    "more", [{}, {"CACHE_KEY_PREFIX": "s*_", "CACHE_SERIALIZER": JSON}]
)
@pytest.mark.filterwarnings("ignore:CACHE_SERIALIZER is set but MeshCache")
def test_an_application_goes_in_and_back(describe, raw, more):
    stages = ["redis", "shadow", "redis-first", "mesh-first", "meshcache"]
    raw.set(foreign := more.get("CACHE_KEY_PREFIX", "flask_cache_") + "lock", "token")
    raw.set("sx_count", 1)
    key = int if IS_RECENT else str  # The oldest cachelib takes only text.

    for step, stage in enumerate(stages + stages[-2::-1]):
        stop_monitors()
        site = Site(describe(stage) | more)
        assert [[n] for n in range(step)] == [
            site.cache.get(key(n)) for n in range(step)
        ]
        assert step + 1 == site.backend.inc("steps")
        site.cache.set(key(step), [step])
        if step in {2, 5}:
            run(site, "sync")
        if stage not in {"redis", "meshcache"}:
            assert "is safe" in run(site, "report", *["--back"] * (step > 4))

    assert [b"token", b"1"] == raw.mget(foreign, "sx_count")


@pytest.mark.parametrize("start", ["mesh-first", "meshcache"])
def test_a_copied_counter_works_with_a_cachelib_that_pickles_integers(
    describe, monkeypatch, start
):
    monkeypatch.setattr(RedisSerializer, "dumps", lambda _, v: b"!" + pickle.dumps(v))
    values = {"true": True, "huge": 10**5000, "digits": "7"}
    first, old = Site(describe(start)).backend, Site(describe("redis")).backend
    first.inc("downloads")
    first.set_many(values)
    if start == "meshcache":
        run(Site(describe("mesh-first")), "sync", "--force")

    assert (2, 2) == (old.inc("downloads"), old.get("downloads"))
    assert [(type(v), v) for v in values.values()] == [
        (type(v), v) for v in old.get_many(*values)
    ]


class Subclass(RedisCache):
    def set(self, key, value, timeout=None, *, suffix=""):
        return [super().set(key, value + suffix, timeout)]

    def get_dict(self, *keys, missing):
        return {key: self.get(key) or missing for key in keys}

    def dec(self, key, delta=1, floor=0):
        return super().dec(key, min(delta, self.get(key) - floor))


@pytest.mark.parametrize("stage", ["shadow", "redis-first"])
def test_the_calls_of_a_subclass_work_and_are_unsafe(describe, stage):
    config, kind = describe(stage), {"CACHE_TYPE": f"{__name__}.Subclass"}
    site = Site(config | {"CACHE_REDIS": config["CACHE_REDIS"] | kind})
    oracle = Site(describe("redis", 1) | kind)
    calls = [
        lambda c: [c.set(key, "x", suffix="y") for key in "ab"],
        lambda c: c.get_dict("a", "c", missing=0),
        lambda c: (c.inc("n", 5), c.dec("n", 9, 2)),
        lambda c: (c.unlink("a", "c"), c.unlink(), c.delete_many()),
    ]

    for step, call in enumerate(calls):
        assert call(oracle.backend) == call(site.backend), step
        if stage == "redis-first":
            run(site, "sync", "--check")

    assert "dec (1), get_dict (1)" in " ".join(run(site, "report", fails=True).split())


def test_a_write_in_mesh_first_does_not_retry_a_redis_that_is_down(
    describe, server, monkeypatch
):
    callers, connect = [], socket.socket.connect
    old = {"CACHE_REDIS_HOST": "127.0.0.1", "CACHE_REDIS_PORT": server.port}
    site = Site(describe("mesh-first") | {"CACHE_REDIS": old})

    def count_attempt(*arguments):
        callers.append(threading.current_thread())
        connect(*arguments)

    for _ in range(2):  # The first loads the scripts, and keeps no connection.
        site.backend.set("a", 1)
    monkeypatch.setattr(socket.socket, "connect", count_attempt)
    server.kill()
    try:
        assert site.backend.set("a", 2)
    finally:
        server.start()

    assert 1 >= callers.count(threading.current_thread())


def test_sync_leaves_a_longer_prefix_alone_and_refuses_unclear_ones(describe):
    site = Site(describe("mesh-first"))
    config = describe("redis") | {"CACHE_KEY_PREFIX": "flask_cache_charts_"}
    charts = flask_caching.Cache(site.app, config=config)
    charts.set("a", 1)

    run(site, "sync", "--force")
    assert 1 == charts.get("a")

    flask_caching.Cache(site.app, config=describe("redis"))
    assert "move together" in run(site, "sync", "--force", fails=True)
    bare = Site(describe("mesh-first") | {"CACHE_KEY_PREFIX": ""})
    assert "CACHE_KEYS" in run(bare, "sync", "--force", fails=True)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"CACHE_STAGE": None}, "CACHE_STAGE must be"),
        ({"CACHE_REDIS": None}, "needs CACHE_REDIS"),
        ({"CACHE_REDIS": {"CACHE_TYPE": "SimpleCache"}}, "not a SimpleCache"),
        ({"CACHE_REDIS": {"CACHE_KEY_PREFIX": "a"}}, "move CACHE_KEY_PREFIX out"),
        ({"CACHE_OPTIONS": {}, "CACHE_REDIS_DB": 1}, "move CACHE_REDIS_DB into"),
    ],
)
def test_invalid_settings_are_refused(describe, change, message):
    with pytest.raises(ConfigError, match=message):
        Site(describe("shadow") | change)
