"""A scope keeps callers apart, and an invalidation reaches all scopes."""

# ruff: noqa: PLW0108 - each lambda is a function of its own to memoize

from __future__ import annotations

import asyncio
import sys
import threading
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from functools import partial, wraps
from threading import Thread
from unittest.mock import Mock

import pytest

import meshcache
from meshcache import MISSING, ConfigError, KeyRefused
from meshcache.operations.loads import lease
from meshcache.operations.records import SharedRecord
from meshcache.runtime.loading.scopes import ScopeReader, find_first_name
from meshcache.testing import isolated, time_travel

tenant = ContextVar("tenant")
TENANTS = [*range(40), "1", 1.0, True, None, ("a", 1)]


@contextmanager
def serve(name):
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)


@pytest.fixture(autouse=True)
def _node():
    with isolated():
        yield


class Shop:
    """A price list, with a memoized function in one of its forms."""

    def __init__(self, form="plain", **options):
        self.price, self.loads, self.form = 1, 0, form
        cache = meshcache.Cache("shop", scope=tenant.get)
        options |= {"name": "price", "identity": "code"}
        if form == "batch":
            memoize = cache.memoize_many(**options)
            self.function = memoize(lambda keys: {k: self.query(k) for k in keys})
        else:
            query = {
                "plain": lambda tea: self.query(tea),
                "no arguments": lambda: self.query(0),
                "decorated": wraps(self.query)(lambda *args: self.query(*args)),
            }[form]
            self.function = cache.memoize(**options)(query)

    def query(self, _tea):
        self.loads += 1
        return f"{tenant.get('nobody')!r} pays {self.price}"

    def read(self, name, *args):
        with serve(name):
            if self.form == "batch":
                return self.function(args)[args[0]]
            return self.function(*args)


@pytest.mark.parametrize(
    ("form", "called", "written"),
    [
        ("plain", [4], [4]),
        ("plain", [4.0], ["4"]),
        ("plain", [[]], [[]]),
        ("plain", ["t" * 9000], ["t" * 9000]),
        ("no arguments", [], []),
        ("decorated", [4], [4]),
        ("batch", [4], [4.0]),
    ],
)
def test_each_scope_has_its_result_until_a_job_invalidates_all(form, called, written):
    shop = Shop(form)
    for price in (1, 2):
        shop.price, shop.loads = price, 0
        shop.function.invalidate(*written)

        for name in 3 * TENANTS:
            assert f"{name!r} pays {price}" == shop.read(name, *called)
        assert len(TENANTS) == shop.loads


def test_invalidation_leaves_other_calls_and_tells_of_its_own():
    shop = Shop()
    shop.read("a", 1)
    shop.read("a", 2)

    with serve("a"):
        assert [True, False] == [shop.function.invalidate(1) for _ in range(2)]
        assert "'a' pays 1" == shop.function.peek(2)


def test_process_that_knows_of_no_scope_invalidates_all():
    shop = Shop()
    shop.read("a", 1)

    Shop(scope=None).function.invalidate(1)

    with serve("a"):
        assert MISSING is shop.function.peek(1)


def test_scope_none_shares_one_result():
    shop = Shop(scope=None)

    assert shop.read("a", 1) == shop.read("b", 1)


@pytest.mark.parametrize("form", ["plain", "batch"])
def test_caller_without_a_scope_runs_uncached(form):
    shop = Shop(form)

    for _ in range(2):
        shop.function([1] if form == "batch" else 1)

    assert 2 == shop.loads


def test_set_stores_for_its_scope_and_invalidates_the_others():
    shop = Shop()
    shop.read("a", 1)
    shop.read("b", 1)
    shop.price = 2

    with serve("a"):
        shop.function.set("given", 1)

    assert ["given", "'b' pays 2"] == [shop.read("a", 1), shop.read("b", 1)]


@pytest.mark.parametrize("meanwhile", ["nothing", "invalidation", "failure"])
def test_readers_of_its_scope_do_not_wait_for_a_refresh(meanwhile):
    cache, seen = meshcache.Cache("shop", scope=tenant.get), []
    price = cache.memoize(name="price", identity="code", ignore="query")(
        lambda tea, query=str: query()
    )
    menu = cache.memoize(name="menu", identity="code")(lambda: price(1))

    def read():
        with serve("a"):
            seen.append(menu())

    def query():
        (reader := threading.Thread(target=Context().run, args=[read])).start()
        reader.join(10)
        if meanwhile == "invalidation":
            price.invalidate(1)
        return 1 / 0 if meanwhile == "failure" else "new"

    for name in "ab":
        with serve(name):
            price(1, lambda: "old")
    with serve("a"):
        with suppress(ZeroDivisionError):
            price.refresh(1, query)
        expected = {"nothing": "new", "invalidation": "", "failure": "old"}[meanwhile]
        assert [["old"], expected, expected] == [seen, price(1), menu()]
        price.invalidate(1)
        assert [MISSING, MISSING] == [price.peek(1), menu.peek()]
    with serve("b"):
        assert MISSING is price.peek(1)


@pytest.mark.parametrize("is_batch", [False, True])
def test_callers_reload_if_a_background_refresh_lacks_their_scope(
    until, caplog, is_batch
):
    current, prices = threading.local(), [1]

    def read_tenant():
        return getattr(current, "tenant", "public")

    def load(keys):
        return {key: (read_tenant(), prices[-1]) for key in keys}

    memoize = meshcache.memoize_many if is_batch else meshcache.memoize
    name = f"refresh {is_batch}"
    price = memoize(name=name, identity="code", scope=read_tenant, ttl=10, stale=600)(
        load
    )
    current.tenant = "acme"
    with time_travel() as time:
        price((1,))
        prices.append(2)
        time.advance(11)
        assert {1: ("acme", 1)} == price((1,))
        until(lambda: "could not be refreshed" in caplog.text)
        time.advance(60)

        assert {1: ("acme", 2)} == price((1,))
    assert "lacks their scope" in caplog.text


# --- scopes that a load reads --------------------------------------------------------


class Reports:
    """A function without a scope, which reads those of a cache in some way."""

    def __init__(self, way="call", form="plain", **options):
        self.price, self.loads, self.form = 1, 0, form
        self.shop = meshcache.Cache("shop", scope=tenant.get)
        self.name = self.shop.memoize(name="name", identity="code")(
            lambda: tenant.get()
        )
        self.middle = meshcache.memoize(name="middle", identity="code")(
            lambda: self.name()
        )
        self.way = getattr(self, way)
        options |= {"name": "report", "identity": "code"}
        if form == "batch":
            memoize = meshcache.memoize_many(**options)
            self.function = memoize(lambda keys: {k: self.query() for k in keys})
        else:
            self.function = meshcache.memoize(**options)(lambda year: self.query())

    def call(self):
        return self.name()

    def nested(self):
        return self.middle()

    def key(self):
        return self.shop.get_or_load("name", tenant.get)

    def untracked(self):
        with meshcache.untracked():
            return self.name()

    def query(self):
        self.loads += 1
        return self.way(), self.price

    def read(self, name):
        with serve(name):
            if self.form == "batch":
                return self.function([2027])[2027]
            return self.function(2027)


@pytest.mark.parametrize("form", ["plain", "batch"])
@pytest.mark.parametrize("way", ["call", "nested", "key", "untracked"])
def test_result_varies_with_each_scope_that_its_load_reads(way, form, caplog):
    reports = Reports(way, form)
    for price in (1, 2):
        reports.price = price
        for name in "abcabc":
            assert (name, price) == reports.read(name)
        reports.function.invalidate(2027)

    # Nothing shows that a batch function without a scope is new, so it is cleared.
    assert (6 + (form == "batch"), "") == (reports.loads, caplog.text)


def test_first_results_of_a_batch_move_to_their_scope_and_go_one_by_one():
    reports = Reports(form="batch", scope=lambda: "site")
    with serve("a"):
        reports.function([1, 2, 3])
    reports.price = 2

    reports.function.invalidate(1)

    with serve("a"):
        assert {1: ("a", 2), 2: ("a", 1), 3: ("a", 1)} == reports.function([1, 2, 3])
    with serve("b"):
        assert {2: ("b", 2)} == reports.function([2])


def test_first_result_of_a_batch_is_not_moved_after_an_invalidation():
    reports = Reports(form="batch", scope=lambda: "site")

    def change_meanwhile():
        reports.way = reports.call
        thread = Thread(target=reports.function.invalidate, args=[2027])
        thread.start()
        thread.join()
        return reports.call()

    reports.way = change_meanwhile
    reports.read("a")
    reports.price = 2

    assert ("a", 2) == reports.read("a")


def test_batch_that_reads_its_own_call_in_another_scope_notices_an_invalidation():
    prices = [1]

    def change_price():
        prices.append(2)
        offers.invalidate("tea")

    @meshcache.memoize_many(name="offers", identity="code", scope=tenant.get)
    def offers(teas):
        price = prices[-1]
        if tenant.get() == "branch" and price == 1:
            Context().run(change_price)
            with serve("head office"):
                offers(teas)
        return dict.fromkeys(teas, price)

    with serve("branch"):
        assert [{"tea": 1}, {"tea": 2}] == [offers(["tea"]), offers(["tea"])]


@pytest.mark.parametrize("options", [{}, {"scope": lambda: "site"}])
def test_batch_varies_with_a_scope_that_its_lazy_results_read(monkeypatch, options):
    monkeypatch.setattr(lease, "followed", {"an ORM"})
    reports = Reports()

    class Lazy:
        def __reduce__(self):
            return str, (reports.name(),)

    cache = meshcache.Cache("lazy", codec="pickle")

    @cache.memoize_many(name="names", identity="code", **options)
    def names(keys):
        return {key: Lazy() for key in keys}

    for name in "aabb":
        with serve(name):
            found = names([1, 2]).values()
        assert {name} >= {each for each in found if type(each) is str}
    assert ["b", "b"] == [*found]


@pytest.mark.parametrize("form", ["plain", "batch"])
def test_first_result_is_not_moved_if_its_tables_cannot_be_recorded(monkeypatch, form):
    reports = Reports(form=form, scope=lambda: "site")
    reader = Mock(begin=Mock(return_value=None))
    reader.end = lambda load: load.keep_private("its tables were not recorded")
    with monkeypatch.context() as patch:
        readers = Mock(get=Mock(side_effect=[reader, None]))  # The inner call has none.
        patch.setattr(lease, "readers", readers)
        reports.read("a")
    reports.price = 2

    assert ("a", 2) == reports.read("a")


def test_first_name_of_a_scope_is_found_while_another_is_defined():
    readers = [ScopeReader(name, tenant.get) for name in ("cache b", "cache a")]

    def define_scope(_frame, event, _):
        if event == "line" and len(readers) < 100:  # As another thread may.
            readers.append(ScopeReader(f"cache c{len(readers)}", tenant.get))
        return define_scope

    previous = sys.gettrace()
    sys.settrace(define_scope)
    try:
        name = find_first_name(readers[0])
    finally:
        sys.settrace(previous)

    assert "cache a" == name


def test_another_process_finds_the_results_of_an_adopted_scope():
    first, second = Reports(), Reports()
    first.read("a")

    with serve("a"):
        assert ("a", 1) == Reports().function.peek(2027)
    assert [("a", 1), ("b", 1)] == [second.read("a"), second.read("b")]
    assert 1 == second.loads


@pytest.mark.parametrize("form", ["plain", "batch"])
def test_running_process_finds_the_results_of_a_scope_that_another_adopts(form):
    accounts, loads = meshcache.Cache("accounts", scope=tenant.get), []

    def query(year):
        loads.append(year)
        return year and accounts.get("name", tenant.get())

    def define():
        options = {"name": "report", "identity": "code"}
        if form == "plain":
            return meshcache.memoize(**options)(lambda year: query(year))
        many = meshcache.memoize_many(**options)(lambda ys: {y: query(y) for y in ys})
        return lambda year: many([year])[year]

    first, second = define(), define()
    with serve("a"):
        first(0), second(0), first(2026), first(2027)
        loads.clear()

        assert ("a", []) == (second(2027), loads)


def test_scopes_add_up():
    tier = ContextVar("tier")
    cache = meshcache.Cache("shop", scope=tenant.get)
    price = cache.memoize(name="price", identity="code", scope=tier.get)(
        lambda: (tenant.get(), tier.get())
    )

    for name, level in [("a", 1), ("a", 2), ("b", 1)]:
        tier.set(level)
        with serve(name):
            assert (name, level) == price()


def test_scope_none_ends_what_is_read_below_it():
    reports = Reports(scope=None)
    outer = meshcache.memoize(name="outer", identity="code")(
        lambda: reports.function(2027)
    )

    for name in "ab":
        with serve(name):
            assert ("a", 1) == outer()
    assert 1 == outer.cache_info().misses


def test_value_that_was_set_goes_when_its_function_adopts_a_scope():
    job, worker, reports = Reports(), Reports(), Reports()
    with serve("a"):
        job.function.set(("a", 1), 2027)
    assert ("a", 1) == worker.read("a")

    with serve("a"):
        reports.function(2026)

    assert ("b", 1) == worker.read("b")


def test_set_that_is_cancelled_before_it_writes_still_invalidates(monkeypatch, until):
    def cancel(*_args):
        raise asyncio.CancelledError
        yield

    reports = Reports()
    reports.read("a")
    reports.price = 2
    with monkeypatch.context() as patch, suppress(asyncio.CancelledError), serve("a"):
        patch.setattr(SharedRecord, "update", cancel)
        reports.function.set(("a", 2), 2027)

    until(lambda: ("a", 2) == reports.read("a"))


def test_refresh_stores_its_result_in_a_scope_that_it_has_just_read():
    reports = Reports()

    with serve("a"):
        reports.function.refresh(2027)
        assert ("a", 1) == reports.function.peek(2027)
    assert ("b", 1) == reports.read("b")


def test_call_that_does_not_read_an_adopted_scope_needs_no_valid_value():
    shop = Shop()
    menu = meshcache.memoize(name="menu", identity="code")(
        lambda is_member: shop.function(1) if is_member else "log in"
    )
    with serve("a"):
        menu(1)

    with serve(object()):
        assert "log in" == menu(0)
        with pytest.raises(KeyRefused):
            menu(1)


def test_result_built_on_a_call_without_its_scope_is_not_stored():
    shop = Shop()
    outer = meshcache.memoize(name="outer", identity="code")(lambda: shop.function(1))

    for _ in range(3):
        outer()

    assert 3 == shop.loads


def test_first_result_is_not_stored_for_a_tenant_that_its_load_has_activated():
    reports = Reports()

    @meshcache.memoize(name="switch", identity="code")
    def switch():
        name = reports.name()
        tenant.set("b")
        return name

    for name in "ab":
        assert name == Context().run(lambda name=name: tenant.set(name) and switch())


@pytest.mark.parametrize("way", ["call", "all", "inner", "tag", "clear"])
def test_invalidation_during_the_first_load_of_a_scope_wins(way):
    reports = Reports()
    writes = {
        "call": lambda: report.invalidate(),
        "all": lambda: report.invalidate_all(),
        "inner": reports.name.invalidate,
        "tag": lambda: meshcache.invalidate_tags("prices"),
        "clear": meshcache.Cache("memoize").clear,
    }

    @meshcache.memoize(name="first", identity="code")
    def report():
        meshcache.tag("prices")
        found = reports.query()
        if reports.price == 1:
            reports.price = 2
            Context().run(writes[way])
        return found

    with serve("a"):
        assert [("a", 1), ("a", 2)] == [report(), report()]


def test_scope_that_is_defined_for_each_request_never_mixes_tenants():
    @meshcache.memoize(name="plan", identity="code", ignore="cache")
    def plan(cache):
        return cache.get("plan")

    caches = {}
    for name in "ab":
        caches[name] = meshcache.Cache("plans", scope=lambda name=name: name)
        caches[name].set("plan", name)

    assert [*"abab"] == [plan(caches[name]) for name in "abab"]


def test_callers_that_wait_for_the_first_load_share_those_of_their_scopes():
    shop, loads = meshcache.Cache("shop", scope=tenant.get), []

    @meshcache.memoize(name="slow", identity="code")
    async def report():
        loads.append(await shop.aget_or_load("name", tenant.get))
        await asyncio.sleep(0.02)
        return tenant.get()

    async def read(name):
        tenant.set(name)
        return await report()

    async def read_all():
        return await asyncio.gather(*map(read, "ab" * 10))

    assert [*"ab" * 10] == asyncio.run(read_all())
    assert ["a", "b"] == sorted(loads)


def test_keys_and_locks_of_a_cache_have_its_scope(do):
    name = "a"
    cache = meshcache.Cache("shop", scope=lambda: name)

    for name in "ab":
        assert not do(cache, "contains", "one")
        assert cache.lock("one").acquire(timeout=0)
        do(cache, "set", key="one", value=name)
        assert [] == do(cache, "set_many", {2: name, 3: name})
        assert [1, 0] == [do(cache, "incr", "n"), do(cache, "decr", "n")]
        assert 1 == do(cache, "delete_many", [3])
        assert name == do(cache, "get_or_load", 4, name.lower)
        load = partial(dict.fromkeys, [5], name)
        assert {2: name, 5: name} == cache.get_or_load_many(
            [2, 5], lambda _, f=load: f()
        )
    name = "a"

    assert {"one": "a", 2: "a"} == do(cache, "get_many", ["one", 2, 3])
    assert "b" == meshcache.Cache("shop").get(("b", "one"))


def test_async_batch_loader_of_a_scoped_cache_gets_its_own_keys():
    async def load(keys):
        return {key: key + 1 for key in keys}

    with serve("a"):
        read = meshcache.Cache("shop", scope=tenant.get).aget_or_load_many([1], load)
        assert {1: 2} == asyncio.run(read)


def test_scope_that_cannot_work_is_refused():
    for scope in ("acme", asyncio.sleep):
        with pytest.raises(ConfigError, match="scope="):
            meshcache.memoize(scope=scope)
    with pytest.raises(KeyRefused):
        meshcache.memoize(name="f", scope=object)(lambda: 1)()


def read_tenant():
    return tenant.get(), TENANTS


def test_a_context_variable_is_not_reported_as_counted():
    identity = meshcache.memoize(read_tenant).explain_identity()

    assert ("tenant",) == identity.uncovered
    assert {"TENANTS"} == {"tenant", "TENANTS"} & {*identity.counted}
