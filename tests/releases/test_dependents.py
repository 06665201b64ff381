"""Scopes and the tags of calls lose no invalidation beside the previous release."""

from __future__ import annotations

import pytest

from tests.releases import test_upgrade
from tests.releases.test_upgrade import CHECKOUT, settle

pytest.importorskip("django")

pytestmark = [pytest.mark.slow, pytest.mark.processes]
previous, start = test_upgrade.previous, test_upgrade.start


def deploy(start, release, **settings):
    application = start(release, **settings)
    application("globals().update(site=import_module('dependent_calls'))")
    return application


def set_price(price, *applications):
    for each in applications:
        each(f"site.database.update(price={price})")


@pytest.mark.parametrize(
    "own_host", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_each_write_reaches_the_results_of_both_releases(start, previous, own_host):
    both = [deploy(start, each, own_host=own_host) for each in (previous, CHECKOUT)]
    settle(*both)

    for writer in both:
        for at, name in enumerate(writer("[name for name, _ in site.WRITES]")):
            set_price(1, *both)
            writer("site.cache.clear()")
            assert [[1], [1]] == [each(f"site.read({name!r})") for each in both]
            set_price(2, *both)
            assert [[1], [1]] == [each(f"site.read({name!r})") for each in both]

            writer(f"site.WRITES[{at}][1]()")

            assert [[2], [2]] == [each(f"site.read({name!r})") for each in both], at


def test_new_worker_reaches_what_the_previous_release_has_stored(start, previous):
    old, earlier = deploy(start, previous), deploy(start, CHECKOUT)
    earlier("site.read('scoped')")
    old("site.read('scoped'), site.read('shared'), site.scoped(5)")
    new = deploy(start, CHECKOUT)
    settle(old, earlier, new)
    set_price(1, old, new)

    new("site.scoped.invalidate(4)")

    assert [[1], 0] == old("site.read('scoped'), site.scoped(5)")
    # The result without a scope could be in another language.
    assert [[0], 1] == new("site.read('shared'), site.scoped(5)")
