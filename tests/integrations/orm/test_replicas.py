"""A load from a replica is stored only if that has had the last write to its tables."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa

import meshcache
from meshcache.integrations.orm.databases import replicas
from meshcache.integrations.sqlalchemy import depends_on
from meshcache.testing import time_travel
from tests.integrations.generated_applications.layouts import ask, has_caught_up
from tests.integrations.orm.shops import Shop, fetch, make_url, open_shop

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PRICE = "SELECT price FROM tea"
VISITS = "SELECT count(*) FROM visit"
REPRICE = "UPDATE tea SET price = price + 1"


@pytest.fixture
def primary(request, monkeypatch):
    monkeypatch.setattr(replicas, "MAX_SKEW", 0.01)  # The servers have our clock.
    monkeypatch.setattr(replicas, "MAX_TRANSIT", 0.2)
    with open_shop(request, "postgresql") as shop:
        shop.write(
            "CREATE TABLE tea (id int, price int); INSERT INTO tea VALUES (1, 5)",
            "CREATE TABLE visit (id int)",
        )
        yield shop


@pytest.fixture
def copy(primary, postgresql, replica, until):
    until(lambda: has_caught_up(replica, postgresql))
    shop = Shop("postgresql", make_url(replica, "postgres"))
    yield shop
    shop.engine.dispose()


@pytest.fixture
def lag(postgresql, replica, until):
    @contextmanager
    def hold_back():
        ask(replica, "SELECT pg_wal_replay_pause()")
        until(
            lambda: ask(replica, "SELECT pg_get_wal_replay_pause_state()") == "paused"
        )
        try:
            yield
        finally:
            ask(replica, "SELECT pg_wal_replay_resume()")
        until(lambda: has_caught_up(replica, postgresql))

    return hold_back


@pytest.fixture
def settle(copy, until):
    return lambda sql: until(lambda: copy.fetch(sql) and copy.is_cached(sql))


def test_only_the_tables_that_a_replica_lacks_go_unstored(primary, copy, lag, settle):
    settle(PRICE)
    settle(VISITS)
    primary.write("CREATE TABLE other (id int)")
    with lag():
        primary.write(REPRICE)

        assert ["(5,)"] == copy.fetch(PRICE)
        assert not copy.is_cached(PRICE)
        copy.warm(f"{VISITS} WHERE id > 0")

    settle(PRICE)
    assert ["(6,)"] == copy.fetch(PRICE)


def test_a_usual_lag_is_not_logged(primary, copy, lag, caplog):
    with lag():
        primary.write(REPRICE)
        for _ in range(100):
            copy.fetch(PRICE)
        assert [] == caplog.messages


def test_a_long_lag_is_not_outwaited(primary, copy, lag, settle, until):
    settle(PRICE)
    with lag():
        primary.write(REPRICE)
        age = "SELECT clock_timestamp() - pg_last_xact_replay_timestamp() > '1 s'"
        until(lambda: copy.fetch_uncached(age) == ["(True,)"])

        assert ["(5,)"] == copy.fetch(PRICE)

    assert ["(6,)"] == copy.fetch(PRICE)


def test_a_write_before_any_load_of_its_table_counts(primary, copy, lag, settle):
    settle(VISITS)
    with lag():
        primary.write(REPRICE)
        assert ["(5,)"] == copy.fetch(PRICE)

    assert ["(6,)"] == copy.fetch(PRICE)


def test_a_write_that_arguments_narrow_counts(primary, copy, lag, until):
    tea = sa.Table(
        "tea",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("price", sa.Integer),
    )

    class Tea(sa.orm.declarative_base()):
        __table__ = tea

    @depends_on(Tea, arguments=lambda row: (row.id,))
    @meshcache.memoize(name="price")
    def price(number):
        with sa.orm.Session(copy.engine) as session:
            return session.get(Tea, number).price

    until(lambda: price(1) == price.peek(1))
    with lag():
        with sa.orm.Session(primary.engine) as session, session.begin():
            session.get(Tea, 1).price = 6
        assert 5 == price(1)

    assert 6 == price(1)


def test_a_snapshot_keeps_the_lag_of_its_start(primary, copy, lag, settle):
    settle(PRICE)
    engine = copy.engine.execution_options(isolation_level="REPEATABLE READ")
    with engine.connect() as connection:
        with lag():
            primary.write(REPRICE)
            connection.exec_driver_sql(VISITS)
        settle(f"{PRICE} WHERE true")
        assert ["(5,)"] == fetch(PRICE, connection)

    assert ["(6,)"] == copy.fetch(PRICE)


def test_a_read_only_mariadb_that_tells_no_lag_gets_a_minute(request, mariadb):
    with open_shop(request, "mariadb") as shop:
        shop.write("CREATE TABLE tea AS SELECT 5 AS price")
        mariadb.execute("SET GLOBAL read_only = 1")
        try:
            shop.fetch(PRICE)
            with time_travel() as clock:
                clock.advance(50)
                assert ["(5,)"] == shop.fetch(PRICE)
                assert not shop.is_cached(PRICE)
                clock.advance(11)
                shop.warm(PRICE)
        finally:
            mariadb.execute("SET GLOBAL read_only = 0")
