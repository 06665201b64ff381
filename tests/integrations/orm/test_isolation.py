"""Transactions and snapshots count, however they begin and end."""

from __future__ import annotations

import pytest

pytest.importorskip("sqlalchemy")

import meshcache
from meshcache.integrations.sqlalchemy import depends_on  # noqa: F401 - see conftest.py
from tests.integrations.orm.shops import fetch, open_shop

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PRICE = "SELECT price FROM tea"
REPRICE = "UPDATE tea SET price = price + 1"


@pytest.fixture
def shop(request):
    with open_shop(request, request.param) as shop:
        shop.write("CREATE TABLE tea (price int)", "INSERT INTO tea VALUES (5)")
        shop.warm(PRICE)
        yield shop


def on(kinds):
    return pytest.mark.parametrize("shop", kinds.split(), indirect=True)


def connect_in_autocommit(shop):
    return shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT")


@pytest.mark.parametrize(
    ("shop", "begin", "end"),
    [
        ("postgresql", "BEGIN", "COMMIT"),
        ("postgresql", "START TRANSACTION", "END"),
        ("postgresql", "BEGIN; COMMIT AND CHAIN", "COMMIT AND CHAIN"),
        ("postgresql", "BEGIN", "ROLLBACK"),
        ("mariadb", "START TRANSACTION", "COMMIT"),
        ("mariadb", "BEGIN", "BEGIN"),
        ("mariadb", "BEGIN", "CREATE TABLE other (a int)"),
        ("mariadb", "SET autocommit = 0", "SET autocommit = 1"),
        ("sqlite", "BEGIN IMMEDIATE", "END"),
        ("sqlite", "SAVEPOINT a", "RELEASE a"),
    ],
    indirect=["shop"],
)
def test_a_raw_transaction_invalidates_at_its_end(shop, begin, end):
    with connect_in_autocommit(shop) as connection:
        connection.exec_driver_sql(begin)
        connection.exec_driver_sql(REPRICE)
        assert ["(6,)"] == fetch(PRICE, connection)
        assert ["(5,)"] == shop.fetch_elsewhere(PRICE)

        connection.exec_driver_sql(end)

        assert ["(5,)" if end == "ROLLBACK" else "(6,)"] == shop.fetch_elsewhere(PRICE)


@on("postgresql mariadb sqlite")
def test_a_raw_commit_within_the_orm_s_transaction_invalidates_at_once(shop):
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(REPRICE)
        connection.exec_driver_sql("COMMIT")
        assert ["(6,)"] == shop.fetch_elsewhere(PRICE)
        connection.exec_driver_sql(REPRICE)

    assert ["(7,)"] == shop.fetch(PRICE)


@pytest.mark.parametrize(
    ("shop", "statements"),
    [
        ("postgresql", ["BEGIN ISOLATION LEVEL REPEATABLE READ", PRICE]),
        (
            "postgresql",
            ["BEGIN", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", PRICE],
        ),
        ("mariadb", ["BEGIN", PRICE]),
        ("mariadb", ["START TRANSACTION WITH CONSISTENT SNAPSHOT"]),
    ],
    indirect=["shop"],
)
def test_the_row_of_a_raw_transaction_s_snapshot_is_not_stored(shop, statements):
    with connect_in_autocommit(shop) as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)
        shop.write(REPRICE)
        assert ["(5,)"] == fetch(PRICE, connection)
        connection.exec_driver_sql("COMMIT")

    assert ["(6,)"] == shop.fetch(PRICE)


@on("postgresql")
def test_the_row_of_an_imported_snapshot_is_not_stored(shop):
    engine = shop.engine.execution_options(isolation_level="REPEATABLE READ")
    with engine.connect() as first, engine.connect() as second:
        name = first.exec_driver_sql("SELECT pg_export_snapshot()").scalar()
        shop.write(REPRICE)
        second.exec_driver_sql(f"SET TRANSACTION SNAPSHOT '{name}'")
        assert ["(5,)"] == fetch(PRICE, second)

    assert ["(6,)"] == shop.fetch(PRICE)


@on("postgresql")
def test_a_level_that_only_the_connection_knows_counts(shop):
    shop.write_unseen("SET default_transaction_isolation = 'repeatable read'")
    with shop.engine.connect() as connection:
        connection.exec_driver_sql(PRICE)
        shop.write(REPRICE)
        assert ["(5,)"] == fetch(PRICE, connection)

    assert ["(6,)"] == shop.fetch(PRICE)


@on("postgresql")
def test_a_write_in_a_pipeline_invalidates_at_its_end(shop):
    with connect_in_autocommit(shop) as connection:
        with connection.connection.driver_connection.pipeline():
            connection.exec_driver_sql(REPRICE)
            assert ["(5,)"] == shop.fetch_elsewhere(PRICE)

        assert ["(6,)"] == shop.fetch(PRICE)


@on("mariadb")
def test_an_old_snapshot_does_not_undo_an_invalidation_by_hand(shop):
    plain = meshcache.memoize(name="plain", ignore=["bind"])(fetch.uncached)
    for price in (5, 6, 7):
        with shop.engine.connect() as connection:
            connection.exec_driver_sql(PRICE)
            shop.write(REPRICE)
            plain.invalidate(PRICE)
            assert [f"({price},)"] == plain(PRICE, connection)
        assert [f"({price + 1},)"] == plain(PRICE, shop.engine)

    plain.invalidate(PRICE)
    with shop.engine.connect() as connection:
        connection.exec_driver_sql(PRICE)
        assert ["(8,)"] == plain(PRICE, connection) == plain.peek(PRICE)
