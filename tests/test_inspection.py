"""The commands say why a value is old, and what fills the memory."""

from __future__ import annotations

import json
import subprocess
import sys
from contextvars import ContextVar
from dataclasses import dataclass
from uuid import uuid4

import pytest

import meshcache

pytest.importorskip("click")
pytest.importorskip("rich")
pydantic = pytest.importorskip("pydantic")

pytestmark = [pytest.mark.slow, pytest.mark.processes]

tenant = ContextVar("tenant", default="acme")


class Tea(pydantic.BaseModel):
    name: str
    price: float


@dataclass
class Menu:
    teas: list[Tea]


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("MESHCACHE_CLUSTER", uuid4().hex)
    with meshcache.Node(linger=0) as running:
        yield running


def command(*words: str) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-m", "meshcache", *words]
    return subprocess.run(line, capture_output=True, text=True, check=False)


def read_json(*words: str):
    done = command(*words, "--json")
    assert 0 == done.returncode, done.stderr
    return json.loads(done.stdout)


def test_an_entry_shows_its_fields_scope_and_what_would_invalidate_it(node):
    shop = node.cache("shop")

    @shop.memoize(name="tea", tags=lambda name: [f"tea:{name}"])
    def load_tea(name: str) -> Tea:
        return Tea(name=name, price=2.5)

    @shop.memoize(name="menu", tags=["menus"], scope=tenant.get)
    def load_menu() -> Menu:
        return Menu([load_tea("green")])

    load_tea("black"), load_menu()
    call = "--literal", "shop|menu", "()"

    found = read_json("explain", *call)
    assert ("'acme'", ["menus", "tea:green"]) == (found["scope"], found["tags"])
    assert "shop|tea|1 ('green',)" in found["calls"]
    assert "black" not in str(found)
    assert "Tea(name='green', price=2.5)])\n" in command("get", *call).stdout

    token = tenant.set("globex")
    load_menu()
    tenant.reset(token)

    assert "'acme', 'globex'" in command("delete", *call).stderr
    assert 0 == command("delete", *call, "--scope", "acme").returncode
    assert ["'globex'"] == [key["scope"] for key in read_json("keys", "shop|menu")]


def test_a_call_without_a_scope_and_one_in_the_scope_none_are_both_found(node):
    shop, call = node.cache("shop"), ("--literal", "shop|menu", "()")

    def load_menu() -> str:
        return "tea"

    shop.memoize(name="menu", scope=lambda: None)(load_menu)()
    shop.memoize(name="menu")(load_menu)()

    for left in ["None"], []:
        assert 0 == command("delete", *call).returncode
        assert left == [key["scope"] for key in read_json("keys", "shop|menu")]


def test_explain_fails_only_for_a_cache_that_does_not_exist(node):
    node.cache("prices").set("tea", 1)

    assert "fill" == read_json("explain", "prices", "coffee")["tier"]
    missing = command("explain", "price", "tea")
    assert (1, True) == (missing.returncode, "did you mean 'prices'" in missing.stderr)


def test_keys_shows_the_largest_entries_and_the_memory_of_each_prefix(node):
    site = node.cache("django", codec="bytes")
    site.set(":1:report", bytes(50_000))
    for number in range(100):
        site.set(f":1:views.decorators.cache.cache_page..GET.{uuid4().hex}", bytes(900))
        site.set(f":1:django.contrib.sessions.cachex{number}k", bytes(100))
        site.set(f":1:user:{number}", b"")

    (largest,) = read_json("keys", "--largest", "--limit", "1")
    prefixes = read_json("keys", "django", "--by-prefix")

    assert "':1:report'" == largest["key"]
    assert 50_000 < largest["bytes"] < 50_100
    assert [
        (":1:views.decorators.cache.cache_page..GET*", 100),
        (":1:report*", 1),
        (":1:django.contrib.sessions.cache*", 100),
        (":1:user*", 100),
    ] == [(row["prefix"], row["entries"]) for row in prefixes]


def test_a_result_that_was_invalidated_during_its_load_counts_as_unstored(node):
    prices = node.cache("prices")

    prices.get_or_load("tea", lambda: prices.delete("tea"))
    prices.get_or_load("coffee", lambda: 1)

    assert 1 == read_json("caches")["prices"]["unstored"]
    assert "unstored" in command("caches").stdout
