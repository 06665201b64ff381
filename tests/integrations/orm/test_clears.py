"""A write to a listed model invalidates its function without a clear."""

from __future__ import annotations

import pytest

pytest.importorskip("sqlalchemy")

import sqlalchemy as sa

import meshcache
from meshcache.integrations.orm import invalidations
from meshcache.integrations.sqlalchemy import depends_on
from tests.integrations.orm.shops import open_shop

pytestmark = pytest.mark.slow

KETTLE = sa.Table("kettle", sa.MetaData(), sa.Column("litres", sa.Integer))
FILL = "INSERT INTO kettle VALUES (1)"


@pytest.fixture
def shop(request):
    with open_shop(request, "sqlite") as shop:
        shop.write_unseen("CREATE TABLE kettle (litres int)")
        yield shop


def test_only_the_first_write_of_a_process_clears(shop, monkeypatch):
    litres = [0]
    read = depends_on(KETTLE)(meshcache.memoize(name="litres")(lambda: litres[0]))
    shop.write(FILL)
    cleared = []
    clear = invalidations.clear

    def count_clear(region, *others):
        cleared.append(region.name)
        return clear(region, *others)

    monkeypatch.setattr(invalidations, "clear", count_clear)
    assert 0 == read()
    litres[0] = 1
    assert 0 == read()

    shop.write(FILL)

    assert 1 == read()
    assert [] == cleared


def test_a_result_from_before_the_decorator_was_added_is_invalidated(shop):
    litres = [0]
    read = meshcache.memoize(name="earlier")(lambda: litres[0])
    read()
    read = depends_on(KETTLE)(read)
    litres[0] = 1

    shop.write(FILL)

    assert 1 == read()
