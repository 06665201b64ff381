"""Dates that a test has frozen, and machines whose date is wrong."""

from __future__ import annotations

import datetime as dt
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

from meshcache import Cache, clock
from meshcache.clock import time_of
from meshcache.memoized.identity import imports
from meshcache.testing.timetravel import _exchange

YEAR = 365 * 86_400
KEYS = range(100)


@pytest.fixture(params=["freezegun", "time_machine"])
def freeze(request):
    library = pytest.importorskip(request.param)
    return getattr(library, "freeze_time", None) or library.travel


@contextmanager
def wrong_date(years):
    """Move the machine's date as Python sees it, but not the monotonic clock."""
    real = (clock.time_ns,)
    wrong = (lambda: real[0]() + years * YEAR * 10**9,)
    _exchange(real, wrong)
    try:
        yield
    finally:
        _exchange(wrong, real)


def check_writes(cache, value):
    cache.set("tagged", value, tags=["tag"])
    assert value == cache.get("tagged")
    cache.invalidate_tags(["tag"])
    assert cache.get("tagged") is None
    cache.set("tagged", value, tags=["tag"])
    assert value == cache.get("tagged")
    cache.clear()
    assert cache.get("tagged") is None
    assert cache.add("count", 1)
    assert 2 == cache.incr("count")


@pytest.mark.slow
@pytest.mark.parametrize("year", [1999, 2099])
def test_frozen_date_moves_neither_versions_nor_ttls(node, freeze, year):
    kept, cache = Cache("kept", ttl=60, node=node), Cache("other", node=node)
    kept.set("key", "value")
    cache.clear()

    with freeze(dt.datetime(year, 1, 1, tzinfo=dt.UTC)):
        check_writes(cache, "frozen")
        assert "value" == kept.get("key")

    check_writes(cache, "thawed")
    newest = node._runtime.store.new_version(0)
    assert abs(time_of(newest) / 1e9 - time.time()) < 60


@pytest.mark.slow
def test_frozen_dates_are_keys_and_values_like_plain_ones(node, freeze):
    cache, moment = Cache("dates", node=node), dt.datetime(1999, 1, 1, tzinfo=dt.UTC)

    @cache.memoize
    def stamp(day):
        return [day, dt.datetime.now(dt.UTC).replace(microsecond=0)]

    with freeze(moment):
        cache.set(dt.date(1999, 1, 1), stamp(dt.date(1999, 1, 1)))

    assert [moment.date(), moment] == cache.get(moment.date()) == stamp(moment.date())


LATE_DATE = """
import freezegun, meshcache
with meshcache.Node(host_lane=False) as one, freezegun.freeze_time("2099-01-01"):
    with meshcache.Node(host_lane=False) as two:
        for node in (one, two):
            node.wait_ready(peers=1)
        values = {number: "value" for number in range(20)}
        one.cache("dates").set_many(values)
        assert values == two.cache("dates").get_many(values)
        two.cache("dates").delete_many(values)  # Or the last node warns as it stops.
"""


@pytest.mark.slow
@pytest.mark.processes
def test_nodes_meet_under_a_date_frozen_after_2038(tmp_path, monkeypatch, cluster):
    pytest.importorskip("freezegun")
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("MESHCACHE_CLUSTER", cluster)

    command = [sys.executable, "-c", LATE_DATE]
    done = subprocess.run(command, capture_output=True, check=False, timeout=60)

    assert (0, b"") == (done.returncode, done.stderr)


FIRST_IMPORT = """
import datetime, freezegun
import msgpack  # It warns if its own import finds the dates replaced.
with freezegun.freeze_time("1999-01-01"):
    import meshcache
    from shop import price
    cache = meshcache.Cache("dates")
    cache.set("then", datetime.datetime.now())
    assert price("tea") == price("tea")
today = datetime.date.today()
cache.set(today, today)
assert (today, 1999) == (cache.get(today), cache.get("then").year)
assert 1 == price.cache_info().misses
"""


@pytest.mark.slow
@pytest.mark.processes
def test_first_import_under_a_frozen_date(tmp_path, monkeypatch):
    pytest.importorskip("freezegun")
    source = "import meshcache\n@meshcache.memoize\ndef price(tea): return len(tea)"
    (tmp_path / "shop.py").write_text(source)
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("MESHCACHE_LINGER", "0")
    time.sleep(0.05)  # A process's start is known to a hundredth of a second.

    command = [sys.executable, "-c", FIRST_IMPORT]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)

    assert (0, b"") == (done.returncode, done.stderr)


@pytest.mark.slow
@pytest.mark.parametrize("years", [-50, 50])
def test_wrong_date_and_its_correction_lose_nothing(make_node, years):
    with wrong_date(years):
        node = make_node()
        kept, cache = Cache("kept", node=node), Cache("other", node=node)
        kept.set_many(dict.fromkeys(KEYS, "value"))
        check_writes(cache, "wrong")

    check_writes(cache, "corrected")
    with wrong_date(years):
        check_writes(cache, "wrong again")
    assert len(KEYS) == len(kept.get_many(KEYS))


@pytest.mark.slow
@pytest.mark.parametrize("years", [-50, 50])
def test_engine_keeps_pace_with_the_versions_after_a_correction(
    make_node, until, years
):
    with wrong_date(years):
        node = make_node()
        Cache("things", node=node).set("key", "value")
    store, context = node._runtime.store, node._runner._engine.context
    expected = time.time() + max(0, years) * YEAR

    def read_versions():
        return time_of(store.new_version(clock.time_ns())) / 1e9

    until(lambda: read_versions() > expected + 0.3, 20)
    until(lambda: abs(context.wall_ns / 1e9 - read_versions()) < 5, 20)


@pytest.mark.skipif(sys.platform != "linux", reason="needs the uptime")
@pytest.mark.parametrize("years", [-50, 50])
def test_wrong_date_at_the_start_hides_no_edit_and_invents_none(monkeypatch, years):
    deployed = time.time() - 10 * 86_400
    monkeypatch.setattr(imports, "read_wall_time", lambda: time.time() + years * YEAR)
    times, edited = imports.ImportTimes(), imports.read_wall_time()
    assert not times.is_after_start(deployed)

    monkeypatch.undo()

    assert not times.is_after_start(deployed)
    assert times.is_after_start(edited)
    assert times.is_after_start(time.time())
