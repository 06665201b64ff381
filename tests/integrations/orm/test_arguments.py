"""What `arguments` may return, and that its reads leave the writes as they are."""

from __future__ import annotations

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event, Timer

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa
from sqlalchemy import orm

import meshcache
from meshcache.integrations.orm.sqlalchemy import schema
from meshcache.integrations.sqlalchemy import depends_on
from tests.integrations.orm.shops import fetch, open_shop

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WAITERS = {
    "postgresql": "SELECT 1 FROM pg_locks WHERE NOT granted",
    "mariadb": "SELECT 1 FROM information_schema.GLOBAL_STATUS WHERE"
    " VARIABLE_NAME = 'INNODB_ROW_LOCK_CURRENT_WAITS' AND VARIABLE_VALUE > 0",
}


class Base(orm.DeclarativeBase):
    pass


class Jar(Base):
    __tablename__ = "jar"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    shelf: orm.Mapped[int]


@pytest.fixture
def shop(request):
    with open_shop(request, getattr(request, "param", "sqlite")) as shop:
        Base.metadata.create_all(shop.engine)
        shop.write("INSERT INTO jar VALUES (1, 1)")
        known = len(schema.dependencies)
        yield shop
        del schema.dependencies[known:]
        schema.get_schema.reset()


@pytest.fixture
def watch(shop):
    def make_counter(arguments):
        @depends_on(Jar, arguments=arguments)
        @meshcache.memoize(name=f"jars{id(arguments)}")
        def count(shelf):
            sql = f"SELECT id FROM jar WHERE shelf = {shelf}"
            return len(fetch.uncached(sql, shop.engine))

        for shelf in range(5):
            count(shelf)
        return count

    return make_counter


def move_jar(session, shelf):
    session.get(Jar, 1).shelf = shelf
    session.flush()


def list_cached(count):
    return [each for each in range(5) if count.peek(each) is not meshcache.MISSING]


@pytest.mark.parametrize("collect", [list, set, iter])
def test_a_row_can_have_several_calls(shop, watch, collect):
    count = watch(lambda jar: collect([(jar.shelf,), (0,)]))

    with orm.Session(shop.engine) as session, session.begin():
        move_jar(session, 2)

    assert [3, 4] == list_cached(count)


@pytest.mark.parametrize("returned", [[1, 2], None, "secret", [(0,)] * 1001], ids=type)
def test_anything_else_invalidates_all_with_a_warning(shop, watch, caplog, returned):
    count = watch(lambda _: returned)

    with orm.Session(shop.engine) as session, session.begin():
        move_jar(session, 2)

    assert [] == list_cached(count)
    assert 1 == caplog.text.count("or a list of those")
    assert "secret" not in caplog.text


def test_a_write_in_a_transaction_of_sqlite_waits_for_another(shop, watch):
    count = watch(lambda jar: (jar.shelf,))
    path = shop.engine.url.database
    other = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    release = Timer(0.3, other.execute, ["COMMIT"])

    with closing(other), shop.engine.begin() as connection:
        other.execute("BEGIN IMMEDIATE")
        release.start()
        connection.exec_driver_sql("BEGIN")
        try:
            connection.execute(sa.update(Jar).where(Jar.id == 1).values(shelf=2))
        finally:
            release.join()

    assert [0, 3, 4] == list_cached(count)


@pytest.mark.release
@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_a_query_of_arguments_that_fails_leaves_the_transaction_intact(shop, watch):
    count = watch(lambda jar: orm.object_session(jar).execute(sa.text("SELECT 1 / 0")))

    with orm.Session(shop.engine) as session, session.begin():
        move_jar(session, 2)

    assert 1 == count(2)


@pytest.mark.release
@pytest.mark.parametrize("shop", WAITERS, indirect=True)
def test_a_second_writer_invalidates_where_the_first_has_put_a_row(shop, watch, until):
    count = watch(lambda jar: (jar.shelf,))
    has_read = Event()

    def move_on():
        with orm.Session(shop.engine) as session, session.begin():
            move_jar(session, 3)
            has_read.wait(30)

    with ThreadPoolExecutor(1) as second:
        with orm.Session(shop.engine) as session, session.begin():
            move_jar(session, 2)
            moving = second.submit(move_on)
            until(lambda: shop.fetch_uncached(WAITERS[shop.kind]))
        between = count(2)
        has_read.set()
        moving.result()

    assert (1, 0) == (between, count(2))
    assert [0, 2, 4] == list_cached(count)
