"""A result under `depends_on` follows cached values, and SQLAlchemy's objects."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count

import pytest

import meshcache
from meshcache.integrations.backends.defaults import create_session_cache
from meshcache.integrations.backends.keys import delete_keys
from meshcache.operations.keys import deletions
from meshcache.testing import isolated, time_travel

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa
from sqlalchemy import orm

from meshcache.integrations.sqlalchemy import depends_on

settings = meshcache.Cache("settings")
_names = count()


class Base(orm.DeclarativeBase):
    pass


@dataclass
class Size:
    width: int
    height: int


class Wrapped:
    def __init__(self, value):
        self.value = value


class Vector(Wrapped):
    __hash__ = None

    def __eq__(self, other):
        raise ValueError("the truth value of an array is ambiguous")


class Tin(Base):
    __tablename__ = "given_tin"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    tea_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("given_tea.id"))
    tea: orm.Mapped[Tea] = orm.relationship()
    size: orm.Mapped[Size] = orm.composite(
        orm.mapped_column("width", default=1), orm.mapped_column("height", default=1)
    )
    label = orm.mapped_column(sa.PickleType)


class Tea(Base):
    __tablename__ = "given_tea"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    price: orm.Mapped[int]
    views: orm.Mapped[int] = orm.mapped_column(default=0)


def memoize(function, **options):
    name = f"given{next(_names)}"
    return meshcache.memoize(function, name=name, identity="code", **options)


def follow(read, **options):
    """Return a function with `depends_on`, and the list of its loads."""
    loads = []

    def load(*arguments):
        loads.append(1)
        return read(*arguments)

    return depends_on()(memoize(load, **{"ttl": 3600} | options)), loads


def call_elsewhere(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


def count_invalidations():
    return settings.region.bind().store.shared.tag_version


@pytest.fixture
def clock():
    with time_travel() as moving, isolated():
        yield moving


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    with isolated():
        Base.metadata.create_all(engine)
        with orm.Session(engine) as session, session.begin():
            session.add_all([Tea(id=1, price=2), Tea(id=2, price=5)])
        yield engine
    engine.dispose()


def update(engine, key, **values):
    with engine.begin() as connection:
        connection.execute(sa.update(Tea).filter_by(id=key).values(values))


# --- TTLs ----------------------------------------------------------------------------


def fail():
    raise LookupError


def catch(function):
    with suppress(LookupError):
        function()


@pytest.mark.parametrize("is_warm", [False, True])
@pytest.mark.parametrize(
    "make_read",
    [
        lambda: memoize(lambda: 1, ttl=10),
        lambda: memoize(lambda: 10, ttl=lambda seconds: seconds),
        lambda: memoize(lambda: None, ttl=3600, none_ttl=10),
        lambda: partial(catch, memoize(fail, errors=LookupError, error_ttl=10)),
        lambda: follow(memoize(lambda: 1, ttl=10))[0],
        lambda: lambda: settings.get_or_load("link", lambda: 1, ttl=10),
        lambda: lambda: settings.get("link") or settings.set("link", 1, 10),
        lambda: lambda: settings.get_or_load_many([1], lambda _: {1: 1}, ttl=10),
    ],
)
def test_a_result_does_not_outlive_what_it_has_read(clock, make_read, is_warm):
    read = make_read()
    if is_warm:
        read()
    page, loads = follow(read)

    page()
    clock.advance(5)
    page()
    assert 1 == len(loads)
    clock.advance(5.1)
    page()
    assert 2 == len(loads)


def test_a_key_passes_on_the_rest_of_its_ttl_and_a_function_all_of_it(clock):
    part = memoize(lambda: 1, ttl=100)
    part()
    settings.set("link", 1, 100)
    clock.advance(70)
    pages = [follow(part), follow(lambda: settings.get("link"))]

    for _ in range(2):
        for page, _loads in pages:
            page()
        clock.advance(31)

    assert [1, 2] == [len(loads) for _, loads in pages]


def test_a_plain_function_and_an_untracked_block_follow_nothing(clock):
    def read_untracked():
        with meshcache.untracked():
            return settings.get("flag")

    settings.set("flag", 1, 10)
    pages = [memoize(lambda: settings.get("flag"), ttl=3600), follow(read_untracked)[0]]
    assert [1, 1] == [page() for page in pages]

    settings.set("flag", 2, 10)
    clock.advance(60)

    assert [1, 1] == [page() for page in pages]


# --- keys ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "write",
    [
        lambda: settings.set("flag", 2),
        lambda: asyncio.run(settings.aset("flag", 2)),
        lambda: asyncio.run(settings.adelete("flag")),
        lambda: asyncio.run(settings.aincr("flag")),
        lambda: asyncio.run(settings.atouch("flag", 0)),
        lambda: delete_keys(settings, "fl*"),
        settings.clear,
    ],
)
def test_each_write_of_a_key_invalidates_its_readers(clock, write):
    settings.set("flag", 1)
    page, _ = follow(lambda: settings.get("flag"))
    page()

    write()

    assert 1 != settings.get("flag") == page()


def test_only_a_write_of_a_key_like_one_that_was_read_is_broadcast(clock):
    page, loads = follow(lambda: settings.get("price:1"))
    settings.set("price:1", 1)
    page()
    before = count_invalidations()

    settings.set("visits:1", 1)
    settings.touch("price:1", 3600)
    assert before == count_invalidations()
    settings.set("price:2", 1)

    assert (1, 1) == (page(), len(loads))


def test_a_session_is_not_followed(clock):
    sessions = create_session_cache("settings", {})
    sessions.set("visitor", 1)
    page, _ = follow(lambda: sessions.get("visitor"))
    page()
    before = count_invalidations()

    sessions.set("visitor", 2)

    assert before == count_invalidations()


def test_a_function_that_a_key_costs_all_hits_says_so_once(clock, caplog):
    page, _ = follow(lambda: settings.get("visits"))

    for _ in range(50):
        settings.incr("visits")
        page()

    (message,) = caplog.messages
    assert "keys of the cache 'settings'" in message
    assert "untracked()" in message


def test_a_function_with_some_hits_is_not_reported(clock, caplog):
    page, _ = follow(lambda: settings.get("visits"))

    for _ in range(50):
        settings.incr("visits")
        page()
        page()

    assert [] == caplog.messages


# --- deletes in a transaction --------------------------------------------------------


@pytest.mark.parametrize(
    "delete", [settings.delete, lambda x: settings.delete_many([x])]
)
def test_a_delete_in_a_transaction_holds_after_the_commit(engine, delete):
    page, _ = follow(lambda: settings.get("price"))
    with orm.Session(engine) as session, session.begin():
        session.get(Tea, 1).price = 3
        delete("price")
        call_elsewhere(settings.set, "price", 2)
        assert 2 == call_elsewhere(page)

    assert [None, None] == [settings.get("price"), page()]


def test_a_transaction_that_only_reads_deletes_once(engine):
    with orm.Session(engine) as session, session.begin():
        session.get(Tea, 1)
        settings.delete("price")
        call_elsewhere(settings.set, "price", 2)

    assert 2 == settings.get("price")


def test_the_commit_keeps_what_the_caller_has_written_since_its_delete(engine):
    with orm.Session(engine) as session, session.begin():
        session.get(Tea, 1).price = 3
        settings.delete("price")
        settings.set("price", 3)

    assert 3 == settings.get("price")


def test_the_commit_keeps_a_session_and_a_lock_of_another_process(engine):
    sessions = create_session_cache("settings", {})
    with orm.Session(engine) as session, session.begin():
        session.get(Tea, 1).price = 3
        settings.delete("lock:order:7")
        sessions.delete("visitor")
        assert call_elsewhere(settings.add, "lock:order:7", True)
        call_elsewhere(sessions.set, "visitor", 1)
        deletions._marked.clear()  # As if that `add` had run elsewhere.

    assert [True, 1] == [settings.get("lock:order:7"), sessions.get("visitor")]


# --- objects -------------------------------------------------------------------------


def follow_price():
    return follow(lambda tea: tea.price, key=lambda tea: tea.id)


def fetch(engine, key=1):
    with orm.Session(engine) as session:
        return session.get(Tea, key)


def test_a_given_object_counts_only_with_the_row_and_the_columns_that_were_read(engine):
    price, loads = follow_price()
    price(fetch(engine))

    update(engine, 2, price=6)
    update(engine, 1, views=1)
    assert (2, 1) == (price(fetch(engine)), len(loads))
    update(engine, 1, price=3)
    assert 3 == price(fetch(engine))


def test_a_job_stores_the_results_for_the_objects_that_it_loops_over(engine):
    price, loads = follow_price()

    for _ in range(2):
        with orm.Session(engine) as session:
            assert [2, 5] == [price(tea) for tea in session.query(Tea).all()]

    assert 2 == len(loads)


def test_the_check_begins_no_transaction_in_the_session(engine):
    price, _ = follow_price()
    with orm.Session(engine, expire_on_commit=False) as session:
        tea = session.get(Tea, 1)
        session.commit()

        price(tea)

        assert not session.in_transaction()
    assert 2 == price.peek(tea)


def test_the_check_does_not_wait_for_a_full_pool(engine):
    small = sa.create_engine(engine.url, pool_size=1, max_overflow=0, pool_timeout=600)
    price, _ = follow_price()
    tea = fetch(small)
    update(engine, 1, price=3)

    with small.connect():
        assert 2 == price(tea)

    assert 3 == price(fetch(small))
    small.dispose()


def test_an_object_that_is_not_saved_gives_no_result_to_others(engine, caplog):
    price, _ = follow_price()

    assert [*range(10)] == [price(Tea(price=each)) for each in range(10)]

    (message,) = caplog.messages
    assert "an object of Tea that is not saved" in message


def test_a_result_that_has_a_given_object_follows_its_row(engine):
    same, _ = follow(lambda tea: [tea], key=lambda tea: tea.id, codec="pickle")
    same(fetch(engine))

    update(engine, 1, price=3)

    assert 3 == same(fetch(engine))[0].price


def add_tin(engine, **values):
    with orm.Session(engine) as session, session.begin():
        session.add(Tin(id=1, tea_id=1, **values))


def call_with_tin(engine, function):
    with orm.Session(engine) as session:
        return function(session.get(Tin, 1))


@pytest.mark.parametrize(
    ("read", "change"),
    [
        (lambda tin: tin.tea.price, {"tea_id": 2}),
        (lambda tin: tin.size.width, {"width": 5}),
    ],
)
def test_a_lazy_relationship_and_a_composite_follow_their_columns(engine, read, change):
    function, loads = follow(read, key=lambda tin: tin.id)
    add_tin(engine)
    assert call_with_tin(engine, function) == call_with_tin(engine, function)

    with engine.begin() as connection:
        connection.execute(sa.update(Tin.__table__).values(change))

    assert (5, 2) == (call_with_tin(engine, function), len(loads))


@pytest.mark.parametrize("kind", [Wrapped, Vector])
def test_a_value_without_a_plain_equality_is_compared_by_content(engine, kind):
    label, loads = follow(lambda tin: tin.label.value, key=lambda tin: tin.id)
    add_tin(engine, label=kind(1))

    assert [1, 1] == [call_with_tin(engine, label) for _ in range(2)]
    assert 1 == len(loads)


def list_statements(engine):
    seen = []
    sa.event.listen(engine, "before_cursor_execute", lambda *args: seen.append(args[0]))
    return seen


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_the_check_leaves_the_connections_of_a_parent_process_alone(engine):
    price, _ = follow_price()
    with orm.Session(engine) as session:
        detached, held = fetch(engine), session.get(Tea, 2)
        statements = list_statements(engine)

        if not (child := os.fork()):
            try:
                assert (2, []) == (price(detached), statements)
                engine.dispose(close=False)
                fetch(engine)
                assert 5 == price(held)
                os._exit(int(session.connection() in statements))
            finally:
                os._exit(2)

    assert 0 == os.waitpid(child, 0)[1]


def test_the_check_leaves_a_connection_that_streams_rows_alone(engine, monkeypatch):
    price, loads = follow_price()
    context = engine.dialect.execution_ctx_cls
    monkeypatch.setattr(engine.dialect, "supports_server_side_cursors", True)
    monkeypatch.setattr(
        context, "create_server_side_cursor", context.create_default_cursor
    )
    with orm.Session(engine) as session:
        teas = session.scalars(sa.select(Tea).execution_options(yield_per=1))
        statements = list_statements(engine)

        assert [(2, 2), (5, 5)] == [(price(tea), price(tea)) for tea in teas]

        assert session.connection() not in statements
    assert 2 == len(loads)


def test_an_object_counts_by_its_table_if_the_check_fails(engine):
    price, loads = follow_price()
    elsewhere = engine.execution_options(schema_translate_map={None: "absent"})
    options = {"schema_translate_map": {None: "main"}}

    def call():
        with orm.Session(elsewhere) as session:
            return price(session.get(Tea, 1, execution_options=options))

    assert [2, 2, 2] == [call() for _ in range(3)]
    assert len(loads) < 3
    update(engine, 1, price=3)
    assert 3 == call()
