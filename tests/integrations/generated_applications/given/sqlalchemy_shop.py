"""The models, ways and forms of SQLAlchemy."""

from __future__ import annotations

import asyncio
import pickle
from contextlib import contextmanager
from contextvars import ContextVar

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from meshcache.integrations.sqlalchemy import depends_on
from tests.integrations.generated_applications.orms import SqlAlchemy, bind

from .ways import NUMBERS, Way

_session = ContextVar("session", default=None)


class Base(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    value: orm.Mapped[int] = orm.mapped_column(default=0)


class Garden(Base):
    __tablename__ = "garden"


class Note(Base):
    __tablename__ = "note"
    tea_id = orm.mapped_column(sa.ForeignKey("tea.id"))


class Seal(Base):
    __tablename__ = "seal"
    tea_id = orm.mapped_column(sa.ForeignKey("tea.id"))


class Hit(Base):
    __tablename__ = "hit"


class Tea(Base):
    __tablename__ = "tea"
    garden_id = orm.mapped_column(sa.ForeignKey("garden.id"))
    garden = orm.relationship(Garden)
    notes = orm.relationship(Note, order_by=Note.value)
    seal = orm.relationship(Seal, uselist=False)


MODELS = {each.__tablename__: each for each in (Garden, Tea, Note, Seal, Hit)}


class Shop:
    FORMS = "sync", "async", "batch"

    def __init__(self, database, *, has_setting):
        url, async_url = SqlAlchemy.list_urls(database)
        self._engine = sa.create_engine(url)
        self._async_engine = create_async_engine(async_url, poolclass=sa.NullPool)
        self.depends_on = depends_on
        self.ways = self._list_ways()

    def create_tables(self):
        Base.metadata.create_all(self._engine)
        with orm.Session(self._engine) as session, session.begin():
            for number in NUMBERS:
                session.add_all(
                    [Tea(id=number, garden=Garden(id=number)), Hit(id=number)]
                )

    def _list_ways(self):
        def get(*options):
            query = sa.select(Tea).options(*options)
            return lambda n: (
                _session.get().scalars(query.filter_by(id=n)).unique().one()
            )

        def detach(number):
            with orm.Session(self._engine) as session:
                return session.get(Tea, number, options=[orm.selectinload(Tea.notes)])

        def read_notes(tea):
            return [note.value for note in tea.notes]

        def read_copy(tea):
            return pickle.loads(pickle.dumps(tea)).value

        some_notes = orm.selectinload(Tea.notes.and_(Note.value > -1))
        return {
            "field": Way("tea", get(), lambda tea: tea.value),
            "joined": Way(
                "tea garden", get(orm.joinedload(Tea.garden)), lambda x: x.garden.value
            ),
            "collection": Way("tea note", get(orm.selectinload(Tea.notes)), read_notes),
            "filtered": Way("tea note", get(some_notes), read_notes),
            "one to one": Way(
                "tea seal", get(orm.joinedload(Tea.seal)), lambda x: x.seal is None
            ),
            "detached": Way("tea note", detach, lambda x: [x.value, read_notes(x)]),
            "pickled": Way("tea note", detach, read_copy),
        }

    def write(self, table, number, value):
        if (session := _session.get()) is not None:
            self._change(session, MODELS[table], number, value)
            session.flush()
            return
        with orm.Session(self._engine) as session, session.begin():
            self._change(session, MODELS[table], number, value)

    @staticmethod
    def _change(session, model, number, value):
        if model not in {Note, Seal}:
            session.get(model, number).value = value
            return
        row = session.scalars(sa.select(model).filter_by(tea_id=number)).first()
        if row is None or (model is Note and value % 3 == 0):
            session.add(model(tea_id=number, value=value))
        elif model is Note and value % 3 == 1:
            row.value = value
        else:
            session.delete(row)

    @contextmanager
    def serve(self):
        with orm.Session(self._engine) as session, bind(_session, session):
            yield

    @contextmanager
    def roll_back(self):
        yield
        _session.get().close()  # Unlike `rollback`, it leaves the objects as they are.

    def run_async(self, prepare, call):
        def prepare_in(session):
            with bind(_session, session):
                return prepare()

        async def view():
            async with AsyncSession(self._async_engine) as session:
                return await call(await session.run_sync(prepare_in))

        return asyncio.run(view())
