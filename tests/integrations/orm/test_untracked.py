"""A write in `untracked(writes=True)` invalidates nothing, and all others still do."""

from __future__ import annotations

from contextvars import copy_context

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa
from sqlalchemy import orm

import meshcache
from meshcache.integrations.sqlalchemy import depends_on
from tests.integrations.orm.shops import fetch, open_shop

pytestmark = pytest.mark.slow

NOTICES = "SELECT * FROM notice"
COUNT_VIEW = "UPDATE notice SET views = views + 1"


class Base(orm.DeclarativeBase):
    pass


class Notice(Base):
    __tablename__ = "notice"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    title: orm.Mapped[str]
    views: orm.Mapped[int]


@pytest.fixture
def shop(request):
    with open_shop(request, "sqlite") as shop:
        Base.metadata.create_all(shop.engine)
        shop.write("INSERT INTO notice VALUES (1, 'old', 0)")
        shop.warm(NOTICES)
        yield shop


@pytest.mark.parametrize("level", ["SERIALIZABLE", "AUTOCOMMIT"])
def test_a_write_in_the_block_is_made_and_invalidates_nothing(shop, level):
    @depends_on(Notice, arguments=lambda notice: (notice.title,))
    @meshcache.memoize(name=f"titled {level}")
    def read(title):
        return fetch.uncached(NOTICES, shop.engine)

    before = read("old")

    with orm.Session(shop.engine.execution_options(isolation_level=level)) as session:
        with meshcache.untracked(writes=True):
            session.get(Notice, 1).views += 1
            session.execute(sa.update(Notice).values(views=Notice.views + 1))
        session.commit()

    assert before == read("old") == shop.fetch(NOTICES)
    assert ["(1, 'old', 2)"] == shop.fetch_uncached(NOTICES)


def test_a_write_in_a_plain_block_invalidates(shop):
    with meshcache.untracked():
        shop.write(COUNT_VIEW)

    assert not shop.is_cached(NOTICES)


@pytest.mark.parametrize("level", ["SERIALIZABLE", "AUTOCOMMIT"])
def test_an_earlier_change_that_the_block_flushes_invalidates(shop, level):
    with orm.Session(shop.engine.execution_options(isolation_level=level)) as session:
        session.get(Notice, 1).title = "new"
        with meshcache.untracked(writes=True):
            session.execute(sa.update(Notice).values(views=Notice.views + 1))
        session.commit()

    assert ["(1, 'new', 1)"] == shop.fetch(NOTICES)


def test_a_commit_in_the_block_invalidates_for_the_earlier_writes(shop):
    with shop.engine.connect() as connection:
        connection.exec_driver_sql(COUNT_VIEW)
        with meshcache.untracked(writes=True):
            connection.commit()

    assert not shop.is_cached(NOTICES)


def test_a_task_that_outlives_the_block_invalidates(shop):
    with meshcache.untracked(writes=True):
        context = copy_context()

    context.run(shop.write, COUNT_VIEW)

    assert not shop.is_cached(NOTICES)


def test_a_migration_in_the_block_invalidates(shop):
    with meshcache.untracked(writes=True):
        shop.write("ALTER TABLE notice ADD author text")

    assert not shop.is_cached(NOTICES)
