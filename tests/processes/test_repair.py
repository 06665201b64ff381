"""The commands that inspect and repair entries, against real nodes."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

import meshcache
from meshcache.cli import main

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def invoke(node, *words, code=0):
    environ = {
        "MESHCACHE_CLUSTER": node.config.cluster,
        "MESHCACHE_RUNTIME_DIR": str(node.config.runtime_dir),
    }
    result = CliRunner().invoke(main, words, env=environ, catch_exceptions=False)
    assert code == result.exit_code, result.output
    return result.stderr if code else result.stdout


def double(number):
    return 2 * number


def test_a_memoized_call_is_listed_read_explained_and_deleted(pair):
    node = pair[0]
    function = node.cache("calls", near_ttl=0).memoize(double)
    assert [0, 2, 4] == [function(number) for number in range(3)]
    (row,) = json.loads(invoke(node, "keys", "calls", "--json", "--match", "*2*"))
    call = "--literal", row["cache"], row["key"]

    assert "4\n" == invoke(node, "get", *call)
    assert "peer" == json.loads(invoke(node, "explain", "--json", *call))["tier"]
    invoke(node, "delete", *call)
    assert (2, False) == (function.peek(1), bool(function.peek(2)))


def test_a_function_can_be_named_as_the_caches_command_prints_it(full_solo):
    cache = full_solo.cache("calls")
    first, second = (
        cache.memoize(name="shop:Prices.load", version=n)(double) for n in (1, 2)
    )
    first(1), first(2)
    name = "calls|shop:Prices.load"
    assert name in json.loads(invoke(full_solo, "caches", "--json"))

    assert "2\n" == invoke(full_solo, "get", "--literal", name, "(1,)")
    assert json.loads(
        invoke(full_solo, "explain", "--json", "--literal", name, "(1,)")
    )["bytes"]
    invoke(full_solo, "delete", "--literal", name, "(1,)")
    assert not first.peek(1)

    second(2)
    assert f"'{name}|2'" in invoke(
        full_solo, "delete", "--literal", name, "(2,)", code=1
    )
    invoke(full_solo, "clear", "--function", "oad", code=1)
    assert (4, 4) == (first.peek(2), second.peek(2))
    invoke(full_solo, "clear", "--function", "load")
    assert not first.peek(2)
    assert not second.peek(2)


def test_a_pattern_matches_text_keys_without_their_quotes(full_solo):
    full_solo.cache("c").set_many(dict.fromkeys(["user:1", "order:1", ("user:", 1)], 1))

    for pattern in ("user:*", "'user:*"):
        assert "c\t'user:1'\n" == invoke(full_solo, "keys", "c", "--match", pattern)


def test_a_mistyped_name_is_not_listed_as_a_cache(full_solo):
    full_solo.cache("users").set(1, 1)
    assert "did you mean 'users'" in invoke(full_solo, "clear", "usres", code=1)

    listed = json.loads(invoke(full_solo, "caches", "--json"))
    assert ("users" in listed, "usres" in listed) == (True, False)


def test_clear_removes_exactly_what_is_named(pair):
    node, numbers = pair[0], range(1, 13)
    cache, other = (node.cache(name, near_ttl=0) for name in ("shop", "shop2"))
    function = cache.memoize(double)
    for n in numbers:
        function(n), cache.set(-n, 1, tags=["t"]), cache.set(n, 1), other.set(n, 1)
    readers = function.peek, lambda n: cache.get(-n), cache.get, other.get
    steps = "--function double", "shop --tag t", "shop", "--all"

    for done, step in enumerate(steps, 1):
        invoke(node, "clear", *step.split())
        counts = [sum(bool(read(n)) for n in numbers) for read in readers]
        assert done * [0] + (4 - done) * [12] == counts
    invoke(node, "clear", "--function", "misspelled", code=1)


def test_text_is_printed_literally_and_pickles_are_not_loaded(full_solo):
    name, text = "[/b]:smile:", "[red]:smile:\x1b]0;x\x07\r"
    full_solo.cache(name).set(text, text)
    full_solo.cache("pickles", codec="pickle").set("k", {"tea"})
    shown = repr(text)[1:-1]

    assert f"{shown}\n" == invoke(full_solo, "get", name, text)
    assert f"{name}\t'{shown}'\n" == invoke(full_solo, "keys", name)
    assert {name, f"'{shown}'"} <= set(invoke(full_solo, "explain", name, text).split())
    assert invoke(full_solo, "get", "pickles", "k").startswith("b'")


def test_a_lingering_store_is_repaired_and_keeps_its_other_entries(cluster, tmp_path):
    sizes = {"max_bytes": "300MB", "max_value_bytes": "100KB"}
    node = meshcache.Node(cluster=cluster, runtime_dir=tmp_path, linger=600, **sizes)
    with node:
        node.wait_ready().cache("prices").set_many({"tea": "wrong", "milk": "right"})

    assert "clear --all" in invoke(node, "clean")
    invoke(node, "delete", "prices", "tea")
    with node:
        assert {"milk": "right"} == node.cache("prices").get_many(["tea", "milk"])


def test_explain_and_get_entry_agree_on_the_tier(pair):
    node, tiers = pair[0], set()
    cache = node.cache("tiers")
    cache.set_many(dict.fromkeys(range(30), 1))
    for key in sorted(4 * [*range(30)]):
        tiers.add(tier := node.explain("tiers", key).tier)
        # A late invalidation may drop the near entry between the two calls.
        assert cache.get_entry(key).tier in (
            {tier, "peer"} if tier == "near" else {tier}
        )
        cache.get(key)

    assert {"near", "host", "peer"} == tiers
