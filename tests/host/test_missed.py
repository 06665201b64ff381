"""A lingering store serves nothing that a disabled process has changed."""

from __future__ import annotations

import pytest

from meshcache import Node

pytestmark = pytest.mark.slow

SESSION = ":1:django.contrib.sessions.cacheabc"


class Shop:
    """An application whose functions return the *price* that they were loaded at."""

    def __init__(self, node, price):
        self.default, self.paid = node.cache("default"), node.cache("paid")
        self.rates = node.cache("rates", reserve="1MB")
        self.price = price

        @self.default.memoize(name="cost", identity="code")
        def cost(_product):
            return self.price

        @self.paid.memoize(name="total", identity="code")
        def total():
            return cost(1)

        @self.default.memoize_many(name="costs", identity="code")
        def costs(products):
            return dict.fromkeys(products, self.price)

        self.cost, self.total, self.costs = cost, total, costs

    def read(self):
        def load():
            return self.price

        return {
            "page": self.default.get_or_load("page", load),
            "session": self.default.get_or_load(SESSION, load),
            "answer": self.paid.get_or_load("answer", load),
            "tagged": self.paid.get_or_load("tagged", load, tags="tea"),
            "rate": self.rates.get_or_load("rate", load),
            "cost": self.cost(1),
            "costs": self.costs([1])[1],
            "total": self.total(),
        }


WRITES = {
    "nothing": (lambda shop: shop.read(), ""),
    "delete": (lambda shop: shop.default.delete("page"), "page"),
    "set": (lambda shop: shop.default.set("page", "new"), "page"),
    "logout": (lambda shop: shop.default.delete(SESSION), "session"),
    "reserved": (lambda shop: shop.rates.delete_many(["rate"]), "rate"),
    "clear": (lambda shop: shop.default.clear(), "page session cost costs total"),
    "tag": (lambda shop: shop.paid.invalidate_tags("tea"), "tagged"),
    "call": (lambda shop: shop.cost.invalidate(1), "cost total"),
    "function": (lambda shop: shop.cost.invalidate_all(), "cost total"),
    "batch": (lambda shop: shop.costs.invalidate(1), "costs"),
}


@pytest.fixture
def settings(tmp_path):
    return {"cluster": "shop", "runtime_dir": tmp_path, "linger": 600}


def write_without_cache(monkeypatch, settings, write):
    with monkeypatch.context() as patch:
        patch.setenv("MESHCACHE_DISABLE", "yes")
        write(Shop(Node(**settings), "unstored"))


def list_reloaded(settings, price):
    with Node(**settings) as node:
        found = Shop(node, price).read()
    return {name for name in found if found[name] == price}


@pytest.mark.parametrize(("write", "changed"), WRITES.values(), ids=WRITES)
def test_a_disabled_write_ends_its_entries_and_spares_other_caches(
    settings, monkeypatch, write, changed
):
    list_reloaded(settings, "old")

    write_without_cache(monkeypatch, settings, write)

    expected = {*changed.split(), "tagged"} if changed else set()
    assert expected == list_reloaded(settings, "new")
    assert set() == list_reloaded(settings, "newer")


def test_a_write_beside_the_last_worker_counts_at_the_next_start(settings, monkeypatch):
    settings["secret"] = "s" * 32
    with Node(**settings) as node:
        Shop(node, "old").read()
        write_without_cache(monkeypatch, settings, WRITES["delete"][0])

    assert "page" in list_reloaded(settings | {"max_bytes": "16MB"}, "new")


def test_a_disabled_command_beside_a_live_site_logs_no_other_user_out(
    settings, monkeypatch
):
    def log_in_and_out(shop):
        shop.default.add(f"{SESSION}-other", "visitor")
        shop.default.delete(f"{SESSION}-other")

    with Node(**settings) as node:
        Shop(node, "old").read()
        write_without_cache(monkeypatch, settings, log_in_and_out)

    assert "session" not in list_reloaded(settings, "new")


def test_a_disabled_process_creates_no_store(settings, monkeypatch, tmp_path):
    write_without_cache(monkeypatch, settings, WRITES["clear"][0])

    assert [] == [*tmp_path.iterdir()]
