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
    return result.stdout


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


def test_text_is_printed_literally_and_pickles_are_not_loaded(solo):
    name, text = "[/b]:smile:", "[red]:smile:\x1b]0;x\x07\r"
    solo.cache(name).set(text, text)
    solo.cache("pickles", codec="pickle").set("k", {"tea"})
    shown = repr(text)[1:-1]

    assert f"{shown}\n" == invoke(solo, "get", name, text)
    assert f"{name}\t'{shown}'\n" == invoke(solo, "keys", name)
    assert {name, f"'{shown}'"} <= set(invoke(solo, "explain", name, text).split())
    assert invoke(solo, "get", "pickles", "k").startswith("b'")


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
