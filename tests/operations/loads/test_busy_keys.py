"""Callers of a key that is invalidated during every load share the next load."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from dataclasses import replace
from functools import partial
from threading import Event

import pytest

import meshcache
from meshcache.config.setting import DefaultTimeout
from meshcache.operations.loads import lease
from meshcache.store.outcomes import AwaitedLoads
from tests.conftest import PATIENCE
from tests.operations.loads.test_waiters import start_waiters

pytestmark = pytest.mark.slow


class Table:
    """One row. A load reads it, and then takes until that version is released."""

    def __init__(self, cache):
        self.cache = cache
        self.row = 1
        self.loads = []
        self.gates = {row: Event() for row in (1, 2, 3)}

    def write(self, how="tag"):
        self.row += 1
        self.cache.clear() if how == "clear" else self.cache.invalidate_tags("table")

    def load_many(self, keys):
        meshcache.tag("table")
        row = self.row
        self.loads.append((row, keys))
        assert self.gates[row].wait(3 * PATIENCE)
        return dict.fromkeys(keys, row)

    def load(self):
        return self.load_many([0])[0]

    def list_loads(self, row):
        return [keys for read, keys in self.loads if read == row]


@pytest.fixture
def pool():
    with ThreadPoolExecutor(16) as threads:
        yield threads


@pytest.fixture
def table(spot, pool):
    yield (made := Table(spot.cache()))
    for gate in made.gates.values():
        gate.set()


@pytest.fixture
def joined(monkeypatch):
    """The waits for a load that has begun after their call."""
    found = set()

    def record(method, loads, *args):
        result = method(loads, *args)
        found.update([loads] * loads.is_new_enough)
        return result

    for name in "join", "must_stay":
        method = getattr(AwaitedLoads, name)
        monkeypatch.setattr(AwaitedLoads, name, lambda *a, m=method: record(m, *a))
    return found


def choose_call(spot, table, kind):
    """Return a method, its arguments, and the result for a row."""
    if kind == "batch":
        keys = spot.keys(5)
        return "get_or_load_many", (keys, table.load_many), partial(dict.fromkeys, keys)
    return "get_or_load", (spot.key(), table.load), int


@pytest.mark.parametrize("kind", ["single", "batch"])
def test_a_call_after_a_write_does_not_get_the_load_that_was_running(
    spot, pool, table, until, kind
):
    method, args, expect = choose_call(spot, table, kind)
    first = pool.submit(getattr(spot.cache(), method), *args)
    until(lambda: table.loads)
    table.write()
    waiters = start_waiters(pool, spot, method, *args)
    until(lambda: spot.waiting() == 4)

    table.gates[2].set(), table.gates[1].set()

    assert expect(1) == first.result()
    assert [expect(2)] * 4 == [waiter.result() for waiter in waiters]


@pytest.mark.parametrize(
    ("kind", "how"),
    [
        ("single", "tag"),
        ("single", "declared"),
        ("single", "clear"),
        ("batch", "tag"),
        ("batch", "declared"),
    ],
)
def test_callers_share_an_invalidated_load_that_began_after_their_calls(  # noqa: PLR0917
    spot, pool, table, until, joined, kind, how
):
    method, args, expect = choose_call(spot, table, kind)
    options = {"tags": "table"} if how == "declared" else {}
    call = partial(getattr(spot.cache(), method), *args, **options)
    pool.submit(call)
    until(lambda: table.loads)
    waiters = start_waiters(pool, spot, method, *args, **options)
    until(lambda: spot.waiting() == 4)
    table.write(how)
    table.gates[1].set()
    until(lambda: len(joined) + len(table.list_loads(2)) >= 4)

    table.write(how)
    waited = spot.waiting()
    later = pool.submit(call)
    until(lambda: spot.waiting() > waited or table.list_loads(3))
    table.gates[2].set()

    assert [expect(2)] * 4 == [waiter.result(PATIENCE) for waiter in waiters]
    loaded = sum(map(len, table.list_loads(2)))
    assert loaded < 4 * (5 if kind == "batch" else 1)
    table.gates[3].set()
    assert expect(3) == later.result()


def test_a_waiter_for_an_invalidated_load_takes_a_value_that_is_set(
    spot, pool, table, until, joined
):
    key = spot.key()
    pool.submit(spot.cache().get_or_load, key, table.load)
    until(lambda: table.loads)
    waiters = start_waiters(pool, spot, "get_or_load", key, table.load)
    until(lambda: spot.waiting() == 4)
    table.write()
    table.gates[1].set()
    until(lambda: len(joined) == 3)

    spot.cache().set(key, "set")

    until(lambda: sum(waiter.done() for waiter in waiters) == 3)
    assert {"set"} == {waiter.result() for waiter in waiters if waiter.done()}


def test_a_caller_with_row_locks_knows_its_load_after_each_look_at_them(  # noqa: PLR0917
    spot, pool, table, until, joined, monkeypatch
):
    call = partial(spot.cache().get_or_load, spot.key(), table.load, tags="table")
    has_locks = ContextVar("has_locks", default=False)

    def call_with_locks():
        has_locks.set(True)
        return call()

    def start_second_load():
        if table.row == 1:
            table.write()
            pool.submit(call)
            until(lambda: table.list_loads(2))

    monkeypatch.setattr(lease, "followed", [True])
    monkeypatch.setattr(lease, "may_block_others", has_locks.get)
    monkeypatch.setattr(lease, "may_block_readers", start_second_load)
    monkeypatch.setattr(lease, "CHECK_INTERVAL", 0.05)
    pool.submit(call)
    until(lambda: table.loads)
    waiter = pool.submit(Context().run, call_with_locks)
    until(lambda: len(joined) >= 3)

    table.write()
    table.gates[2].set()

    assert 2 == waiter.result(PATIENCE)


def test_a_caller_with_row_locks_ends_its_wait_for_a_load_without_a_mark(
    spot, pool, table, until, monkeypatch
):
    cache, key = spot.cache(), spot.key()
    pool.submit(cache.get_or_load, key, table.load)
    until(lambda: table.loads)
    monkeypatch.setattr(lease, "followed", [True])
    monkeypatch.setattr(lease, "may_block_others", lambda: True)
    monkeypatch.setattr(lease, "MAX_WAIT_WITH_LOCKS", 0.1)

    waiter = pool.submit(cache.get_or_load, key, lambda: "own", load_timeout=600)

    assert "own" == waiter.result(PATIENCE)


@pytest.mark.parametrize("kind", ["single", "batch"])
def test_a_caller_that_has_waited_in_vain_does_not_wait_again_within_its_load(
    spot, pool, table, until, kind
):
    method, args, expect = choose_call(spot, table, kind)
    inner, outer = partial(getattr(spot.cache(), method), *args), spot.key(10_000)
    pool.submit(spot.cache().get_or_load, outer, table.load)
    until(lambda: table.loads)
    caller = pool.submit(spot.cache().get_or_load, outer, inner)
    until(lambda: spot.waiting() == 1)
    table.write()
    pool.submit(inner)
    until(lambda: table.list_loads(2))
    table.write()

    table.gates[3].set(), table.gates[1].set()

    assert expect(3) == caller.result(PATIENCE)


@pytest.mark.release_unless(spot=["theirs"], is_chosen=[False])
@pytest.mark.parametrize("is_chosen", [False, True])
def test_only_the_default_timeout_starts_again_for_the_second_load(  # noqa: PLR0917
    spot, pool, table, until, joined, monkeypatch, is_chosen
):
    runtime, timeout = spot.writer._runtime, 2.5 if is_chosen else DefaultTimeout(2.5)
    monkeypatch.setattr(
        runtime, "config", replace(runtime.config, load_timeout=timeout)
    )
    call = partial(spot.cache().get_or_load, spot.key(), table.load, tags="table")
    pool.submit(call, load_timeout=60)
    until(lambda: table.loads)
    waiter = pool.submit(call)
    until(lambda: spot.waiting() == 1)
    with monkeypatch.context() as patch:  # The waiter must not take the next lease.
        patch.setattr(AwaitedLoads, "must_stay", lambda *_: True)
        table.write()
        pool.submit(call, load_timeout=60)
        until(lambda: table.list_loads(2))

    until(lambda: len(joined) == 2 or waiter.done())
    table.gates[2].set()

    if is_chosen:
        assert isinstance(waiter.exception(), meshcache.LoadTimeout)
    else:
        assert 2 == waiter.result()
