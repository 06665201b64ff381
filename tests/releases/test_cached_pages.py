"""A write that either release serves invalidates the pages of both."""

from __future__ import annotations

import pytest

from tests.releases import test_upgrade
from tests.releases.test_upgrade import CHECKOUT, settle

pytest.importorskip("fastapi")
pytest.importorskip("httpx")

pytestmark = [pytest.mark.slow, pytest.mark.processes]
previous, start = test_upgrade.previous, test_upgrade.start

TEAS = list("abcdefgh")


@pytest.mark.parametrize(
    "own_host", [True, pytest.param(False, marks=pytest.mark.release)]
)
def test_a_write_invalidates_the_pages_of_both_releases(start, previous, own_host):
    both = [start(each, own_host=own_host) for each in (previous, CHECKOUT)]
    settle(*both)
    for each in both:
        each("globals().update(site=import_module('cached_pages'))")

    def read_after_change(price):
        for each in both:
            each(f"site.prices.update(dict.fromkeys({TEAS}, {price}))")
        return [each(f"site.ask('GET', {TEAS})") for each in both]

    assert [[0] * 16] * 2 == read_after_change(0)
    for price, writer in enumerate([*both, *both], start=1):
        assert [[price - 1] * 14 + [0] * 2] * 2 == read_after_change(price)

        writer(f"site.ask('PUT', {TEAS[:-1]})")

        assert [[price] * 14 + [0] * 2] * 2 == read_after_change(price)
