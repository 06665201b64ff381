"""The figures say which inner calls and tags end a function's results."""

from __future__ import annotations

import json
from contextvars import ContextVar

import pytest

import meshcache
from meshcache.runtime.metrics import dependencies
from meshcache.testing import isolated, time_travel


@pytest.fixture
def shop():
    """A price, and a card that is built from it."""
    with isolated():

        @meshcache.memoize(name="price")
        def price(tea: str) -> int:
            return len(tea)

        @meshcache.memoize(name="card", ttl=60, tags=["cards"])
        def card(tea: str) -> str:
            meshcache.tag(f"owner:{tea}")
            return f"{price(tea)} euros"

        for tea in "green", "black", "white":
            card(tea)
        yield price, card


def read_losses():
    kinds = meshcache.node().stats()["dependencies"]["losses"]["memoize|card"]
    return {(kind, name): n for kind in kinds for name, n in kinds[kind].items()}


def read_invalidations():
    return meshcache.node().stats()["caches"]["memoize|card"]["invalidations"]


def test_a_result_that_goes_with_an_inner_call_counts_as_invalidated(shop):
    price, card = shop
    assert {("call", "memoize|price"): 0} == read_losses()

    for _ in range(2):
        price.invalidate("green")
        price.invalidate("a tea that no card has")
        card("green")

    assert 2 == read_invalidations()
    assert {("call", "memoize|price"): 2} == read_losses()


def test_a_lost_result_counts_once_however_often_its_cause_recurs(shop):
    price, _ = shop
    for _ in range(3):
        price.invalidate_all()
        assert 3 == read_invalidations()


def test_a_tag_is_counted_without_its_name(shop):
    meshcache.invalidate_tags("owner:green")

    assert 1 == read_losses()["tag", ""]
    assert "green" not in json.dumps(meshcache.node().host_stats()["dependencies"])


@pytest.mark.parametrize(
    ("end", "expected"),
    [("clear", {("clear", ""): 3}), ("tag", {("tag", ""): 3}), ("expiry", {})],
)
def test_a_result_that_has_gone_is_not_lost_to_an_inner_call(shop, end, expected):
    price, card = shop
    with time_travel() as time:
        if end == "clear":
            card.invalidate_all()
        elif end == "tag":
            meshcache.invalidate_tags("cards")
        else:
            time.advance(61)
        price.invalidate_all()

        assert {("call", "memoize|price"): 0} | expected == read_losses()


def test_a_loss_counts_although_the_result_would_have_expired_since(shop):
    price, _ = shop
    with time_travel() as time:
        price.invalidate("green")
        time.advance(61)

        assert {("call", "memoize|price"): 1} == read_losses()


@pytest.mark.parametrize("bound", ["MAX_RESULTS", "MAX_TAGS"])
def test_a_process_follows_only_its_newest_results(shop, monkeypatch, bound):
    price, _ = shop
    monkeypatch.setattr(dependencies, bound, 1)
    read_losses()

    price.invalidate("green")
    assert 0 == read_invalidations()
    price.invalidate("white")
    assert 1 == read_invalidations()


def test_the_figures_say_when_their_table_is_full(shop, monkeypatch):
    monkeypatch.setattr(dependencies, "MAX_DEPENDENCIES", 0)

    found = meshcache.node().host_stats()["dependencies"]

    assert ({}, 1) == (found["losses"], found["is_cut"])


def test_an_adopted_scope_is_named_without_its_values():
    tenant = ContextVar("tenant", default="acme")
    with isolated():
        inner = meshcache.memoize(name="inner", scope=tenant.get)(abs)

        @meshcache.memoize(name="outer")
        def outer() -> int:
            return inner(1)

        outer()
        found = meshcache.node().host_stats()["dependencies"]

    scopes = {function: [*names] for function, names in found["scopes"].items()}
    assert ["function memoize|inner"] == scopes["memoize|outer"]
    assert ["declared: function memoize|inner"] == scopes["memoize|inner"]
    assert "acme" not in json.dumps(found)
