"""Tests of a Django site with several databases; `test_django_databases.py` runs them.

The environment has the paths of a primary, its replica, MariaDB if any, and a folder.
"""

from __future__ import annotations

import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, ContextVar
from itertools import cycle

import django
import pymysql
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import connections, models, router, transaction
from django.test.utils import CaptureQueriesContext

import meshcache
from meshcache.integrations.django import depends_on
from meshcache.integrations.orm.databases import replicas
from meshcache.integrations.orm.django import routers
from meshcache.testing import isolated
from tests.integrations.generated_applications.databases import Database
from tests.integrations.generated_applications.layouts import ask, has_caught_up

PRIMARY, REPLICA, MARIADB, FOLDER = json.loads(os.environ["DATABASES"])
TENANTS = ["north", "south", "west"]
REPRICE = "UPDATE tea SET price = price + 1"

pymysql.install_as_MySQLdb()
postgresql = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
postgresql |= {"USER": "postgres", "PORT": 5432}
mariadb = {"ENGINE": "django.db.backends.mysql", "NAME": "shop", "USER": "root"}
mariadb |= {"HOST": MARIADB, "OPTIONS": {"isolation_level": "read uncommitted"}}
files = {
    name: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{FOLDER}/{name}"}
    for name in TENANTS
}
settings.configure(
    DATABASES=files
    | {
        "default": postgresql | {"HOST": PRIMARY},
        "replica": postgresql | {"HOST": REPLICA},
        "mariadb": mariadb,
    },
    INSTALLED_APPS=["meshcache"],
    DATABASE_ROUTERS=[f"{__name__}.Router"],
)
django.setup()

alias = ContextVar("alias", default="default")
must_query = ContextVar("must_query", default=False)
shards = cycle(TENANTS)
local = threading.local()
loads = []


class Router:
    """Like many, it pins its caller to the primary at a write."""

    def db_for_read(self, model, **_):
        if model._meta.model_name == "country":
            return next(shards)
        if must_query.get():
            run("SELECT 1")
        return getattr(local, "alias", alias.get())

    def db_for_write(self, model, **_):
        if alias.get() == "replica":
            alias.set("default")
        return alias.get()


class Tea(models.Model):
    id = models.IntegerField(primary_key=True)
    price = models.IntegerField()

    class Meta:
        app_label = "shop"
        db_table = "tea"

    def __str__(self):
        return str(self.price)


class Country(models.Model):
    """Each tenant's database has a copy."""

    class Meta:
        app_label = "shop"

    def __str__(self):
        return str(self.pk)


def read_price():
    loads.append(alias.get())
    return Tea.objects.get().price


price = depends_on()(meshcache.memoize(name="price")(read_price))
plain_price = meshcache.memoize(name="plain price")(read_price)


@meshcache.memoize
def describe_price():
    return f"{plain_price()} cents"


@meshcache.memoize
async def find_price():
    return (await Tea.objects.aget()).price


def run(*statements):
    with connections[alias.get()].cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


def elsewhere(function):
    def call(name):
        alias.set(name)
        try:
            return function()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call, alias.get()).result()


@pytest.fixture(autouse=True)
def _teas():
    loads.clear()
    prices = {"default": 5, "mariadb": 5} | {
        name: TENANTS.index(name) for name in TENANTS
    }
    with isolated():
        for name, cents in prices.items():
            if name == "mariadb" and not MARIADB:
                continue
            alias.set(name)
            run("DROP TABLE IF EXISTS tea" + " CASCADE" * (name == "default"))
            run(f"CREATE TABLE tea AS SELECT 1 AS id, {cents} AS price")
    alias.set("default")
    with isolated():
        yield
        connections.close_all()


@pytest.fixture
def catch_up(until, monkeypatch):
    monkeypatch.setattr(replicas, "MAX_SKEW", 0.01)  # The servers have our clock.
    monkeypatch.setattr(replicas, "MAX_TRANSIT", 0.2)
    servers = [Database("postgresql", path) for path in (REPLICA, PRIMARY)]
    until(lambda: has_caught_up(*servers))
    return servers[0]


# --- routers -------------------------------------------------------------------------


@pytest.mark.parametrize("function", [price, plain_price, describe_price])
def test_each_tenant_gets_its_own_row_and_its_hits(function):
    for name in TENANTS * 3:
        alias.set(name)
        assert str(TENANTS.index(name)) in str(function())

    assert TENANTS == loads


def test_a_model_that_all_tenants_have_does_not_make_their_databases_one():
    routers.aliases._find_primaries()  # It forgets the choices of earlier tests.
    meshcache.memoize(name="countries")(lambda: router.db_for_read(Country))()

    assert [0, 1, 2] == [alias.set(name) and plain_price() for name in TENANTS]


@pytest.mark.parametrize(
    ("roles", "primary"),
    [(["reader"], "default"), (["reader", "reader"], "default"), (["a", "b"], None)],
)
def test_a_replica_may_have_its_own_role_unless_roles_are_tenants(
    monkeypatch, roles, primary
):
    copies = {f"copy {n}": postgresql | {"USER": role} for n, role in enumerate(roles)}
    monkeypatch.setattr(connections, "settings", connections.settings | copies)

    assert primary == routers._find_primary("copy 0", {"default", "north"}, {*copies})


def test_an_invalidation_reaches_all_tenants():
    for name in TENANTS:
        alias.set(name)
        plain_price()
        run(REPRICE)

    plain_price.invalidate()

    assert [1, 2, 3] == [alias.set(name) and plain_price() for name in TENANTS]


def test_a_task_s_tenant_counts():
    async def ask_price(name):
        alias.set(name)
        return await find_price(), await find_price.apeek()

    for name in TENANTS:
        assert (TENANTS.index(name),) * 2 == async_to_sync(ask_price)(name)


def test_a_replica_shares_the_results_of_its_primary_and_pins_nobody(catch_up):
    alias.set("replica")
    connections["replica"].ensure_connection()
    assert 5 == plain_price() == plain_price()
    assert "replica" == router.db_for_read(Tea)

    alias.set("default")

    assert 5 == plain_price()
    assert ["replica"] == loads


def test_a_caller_of_the_primary_gets_no_row_that_a_replica_has_kept(catch_up, until):
    alias.set("replica")
    until(lambda: price() == price.peek())
    ask(catch_up, "SELECT pg_wal_replay_pause()")
    try:
        until(
            lambda: ask(catch_up, "SELECT pg_get_wal_replay_pause_state()") == "paused"
        )
        Tea.objects.update(price=6)
        alias.set("replica")
        assert 5 == price()

        alias.set("default")

        assert 6 == price()
    finally:
        ask(catch_up, "SELECT pg_wal_replay_resume()")


# --- the cursor ----------------------------------------------------------------------


def begin_raw(cursor):
    cursor.execute("BEGIN")
    cursor.execute(REPRICE)
    assert (6, 5) == (price(), elsewhere(price))
    cursor.execute("COMMIT")


def commit_by_method(cursor):
    cursor.execute(f"BEGIN; {REPRICE}")
    assert 5 == elsewhere(price)
    transaction.commit()


def use_pipeline(cursor):
    with cursor.connection.pipeline():
        cursor.execute(REPRICE)
        assert 5 == elsewhere(price)


def call_procedure(cursor):
    cursor.execute(
        f"CREATE OR REPLACE FUNCTION up() RETURNS void LANGUAGE sql AS '{REPRICE}'"
    )
    assert 5 == price() == price.peek()
    cursor.callproc("up")


def replace_table(cursor):
    cursor.execute("DROP TABLE tea")
    cursor.execute("CREATE TABLE tea AS SELECT 1 AS id, 6 AS price")


def stream_rows(cursor):
    assert [(1,)] == [*cursor.stream(f"{REPRICE} RETURNING id")]


@pytest.mark.parametrize(
    "write",
    [
        begin_raw,
        commit_by_method,
        use_pipeline,
        call_procedure,
        replace_table,
        stream_rows,
    ],
)
def test_a_write_through_the_cursor_invalidates_after_its_commit(write):
    assert 5 == price() == price.peek()

    with connections["default"].cursor() as cursor:
        write(cursor)

    assert 6 == elsewhere(price)


def test_a_script_commits_what_a_rollback_seems_to_undo():
    alias.set("south")
    assert 1 == price()

    with suppress(ZeroDivisionError), transaction.atomic("south"):
        run(REPRICE)
        connections["south"].cursor().executescript(REPRICE)
        assert 3 == elsewhere(price)
        run(REPRICE)
        raise ZeroDivisionError

    assert 4 == price.uncached() == price()


def test_an_insert_that_a_trigger_diverts_counts_although_no_row_was_counted():
    alias.set("south")
    run(
        "CREATE VIEW IF NOT EXISTS offer AS SELECT * FROM tea",
        f"CREATE TRIGGER up INSTEAD OF UPDATE ON offer BEGIN {REPRICE}; END",
    )
    assert 1 == price()

    run("UPDATE offer SET price = 0")

    assert 2 == price()


def test_our_queries_stay_out_of_django_s_log():
    with (
        transaction.atomic(),
        CaptureQueriesContext(connections["default"]) as captured,
    ):
        Tea.objects.count()
        price()

    assert 2 == len(captured)


# --- isolation -----------------------------------------------------------------------


def test_a_level_that_only_the_server_knows_counts():
    price()
    connections["default"].connection.execute(
        "SET default_transaction_isolation = 'repeatable read'"
    )
    with transaction.atomic():
        Tea.objects.count()
        elsewhere(lambda: run(REPRICE))
        assert 5 == price()

    assert 6 == price()


def test_a_row_that_mariadb_has_shown_uncommitted_goes_with_its_rollback():
    alias.set("mariadb")
    with transaction.atomic("mariadb"):
        run(REPRICE)
        assert 6 == elsewhere(price)
        transaction.set_rollback(True, "mariadb")

    assert 5 == price()


@pytest.mark.parametrize(
    ("engine", "statements"),
    [("MyISAM", [REPRICE]), ("InnoDB", [REPRICE, "DROP TABLE IF EXISTS other"])],
)
def test_a_write_that_mariadb_keeps_despite_a_rollback_counts(engine, statements):
    alias.set("mariadb")
    run(f"ALTER TABLE tea ENGINE = {engine}")
    assert 5 == price()

    with transaction.atomic("mariadb"):
        run(*statements)
        transaction.set_rollback(True, "mariadb")

    assert 6 == price()


@pytest.fixture
def _forget_routers(monkeypatch):
    monkeypatch.setattr(routers.aliases, "needs_thread", False)


@pytest.mark.usefixtures("_forget_routers")
def test_a_task_whose_tenant_only_the_orm_s_thread_has_runs_uncached(caplog):
    async def ask_price():
        return await find_price()

    try:
        for name in [*TENANTS, "default"] * 2:
            local.alias = name
            assert read_price() == async_to_sync(ask_price)()
    finally:
        del local.alias

    assert 1 == caplog.text.count("read from their thread")


@pytest.mark.usefixtures("_forget_routers")
def test_a_task_whose_router_queries_gets_its_own_tenant_s_row():
    async def ask_price(name):
        alias.set(name)
        must_query.set(True)
        return await find_price()

    for name in TENANTS * 2:
        assert TENANTS.index(name) == Context().run(async_to_sync(ask_price), name)


# --- given rows ----------------------------------------------------------------------


@pytest.mark.parametrize("is_query_set", [False, True])
def test_a_row_of_another_schema_does_not_abort_the_transaction(is_query_set):
    @depends_on(rows=True)
    @meshcache.memoize(name="given", key=lambda _: 0)
    def describe(rows):
        return len(rows) if is_query_set else rows[0].price

    rows = Tea.objects.all()
    fetched = [*rows]

    with transaction.atomic():
        run("SET LOCAL search_path = pg_catalog")
        assert (1 if is_query_set else 5) == describe(rows if is_query_set else fetched)
        run("SELECT 1")
