"""Each program sets itself up, and returns its cache calls and its queries."""

from __future__ import annotations

import asyncio
import hashlib
import io
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from multiprocessing import get_context

import django
import flask
import flask_caching
import pandas as pd
import sqlalchemy as sa
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.core.management import call_command
from django.db import connection, models, transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from django.utils import translation
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import meshcache

LOCALE = "django.middleware.locale.LocaleMiddleware"
PROGRAMS, loads, urlpatterns = {}, [], []


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def memoize(folder, function, **options):
    name = f"{folder.name}.{function.__name__}"
    return meshcache.memoize(name=name, identity="code", ttl=3600, **options)(function)


def find_rate():
    loads.append(1)
    return 1.79


def hash_key(key, prefix, version):
    return hashlib.sha256(f"{prefix}:{version}:{key}".encode()).hexdigest()


# --- Django --------------------------------------------------------------------------


def set_up_django(folder, backend=(), database=(), **more):
    """Return the model of the site's only table."""
    default = {"BACKEND": "meshcache.integrations.django.MeshCache", **dict(backend)}
    sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": folder / "db"}
    settings.configure(
        ALLOWED_HOSTS=["*"],
        CACHES={"default": default | {"LOCATION": folder.name}},
        DATABASES={"default": sqlite | dict(database)},
        INSTALLED_APPS=["django.contrib.contenttypes", "meshcache"],
        ROOT_URLCONF=sys.modules[__name__],
        **more,
    )
    django.setup()

    class Visit(models.Model):  # noqa: DJ008 - it is never displayed
        id = models.AutoField(primary_key=True)
        page = models.IntegerField(default=0)

        class Meta:
            app_label = "shop"

    with connection.schema_editor() as editor:
        editor.create_model(Visit)
    return Visit


@program
def django_site(folder):
    visit = set_up_django(folder, database={"ATOMIC_REQUESTS": True})
    urlpatterns.append(path("", lambda _: HttpResponse(visit.objects.create().pk)))
    return partial(cache.get_or_set, "rate", find_rate), partial(Client().get, "/")


@program
def django_job(folder):
    visit = set_up_django(folder)

    def query():
        visit.objects.bulk_create(visit(page=page) for page in range(20))
        for row in visit.objects.filter(page__lt=3):
            row.save()
        visit.objects.update(page=1)
        visit.objects.all().delete()

    return memoize(folder, find_rate, tags="rates"), query


@program
def django_migration(folder):
    set_up_django(folder)

    def query():
        call_command("migrate", stdout=io.StringIO())
        call_command("migrate", "contenttypes", "zero", stdout=io.StringIO())

    return memoize(folder, find_rate), query


@program
def django_load_in_a_request_that_writes(folder):
    visit = set_up_django(folder)

    def count_visits():
        loads.append(1)
        return visit.objects.count()

    counted = memoize(folder, count_visits)

    @transaction.atomic
    def call():
        visit.objects.create()
        counted()

    def query():
        with suppress(ZeroDivisionError), transaction.atomic():
            visit.objects.create(page=1 // visit.objects.create().page)

    return call, query


@program
def django_site_with_languages(folder):
    visit = set_up_django(folder, MIDDLEWARE=[LOCALE])
    rate = memoize(folder, find_rate)

    def call():
        for language in ("de", "fr"):
            with translation.override(language):
                rate()

    return call, visit.objects.create


@program
def django_async_views_with_a_key_function(folder):
    visit = set_up_django(folder, {"KEY_FUNCTION": hash_key})

    async def fetch_rate():
        return find_rate()

    rate = memoize(folder, fetch_rate)

    async def view():
        await asyncio.gather(sync_to_async(visit.objects.count)(), rate())

    return lambda: asyncio.run(view()), lambda: asyncio.run(visit.objects.acreate())


@program
def django_job_that_forks(folder):
    visit = set_up_django(folder)

    def query():
        connection.close()
        child = get_context("fork").Process(target=visit.objects.create)
        child.start()
        child.join()
        assert 0 == child.exitcode
        visit.objects.create()

    return memoize(folder, find_rate), query


# --- SQLAlchemy ----------------------------------------------------------------------


class Order(orm.declarative_base()):
    __tablename__ = "orders"
    id = sa.Column(sa.Integer, primary_key=True)
    page = sa.Column(sa.Integer)


def create_engine(folder):
    engine = sa.create_engine(f"sqlite:///{folder}/db", connect_args={"timeout": 60})
    Order.metadata.create_all(engine)
    return engine


def add_order(engine):
    with orm.Session(engine) as session, session.begin():
        session.add(Order())


@program
def pandas_in_threads(folder):
    engine = create_engine(folder)

    def write(number):
        frame = pd.DataFrame({"page": [1, 2]})
        frame.to_sql(f"frame_{number}", engine, if_exists="append")

    def query():
        with ThreadPoolExecutor(4) as pool:
            assert 4 == len([*pool.map(write, range(4))])

    return memoize(folder, find_rate), query


@program
def job_that_loops_over_its_session(folder):
    engine = create_engine(folder)
    add_order(engine)

    def describe(session, number):
        loads.append(number)
        return session.get_one(Order, number).page

    described = memoize(folder, describe, ignore="session")

    def call():
        with orm.Session(engine) as session:
            for order in session.scalars(sa.select(Order).where(Order.id == 1)).all():
                described(session, order.id)

    return call, partial(add_order, engine)


@program
def import_without_autoflush(folder):
    engine = create_engine(folder)

    def query():
        with orm.Session(engine, autoflush=False, expire_on_commit=False) as session:
            session.add_all(Order() for _ in range(200))
            session.commit()
            session.execute(sa.delete(Order))
            session.rollback()

    return memoize(folder, find_rate), query


@program
def async_sessions(folder):
    create_engine(folder)
    url = f"sqlite+aiosqlite:///{folder}/db"
    engine = create_async_engine(url, poolclass=sa.NullPool)

    async def write():
        async with AsyncSession(engine) as session, session.begin():
            session.add(Order())

    return memoize(folder, find_rate), lambda: asyncio.run(write())


@program
def flask_site_in_autocommit(folder):
    engine = create_engine(folder).execution_options(isolation_level="AUTOCOMMIT")
    app = flask.Flask(folder.name)
    config = {"CACHE_TYPE": "meshcache.integrations.cachelib.MeshCache"}
    pages = flask_caching.Cache(app, config=config)
    app.get("/")(pages.cached(3600)(lambda: str(find_rate())))
    return partial(app.test_client().get, "/"), partial(add_order, engine)


@program
def script_without_an_orm(folder):
    def query():
        with closing(sqlite3.connect(folder / "db")) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS visit (page integer)")
            database.execute("INSERT INTO visit VALUES (1)")

    return memoize(folder, find_rate), query
