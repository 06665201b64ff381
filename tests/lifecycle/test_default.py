"""The process's default node, which is created on first use."""

from __future__ import annotations

import os
import subprocess
import sys
from uuid import uuid4

import pytest

import meshcache
from meshcache import Cache, ConfigError, NodeState
from meshcache.hashing import strip_variant
from meshcache.lifecycle.default import _default, _start_in_worker
from meshcache.logs import finish_logs
from meshcache.transport.keys import derive_key


@pytest.fixture(autouse=True)
def environment(monkeypatch, cluster, tmp_path):
    """Settings for whatever default node a test brings about, and its end."""
    monkeypatch.setenv("MESHCACHE_CLUSTER", cluster)
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(_default, "loaders", {})
    assert None is _default.node
    yield
    meshcache.stop()


def test_first_use_creates_the_node_from_the_environment(cluster):
    cache = Cache("c")

    assert None is _default.node

    cache.set("k", 1)

    assert cluster == meshcache.node().config.cluster
    assert cache.node is meshcache.node()
    assert NodeState.RUNNING is meshcache.node().state


def test_a_worker_warns_of_an_invalid_setting(monkeypatch, caplog, until):
    monkeypatch.setenv("MESHCACHE_MAX_BYTES", "plenty")
    monkeypatch.setattr(_default, "was_created", False)
    caplog.set_level("WARNING", "meshcache.node")

    _start_in_worker()

    until(lambda: "plenty" in caplog.text)


def create_cache_in(module, monkeypatch):
    """Create a process's first cache, called from that module of a server."""
    monkeypatch.setattr(_default, "has_caches", False)
    derive_key.cache_clear()
    exec("Cache('c')", {"__name__": module, "Cache": Cache})


@pytest.mark.parametrize(("module", "keys"), [("gunicorn.arbiter", 1), ("script", 0)])
def test_only_a_preloading_master_derives_the_key_early(monkeypatch, module, keys):
    monkeypatch.setenv("MESHCACHE_SECRET", "a secret that is long enough for this")

    create_cache_in(module, monkeypatch)

    assert keys == derive_key.cache_info().misses
    assert None is _default.node
    meshcache.start()
    assert 1 == derive_key.cache_info().misses


def test_a_loading_worker_derives_no_key_before_its_settings_are_known(monkeypatch):
    monkeypatch.setenv("MESHCACHE_SECRET", "a secret that is long enough for this")
    worker = {"__name__": "gunicorn.workers.base"}
    exec("def load_wsgi(load): load()", worker)

    worker["load_wsgi"](lambda: create_cache_in("gunicorn.util", monkeypatch))

    assert 0 == derive_key.cache_info().misses


def test_a_preloading_master_leaves_an_invalid_setting_to_its_workers(monkeypatch):
    monkeypatch.setenv("MESHCACHE_CLUSTER", "a/b")

    create_cache_in("gunicorn.arbiter", monkeypatch)

    with pytest.raises(ConfigError, match="slash"):
        meshcache.start()


def test_a_preloading_master_survives_a_secret_that_is_not_text(monkeypatch):
    monkeypatch.setenv("MESHCACHE_SECRET", "a secret with the stray byte \udcff")

    create_cache_in("gunicorn.arbiter", monkeypatch)

    assert 0 == derive_key.cache_info().currsize
    with pytest.raises(ConfigError, match="not UTF-8") as caught:
        meshcache.start()
    assert "stray" not in repr(caught.value)


@pytest.mark.parametrize("replicas", [0, 1])
def test_a_preloading_master_leaves_warnings_to_its_workers(
    monkeypatch, caplog, replicas
):
    monkeypatch.setenv("MESHCACHE_WITNESS_TIMEOUT", "7s")

    create_cache_in("gunicorn.arbiter", monkeypatch)

    finish_logs()
    assert not caplog.text
    meshcache.start(replicas=replicas)
    finish_logs()
    assert (not replicas) is ("has no effect" in caplog.text)


def test_a_preloading_master_leaves_a_secret_in_its_pipe(monkeypatch):
    secret, (reader, writer) = "a secret that is long enough for this", os.pipe()
    os.write(writer, secret.encode())
    os.close(writer)
    monkeypatch.setenv("MESHCACHE_SECRET_FILE", f"/dev/fd/{reader}")

    with os.fdopen(reader):
        create_cache_in("celery.bin.celery", monkeypatch)

        assert secret == meshcache.start().config.secret


def test_getting_the_default_node_does_not_start_it():
    assert NodeState.NEW is meshcache.node().state
    assert meshcache.node() is meshcache.node()


@pytest.mark.slow
def test_starting_again_with_the_same_settings_returns_the_same_node(monkeypatch):
    monkeypatch.setenv("MESHCACHE_MAX_BYTES", "1GB")
    settings = {"near_entries": 5000, "max_value_bytes": "100MB", "near_ttl": "20s"}
    node = meshcache.start(**settings)

    assert node is meshcache.start(**settings)
    assert node is meshcache.start(max_value_bytes=100_000_000, near_ttl=20)
    assert node is meshcache.start()
    assert node is meshcache.start(preset="host")


def test_start_compares_settings_with_the_effective_ones():
    node = meshcache.start(max_bytes="1GB", max_value_bytes="100MB")

    assert node is meshcache.start(max_value_bytes="100MB")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"near_entries": 6000}, "near_entries=6000: .* already has 5000"),
        ({"cluster": "another"}, "cluster='another'"),
        ({"near_entry": 5000}, "no such setting"),
        ({"preset": "lan"}, "bind=.* already has|data_port=.* already|reconnect_max"),
        ({"preset": "moon"}, "preset"),
    ],
)
def test_start_rejects_settings_that_differ_from_the_running_node(settings, message):
    node = meshcache.start(near_entries=5000, secret="a secret of some length")

    with pytest.raises(ConfigError, match=message):
        meshcache.start(**settings)

    assert node is meshcache.node()
    assert 5000 == node.config.near_entries


def test_the_error_names_a_differing_secret_without_showing_it():
    old, new = "the old secret of production", "the new secret of production"
    meshcache.start(secret=old)

    with pytest.raises(ConfigError, match=r"secret=.* already has") as caught:
        meshcache.start(secret=new)

    assert not [one for one in (old, new) if one in str(caught.value)]


def test_start_accepts_the_preset_of_the_running_node():
    settings = {"preset": "lan", "bind": "127.0.0.1:0", "data_port": 0}
    node = meshcache.start(**settings)

    assert node is meshcache.start(**settings)


def test_an_invalid_setting_creates_no_node():
    with pytest.raises(ConfigError):
        meshcache.start(near_entries=-1)

    assert None is _default.node


def test_first_use_after_a_stop_creates_a_new_node():
    cache = Cache("c")
    cache.set("k", 1)
    first = meshcache.node()
    meshcache.stop()
    meshcache.stop()

    assert NodeState.STOPPED is first.state
    assert None is cache.get("k")
    assert first is not meshcache.node()
    cache.set("k", 2)
    assert 2 == cache.get("k")


def test_memoized_functions_are_registered_with_each_default_node():
    @meshcache.memoize(name="before", fill="owner")
    def before(n):
        return n

    node = meshcache.start()

    @meshcache.memoize(name="after", fill="owner")
    def after(n):
        return n

    assert 2 == len(node._loaders)
    assert [1, 1, 2, 2] == [before(1), before(1), after(2), after(2)]
    meshcache.stop()
    assert 2 == len(meshcache.start()._loaders)
    assert 1 == before(1)


def test_the_default_cache_is_named_memoize():
    @meshcache.memoize(name="f")
    def function(n):
        return n

    assert strip_variant(function.key_for(1)).startswith(b"memoize|f|1\0")


def test_concurrent_first_uses_get_the_same_node(together):
    nodes = together(8, lambda _: meshcache.start())

    assert 1 == len(set(map(id, nodes)))


@pytest.mark.parametrize(
    "settings", [{}, {"max_bytes": "64MB"}, {"load_timeout": 30}], ids=str
)
def test_an_early_node_is_replaced_if_a_default_is_then_set_explicitly(settings):
    early = _default.provisional = meshcache.Node()

    assert (meshcache.start(**settings) is early) == (not settings)


PRELOADING_MASTER = """
import os, meshcache.preload
from meshcache.transport.keys import derive_key

for secret in os.environ["MESHCACHE_SECRET"], "a rotated secret of enough bytes":
    if not os.fork():
        os.environ["MESHCACHE_SECRET"], before = secret, derive_key.cache_info().misses
        is_added = meshcache.Cache("c").add("key", 1)
        print(is_added, derive_key.cache_info().misses - before, flush=True)
        meshcache.stop()
        os._exit(0)
    os.wait()
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_worker_inherits_its_masters_key_unless_the_secret_has_changed(cluster):
    settings = {"MESHCACHE_CLUSTER": cluster, "MESHCACHE_SECRET": uuid4().hex}
    command = [sys.executable, "-c", PRELOADING_MASTER]

    output = subprocess.check_output(command, env=os.environ | settings, text=True)

    assert ["True 0", "True 1"] == output.splitlines()


def test_settings_that_were_refused_are_not_kept(cluster):
    with pytest.raises(meshcache.ConfigError):
        meshcache.start(replicas=7)

    assert cluster == meshcache.node().config.cluster
