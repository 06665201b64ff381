"""Figures per cache, and host-wide totals that never fall."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress

import pytest

import meshcache
from meshcache.host.counters import MAX_NAMES, CounterFile
from meshcache.lifecycle.stats.totals import CacheTotals
from meshcache.runtime.metrics import counters
from meshcache.runtime.metrics.figures import compute_figures


@pytest.fixture
def node(make_node):
    return make_node(linger=600)


def test_each_function_has_its_own_figures(full_solo, name, monkeypatch):
    clock = counters.monotonic
    monkeypatch.setattr(counters, "monotonic", lambda: clock() + 1000)
    cache = full_solo.cache(name)
    useful = cache.memoize(name="useful")(lambda n: 1 / n)
    useless = cache.memoize_many(name="useless", version=2)(
        lambda keys: dict.fromkeys(keys, 1)
    )
    for n in (1, 1, 1, 1, 0):
        with suppress(ZeroDivisionError):
            useful(n)
    useless([1, 2, 3, 4])
    useless([4])
    cache.get("absent")

    figures = full_solo.stats()["caches"]
    keys = "near_hits", "misses", "loads", "errors", "entries"
    keys += "load_seconds", "saved_seconds"
    for suffix, expected in {
        "|useful": [3, 1, 2, 1, 1, 2000, 3000],
        "|useless": [1, 4, 1, 0, 4, 1000, 250],
        "": [0, 1, 0, 0, 0, 0, 0],
    }.items():
        assert pytest.approx(expected, 0.01) == [
            figures[name + suffix][k] for k in keys
        ]
    assert figures == full_solo.host_stats()["caches"]


def test_a_process_without_loads_estimates_by_those_of_its_host():
    host = {"c": {"loaded_keys": 2, "load_micros": 1_000_000}}

    assert 5 == compute_figures({"c": {"host": 10}}, host)["c"]["saved_seconds"]


def test_a_long_name_has_one_row(full_solo):
    full_solo.cache("€" * 100).get_or_load(1, int)

    (row,) = [
        row for name, row in full_solo.host_stats()["caches"].items() if "€" in name
    ]
    assert (1, 1) == (row["loads"], row["entries"])


@pytest.mark.parametrize("length", [126, 127, 128, 300])
def test_names_that_differ_only_at_their_ends_have_their_own_rows(solo, name, length):
    start = name.ljust(length, "x")
    for count, end in enumerate("ab", 1):
        function = solo.cache(name).memoize(name=start + end)(abs)
        for key in range(count):
            solo.cache(start + end).get_or_load(key, int)
            function(key)

    rows = [row for n, row in solo.host_stats()["caches"].items() if f"{name}x" in n]
    found = sorted((row["loads"], row["entries"]) for row in rows)
    assert [(1, 1), (1, 1), (2, 2), (2, 2)] == found


@pytest.mark.slow
def test_totals_survive_restarts_and_need_no_running_node(node, cluster, tmp_path):
    cache = node.cache("c")
    for _ in range(2):
        node.start()
        cache.get(1)
        node.stop()
    idle = meshcache.Node(cluster=cluster, runtime_dir=tmp_path)

    for stats in (node.host_stats(), idle.host_stats()):
        assert 2 == stats["reads"]["miss"] == stats["caches"]["c"]["misses"]
        assert (
            "evictions" not in stats["caches"]["c"]
        )  # A zero would look like a reset.
    assert "new" == idle.state.value


def test_unknown_totals_are_left_out(cluster, tmp_path):
    assert (
        {}
        == meshcache.Node(cluster=cluster, runtime_dir=tmp_path).host_stats()["reads"]
    )


def test_counts_wait_while_the_file_is_locked(node, until):
    cache, lock = node.cache("c"), node._publisher._lock
    until(lock.try_lock)
    cache.get(1)
    assert 0 == node.host_stats()["reads"]["miss"]
    lock.free()

    assert 1 == node.host_stats()["reads"]["miss"]


@pytest.mark.slow
@pytest.mark.parametrize("share", [1, 0.5])
def test_a_damaged_file_does_not_stop_a_node(node, tmp_path, share):
    node.stop()
    (path,) = tmp_path.rglob("counters")
    path.write_bytes(b"\xff" * int(path.stat().st_size * share))

    assert 0 == node.start().cache("c").get_or_load(1, int)
    assert 1 == node.host_stats()["caches"]["c"]["entries"]


def test_names_beyond_the_limit_are_counted_together():
    totals, table = CacheTotals(), CounterFile().caches
    for number in range(MAX_NAMES + 10):
        each = counters.ReadCounters()
        each.miss()
        totals.track(str(number), each)
        table.add({str(number): [1]})

    assert MAX_NAMES + 1 == len(totals.read()) == len(table.read())
    assert 10 == totals.read()["(other)"]["miss"] == table.read()["(other)"][0]


FORKING = """
import os, sys, meshcache
node = meshcache.start(cluster=sys.argv[1], runtime_dir=sys.argv[2])
cache = meshcache.Cache("c")
cache.get_many(range(100))
if not os.fork():
    cache.get_many(range(10))
    node.stop()
    os._exit(0)
os.wait()
cache.get(1)
sys.stdin.read()
"""


@pytest.mark.slow
def test_forked_and_killed_processes_count_once(node, cluster, tmp_path, until):
    def count_misses():
        """Return both totals, since a process publishes one after the other."""
        stats = node.host_stats()
        return stats["reads"]["miss"], stats["caches"].get("c", {}).get("misses", 0)

    command = [sys.executable, "-c", FORKING, cluster, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        until(lambda: min(count_misses()) >= 111, 60)
        process.kill()

    assert (111, 111) == count_misses()
