"""A function with `rows=True` where the release has that, for `test_rows.py`."""

from inspect import signature

import sqlalchemy as sa

import meshcache
from meshcache.integrations.sqlalchemy import depends_on

options = {"rows": True} if "rows" in signature(depends_on).parameters else {}
engines = []
loads = []


def connect(path):
    engines.append(sa.create_engine(f"sqlite:///{path}"))


def run(sql):
    with engines[0].begin() as connection:
        result = connection.exec_driver_sql(sql)
        return [[*row] for row in result] if result.returns_rows else None


@depends_on(**options)
@meshcache.memoize(name="by rows" if options else "by tables")
def list_prices(shelf):
    loads.append(shelf)
    rows = run(f"SELECT id, price FROM tea WHERE shelf = {shelf}")
    return [price for _, price in rows]
