"""Behaviour of the Django backend that Django's own suite does not cover."""

from __future__ import annotations

import asyncio
import inspect
import pickle
import threading

import pytest

import meshcache
from meshcache import MISSING
from meshcache.testing import isolated

pytest.importorskip("django")

from django.conf import UserSettingsHolder, global_settings, settings
from django.core.cache.backends.base import BaseCache
from django.utils.functional import empty

from meshcache.integrations.django import MeshCache

pytestmark = pytest.mark.slow


@pytest.fixture
def node():
    with isolated(max_value_bytes=4096) as node:
        yield node


@pytest.fixture
def cache(node) -> MeshCache:
    return MeshCache("", {})


class Gone(Exception):
    """An error of the application's."""


def test_every_thread_based_async_method_is_overridden():
    twins = {n: m for n, m in vars(BaseCache).items() if inspect.iscoroutinefunction(m)}
    in_threads = {
        n for n, m in twins.items() if "sync_to_async" in inspect.getsource(m)
    }

    assert in_threads
    # Django 6.1 runs `aincr_version` in a thread only if `incr_version` is overridden.
    assert "incr_version" not in vars(MeshCache)
    assert set() == in_threads - set(vars(MeshCache)) - {"aincr_version"}


def test_async_methods_run_on_the_loop(cache, runner, monkeypatch):
    def refuse(_executor: object, function: object, *_args: object) -> None:
        pytest.fail(f"{function} was handed to a thread")

    async def use() -> dict:
        await cache.aset("a", 1)
        await cache.aadd("b", [2])
        await cache.aget_or_set("c", lambda: threading.current_thread().name)
        await cache.aincr("a")
        await cache.atouch("a", 60)
        await cache.adelete("b")
        return await cache.aget_many(["a", "b", "c"])

    monkeypatch.setattr(runner.get_loop(), "run_in_executor", refuse)
    before = set(threading.enumerate())  # Those of earlier tests can end at any time.

    assert {"a": 2, "c": "MainThread"} == runner.run(use())
    assert before >= set(threading.enumerate())


def test_concurrent_get_or_set_calls_the_default_once(cache, together):
    made = []

    def make() -> int:
        made.append(1)
        return 7

    assert [7] * 8 == together(8, lambda _: cache.get_or_set("a", make))
    assert 1 == len(made)


def test_an_awaitable_default_is_awaited(cache):
    async def make() -> int:
        return 7

    assert 7 == asyncio.run(cache.aget_or_set("a", make))
    assert 7 == cache.get("a")


def test_waiter_gets_the_exception_of_a_failed_default(node, cache, together, until):
    def make() -> int:
        until(lambda: node.stats()["waited"])
        raise Gone

    errors = together(2, lambda _: cache.get_or_set("a", make))

    assert [Gone, Gone] == [type(error) for error in errors]


def test_get_returns_a_copy(cache):
    cache.set("basket", ["tea"])
    cache.get("basket").append("milk")

    assert ["tea"] == cache.get("basket")


def test_locations_are_separate_caches(cache):
    sessions = MeshCache("sessions", {})
    cache.set("a", 1)
    sessions.set("a", 2)

    cache.clear()

    assert (None, 2) == (cache.get("a"), sessions.get("a"))


def test_each_alias_has_its_own_outage_timeout(node, caplog):
    backend = MeshCache("fragments", {"OPTIONS": {"outage_timeout": 0}})

    assert 0 == backend._cache.region.outage_timeout
    assert [] == caplog.messages


def test_options_are_passed_to_the_cache(node):
    plain = MeshCache("plain", {"OPTIONS": {"codec": "json", "MAX_ENTRIES": 9}})
    plain.set("a", {"b": 1})

    assert b'{"b":1}' in node.cache("plain", codec="bytes").get(":1:a")
    with pytest.raises(meshcache.ConfigError, match="compress"):
        MeshCache("", {"OPTIONS": {"compress": ["zlib"]}})


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"no_delay": True, "use_pooling": True}, "ignores no_delay, use_pooling"),
        ({"binary": True, "behaviors": {"ketama": True}}, "ignores binary, behaviors"),
        ({"CUSTOM_HEALTH_CHECK_CLASS": "", "MAX_ENTRIES": 1}, "CHECK_CLASS in"),
        ({"cluster": "shop"}, "MESHCACHE_CLUSTER"),
        ({"HOST_LANE": False}, "MESHCACHE_HOST_LANE"),
        ({"secret": "hunter2"}, "MESHCACHE_SECRET"),
        ({"max_byte": "1GB"}, "MESHCACHE_MAX_BYTES"),
        ({"ttl": 30}, 'set "TIMEOUT" beside'),
        ({"TIMEOUT": 30}, 'set "TIMEOUT" beside'),
        ({"key_prefix": "a"}, 'set "KEY_PREFIX" beside'),
        ({"RESERVE": "1MB"}, 'write "reserve"'),
        ({"compres": "zlib"}, 'write "compress"'),
        ({"reserve": "1GB"}, "raise max_bytes (MESHCACHE_MAX_BYTES)"),
    ],
)
def test_an_option_without_effect_gets_one_warning(
    node, monkeypatch, caplog, options, said
):
    monkeypatch.setattr("meshcache.store.reserves._declared", {})
    for _ in range(2):
        backend = MeshCache("leftovers", {"OPTIONS": options})
        backend.set("a", 1)

    assert 1 == backend.get("a")
    assert [True] == [said in message for message in caplog.messages]
    assert "hunter2" not in caplog.text


def test_unpicklable_value_raises_pickle_error(cache):
    with pytest.raises(pickle.PickleError, match="generator"):
        cache.set("a", (i for i in "abc"))


def test_oversized_value_deletes_the_old_one(cache, caplog):
    cache.set_many({"a": 1, "b": 1})

    cache.set("a", "x" * 5000)
    cache.set_many({"b": "x" * 5000, "c": 3})

    assert {"c": 3} == cache.get_many(["a", "b", "c"])
    assert 2 == caplog.text.count("max_value_bytes")


def test_huge_timeout_is_clamped(cache):
    cache.set("a", 1, timeout=10**12)

    assert 1 == cache.get("a")


def test_stopped_node_misses_and_logs_failed_writes(node, cache, caplog):
    cache.set("a", 1)
    node.stop()

    cache.set("a", 2)
    cache.clear()

    assert not cache.touch("a")
    assert not cache.delete("a")
    assert ["a"] == cache.set_many({"a": 1})
    assert 5 == cache.get_or_set("a", lambda: 5)
    assert MISSING is cache.get("a", MISSING)
    for write in cache.add, cache.incr:
        with pytest.raises(meshcache.NodeClosed):
            write("a", 1)
    assert 5 == caplog.text.count("a cache write failed")


def test_stopped_node_misses_in_async_methods(node, cache):
    async def use() -> list:
        await cache.aset("a", 2)
        await cache.aclear()
        await cache.adelete_many(["a"])
        with pytest.raises(meshcache.NodeClosed):
            await cache.aadd("b", 1)
        return [
            await cache.atouch("a"),
            await cache.adelete("a"),
            await cache.aset_many({"a": 1}),
            await cache.aget_or_set("a", lambda: 5),
            await cache.aget("a"),
        ]

    node.stop()

    assert [False, False, ["a"], 5, None] == asyncio.run(use())


def test_background_refresh_works_without_django_settings(node, monkeypatch):
    """A worker may import the module for a name in it, and have no Django."""
    monkeypatch.setitem(vars(settings), "_wrapped", empty)
    loads: list[int] = []
    again = threading.Event()

    @meshcache.Cache("apart").memoize(ttl=0.01, stale=60, name="load")
    def load() -> int:
        loads.append(1)
        if len(loads) > 1:
            again.set()
        return len(loads)

    load()
    while not again.wait(0.02):
        assert load() == 1


def test_a_cache_error_raised_by_a_default_reaches_the_caller(cache):
    def default():
        raise meshcache.PeerUnavailable("from another cache")

    with pytest.raises(meshcache.PeerUnavailable):
        cache.get_or_set("k", default)
    with pytest.raises(meshcache.PeerUnavailable):
        asyncio.run(cache.aget_or_set("k", default))


def test_an_ignored_failure_is_not_reported_as_success(node):
    cache = MeshCache("", {"OPTIONS": {"on_unreachable": "ignore"}})
    node.stop()

    assert not any([cache.set("k", 1), cache.set("k", 1, nx=True), cache.add("k", 1)])


def test_session_creation_gives_up_early_when_no_host_can_store_it(node, cache):
    node.stop()
    keys = (f"django.contrib.sessions.cache{number}" for number in range(20))

    with pytest.raises(meshcache.PeerUnavailable, match="new session"):
        any(cache.add(key, {}) for key in keys)


@pytest.mark.parametrize(
    ("replicas", "options"), [(0, {}), (1, {}), (0, {"near_ttl": 60})]
)
def test_sessions_read_their_own_writes_across_hosts(
    make_pair, until, replicas, options
):
    nodes = make_pair(host_lane=False, replicas=replicas)
    until(lambda: all(node.settled for node in nodes), 30)
    writer, reader = (
        MeshCache("", {"OPTIONS": {"node": node, **options}}) for node in nodes
    )

    for value in range(10):
        for number in range(20):
            key = f"django.contrib.sessions.cache{number}"
            reader.get(key), reader.get(key)
            writer.set(key, value)

            assert value == reader.get(key)
        until(lambda: all(node.settled for node in nodes), 30)


def test_first_backend_declares_the_reservations_of_all_aliases(monkeypatch):
    declared = {}
    monkeypatch.setattr("meshcache.cache.declare_reservation", declared.__setitem__)
    monkeypatch.setitem(vars(settings), "_wrapped", UserSettingsHolder(global_settings))
    aliases = {"sessions": {"LOCATION": "reserved", "OPTIONS": {"reserve": "1MB"}}}
    monkeypatch.setitem(vars(settings), "CACHES", aliases)

    MeshCache("pages", {})

    assert {"reserved": 1_000_000} == declared
