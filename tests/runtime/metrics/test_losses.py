"""A result under `depends_on` counts once, against the write that invalidated it."""

from __future__ import annotations

import json
from contextvars import ContextVar

import pytest

import meshcache
from meshcache.testing import isolated, time_travel

sa = pytest.importorskip("sqlalchemy")

from sqlalchemy import orm  # noqa: E402

from meshcache.integrations.sqlalchemy import depends_on  # noqa: E402


class Forum:
    """Three topics, and a table of boards that every page reads too."""

    def __init__(self, path):
        class Base(orm.DeclarativeBase):
            pass

        class Topic(Base):
            __tablename__ = "topic"
            id = sa.Column(sa.Integer, primary_key=True)
            views = sa.Column(sa.Integer, default=0)

        class Board(Base):
            __tablename__ = "board"
            id = sa.Column(sa.Integer, primary_key=True)
            views = sa.Column(sa.Integer, default=0)

        self.topic = Topic
        self.board = Board
        self.engine = sa.create_engine(f"sqlite:///{path}")
        Base.metadata.create_all(self.engine)
        with orm.Session(self.engine) as session, session.begin():
            session.add_all([Board(id=1), *(Topic(id=n) for n in (1, 2, 3))])

    def define(self, *models, scope=None, **options):
        @depends_on(*models, **options)
        @meshcache.memoize(name="page", ttl=60, **({"scope": scope} if scope else {}))
        def page(number: int) -> int:
            with orm.Session(self.engine) as session:
                board = session.get(self.board, 1)
                return board.views + session.get(self.topic, number).views

        return page

    def define_by_arguments(self, scope=None):
        return self.define(self.topic, arguments=lambda t: (t.id,), scope=scope)

    def write(self, model, number=1):
        with orm.Session(self.engine) as session, session.begin():
            session.get(model, number).views += 1


@pytest.fixture
def forum(tmp_path):
    with isolated():
        found = Forum(tmp_path / "forum")
        yield found
        found.engine.dispose()


def read_losses():
    kinds = meshcache.node().stats()["dependencies"]["losses"]["memoize|page"]
    return {(k, name): n for k in kinds for name, n in kinds[k].items() if n}


@pytest.mark.parametrize(("rows", "each"), [(False, 3), (True, 1)])
def test_each_table_gets_its_own_losses_while_nobody_watches(forum, rows, each):
    page = forum.define(rows=rows)
    for model in [forum.topic, forum.topic, forum.board] * 4:
        for number in 1, 2, 3:
            page(number)
        forum.write(model)

    assert {("table", "topic"): 8 * each, ("table", "board"): 12} == read_losses()


def test_a_quiet_table_is_not_blamed_for_what_a_busy_one_has_taken(forum):
    page = forum.define()
    for _ in range(3):
        page(1)
        forum.write(forum.topic)
    page(1)
    for model in forum.topic, forum.board, forum.topic:  # Other workers would load.
        forum.write(model)

    assert {("table", "topic"): 4} == read_losses()


@pytest.mark.parametrize("scope", [None, ContextVar("language", default="en").get])
def test_a_loss_through_arguments_names_their_table(forum, scope):
    page = forum.define_by_arguments(scope)
    page(1)
    for _ in range(5):
        forum.write(forum.topic)
        page(1)
    forum.write(forum.topic)
    forum.write(forum.board)  # The result has gone already.

    assert {("arguments", "topic"): 6} == read_losses()


def test_an_expiry_or_a_refresh_is_no_loss_through_arguments(forum):
    page = forum.define_by_arguments()
    with time_travel() as time:
        page(1)
        page.refresh(1)
        time.advance(61)
        page(1)

        assert {} == read_losses()


def test_a_listed_table_is_blamed_for_the_clear_that_comes_with_it(forum):
    page = forum.define(forum.topic)
    page(1)
    forum.write(forum.topic)
    page(1)
    page.invalidate_all()

    assert {("table", "topic"): 1, ("clear", ""): 1} == read_losses()


@pytest.mark.usefixtures("forum")
def test_followed_keys_are_named_by_their_cache_which_is_no_table():
    banners = meshcache.Cache("banners")

    @depends_on()
    @meshcache.memoize(name="page")
    def page() -> str:
        return banners.get("secret", "")

    for text in "ab":
        page()
        banners.set("secret", text)

    figures = meshcache.node().host_stats()["dependencies"]
    assert {("key", "banners"): 2} == read_losses()
    assert not any("banners" in table for table in figures["tables"])
    assert "secret" not in json.dumps(figures)
