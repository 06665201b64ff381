"""A result varies with the database and the schemas that its session is bound to."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextvars import ContextVar
from itertools import cycle
from threading import get_ident
from types import SimpleNamespace

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import meshcache
from meshcache.testing import isolated
from tests.integrations.orm.shops import make_url

pytestmark = pytest.mark.slow

TENANTS = ["north", "south", "west", "east"]
customers = sa.Table("customer", sa.MetaData(), sa.Column("name", sa.Text))
tenant = ContextVar("tenant")
loads = []


def read_name(session):
    loads.append(session)
    return session.execute(customers.select()).scalar()


@pytest.fixture(autouse=True)
def _cache():
    loads.clear()
    with isolated():
        yield


@pytest.fixture
def connect(tmp_path):
    """Return a new engine for a tenant, whose connections also have all as schemas."""

    def connect(name):
        engine = sa.create_engine(f"sqlite:///{tmp_path}/{name}", poolclass=sa.NullPool)

        @sa.event.listens_for(engine, "connect")
        def attach(connection, _):
            for other in TENANTS:
                connection.execute(f"ATTACH '{tmp_path}/{other}' AS {other}")

        return engine

    for name in TENANTS:
        with sa.create_engine(connect(name).url, poolclass=sa.NullPool).begin() as own:
            customers.create(own)
            own.execute(customers.insert().values(name=name))
    return connect


def translate(name):
    return {"schema_translate_map": {None: name}}


def translate_connection(connect, name):
    session = orm.Session(connect("north"))
    session.connection(execution_options=translate(name))
    return session


def choose_bind(connect, name):
    class Routing(orm.Session):
        def get_bind(self, *_, **__):
            return connect(name)

    return Routing()


WAYS = {
    "bind": lambda connect, name: orm.Session(connect(name)),
    "binds": lambda connect, name: orm.Session(binds={customers: connect(name)}),
    "connection": lambda connect, name: connect(name).connect(),
    "get_bind": choose_bind,
    "map of the engine": lambda connect, name: orm.Session(
        connect("north").execution_options(**translate(name))
    ),
    "map of the connection": translate_connection,
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    "options", [{"ignore": ["session"]}, {"key": lambda session: 1}]
)
def test_each_tenant_gets_its_own_row_and_its_hits(connect, way, options):
    find_name = meshcache.memoize(**options)(read_name)

    for name in TENANTS * 3:
        with WAYS[way](connect, name) as session:
            assert name == find_name(session)

    assert len(loads) <= len(TENANTS) + 2  # The keys change at the third database.


def test_a_session_that_chooses_by_the_model_counts(connect):
    class Customer(orm.declarative_base()):
        __tablename__ = "customer"
        name = sa.Column(sa.Text, primary_key=True)

    class Routing(orm.Session):
        def get_bind(self, mapper=None, **_):
            is_own = mapper is not None and mapper.class_ is Customer
            return connect(tenant.get() if is_own else "north")

    @meshcache.memoize(name="by model", ignore=["session"])
    def find_name(session):
        return session.query(Customer).one().name

    for name in reversed(TENANTS):
        tenant.set(name)
        with Routing() as session:
            assert name == find_name(session) == find_name.peek(session)


def test_an_engine_takes_its_own_keywords():
    meshcache.memoize(name="any")(lambda: 1)()

    engine = sa.create_engine("sqlite://", echo=False, execution_options={"shop": 1})

    assert {"shop": 1} == engine.get_execution_options()


def test_a_session_in_an_ignored_object_counts(connect):
    @meshcache.memoize(ignore=["repository"])
    def find_name(repository):
        return read_name(repository.session)

    for name in TENANTS:
        with orm.Session(connect(name)) as session:
            assert name == find_name(SimpleNamespace(session=session))


def test_a_hidden_argument_without_a_database_is_ignored():
    double = meshcache.memoize(name="double", ignore=["hidden"])(
        lambda n, hidden: 2 * n
    )

    async def call():
        mock = orm.Session(sa.create_mock_engine("sqlite://", print))
        return [double(2, hidden) for hidden in (asyncio.current_task(), mock)]

    assert [4, 4] == asyncio.run(call())


def test_set_finds_the_only_engine_before_its_first_use(tmp_path):
    program = f"""
import meshcache, sqlalchemy as sa
from meshcache.testing import isolated

engine = sa.create_engine("sqlite:///{tmp_path}/shop")

@meshcache.memoize(ignore=["session"], identity="code")
def price(session=None):
    return "loaded"

with isolated():
    price.set("given")
    print(price(engine))
"""

    assert "given\n" == subprocess.check_output(
        [sys.executable, "-c", program], text=True
    )


def test_an_async_session_counts(connect):
    @meshcache.memoize(ignore=["session"])
    async def find_name(session):
        return await session.run_sync(read_name)

    async def ask(name):
        url = connect(name).url.set(drivername="sqlite+aiosqlite")
        async with AsyncSession(
            create_async_engine(url, poolclass=sa.NullPool)
        ) as session:
            return await find_name(session)

    assert TENANTS == [asyncio.run(ask(name)) for name in TENANTS]


@pytest.mark.parametrize("scopefunc", [None, get_ident])
def test_a_scoped_session_counts(connect, scopefunc):
    current = orm.scoped_session(lambda: orm.Session(connect(tenant.get())), scopefunc)

    @meshcache.memoize(name="scoped")
    def find_name():
        return read_name(current)

    for name in TENANTS * 3:
        tenant.set(name)
        assert name == find_name()
        current.remove()

    assert len(loads) <= len(TENANTS) + 2


@pytest.mark.processes
def test_the_search_path_of_an_engine_counts(postgresql):
    find_name = meshcache.memoize(ignore=["session"])(read_name)
    for name in TENANTS:
        postgresql.execute(
            f"CREATE SCHEMA {name}",
            f"CREATE TABLE {name}.customer AS SELECT '{name}' AS name",
        )
        engine = sa.create_engine(
            make_url(postgresql, "postgres"),
            connect_args={"options": f"-c search_path={name}"},
            poolclass=sa.NullPool,
        )
        with orm.Session(engine) as session:
            assert name == find_name(session)


def test_an_invalidation_without_a_session_reaches_all_tenants(connect):
    find_name = meshcache.memoize(ignore=["session"])(read_name)
    sessions = [orm.Session(connect(name)) for name in TENANTS]
    for session in sessions * 2:
        find_name(session)
        session.close()

    find_name.invalidate()

    assert {meshcache.MISSING} == {*map(find_name.peek, sessions)}


def test_replicas_that_a_session_takes_in_turn_share_their_results(connect):
    engines = cycle(map(connect, TENANTS[:3]))

    class Balancing(orm.Session):
        def get_bind(self, *_, **__):
            return next(engines)

    find_name = meshcache.memoize(ignore=["session"])(read_name)
    for _ in range(10):
        with Balancing() as session:
            find_name(session)

    assert 1 == len(loads)
