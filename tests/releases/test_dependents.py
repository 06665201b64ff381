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


def test_each_write_of_the_previous_release_reaches_what_it_has_never_read(
    start, previous
):
    new, old = deploy(start, CHECKOUT), deploy(start, previous)
    settle(old, new)

    for at, name in enumerate(old("[name for name, _ in site.WRITES]")):
        set_price(1, old, new)
        new("site.cache.clear()")
        assert [1] == new(f"site.read({name!r})")
        set_price(2, old, new)

        old(f"site.WRITES[{at}][1]()")

        assert [2] == new(f"site.read({name!r})"), at


def test_results_of_the_previous_release_are_served_and_invalidated(start, previous):
    old = deploy(start, previous)
    names = old("[*site.READS]")
    for name in names:
        old(f"site.read({name!r})")
    new = deploy(start, CHECKOUT)
    settle(old, new)
    old("meshcache.stop()")
    set_price(1, new)

    assert [[0]] * len(names) == [new(f"site.read({name!r})") for name in names]
    for at, name in enumerate(new("[name for name, _ in site.WRITES]")):
        new(f"site.WRITES[{at}][1]()")
        assert [1] == new(f"site.read({name!r})"), at

    # Its untagged results have gone, so an invalidation no longer removes them all.
    new("site.shared(5)")
    set_price(2, new)
    new("site.shared.invalidate(4)")
    assert [2, 1] == new("site.shared(4.0), site.shared(5)")


def test_no_release_serves_the_other_s_result_in_another_language(start, previous):
    both = [deploy(start, each) for each in (CHECKOUT, previous)]
    settle(*both)

    for application in (*both, *both):
        for language in ("en", "de", "en-us", "fr"):
            assert language == application(f"site.speak({language!r})")


def test_results_that_have_their_language_outlive_its_adoption(start, previous):
    old = deploy(start, previous)
    old("site.call_in('de', site.spoken, 1), site.call_in('de', site.scoped, 1)")
    new = deploy(start, CHECKOUT)
    settle(old, new)
    set_price(1, new)

    prices = new("[price for _, price in site.call_in('de', site.spoken, 2, 1)]")
    assert [1, 0] == prices

    # A look for such results does not make the caller's result vary.
    assert [1] == new("site.call_in('de', site.total, 2)")
    assert 1 == new("site.total.peek(2)")


def test_result_from_set_goes_when_its_function_adopts_the_language(start, previous):
    old = deploy(start, previous)
    old("site.call_in('de', site.spoken, 1)")
    setter, loader = deploy(start, CHECKOUT), deploy(start, CHECKOUT)
    settle(old, setter, loader)
    setter("site.spoken.set(('en-us', 0), 4)")

    loader("site.call_in('de', site.spoken, 2)")

    assert "de" == setter("site.speak('de')")


@pytest.mark.release
def test_owner_of_the_previous_release_loads_in_no_other_language(start, previous):
    new, old = (deploy(start, each, own_host=True) for each in (CHECKOUT, previous))
    settle(new, old)

    for tea in range(16):  # A new function each, so that none has adopted the language.
        define = f"site.define_owned({tea})"
        old(f"{define}(-1)")
        assert ["de"] == new(f"site.call_in('de', {define}, {tea})")
