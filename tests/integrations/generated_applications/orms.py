"""Django and SQLAlchemy behind one interface."""

from __future__ import annotations

import asyncio
import threading
from contextlib import ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from datetime import UTC, datetime

from .databases import TABLES, find_key

VARIABLES = {"tenant": ContextVar("tenant"), "role": ContextVar("role")}
USES_REPLICA = ContextVar("uses_replica", default=False)
COLUMNS = "tenant", "number", "sheet", "value"
NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)


@contextmanager
def bind(variable, value):
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@contextmanager
def bind_variables(caller):
    with bind(VARIABLES["tenant"], caller.tenant), bind(VARIABLES["role"], caller.role):
        yield


def write_call(database, connection, key, value):
    """Return a statement that changes an item, and does not name its table."""
    if database.kind != "sqlite":
        return f"CALL set_value({key}, {value})"

    def set_value(key, value):
        connection.execute("UPDATE item SET value = ? WHERE id = ?", (value, key))

    connection.create_function("set_value", 2, set_value)
    return f"SELECT set_value({key}, {value})"


def write_returning(database, table, key, value):
    """Return an update that SQLite commits only when its row is fetched."""
    update = f"UPDATE {table} SET value = {value} WHERE id = {key}"
    return update if database.kind == "mariadb" else f"{update} RETURNING id"


class Django:
    MODULES = "django.db.models", "django.db.backends.sqlite3.base", "django.core.cache"

    def __init__(self, database, plan):
        import django
        from django.conf import settings

        self._database, self._local = database, threading.local()
        self._has_tenants = "tenants" in plan.parts
        backend = {"BACKEND": "meshcache.integrations.django.MeshCache"}
        if self._has_tenants:
            backend["KEY_FUNCTION"] = lambda key, *_: f"{self._get_tenant()}:{key}"
        has_middleware = "languages" in plan.parts and plan.seed % 2
        primary = self.describe_database(
            database, has_snapshots="snapshots" in plan.parts
        )
        settings.configure(
            CACHES={"default": backend},
            DATABASES={"default": primary}
            | (
                {"replica": primary | {"HOST": database.replica}}
                if database.replica
                else {}
            ),
            INSTALLED_APPS=["meshcache"],
            LANGUAGE_CODE="en",
            MIDDLEWARE=["django.middleware.locale.LocaleMiddleware"] * has_middleware,
            TIME_ZONE="UTC",
            USE_TZ=True,
        )
        django.setup()
        from django.db import transaction

        from meshcache.integrations.django import depends_on

        self.models = {table: self._define_model(table) for table in TABLES}
        self._read_models = self.models.copy()
        if "triggers" in plan.parts:
            self._read_models["kind"] = self._define_model("kind_view")
        self.begin, self.depends_on = transaction.atomic, depends_on
        self.cache_options = {}

    @staticmethod
    def describe_database(database, *, has_snapshots=False):
        kind, path, _ = database
        if kind == "sqlite":
            return {"ENGINE": "django.db.backends.sqlite3", "NAME": path}
        if kind == "postgresql":
            from psycopg import IsolationLevel

            level = IsolationLevel.REPEATABLE_READ
            found = {"NAME": "postgres", "USER": "postgres", "PORT": 5432}
        else:
            import pymysql

            pymysql.install_as_MySQLdb()
            kind, level = "mysql", "repeatable read"
            found = {"NAME": "shop", "USER": "root"}
        options = {"isolation_level": level} if has_snapshots else {}
        engine = f"django.db.backends.{kind}"
        return found | {"ENGINE": engine, "HOST": path, "OPTIONS": options}

    @staticmethod
    def _define_model(table):
        from django.db import models

        fields = {column: models.IntegerField() for column in COLUMNS}
        fields["id"] = models.AutoField(primary_key=True)
        fields["Meta"] = type("Meta", (), {"app_label": "shop", "db_table": table})
        return type(table.title(), (models.Model,), fields | {"__module__": __name__})

    def _get_tenant(self):
        return getattr(self._local, "tenant", None)

    @contextmanager
    def serve(self, caller):
        from django.utils import timezone, translation

        with ExitStack() as stack:
            stack.enter_context(bind_variables(caller))
            stack.enter_context(translation.override(caller.language))
            stack.enter_context(timezone.override(caller.zone))
            self._local.tenant = caller.tenant
            stack.callback(delattr, self._local, "tenant")
            yield

    @staticmethod
    def read_scope(scope):
        from django.utils import timezone, translation

        if scope == "language":
            return translation.gettext("Monday")
        return timezone.localtime(NOON).hour

    @staticmethod
    def run_view(view):
        from asgiref.sync import async_to_sync

        return async_to_sync(view)()

    @staticmethod
    async def run_sync(function, *arguments):
        from asgiref.sync import sync_to_async

        return await sync_to_async(function)(*arguments)

    def _get_rows(self, table):
        alias = "replica" if USES_REPLICA.get() else "default"
        return self._read_models[table].objects.using(alias)

    def query(self, table, row):
        return self._get_rows(table).get(pk=find_key(row)).value

    async def query_async(self, table, row):
        return (await self._get_rows(table).aget(pk=find_key(row))).value

    def read_rows(self):
        return [list(model.objects.all()) for model in self.models.values()]

    def write(self, method, table, row, value):
        from django.db import connection

        rows, key = self.models[table].objects, find_key(row)
        if method == "update_by_key":
            rows.filter(pk=key).update(value=value)
        elif method == "update":
            rows.filter(**dict(zip(COLUMNS, row, strict=False))).update(value=value)
        elif method == "returning":
            self._cursor = connection.cursor()
            self._cursor.execute(write_returning(self._database, table, key, value))
        elif method == "procedure":
            with connection.cursor() as cursor:
                driver = connection.connection
                cursor.execute(write_call(self._database, driver, key, value))
        else:
            found = rows.get(pk=key)
            found.value = value
            with self._mute_signals() if method == "save_muted" else nullcontext():
                found.save()

    def fetch_returned(self):
        with self._cursor as cursor:
            assert cursor.description is None or len(cursor.fetchall()) == 1

    @staticmethod
    @contextmanager
    def _mute_signals():
        """Do what factory_boy's `mute_signals` does."""
        from django.db.models.signals import post_save, pre_save

        receivers = {signal: signal.receivers for signal in (pre_save, post_save)}
        for signal in receivers:
            signal.receivers = []
        try:
            yield
        finally:
            for signal, earlier in receivers.items():
                signal.receivers = earlier
                signal.sender_receivers_cache.clear()


class SqlAlchemy:
    MODULES = "sqlalchemy.orm", "sqlalchemy.ext.asyncio", "sqlalchemy.dialects.sqlite"

    def __init__(self, database, plan):
        import sqlalchemy as sa
        from sqlalchemy import orm

        from meshcache.integrations.sqlalchemy import depends_on

        if database.kind == "postgresql":
            # A pooler may give a prepared statement's next run to another connection.
            @sa.event.listens_for(sa.Engine, "do_connect")
            def prepare_nothing(_dialect, _record, _arguments, options):
                options["prepare_threshold"] = None

        base = orm.declarative_base()
        self.models = {table: self._define_model(base, table) for table in TABLES}
        self._read_models = self.models.copy()
        if "triggers" in plan.parts:
            self._read_models["kind"] = self._define_model(base, "kind_view")
        self.depends_on, self.serve = depends_on, bind_variables
        has_tenants = "tenants" in plan.parts
        self.cache_options = {"scope": VARIABLES["tenant"].get} if has_tenants else {}
        self._database, self._open = database, ContextVar("session", default=None)
        self._holds_objects = bool(plan.parts & {"held", "loops"})
        url, async_url = self.list_urls(database)
        engine = sa.create_engine(url)
        self._autocommit = sa.create_engine(url, isolation_level="AUTOCOMMIT")
        if "snapshots" in plan.parts:
            engine = self._use_snapshots(engine)
        if database.replica:
            replica = sa.create_engine(url.replace(database.path, database.replica))
            self._replica_sessions = orm.sessionmaker(replica)
        self._sessions, self._async_engine = orm.sessionmaker(engine), None
        if "async" in plan.parts and async_url:
            from sqlalchemy.ext.asyncio import create_async_engine

            self._async_engine = create_async_engine(async_url, poolclass=sa.NullPool)

    @staticmethod
    def list_urls(database):
        kind, path, _ = database
        if kind == "sqlite":
            return f"sqlite:///{path}", f"sqlite+aiosqlite:///{path}"
        if kind == "mariadb":
            return f"mariadb+pymysql://root@/shop?unix_socket={path}", None
        return [f"postgresql+psycopg://postgres@/postgres?host={path}&port=5432"] * 2

    def _use_snapshots(self, engine):
        import sqlalchemy as sa

        if self._database.kind != "sqlite":
            return sa.create_engine(engine.url, isolation_level="REPEATABLE READ")
        # This is the recipe in SQLAlchemy's manual.
        engine = sa.create_engine(engine.url, connect_args={"isolation_level": None})
        sa.event.listen(engine, "begin", lambda each: each.exec_driver_sql("BEGIN"))
        return engine

    @staticmethod
    def _define_model(base, table):
        import sqlalchemy as sa

        fields = {column: sa.Column(sa.Integer) for column in COLUMNS}
        fields["id"] = sa.Column(sa.Integer, primary_key=True)
        return type(table.title(), (base,), fields | {"__tablename__": table})

    @contextmanager
    def begin(self):
        with self._sessions() as session, bind(self._open, session):
            session.begin()
            yield session
            session.commit()

    def commit_and_go_on(self):
        session = self._open.get()
        session.expire_on_commit = False
        session.commit()

    def fetch_returned(self):
        with self._connection:
            assert not self._result.returns_rows or len(self._result.all()) == 1

    def _join(self):
        return nullcontext(self._open.get()) if self._open.get() else self.begin()

    @staticmethod
    def run_view(view):
        return asyncio.run(view())

    @staticmethod
    async def run_sync(function, *arguments):
        return function(*arguments)

    def query(self, table, row):
        join = self._replica_sessions if USES_REPLICA.get() else self._join
        with join() as session:
            rows = session.query(self._read_models[table])
            return rows.filter_by(id=find_key(row)).one().value

    async def query_async(self, table, row):
        from sqlalchemy.ext.asyncio import AsyncSession

        if self._open.get() or USES_REPLICA.get() or not self._async_engine:
            return self.query(table, row)
        async with AsyncSession(self._async_engine) as session:
            return (await session.get(self._read_models[table], find_key(row))).value

    def read_rows(self):
        rows = [self._open.get().query(model).all() for model in self.models.values()]
        # A session forgets the objects to which nobody refers.
        return rows if self._holds_objects else None

    def write(self, method, table, row, value):
        import sqlalchemy as sa

        model, key = self.models[table], find_key(row)
        update = sa.update(model).values(value=value)
        if method == "returning":
            self._connection = self._autocommit.connect()
            text = write_returning(self._database, table, key, value)
            self._result = self._connection.exec_driver_sql(text)
            return
        with self._join() as session:
            if method == "update_by_key":
                session.execute(update.where(model.id == key))
            elif method == "update":
                session.execute(
                    update.filter_by(**dict(zip(COLUMNS, row, strict=False)))
                )
            elif method == "procedure":
                driver = session.connection().connection.driver_connection
                session.execute(sa.text(write_call(self._database, driver, key, value)))
            else:
                session.info["saved"] = saved = session.get(model, key)
                saved.value = value
                session.flush()


ORMS = {"django": Django, "sqlalchemy": SqlAlchemy}
