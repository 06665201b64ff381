"""The drivers' types, raw SQL and async commits, on a real PostgreSQL server."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
import threading
import uuid
from contextlib import closing
from importlib import import_module
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

import meshcache
from meshcache import MISSING
from meshcache.codec.keys import decode_key, encode_key
from meshcache.codec.values import MsgpackCodec
from meshcache.integrations.orm import invalidations
from meshcache.testing import isolated

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CANCEL_GRACE = "meshcache.integrations.orm.sqlalchemy.connections._CANCEL_GRACE"
DRIVERS = "psycopg", "psycopg2", "asyncpg"


def require(module):
    return (import_module if os.environ.get("CI") else pytest.importorskip)(module)


@pytest.fixture(scope="module")
def server():
    """The connection arguments of an empty server, which has only a Unix socket."""
    folders = [*os.get_exec_path(), *sorted(Path("/usr/lib/postgresql").glob("*/bin"))]
    tools = next((Path(at) for at in folders if Path(at, "postgres").exists()), None)
    if tools is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)("needs PostgreSQL")
    with tempfile.TemporaryDirectory() as folder:
        # PostgreSQL refuses to run as root.
        options = {"cwd": folder, "user": 65534 if os.getuid() == 0 else None}
        os.chown(folder, options["user"] or -1, -1)
        create = "-D data -U postgres -A trust -E UTF8 --no-locale --no-sync"
        subprocess.run([tools / "initdb", *create.split()], check=True, **options)
        start = [tools / "postgres", "-FD", "data", "-h", "", "-p5432", "-k", folder]
        with subprocess.Popen(start, stderr=subprocess.PIPE, **options) as process:
            try:
                assert any(b"ready to accept" in line for line in process.stderr)
                yield {"host": folder, "port": 5432, "user": "postgres"}
            finally:
                process.send_signal(signal.SIGQUIT)


@pytest.fixture
def cache():
    with isolated() as node:
        yield node.cache("c", copy=True)


def execute(server, sql):
    with require("psycopg").connect(**server, autocommit=True) as connection:
        cursor = connection.execute(sql)
        return cursor.fetchone()[0] if cursor.description else None


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_writes_through_django_invalidate(server, driver):
    require(driver)
    script = Path(__file__).with_name("django_on_postgresql.py")

    subprocess.run(
        [sys.executable, script, driver, server["host"]], check=True, timeout=120
    )


# --- the types of columns ------------------------------------------------------------

ID = uuid.UUID("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11")
LITERALS = {
    "bool": ["t"],
    "int8": ["7"],
    "oid": ["8"],
    "float8": ["1.5", "inf"],
    "numeric": ["2.50"],
    "money": ["3"],
    "text": ["é"],
    '"char"': ["c"],
    "bytea": [r"\x00ff", ""],
    "bytea[]": ["{a,b}"],
    "uuid": [ID],
    "uuid[]": [f"{{{ID},NULL}}"],
    "date": ["2024-05-01"],
    "time": ["12:00"],
    "timetz": ["12:00+02"],
    "timestamp": ["2024-05-01 12:00"],
    "timestamptz": ["2024-05-01 12:00+02"],
    "interval": ["1 month 2 seconds"],
    "jsonb": ['{"a": [1, null]}'],
    "xml": ["<a/>"],
    "inet": ["10.0.0.1", "::1/64"],
    "cidr": ["10.0.0.0/8"],
    "macaddr": ["08:00:2b:01:02:03"],
    "varbit": ["101", "1010", "10100000", "101000001", ""],
    "tsvector": ["green tea"],
    "tid": ["(3,4)"],
    "pg_lsn": ["16/B374D848"],
    "pg_snapshot": ["10:20:14"],
    "point": ["(1,2)"],
    "line": ["{1,2,3}"],
    "lseg": ["[(1,2),(3,4)]"],
    "box": ["(3,4),(1,2)"],
    "path": ["[(1,2),(3,5)]", "((1,2),(3,5))"],
    "polygon": ["((1,2),(3,4),(5,0))"],
    "circle": ["<(1,2),3>"],
    "int4range": ["[1,5)", "empty", "(,)"],
    "numrange": ["(1.5,2.5]", "[1.5,2.5]"],
    "daterange": ["[2024-05-01,)"],
    "tsrange": ["(,2024-05-01]"],
    "tstzrange": ["[2024-05-01,2024-06-01)"],
    "int8multirange": ["{[1,3),[5,7)}", "{}"],
    "pg_description": ["(1,2,3,composite)"],
}
COLUMNS = [f"'{text}'::{kind}" for kind, texts in LITERALS.items() for text in texts]
SELECT = "SELECT " + ", ".join(f"{sql} AS c{n}" for n, sql in enumerate(COLUMNS))


async def fetch_rows(server, driver):
    """Return the row of all columns, in each class that the driver has for rows."""
    module = require(driver)
    if driver == "asyncpg":
        connection = await module.connect(**server)
        row = await connection.fetchrow(SELECT)
        await connection.close()
        return [row]
    with closing(module.connect(**server)) as connection:
        if driver == "psycopg":
            cursors = [connection.cursor(), connection.cursor(binary=True)]
        else:
            extras = require("psycopg2.extras")
            kinds = None, extras.DictCursor, extras.RealDictCursor
            cursors = [connection.cursor(cursor_factory=kind) for kind in kinds]
        for cursor in cursors:
            cursor.execute(SELECT)
        return [cursor.fetchone() for cursor in cursors]


def check_values(cache, values, equals):
    """Use *values* as arguments, keys and values, and find them by their *equals*."""
    loads, codec = count(), MsgpackCodec()
    one = cache.memoize(name="one", identity="code")(lambda value: (next(loads), value))
    many = cache.memoize_many(name="many", identity="code")(
        lambda keys: dict.fromkeys(keys, next(loads))
    )
    for value, equal in zip(values, equals, strict=True):
        cache.set(value, value)
        first = one(value)
        assert value == cache.get(equal) == first[1]
        assert first == one(equal)
        assert one.invalidate(equal)
        assert first != one(value)
        decoded = codec.decode(codec.encode(value))
        assert type(decoded) is (uuid.UUID if value == ID else type(value))
        assert encode_key(value) == encode_key(decoded)
        assert encode_key(value) == encode_key(decode_key(encode_key(value)))
        if hasattr(value, "items"):
            assert list(value.items()) == list(decoded.items())
        try:
            hash(value)
        except TypeError:
            continue
        assert many([value])[value] == many([equal])[equal]


@pytest.mark.parametrize("driver", DRIVERS)
def test_columns_and_rows_are_arguments_keys_and_values(server, cache, runner, driver):
    rows, again = (runner.run(fetch_rows(server, driver)) for _ in range(2))

    check_values(cache, [*rows[0], *rows], [*again[0], *again])


def test_the_types_of_pymysql_are_arguments_keys_and_values(cache):
    kinds = require("pymysql.constants.FIELD_TYPE")
    texts = dict.fromkeys((kinds.DATETIME, kinds.TIMESTAMP), "2024-05-01 12:00:00.5")
    texts |= {kinds.DATE: "2024-05-01", kinds.TIME: "-100:00:01", kinds.BIT: b"\5"}
    decoders = require("pymysql.converters").decoders
    values = [decode(texts.get(kind, "7")) for kind, decode in decoders.items()]

    check_values(cache, values, values)


def test_the_ranges_of_sqlalchemy_are_arguments_keys_and_values(cache):
    dialect = require("sqlalchemy.dialects.postgresql")
    values = [dialect.Range(1, 5), dialect.MultiRange([dialect.Range(empty=True)])]

    check_values(cache, values, values)


def test_the_uuid_of_asyncpg_shares_the_results_of_a_standard_one(cache):
    own = require("asyncpg.pgproto.pgproto").UUID(str(ID))
    function = cache.memoize(name="f")(lambda pk: pk.hex)

    assert function.key_for(ID) == function.key_for(own)
    assert function(own) == function.peek(ID)


# --- SQLAlchemy ----------------------------------------------------------------------


@pytest.fixture(scope="module")
def shop(server):
    sa, orm = require("sqlalchemy"), require("sqlalchemy.orm")
    depends_on = require("meshcache.integrations.sqlalchemy").depends_on

    class Cup(orm.declarative_base()):
        __tablename__ = "cup"
        id = sa.Column(sa.Uuid, primary_key=True)
        size = sa.Column(sa.Integer)

    @depends_on(Cup, arguments=lambda cup: (cup.id,))
    @meshcache.memoize(name="size", identity="code")
    def size(pk):
        return execute(server, f"SELECT max(size) FROM cup WHERE id = '{pk}'")

    @depends_on(Cup)
    @meshcache.memoize(name="total", identity="code")
    def total():
        return execute(server, "SELECT sum(size) FROM cup")

    async def grow(driver, end="commit", **options):
        aio = require("sqlalchemy.ext.asyncio")
        engine = aio.create_async_engine(
            f"postgresql+{driver}://",
            connect_args=server,
            poolclass=sa.NullPool,
            **options,
        )
        async with aio.AsyncSession(engine) as session:
            (await session.get(Cup, ID)).size += 1
            await session.flush()
            await getattr(session, end)()

    # A commit waits for advisory lock 1. Like one that has been written to the log and
    # waits for a replica, it cannot be cancelled.
    execute(
        server,
        f"""
        CREATE TABLE tray (id int PRIMARY KEY);
        CREATE TABLE cup (id uuid PRIMARY KEY, size int, tray int REFERENCES tray);
        INSERT INTO cup VALUES ('{ID}', 1);
        CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_advisory_xact_lock(1); RETURN NULL;
        EXCEPTION WHEN query_canceled THEN
            PERFORM pg_advisory_xact_lock(1); RETURN NULL;
        END $$;
        CREATE CONSTRAINT TRIGGER hold AFTER UPDATE ON cup INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION hold()
        """,
    )
    return SimpleNamespace(Cup=Cup, size=size, total=total, grow=grow)


@pytest.fixture(params=["asyncpg", "psycopg"])
def driver(request, cache):
    return request.param


@pytest.fixture
def slow_host(monkeypatch):
    """Delay the deletes of a commit until `answers` is set, as a silent host would."""
    host = SimpleNamespace(is_asked=threading.Event(), answers=threading.Event())
    delete_many = invalidations.delete_many

    def delete_slowly(*arguments):
        host.is_asked.set()
        for _ in range(2000):
            if host.answers.is_set():
                return (yield from delete_many(*arguments))
            yield 0.005
        raise AssertionError("the event loop was blocked")

    monkeypatch.setattr(invalidations, "delete_many", delete_slowly)
    return host


def count_waiting_commits(server):
    return execute(server, "SELECT count(*) FROM pg_locks WHERE NOT granted")


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_only_the_session_waits_for_a_slow_host(server, shop, driver, slow_host, end):
    before, _ = shop.size(str(ID)), shop.size(uuid.UUID(int=0))

    async def scenario():
        task = asyncio.create_task(shop.grow(driver, end))
        assert await asyncio.to_thread(slow_host.is_asked.wait, 30)
        execute(server, "SELECT 1 FROM cup FOR UPDATE NOWAIT")  # Its locks are free.
        assert not task.done()
        slow_host.answers.set()
        await task

    asyncio.run(scenario())

    assert before + (end == "commit") == shop.size(str(ID))
    assert shop.size.peek(uuid.UUID(int=0)) is None


def test_autocommit_invalidates_without_a_blocking_call(shop, driver, monkeypatch):
    before = shop.size(ID)
    monkeypatch.delattr(invalidations, "run")

    asyncio.run(shop.grow(driver, "close", isolation_level="AUTOCOMMIT"))

    assert before + 1 == shop.size(ID)


def test_a_commit_cancelled_at_a_slow_host_invalidates(shop, driver, slow_host, until):
    before = shop.size(ID)

    async def scenario():
        task = asyncio.create_task(shop.grow(driver))
        assert await asyncio.to_thread(slow_host.is_asked.wait, 30)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        slow_host.answers.set()
        await asyncio.to_thread(until, lambda: shop.size(ID) == before + 1)

    asyncio.run(scenario())


def test_a_closing_loop_sends_the_remaining_invalidations(shop, driver, slow_host):
    before = shop.total()

    async def scenario():
        task = asyncio.create_task(shop.grow(driver))
        assert await asyncio.to_thread(slow_host.is_asked.wait, 30)
        return task

    assert asyncio.run(scenario()).cancelled()
    assert before + 1 == shop.total()


def test_a_commit_cancelled_in_the_database_invalidates_after_it(
    server, shop, driver, until, monkeypatch
):
    monkeypatch.setattr(CANCEL_GRACE, 60)
    before, _ = shop.size(ID), shop.total()

    async def scenario():
        with require("psycopg").connect(**server) as holder:
            holder.execute("SELECT pg_advisory_lock(1)")
            task = asyncio.create_task(shop.grow(driver))
            await asyncio.to_thread(until, lambda: count_waiting_commits(server))
            for _ in range(3):
                task.cancel()
                await asyncio.sleep(0.02)
            assert before == shop.size(ID)
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(scenario())

    assert before + 1 == shop.size.uncached(ID) == shop.size(ID)


def test_a_commit_that_the_database_never_answers_can_be_cancelled(
    server, shop, cache, until, monkeypatch
):
    monkeypatch.setattr(CANCEL_GRACE, 0.05)
    shop.size(ID)

    async def scenario():
        with require("psycopg").connect(**server) as holder:
            holder.execute("SELECT pg_advisory_lock(1)")
            task = asyncio.create_task(shop.grow("asyncpg"))
            await asyncio.to_thread(until, lambda: count_waiting_commits(server))
            task.cancel()
            await asyncio.to_thread(until, lambda: shop.size.peek(ID) is MISSING)
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(scenario())


@pytest.mark.parametrize("module", ["psycopg", "psycopg2"])
def test_sqlalchemy_sees_a_write_after_another_statement(server, shop, cache, module):
    sa = require("sqlalchemy")
    engine = sa.create_engine(
        f"postgresql+{module}://", connect_args=server, poolclass=sa.NullPool
    )
    before = shop.size(ID)

    with engine.begin() as connection:
        connection.execute(sa.text("SET LOCAL jit = 0; UPDATE cup SET size = size + 1"))

    assert before + 1 == shop.size(ID)


def test_sqlalchemy_sees_the_with_clause_of_a_delete_by_key(server, shop, cache):
    sa, cup = require("sqlalchemy"), shop.Cup
    options = {"connect_args": server, "poolclass": sa.NullPool}
    engine = sa.create_engine("postgresql+psycopg://", **options)
    grow = sa.update(cup).values(size=cup.size + 1).cte()
    before = shop.size(ID)

    with engine.begin() as connection:
        connection.execute(sa.delete(cup).where(cup.id == uuid.uuid4()).add_cte(grow))

    assert before + 1 == shop.size(ID)


@pytest.mark.parametrize("module", ["psycopg", "psycopg2"])
def test_sqlalchemy_sees_a_composed_query(server, shop, cache, module):
    sa, sql = require("sqlalchemy"), require(f"{module}.sql")
    engine = sa.create_engine(
        f"postgresql+{module}://", connect_args=server, poolclass=sa.NullPool
    )
    grow = sql.SQL("UPDATE {} SET size = size + 1").format(sql.Identifier("cup"))
    before = shop.size(ID)

    with engine.begin() as connection:
        connection.exec_driver_sql(grow)
        assert 1 == connection.exec_driver_sql(b"SELECT 1").scalar()

    assert before + 1 == shop.size(ID)


def test_an_engine_can_first_connect_within_a_load(server, shop, cache):
    sa = require("sqlalchemy")
    options = {"connect_args": server, "poolclass": sa.NullPool}
    engine = sa.create_engine("postgresql+psycopg://", **options)

    def load():
        with engine.connect() as connection:
            return connection.scalar(sa.text("SELECT count(*) FROM cup"))

    assert 1 == cache.get_or_load("cups", load) == cache.get("cups")


@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
def test_sqlalchemy_sees_a_truncate_that_cascades(server, shop, cache, level):
    sa = require("sqlalchemy")
    options = {"poolclass": sa.NullPool, "isolation_level": level}
    engine = sa.create_engine("postgresql+psycopg://", connect_args=server, **options)
    assert shop.size(ID)

    with engine.begin() as connection:
        connection.execute(sa.text("TRUNCATE tray CASCADE"))
    found = shop.size(ID)
    execute(server, f"INSERT INTO cup VALUES ('{ID}', 1)")

    assert found is None
