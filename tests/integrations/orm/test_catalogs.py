"""A result follows the writes that reach its rows by way of the database's schema."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

import meshcache
from meshcache.integrations.orm.databases.drivers import Driver
from meshcache.integrations.orm.narrowing.patterns import usage
from meshcache.integrations.sqlalchemy import depends_on
from meshcache.testing import time_travel
from tests.integrations.orm.shops import Shop, fetch, make_url, open_shop

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ALL = "postgresql mariadb sqlite"
SERVERS = "postgresql mariadb"
TABLES = (
    "CREATE TABLE garden (id int PRIMARY KEY, code int NOT NULL UNIQUE, teas int)",
    "CREATE TABLE tea (id int PRIMARY KEY, price int)",
    "CREATE TABLE visit (id int)",
    "INSERT INTO garden VALUES (1, 1, 0), (2, 2, 0)",
    "INSERT INTO tea VALUES (1, 5)",
)
REPRICE = "UPDATE tea SET price = price + 1"
COUNT = "UPDATE garden SET teas = teas + 1"
GARDENS = "SELECT * FROM garden"
TEAS = "SELECT * FROM tea"
VISIT = "INSERT INTO visit VALUES (1)"


def define_trigger(kind, action, table, body):
    head = f"CREATE TRIGGER on_{table} AFTER {action} ON {table} FOR EACH ROW"
    if kind != "postgresql":
        return [f"{head} BEGIN {body}; END"]
    code = f"LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NULL; END $$"
    return [
        f"CREATE FUNCTION on_{table}() RETURNS trigger {code}",
        f"{head} EXECUTE FUNCTION on_{table}()",
    ]


def define_child(name, parent, rule):
    column = "parent int PRIMARY KEY" if "NULL" not in rule else "parent int"
    key = f"FOREIGN KEY (parent) REFERENCES {parent} {rule}"
    return [
        f"CREATE TABLE {name} ({column}, {key})",
        f"INSERT INTO {name} VALUES (1)",
    ]


class Situation(NamedTuple):
    """After *schema*, *write* changes the rows of *query*, and *harmless* cannot."""

    kinds: str
    schema: list
    query: str
    write: str
    harmless: str = VISIT


OFFER = "CREATE VIEW offer AS SELECT * FROM tea WHERE price < 100"
SALES = [
    "CREATE TABLE sale (year int) PARTITION BY LIST (year)",
    "CREATE TABLE sale_old PARTITION OF sale FOR VALUES IN (0)",
    "CREATE TABLE sale_1 PARTITION OF sale FOR VALUES IN (1)",
    "INSERT INTO sale VALUES (0)",
]
SQL_FUNCTION = "CREATE FUNCTION worth() RETURNS bigint LANGUAGE sql"
SITUATIONS = {
    "view": Situation(ALL, [OFFER], "SELECT * FROM offer", REPRICE),
    "view of a view": Situation(
        ALL,
        [OFFER, "CREATE VIEW total AS SELECT sum(price) AS s FROM offer"],
        "SELECT * FROM total",
        REPRICE,
    ),
    "write to a view": Situation(SERVERS, [OFFER], TEAS, "UPDATE offer SET price = 7"),
    "trigger of a view": Situation(
        "sqlite",
        [OFFER, f"CREATE TRIGGER t INSTEAD OF DELETE ON offer BEGIN {COUNT}; END"],
        GARDENS,
        "DELETE FROM offer",
    ),
    "materialized view": Situation(
        "postgresql",
        [f"CREATE MATERIALIZED VIEW kept AS {TEAS}"],
        "SELECT * FROM kept",
        "REFRESH MATERIALIZED VIEW kept",
        REPRICE,
    ),
    "cascade": Situation(
        ALL,
        [
            *define_child("bed", "garden (id)", "ON DELETE CASCADE"),
            *define_child("bush", "bed (parent)", "ON DELETE CASCADE"),
        ],
        "SELECT * FROM bush",
        "DELETE FROM garden WHERE id = 1",
        COUNT,
    ),
    "set null": Situation(
        ALL,
        define_child("bed", "garden (id)", "ON DELETE SET NULL"),
        "SELECT * FROM bed",
        "DELETE FROM garden WHERE id = 1",
        "INSERT INTO garden VALUES (3, 3, 0)",
    ),
    "new id": Situation(
        ALL,
        define_child("bed", "garden (id)", "ON UPDATE CASCADE"),
        "SELECT * FROM bed",
        "UPDATE garden SET id = 7 WHERE id = 1",
        "UPDATE garden SET teas = 7 WHERE id = 1",
    ),
    "new code": Situation(
        ALL,
        define_child("bed", "garden (code)", "ON UPDATE CASCADE"),
        "SELECT * FROM bed",
        "UPDATE garden SET code = 7 WHERE id = 1",
    ),
    "replaced parent": Situation(
        "sqlite",
        [
            "CREATE TABLE plot (id PRIMARY KEY, code UNIQUE ON CONFLICT REPLACE)",
            "INSERT INTO plot VALUES (1, 1)",
            *define_child("bed", "plot (id)", "ON DELETE CASCADE"),
        ],
        "SELECT * FROM bed",
        "INSERT INTO plot VALUES (2, 1)",
    ),
    "trigger": Situation(
        ALL,
        [("UPDATE", "tea", COUNT)],
        GARDENS,
        REPRICE,
        "INSERT INTO tea VALUES (2, 2)",
    ),
    "trigger of an upsert": Situation(
        "postgresql sqlite",
        [("UPDATE", "tea", COUNT)],
        GARDENS,
        "INSERT INTO tea (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET price = 9",
    ),
    "chain of triggers": Situation(
        ALL,
        [("INSERT", "visit", REPRICE), ("UPDATE", "tea", COUNT)],
        GARDENS,
        VISIT,
        "DELETE FROM visit",
    ),
    "trigger that reads": Situation(
        ALL,
        [("INSERT", "visit", "UPDATE garden SET teas = (SELECT count(*) FROM tea)")],
        TEAS,
        REPRICE,
    ),
    "trigger with built SQL": Situation(
        "postgresql",
        [("UPDATE", "tea", f"EXECUTE 'UPDATE ' || '{COUNT[7:]}'")],
        GARDENS,
        REPRICE,
    ),
    "rule": Situation(
        "postgresql",
        [f"CREATE RULE r AS ON UPDATE TO tea DO ALSO {COUNT}"],
        GARDENS,
        REPRICE,
    ),
    "inheritance": Situation(
        "postgresql",
        ["CREATE TABLE rare () INHERITS (tea)"],
        TEAS,
        "INSERT INTO rare VALUES (2, 9)",
    ),
    "write to a partition": Situation(
        "postgresql", SALES, "SELECT * FROM sale", "INSERT INTO sale_1 VALUES (1)"
    ),
    "row that enters a partition": Situation(
        "postgresql",
        SALES,
        "SELECT * FROM sale_1",
        "UPDATE sale SET year = 1",
        "INSERT INTO sale_old VALUES (0)",
    ),
    "dropped partition": Situation(
        "postgresql", SALES, "SELECT * FROM sale", "DROP TABLE sale_old"
    ),
    "300 partitions": Situation(
        "postgresql",
        [
            *SALES,
            *(
                f"CREATE TABLE sale_{n} PARTITION OF sale FOR VALUES IN ({n})"
                for n in range(2, 300)
            ),
        ],
        "SELECT * FROM sale",
        "INSERT INTO sale_77 VALUES (77)",
    ),
    "function": Situation(
        "postgresql",
        [f"{SQL_FUNCTION} AS 'SELECT sum(price) FROM tea'"],
        "SELECT id, worth() FROM garden",
        REPRICE,
    ),
    "parsed function in a view": Situation(
        "postgresql",
        [
            f"{SQL_FUNCTION} RETURN (SELECT sum(price) FROM tea)",
            "CREATE VIEW total AS SELECT worth()",
        ],
        "SELECT * FROM total",
        REPRICE,
    ),
    "function of MariaDB": Situation(
        "mariadb",
        ["CREATE FUNCTION worth() RETURNS int RETURN (SELECT sum(price) FROM tea)"],
        "SELECT worth()",
        REPRICE,
    ),
    "function with built SQL": Situation(
        "postgresql",
        [
            (
                "CREATE FUNCTION worth(OUT n int) STABLE LANGUAGE plpgsql AS "
                "$$ BEGIN EXECUTE 'SELECT sum(price) FROM t' || 'ea' INTO n; END $$"
            )
        ],
        "SELECT worth()",
        REPRICE,
        "SELECT worth()",
    ),
    "function that writes": Situation(
        "postgresql",
        [f"{SQL_FUNCTION} AS '{REPRICE}; SELECT 1'"],
        TEAS,
        "SELECT worth() FROM garden",
        "SELECT initcap('a') FROM garden",
    ),
    "parsed function that writes": Situation(
        "postgresql",
        [f"{SQL_FUNCTION} BEGIN ATOMIC {REPRICE}; SELECT 1; END"],
        TEAS,
        "SELECT worth()",
    ),
    "default that writes": Situation(
        "postgresql",
        [
            f"{SQL_FUNCTION} AS '{REPRICE}; SELECT 1'",
            "CREATE TABLE bill (number int DEFAULT worth())",
        ],
        TEAS,
        "INSERT INTO bill DEFAULT VALUES",
    ),
    "procedure": Situation(
        "postgresql",
        [f"CREATE PROCEDURE up() LANGUAGE sql AS '{REPRICE}'"],
        TEAS,
        "CALL up()",
    ),
    "procedure of MariaDB": Situation(
        "mariadb", [f"CREATE PROCEDURE up() {REPRICE}"], TEAS, "CALL up"
    ),
    "prepared statement": Situation(
        "postgresql",
        [f"PREPARE up AS {REPRICE}", f"PREPARE note (int) AS {VISIT}"],
        TEAS,
        "EXECUTE up",
        "EXECUTE note (1)",
    ),
    "prepared statement of MariaDB": Situation(
        "mariadb",
        [
            f"SET @text = '{REPRICE}'",
            "PREPARE up FROM @text",
            f"PREPARE note FROM '{VISIT}'",
        ],
        TEAS,
        "EXECUTE up",
        "EXECUTE note",
    ),
}


@pytest.fixture(autouse=True)
def _hide_rows(monkeypatch):
    """Keep the `rows=True` of other modules from adding the query for columns."""
    monkeypatch.setattr(usage, "is_on", False)


@pytest.fixture
def shop(request):
    with open_shop(request, getattr(request, "param", "postgresql")) as shop:
        shop.write(*TABLES)
        yield shop


def on(kinds):
    return pytest.mark.parametrize("shop", kinds.split(), indirect=True)


@pytest.fixture
def own_queries(monkeypatch):
    asked = []
    ask = Driver.ask
    monkeypatch.setattr(
        Driver, "ask", lambda *args: asked.append(args[1]) or ask(*args)
    )
    return asked


@pytest.mark.parametrize(
    ("shop", "name"),
    [(kind, name) for name, each in SITUATIONS.items() for kind in each.kinds.split()],
    indirect=["shop"],
)
def test_a_result_follows_the_writes_that_reach_its_rows_and_no_others(shop, name):
    _, schema, query, write, harmless = SITUATIONS[name]
    for step in schema:
        shop.write(
            *([step] if isinstance(step, str) else define_trigger(shop.kind, *step))
        )
    before = shop.warm(query)

    shop.write(harmless)
    assert shop.is_cached(query)
    shop.write(write)

    assert before != shop.fetch_uncached(query) == shop.fetch(query)


def test_a_result_follows_the_tables_of_a_policy(shop, postgresql):
    shop.write(
        "DROP ROLE IF EXISTS guest; CREATE ROLE guest LOGIN",
        "GRANT USAGE ON SCHEMA public TO guest; GRANT SELECT ON tea, visit TO guest",
        "ALTER TABLE tea ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY seen ON tea USING (id IN (SELECT id FROM visit))",
    )
    guest = Shop(shop.kind, make_url(postgresql, "postgres", user="guest"))
    assert [] == guest.warm(TEAS)

    shop.write(VISIT)

    assert ["(1, 5)"] == guest.fetch(TEAS)
    guest.engine.dispose()


def test_what_cannot_be_followed_is_named_once(shop, caplog):
    shop.write(
        *define_trigger(shop.kind, "UPDATE", "tea", f"EXECUTE '{COUNT}'"),
        *SITUATIONS["function with built SQL"].schema,
    )
    for _ in range(3):
        shop.fetch("SELECT worth()")
        shop.write(REPRICE)

    assert 2 == len(caplog.messages)
    assert caplog.messages[0].endswith(": on_tea")
    assert "which tables worth() reads" in caplog.messages[1]


def test_a_load_after_a_function_s_uncommitted_write_is_not_stored(shop):
    shop.write(*SITUATIONS["function that writes"].schema)
    for _ in range(2):  # At first, nothing has shown this process that it writes.
        with shop.engine.connect() as connection:
            connection.exec_driver_sql("SELECT worth() FROM tea")
            assert ["(1, 6)"] == fetch(TEAS, connection)
            assert ["(1, 5)"] == shop.fetch_elsewhere(TEAS)


def test_a_session_s_object_follows_a_trigger_without_any_query(shop):
    class Garden(orm.declarative_base()):
        __table__ = sa.Table("garden", sa.MetaData(), autoload_with=shop.engine)

    @depends_on()
    @meshcache.memoize(name="held", ignore=["session"])
    def count_teas(session):
        return session.get(Garden, 1).teas

    shop.write(*define_trigger(shop.kind, "UPDATE", "tea", COUNT))
    shop.warm(GARDENS)
    for expected in range(3):
        shop.write(REPRICE)
        with orm.Session(shop.engine) as session:
            held = session.get(Garden, 1)
            assert expected + 1 == held.teas == count_teas(session)
    assert 3 == count_teas.peek(session)


def test_arguments_still_narrow_the_writes_to_a_partitioned_table(shop):
    class Sale(orm.declarative_base()):
        __tablename__ = "sale"
        year = sa.Column(sa.Integer, primary_key=True)

    @depends_on(Sale, arguments=lambda sale: (sale.year,))
    @meshcache.memoize(name="sales")
    def count_sales(year):
        with orm.Session(shop.engine) as session:
            return session.query(Sale).filter_by(year=year).count()

    shop.write(*SALES)
    assert [1, 0] == [count_sales(0), count_sales(1)]

    with orm.Session(shop.engine) as session, session.begin():
        session.add(Sale(year=1))

    assert [1, 1] == [count_sales.peek(0), count_sales(1)]


# --- migrations ----------------------------------------------------------------------


@on(ALL)
def test_a_migration_is_followed_at_once(shop):
    shop.warm(GARDENS)
    shop.write(*define_trigger(shop.kind, "UPDATE", "tea", COUNT))
    before = shop.warm(GARDENS)

    shop.write(REPRICE)

    assert before != shop.fetch(GARDENS)


@on(ALL)
def test_another_program_s_migration_is_followed_after_a_minute(shop):
    before = shop.warm(GARDENS)
    shop.write_unseen(*define_trigger(shop.kind, "UPDATE", "tea", COUNT))
    shop.write(REPRICE)

    with time_travel() as clock:
        clock.advance(61)
        shop.fetch(TEAS)

        assert before != shop.fetch(GARDENS)


def test_a_catalog_from_an_old_snapshot_serves_no_other_transaction(shop):
    engine = shop.engine.execution_options(isolation_level="REPEATABLE READ")
    shop.warm(TEAS)
    with engine.connect() as old:
        old.exec_driver_sql(TEAS)
        shop.write(*define_trigger(shop.kind, "UPDATE", "tea", COUNT))
        fetch(TEAS, old)
    before = shop.warm(GARDENS)

    shop.write(REPRICE)

    assert before != shop.fetch(GARDENS)


@on(ALL)
def test_a_load_with_a_temporary_table_is_stored_and_spares_other_results(shop):
    @depends_on()
    @meshcache.memoize(name="own")
    def add_prices():
        with shop.engine.begin() as connection:
            connection.exec_driver_sql(f"CREATE TEMPORARY TABLE work AS {TEAS}")
            total = connection.exec_driver_sql("SELECT max(price) FROM work").scalar()
            connection.exec_driver_sql("DROP TABLE work")
        return total

    shop.warm(TEAS)

    assert 5 == add_prices() == add_prices() == add_prices.peek()
    assert shop.is_cached(TEAS)
    shop.write(REPRICE)
    assert 6 == add_prices()


# --- our own queries -----------------------------------------------------------------


@on(ALL)
def test_the_catalog_costs_one_query_a_minute_and_keeps_the_results(shop, own_queries):
    for number in range(20):
        shop.write(REPRICE)
        shop.warm(f"{GARDENS} WHERE id > {number}")
    assert 1 == len(own_queries)

    with time_travel() as clock:
        clock.advance(61)
        shop.warm(TEAS)

        assert 2 == len(own_queries)
        assert shop.is_cached(f"{GARDENS} WHERE id > 0")


@on(ALL)
def test_writers_and_plain_loads_send_no_query_of_ours(shop, own_queries):
    plain = meshcache.memoize(name="plain", ignore=["bind"])(fetch.uncached)

    with shop.engine.begin() as connection:
        connection.exec_driver_sql(TEAS)
        plain(GARDENS, connection)
        connection.exec_driver_sql(REPRICE)

    assert [] == own_queries


def test_a_role_without_the_catalog_gets_one_warning(shop, postgresql, caplog):
    shop.write(
        "DROP ROLE IF EXISTS guest; CREATE ROLE guest LOGIN",
        "GRANT USAGE ON SCHEMA public TO guest; GRANT ALL ON tea TO guest",
        "REVOKE SELECT ON pg_trigger FROM public",
    )
    guest = Shop(shop.kind, make_url(postgresql, "postgres", user="guest"))
    try:
        with time_travel() as clock:
            for price in (6, 7):
                clock.advance(61)
                with guest.engine.begin() as connection:
                    connection.exec_driver_sql(REPRICE)
                    assert [f"(1, {price})"] == fetch(TEAS, connection)
            assert ["(1, 7)"] == guest.warm(TEAS)
    finally:
        guest.engine.dispose()
        shop.write("GRANT SELECT ON pg_trigger TO public")

    (message,) = caplog.messages
    assert "cannot read the catalog" in message


def test_reading_the_catalog_waits_for_no_locked_table(shop):
    shop.write(OFFER, *define_trigger(shop.kind, "UPDATE", "tea", COUNT))
    with shop.engine.begin() as migration, shop.engine.connect() as connection:
        migration.exec_driver_sql("LOCK TABLE tea, offer")
        connection.exec_driver_sql("SET LOCAL lock_timeout = 1")
        before = fetch(GARDENS, connection)

    shop.write(REPRICE)

    assert before != shop.fetch(GARDENS)


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg", "asyncpg"])
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
def test_each_driver_reads_the_catalog(shop, postgresql, driver, level):
    pytest.importorskip(driver)
    url = make_url(postgresql, "postgres", driver)
    options = {"isolation_level": level, "poolclass": sa.NullPool}
    query = "SELECT * FROM offer"

    async def fetch_async():
        async with create_async_engine(url, **options).connect() as connection:
            return await connection.run_sync(lambda each: fetch(query, each))

    shop.write(OFFER)
    for price in (5, 6):
        if driver == "psycopg2":
            rows = fetch(query, sa.create_engine(url, **options))
        else:
            rows = asyncio.run(fetch_async())
        assert [f"(1, {price})"] == rows
        assert shop.is_cached(query)
        shop.write(REPRICE)
