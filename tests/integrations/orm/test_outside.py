"""`invalidate_tables` and `clear --table` stand for another program's commit."""

from __future__ import annotations

import asyncio
import sqlite3
import subprocess
import sys
from contextlib import closing
from contextvars import Context
from types import SimpleNamespace

import pytest

import meshcache
from meshcache.testing import isolated

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa
from sqlalchemy import orm

from meshcache.integrations.sqlalchemy import depends_on

pytestmark = pytest.mark.slow

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE outside_tea (id INTEGER PRIMARY KEY, price INTEGER);
CREATE TABLE outside_sale (id INTEGER PRIMARY KEY);
CREATE TABLE outside_cup (id INTEGER PRIMARY KEY);
CREATE TRIGGER dearer AFTER INSERT ON outside_sale
BEGIN UPDATE outside_tea SET price = price + 1; END;
INSERT INTO outside_tea VALUES (1, 2);
"""


class Tea(orm.declarative_base()):
    __tablename__ = "outside_tea"
    id = sa.Column(sa.Integer, primary_key=True)
    price = sa.Column(sa.Integer)


@pytest.fixture
def shop(tmp_path):
    def change(sql):
        with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
            connection.executescript(sql)

    def query(tea):
        loads.append(tea)
        with orm.Session(engine) as session:
            return session.get_one(Tea, tea).price

    def define(name, *models, **options):
        memoized = meshcache.memoize(name=name, identity="code")(query)
        return depends_on(*models, **options)(memoized)

    change(SCHEMA)
    engine, loads = sa.create_engine(f"sqlite:///{tmp_path}/shop.db"), []
    with isolated():
        both = define("whole"), define("rows", Tea, arguments=lambda tea: (tea.id,))
        for function in 2 * both:
            assert 2 == function(1)
        loads.clear()
        yield SimpleNamespace(
            change=change,
            engine=engine,
            loads=loads,
            read=lambda: [function(1) for function in both],
        )
    engine.dispose()


@pytest.mark.parametrize(
    "table", ["outside_tea", ' main."Outside_Tea" ', Tea, Tea.__table__], ids=str
)
def test_results_of_a_named_table_are_invalidated(shop, table):
    shop.change("UPDATE outside_tea SET price = 3")
    assert [2, 2] == shop.read()

    meshcache.invalidate_tables(table)

    assert [3, 3] == shop.read()


def test_results_that_a_trigger_reaches_are_invalidated(shop):
    shop.change("INSERT INTO outside_sale VALUES (1)")

    asyncio.run(meshcache.ainvalidate_tables("outside_sale"))

    assert [3, 3] == shop.read()


def test_results_of_other_tables_stay(shop):
    meshcache.invalidate_tables("outside_cup")
    meshcache.invalidate_tables()

    assert ([2, 2], []) == (shop.read(), shop.loads)


def test_invalidation_in_a_transaction_is_repeated_at_its_commit(shop):
    with shop.engine.begin() as connection:
        connection.execute(sa.text("INSERT INTO outside_cup VALUES (1)"))
        connection.connection.execute("UPDATE outside_tea SET price = 3")
        meshcache.invalidate_tables(Tea)
        assert [2, 2] == Context().run(shop.read)

    assert [3, 3] == shop.read()


@pytest.mark.parametrize("tables", [[""], [["outside_tea"]], [7], ["tea"] * 1025])
def test_what_names_no_table_is_refused(tables):
    with pytest.raises(meshcache.ConfigError, match="table"):
        meshcache.invalidate_tables(*tables)


def test_django_s_model_stands_for_the_tables_of_its_parents_too():
    pytest.importorskip("django")
    program = """
import django
from django.conf import settings
from django.db import models
from meshcache.integrations.orm.outside import list_table_names

settings.configure()
django.setup()

def define(name, base, **options):
    meta = type("Meta", (), {"app_label": "shop", **options})
    return type(name, (base,), {"__module__": "shop", "Meta": meta})

tea = define("Tea", define("Product", models.Model))
print(*list_table_names([define("Green", tea, proxy=True)]))
"""

    printed = subprocess.check_output([sys.executable, "-c", program], text=True)

    assert "shop_product shop_tea\n" == printed
