"""With `rows=True`, a write invalidates only the results that it can have changed."""

from __future__ import annotations

import asyncio

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

import meshcache
from meshcache.cli.inspection import list_dependencies
from meshcache.codec.envelope import EVERY_TABLE
from meshcache.integrations.orm import choices, guards, tables
from meshcache.integrations.orm.databases.drivers import Driver
from meshcache.integrations.sqlalchemy import depends_on
from meshcache.operations.notes import notes_by_runtime
from meshcache.testing import isolated, time_travel
from tests.integrations.orm.shops import Shop, fetch, make_url, open_shop
from tests.integrations.orm.test_catalogs import define_trigger

pytestmark = [pytest.mark.slow, pytest.mark.processes]

KINDS = "sqlite", pytest.param("postgresql", marks=pytest.mark.release), "mariadb"
TABLES = (
    "CREATE TABLE farm (id int PRIMARY KEY, name varchar(20))",
    (
        "CREATE TABLE leaf (id int PRIMARY KEY, farm_id int, name varchar(20),"
        " price int, views int DEFAULT 0,"
        " FOREIGN KEY (farm_id) REFERENCES farm (id))"
    ),
    "INSERT INTO farm VALUES (1, 'north'), (2, 'south'), (3, 'west')",
    (
        "INSERT INTO leaf VALUES (1, 1, 'green', 5, 0), (2, 1, 'black', 6, 0),"
        " (3, 2, 'white', 7, 0)"
    ),
)
ONE = "SELECT id, price FROM leaf WHERE id = 1"
OF_FARM = "SELECT id, price FROM leaf WHERE farm_id = 1"
JOINED = (
    "SELECT l.id, f.id, f.name FROM leaf l JOIN farm f ON l.farm_id = f.id"
    " WHERE l.name = 'green'"
)
WITH_LEAVES = (
    "SELECT f.id, l.id FROM farm f LEFT JOIN leaf l ON l.farm_id = f.id"
    " WHERE f.name = 'west'"
)
REPRICE = "UPDATE leaf SET price = 9 WHERE id = 1"
REPRICE_OTHER = "UPDATE leaf SET price = 9 WHERE id = 3"
COUNT_VIEW = "UPDATE leaf SET views = views + 1 WHERE id = 1"


def add_leaf(farm):
    return f"INSERT INTO leaf (id, farm_id, name, price) VALUES (4, {farm}, 'red', 1)"


# Each has a query, a write that cannot change its rows, and one that does.
SITUATIONS = {
    "primary key": (ONE, REPRICE_OTHER, REPRICE),
    "other column": (ONE, COUNT_VIEW, "UPDATE leaf SET price = price + 1"),
    "absent row": (
        "SELECT id FROM leaf WHERE id = 4",
        "DELETE FROM leaf WHERE id = 3",
        add_leaf(1),
    ),
    "row of a listing": (OF_FARM, REPRICE_OTHER, REPRICE),
    "new row": (OF_FARM, add_leaf(2), "UPDATE leaf SET farm_id = 1 WHERE id = 4"),
    "row that leaves": (
        OF_FARM,
        "DELETE FROM leaf WHERE farm_id = 2",
        "UPDATE leaf SET farm_id = 2 WHERE id = 1",
    ),
    "one of two keys": (
        f"{OF_FARM} AND name = 'green'",
        "UPDATE leaf SET price = 9 WHERE farm_id = 2",
        "UPDATE leaf SET price = 9 WHERE farm_id = 1",
    ),
    "alternatives": (
        "SELECT id FROM leaf WHERE id = 1 OR farm_id = 3",
        "DELETE FROM leaf WHERE id = 2",
        add_leaf(3),
    ),
    "aggregate": (
        "SELECT sum(price) FROM leaf WHERE farm_id = 1",
        add_leaf(2),
        REPRICE,
    ),
    "foreign key": (
        JOINED,
        "INSERT INTO farm (id, name) VALUES (4, 'east')",
        "UPDATE farm SET name = 'east' WHERE id = 1",
    ),
    "outer join": (
        WITH_LEAVES,
        add_leaf(2),
        "UPDATE leaf SET farm_id = 3 WHERE id = 4",
    ),
    "outer join in a condition": (
        (
            "SELECT f.id, l.id FROM farm f LEFT JOIN leaf l ON l.farm_id = f.id"
            " WHERE l.id IS NULL"
        ),
        REPRICE,
        "DELETE FROM leaf WHERE id = 3",
    ),
    "offset": (
        "SELECT id, price FROM leaf ORDER BY id LIMIT 1 OFFSET 1",
        REPRICE,
        "DELETE FROM leaf WHERE id = 1",
    ),
    "order by position": (
        "SELECT id, price FROM leaf ORDER BY 2 LIMIT 1",
        "UPDATE leaf SET name = 'red' WHERE id = 3",
        "UPDATE leaf SET price = 1 WHERE id = 3",
    ),
    "subquery": (
        (
            "SELECT f.id, (SELECT count(*) FROM leaf l WHERE l.farm_id = f.id) AS n"
            " FROM farm f WHERE f.name = 'west'"
        ),
        add_leaf(2),
        "UPDATE leaf SET farm_id = 3 WHERE id = 1",
    ),
    "range": (
        "SELECT id FROM leaf WHERE price BETWEEN 1 AND 5 AND farm_id = 1",
        add_leaf(2),
        "UPDATE leaf SET price = 2 WHERE id = 2",
    ),
    "subquery of a write": (
        ONE,
        COUNT_VIEW,
        (
            "UPDATE leaf SET price = 9"
            " WHERE (SELECT true FROM farm WHERE name = 'west' AND id = 3)"
        ),
    ),
}


@depends_on(rows=True)
@meshcache.memoize(ttl=3600, ignore=["bind"])
def fetch_rows(sql, bind):
    return fetch.uncached(sql, bind)


class RowShop(Shop):
    def fetch(self, sql):
        return fetch_rows(sql, self.engine)

    def is_cached(self, sql):
        return fetch_rows.peek(sql, self.engine) is not meshcache.MISSING

    def warm(self, sql):
        self.fetch(sql)  # The first load's snapshot may be older than its pattern.
        return super().warm(sql)


@pytest.fixture
def shop(request):
    with open_shop(request, getattr(request, "param", "sqlite")) as plain:
        plain.write_unseen(*TABLES)
        shop = RowShop(plain.kind, plain.engine.url)
        shop.write("DROP VIEW IF EXISTS earlier")  # The catalog is read again.
        yield shop
        shop.engine.dispose()


def check_invalidation(shop, query, write):
    before = shop.warm(query)
    shop.write(write)
    assert before != shop.fetch_uncached(query) == shop.fetch(query)


@pytest.mark.parametrize("shop", KINDS, indirect=True)
@pytest.mark.parametrize("name", SITUATIONS)
def test_only_a_write_that_can_change_a_result_invalidates_it(shop, name):
    query, harmless, write = SITUATIONS[name]
    shop.warm(query)

    shop.write(harmless)

    assert shop.is_cached(query)
    check_invalidation(shop, query, write)


# --- what counts as a whole ----------------------------------------------------------


@pytest.mark.parametrize("shop", KINDS, indirect=True)
def test_a_table_with_a_trigger_counts_as_a_whole(shop):
    shop.write(*define_trigger(shop.kind, "DELETE", "leaf", "DELETE FROM farm"))
    shop.warm(ONE)

    shop.write(REPRICE_OTHER)

    assert not shop.is_cached(ONE)


@pytest.mark.parametrize("shop", KINDS, indirect=True)
def test_a_generated_column_follows_the_columns_behind_it(shop):
    shop.warm(ONE)
    storage = "VIRTUAL" if shop.kind == "sqlite" else "STORED"
    shop.write(f"ALTER TABLE leaf ADD tax int GENERATED ALWAYS AS (price) {storage}")

    check_invalidation(shop, "SELECT id, tax FROM leaf WHERE id = 1", REPRICE)


@pytest.mark.parametrize("shop", KINDS, indirect=True)
def test_a_collation_that_ignores_case_is_followed(shop):
    collation = {"sqlite": "NOCASE", "mariadb": "utf8mb4_general_ci"}.get(shop.kind)
    if collation is None:
        collation = "blind"
        options = "provider = icu, locale = 'und-u-ks-level1', deterministic = false"
        shop.write(f"CREATE COLLATION blind ({options})")
    shop.write(f"CREATE TABLE tag (name varchar(9) COLLATE {collation})")
    query = "SELECT count(*) FROM tag WHERE name = 'top'"

    check_invalidation(shop, query, "INSERT INTO tag (name) VALUES ('TOP')")


def test_a_view_beside_its_table_makes_that_count_as_a_whole(shop):
    shop.write("CREATE VIEW total AS SELECT sum(price) AS worth FROM leaf")
    query = "SELECT id, (SELECT worth FROM total) FROM leaf WHERE id = 1"

    check_invalidation(shop, query, REPRICE_OTHER)


def test_a_listed_table_counts_as_a_whole(shop):
    listed = sa.Table("farm", sa.MetaData())

    @depends_on(listed, rows=True)
    @meshcache.memoize(name="listing")
    def read():
        return fetch.uncached(JOINED, shop.engine)

    shop.write("UPDATE farm SET name = 'x' WHERE id = 3")
    read()
    shop.write(REPRICE_OTHER)
    assert read.peek() is not meshcache.MISSING

    shop.write("UPDATE farm SET name = 'y' WHERE id = 3")

    assert read.peek() is meshcache.MISSING


def test_an_unreadable_write_beside_a_readable_one_counts_for_the_table(shop):
    replace = "REPLACE INTO leaf (id, price) VALUES (1, 9)"
    for writes in ([replace, REPRICE_OTHER], [REPRICE_OTHER, replace]):
        shop.warm(ONE)
        shop.write(*writes)
        assert not shop.is_cached(ONE)


def test_a_result_with_too_many_rows_or_tags_is_stored_and_follows_its_table(shop):
    rows = ", ".join(f"({number}, 3, 0)" for number in range(10, 1510))
    shop.write(f"INSERT INTO leaf (id, farm_id, price) VALUES {rows}")

    @depends_on(rows=True)
    @meshcache.memoize(name="pages")
    def read_pages():
        pages = range(10, 1510, 100)
        query = "SELECT id, price FROM leaf WHERE id BETWEEN {} AND {}"
        return [fetch.uncached(query.format(n, n + 99), shop.engine) for n in pages]

    read_pages()
    assert read_pages.peek() is not meshcache.MISSING
    query = "SELECT id, price FROM leaf WHERE farm_id = 3"

    check_invalidation(shop, query, "UPDATE leaf SET price = 1 WHERE id = 1500")

    assert 1500 == len(shop.fetch(query))
    assert read_pages.peek() is meshcache.MISSING


def test_a_table_with_too_many_patterns_counts_as_a_whole_for_new_ones(
    shop, monkeypatch
):
    monkeypatch.setattr(choices, "MAX_TABLE_PATTERNS", 1)
    shop.warm(ONE)
    shop.warm(OF_FARM)

    shop.write(REPRICE_OTHER)

    assert shop.is_cached(ONE)
    assert not shop.is_cached(OF_FARM)


def test_a_trigger_from_another_program_is_noticed_with_the_catalog(shop):
    shop.warm(ONE)
    skip = "SELECT RAISE(IGNORE)"
    shop.write_unseen(*define_trigger("sqlite", "DELETE", "leaf", skip))

    with time_travel() as clock:
        clock.advance(61)
        shop.fetch(OF_FARM)
        shop.warm(ONE)
        shop.write(REPRICE_OTHER)

        assert not shop.is_cached(ONE)


# --- those who do not know the patterns ----------------------------------------------


def test_invalidate_tables_reaches_a_result_with_rows(shop):
    shop.warm(ONE)

    meshcache.invalidate_tables("leaf")

    assert not shop.is_cached(ONE)


def test_the_note_of_a_commit_reaches_a_result_with_rows(shop, until):
    shop.warm(ONE)
    runtime = tables.open_record(None).attach()
    assert runtime in notes_by_runtime
    guard = guards.Guard()
    for write in guard.add_tables(frozenset({"leaf"})):
        write()

    guard.close(has_invalidated=False)

    until(lambda: not shop.is_cached(ONE))


def test_a_writer_without_the_record_reaches_a_result_with_rows(shop, monkeypatch):
    shop.warm(ONE)

    def read_nothing(*_):
        yield from ()

    monkeypatch.setattr(tables.TableRecord, "read", read_nothing)
    shop.write(REPRICE_OTHER)

    assert not shop.is_cached(ONE)


def test_the_record_has_no_value_of_a_query(shop):
    shop.warm(JOINED)

    record = tables.open_record(None).written.record

    assert {"farm", "leaf"} == record.patterns.keys()
    assert b"green" not in record.encode()
    assert EVERY_TABLE not in record.tags


def test_diagnosis_names_the_table_of_each_tag_of_a_row(shop):
    shop.warm(JOINED)
    node = meshcache.node()
    runtime = tables.open_record(None).attach()
    (result,) = runtime.dependencies._results.values()

    shown = list_dependencies(node, result.region, result.tags)
    shop.write("UPDATE farm SET name = 'east' WHERE id = 1")

    assert (["farm", "leaf"], []) == (shown["tables"], shown["tags"])
    (losses,) = node.stats()["dependencies"]["losses"].values()
    assert {"table": {"farm": 1, "leaf": 0}} == losses


# --- transactions --------------------------------------------------------------------


def test_a_transaction_sees_its_own_write(shop):
    before = shop.warm(ONE)

    with shop.engine.connect() as connection:
        connection.exec_driver_sql(REPRICE)
        assert before != fetch_rows(ONE, connection)
        connection.rollback()

    assert before == shop.fetch(ONE)


@pytest.mark.release
@pytest.mark.parametrize("shop", ["postgresql", "mariadb"], indirect=True)
@pytest.mark.parametrize("is_known", [False, True])
def test_a_row_from_an_old_snapshot_is_not_stored(shop, is_known):
    engine = shop.engine.execution_options(isolation_level="REPEATABLE READ")
    for _ in range(2 if is_known else 0):
        with engine.connect() as connection:
            connection.exec_driver_sql("SELECT * FROM farm")
            fetch_rows(ONE.replace("1", "2"), connection)

    with engine.connect() as connection:
        connection.exec_driver_sql("SELECT * FROM farm")
        shop.write(REPRICE)
        old = fetch_rows(ONE, connection)

    assert old != shop.fetch_uncached(ONE) == shop.fetch(ONE)


@pytest.mark.release
@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_a_row_from_a_lagging_replica_is_not_stored(shop, replica, until):
    lagging = RowShop(shop.kind, make_url(replica, "postgres"))
    found = "SELECT 1 FROM pg_tables WHERE tablename = 'leaf'"
    shop.write("UPDATE leaf SET price = 8 WHERE id = 1")
    until(lambda: lagging.fetch_uncached(found))
    until(lambda: lagging.fetch_uncached(ONE) == shop.fetch_uncached(ONE))
    with time_travel() as clock:
        lagging.fetch(ONE)
        clock.advance(70)
        lagging.warm(ONE)
        replica.execute("SELECT pg_wal_replay_pause()")
        try:
            shop.write(REPRICE)
            assert shop.fetch_uncached(ONE) != lagging.fetch(ONE)
            assert not lagging.is_cached(ONE)
        finally:
            replica.execute("SELECT pg_wal_replay_resume()")
            lagging.engine.dispose()


def test_the_columns_are_read_once_and_a_write_adds_no_statement(shop, monkeypatch):
    shop.warm(ONE)
    asked = []
    monkeypatch.setattr(Driver, "ask", lambda _, sql: asked.append(sql))
    sa.event.listen(shop.engine, "before_cursor_execute", lambda *a: asked.append(a[2]))

    shop.write(REPRICE)
    shop.fetch(OF_FARM)

    assert [REPRICE, OF_FARM] == asked


# --- sessions ------------------------------------------------------------------------


class Base(orm.DeclarativeBase):
    pass


class Crate(Base):
    __tablename__ = "crate"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    shelf: orm.Mapped[int]
    weight: orm.Mapped[int]


@pytest.mark.parametrize(
    "driver",
    [
        "aiosqlite",
        pytest.param("asyncpg", marks=pytest.mark.release),
        pytest.param("psycopg", marks=pytest.mark.release),
    ],
)
def test_an_async_session_is_followed_by_rows(request, tmp_path, driver):
    pytest.importorskip(driver)
    url = f"sqlite+aiosqlite:///{tmp_path}/crates"
    if driver != "aiosqlite":
        url = make_url(request.getfixturevalue("postgresql"), "postgres", driver)
    engine = create_async_engine(url)
    open_session = async_sessionmaker(engine)
    loads = []

    @depends_on(rows=True)
    @meshcache.memoize(name="weights")
    async def weigh(number):
        loads.append(number)
        async with open_session() as session:
            crate = await session.get(Crate, number)
            query = sa.select(Crate).where(Crate.shelf == crate.shelf)
            return sum(each.weight for each in await session.scalars(query))

    async def add_crates(*shelves):
        async with open_session.begin() as session:
            session.add_all(Crate(shelf=shelf, weight=1) for shelf in shelves)

    async def check():
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.drop_all)
            await connection.run_sync(Base.metadata.create_all)
            await connection.exec_driver_sql("DROP VIEW IF EXISTS earlier")
        await add_crates(1, 2)
        assert [1, 1] == [await weigh(1), await weigh(2)]
        await add_crates(2, 2)
        assert [1, 3] == [await weigh(1), await weigh(2)]
        async with open_session.begin() as session:
            (await session.get(Crate, 1)).weight = 5
        assert [5, 3] == [await weigh(1), await weigh(2)]
        await engine.dispose()

    with isolated():
        asyncio.run(check())

    assert [1, 2, 2, 1] == loads
