"""Results with `rows=True` lose no invalidation beside the previous release."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from tests.releases import test_upgrade
from tests.releases.test_upgrade import CHECKOUT, settle

pytest.importorskip("sqlalchemy")

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]
previous, start = test_upgrade.previous, test_upgrade.start


@pytest.fixture
def deploy(start, tmp_path):
    path = tmp_path / "shop.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            "CREATE TABLE tea (id integer PRIMARY KEY, shelf int, price int);"
            "INSERT INTO tea VALUES (1, 1, 0), (2, 2, 0);"
        )

    def start_shop(release, **settings):
        application = start(release, **settings)
        application("globals().update(shop=import_module('shelved_teas'))")
        application(f"shop.connect({str(path)!r})")
        return application

    return start_shop


def set_price(application, price, tea=1):
    application(f"shop.run('UPDATE tea SET price = {price} WHERE id = {tea}')")


@pytest.mark.parametrize("own_host", [False, True])
def test_each_release_s_writes_reach_the_results_of_both(deploy, previous, own_host):
    old, new = (deploy(each, own_host=own_host) for each in (previous, CHECKOUT))
    settle(old, new)
    assert [0] == new("shop.list_prices(1)")

    set_price(old, 1)  # The record has only patterns.
    assert [1] == new("shop.list_prices(1)")
    assert [1] == old("shop.list_prices(1)")  # It writes the record anew.

    set_price(new, 9, tea=2)
    assert [1] == new("shop.list_prices(1)")
    assert [1, 1] == new("shop.loads")
    for price, writer in enumerate([new, old, new], 2):
        assert old("shop.list_prices(1)") == new("shop.list_prices(1)")
        set_price(writer, price)
        assert [price] == old("shop.list_prices(1)") == new("shop.list_prices(1)")


def test_results_with_rows_are_invalidated_after_a_rollback(deploy, previous):
    old, new = deploy(previous), deploy(CHECKOUT)
    settle(old, new)
    assert [0] == new("shop.list_prices(1)")
    new.stop()

    set_price(old, 1)

    again = deploy(CHECKOUT)
    settle(old, again)
    assert [1] == again("shop.list_prices(1)")
