"""An empty database of any kind, with a function that caches the rows of queries."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import sqlalchemy as sa

import meshcache
from meshcache.integrations.sqlalchemy import depends_on
from meshcache.testing import isolated

_numbers = count()
loads = []


def make_url(server, name, driver="psycopg", user="postgres"):
    if server.kind == "mariadb":
        return f"mariadb+pymysql://{user}@/{name}?unix_socket={server.path}"
    return f"postgresql+{driver}://{user}@/{name}?host={server.path}&port=5432"


@depends_on()
@meshcache.memoize(ttl=3600, ignore=["bind"])
def fetch(sql, bind):
    loads.append(sql)
    if isinstance(bind, sa.Connection):
        return sorted(map(repr, bind.exec_driver_sql(sql)))
    with bind.connect() as connection:
        return sorted(map(repr, connection.exec_driver_sql(sql)))


class Shop:
    def __init__(self, kind, url):
        self.kind = kind
        self.engine = sa.create_engine(url)
        if kind == "sqlite":
            sa.event.listen(self.engine, "connect", self._set_up_sqlite)

    @staticmethod
    def _set_up_sqlite(connection, _):
        connection.execute("PRAGMA foreign_keys = ON")
        connection.execute("PRAGMA synchronous = OFF")

    def write(self, *statements):
        with self.engine.begin() as connection:
            for statement in statements:
                connection.exec_driver_sql(statement)

    def write_unseen(self, *statements):
        """Write as another program does."""
        connection = self.engine.raw_connection()
        for statement in statements:
            connection.cursor().execute(statement)
        connection.commit()
        connection.close()

    def fetch(self, sql):
        return fetch(sql, self.engine)

    def fetch_elsewhere(self, sql):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(self.fetch, sql).result()

    def fetch_uncached(self, sql):
        return fetch.uncached(sql, self.engine)

    def is_cached(self, sql):
        return fetch.peek(sql, self.engine) is not meshcache.MISSING

    def warm(self, sql):
        rows = self.fetch(sql)
        assert self.is_cached(sql)
        return rows


@contextmanager
def open_shop(request, kind):
    name = f"shop{next(_numbers)}"
    if kind == "sqlite":
        url = f"sqlite:///{request.getfixturevalue('tmp_path')}/{name}"
    elif kind == "mariadb":
        server = request.getfixturevalue(kind)
        server.execute(f"CREATE DATABASE {name}")
        url = make_url(server, name, user="root")
    else:
        server = request.getfixturevalue(kind)
        server.execute("DROP SCHEMA public CASCADE", "CREATE SCHEMA public")
        url = make_url(server, "postgres")
    shop = Shop(kind, url)
    loads.clear()
    try:
        with isolated():
            yield shop
    finally:
        shop.engine.dispose()
