"""Invalidation by tag, on one node and on two, with a shared store or without."""

from __future__ import annotations

import sys
import threading
from collections.abc import Sequence
from itertools import count

import pytest

import meshcache
from meshcache import ConfigError
from meshcache.testing import isolated
from meshcache.wire.fields import MAX_INVALIDATED_TAGS


@pytest.fixture(autouse=True)
def alone():
    with isolated() as node:
        yield node


@pytest.fixture
def users():
    return meshcache.Cache("users")


def test_invalidating_a_tag_removes_only_its_entries(users):
    users.set("a", 1, tags=("red",))
    users.set("b", 2, tags=("red", "blue"))
    users.set("c", 3, tags="blue")
    users.set("d", 4)
    users.invalidate_tags("red")

    assert {"c": 3, "d": 4} == users.get_many("abcd")


def test_invalidating_a_tag_removes_near_entries(users):
    users.set("k", 1, tags=("red",))
    for _ in range(3):
        users.get("k")
    assert "near" == users.get_entry("k").tier
    users.invalidate_tags("red")

    assert None is users.get("k")


def interrupted(act, line, interruption):
    """Call *interruption* before that line of all that *act* runs, if there is one."""
    lines, before = count(), sys.gettrace()

    def trace(_frame, event, _argument):
        if event == "line" and next(lines) == line:
            interruption()
        return trace

    sys.settrace(trace)
    try:
        act()
    finally:
        sys.settrace(before)
    return next(lines) > line


def test_invalidation_at_any_point_of_a_read_leaves_no_near_entry(users):
    for line in range(1000):
        users.set(1, "Ada", tags="red")
        if not interrupted(
            lambda: users.get(1), line, lambda: users.invalidate_tags("red")
        ):
            break
        assert None is users.get(1), line

    assert 20 < line < 999


def test_a_tagged_value_stays_near_while_other_tags_are_invalidated(users):
    users.set("k", 1, tags=("red",))
    for _ in range(3):
        users.get("k")
    users.invalidate_tags("blue")
    users.get("k")

    assert "near" == users.get_entry("k").tier


def test_tags_are_scoped_to_their_cache(users):
    others = meshcache.Cache("others")
    for cache in (users, others):
        cache.set("k", 1, tags=("red",))
    users.invalidate_tags("red")

    assert (None, 1) == (users.get("k"), others.get("k"))


@pytest.mark.parametrize(
    "arguments",
    [
        lambda: ("red", "blue"),
        lambda: (b"red", b"blue"),
        lambda: (["red", "blue"],),
        lambda: ({"red"}, "blue"),
        lambda: (iter(("red", "blue")),),
    ],
    ids=["strings", "bytes", "list", "mixed", "iterator"],
)
def test_invalidate_tags_accepts_strings_bytes_and_collections(users, arguments):
    for tag in ("red", "blue", "green"):
        users.set(tag, 1, tags=tag)

    users.invalidate_tags()
    users.invalidate_tags(*arguments())

    assert {"green": 1} == users.get_many(["red", "blue", "green"])


@pytest.mark.parametrize(
    "tags", [lambda: "red", lambda: iter(("blue", "red"))], ids=["string", "iterator"]
)
def test_every_method_that_stores_applies_its_tags(users, do, tags):
    do(users, "get_or_load", "a", lambda: 1, tags=tags())
    do(users, "get_or_load_many", "bc", dict.fromkeys, tags=tags())
    do(users, "set_many", {"d": 1, "e": 2}, tags=tags())
    do(users, "add", "f", 1, tags=tags())
    do(users, "set", "g", 1, tags=tags())
    do(users, "set", "h", 1, tags="green")
    assert 8 == len(users.get_many("abcdefgh"))

    do(users, "invalidate_tags", "red")

    assert {"h": 1} == users.get_many("abcdefgh")


def test_memoize_computes_tags_from_the_arguments(users):
    calls = []

    @users.memoize(name="f", tags=lambda team, user: (f"team:{team}", "all"))
    def load(team, user):
        calls.append(user)
        return user

    for user in (1, 2, 3):
        load(user % 2, user)
    users.invalidate_tags("team:1")
    for user in (1, 2, 3):
        load(user % 2, user)
    users.invalidate_tags("all")
    load(0, 2)

    assert [1, 2, 3, 1, 3, 2] == calls


def test_a_load_invalidated_in_progress_serves_earlier_callers_but_is_not_stored(users):
    begun, hold, found = threading.Event(), threading.Event(), []

    def slow():
        begun.set()
        hold.wait(10)
        return "old"

    first = threading.Thread(
        target=lambda: found.append(users.get_or_load("k", slow, tags="red"))
    )
    first.start()
    begun.wait(10)
    users.invalidate_tags("red")
    later = users.get_or_load("k", lambda: "new", tags="red")
    hold.set()
    first.join()

    assert (["old"], "new") == (found, later)
    assert "new" == users.get("k")


def test_invalidating_another_tag_does_not_affect_a_load(users):
    def loader():
        users.invalidate_tags("blue")
        return "value"

    users.get_or_load("k", loader, tags="red")

    assert "value" == users.get("k")


@pytest.mark.parametrize(
    "tags", [["red", 7], [""], [None], [["red"]], [str(n) for n in range(1025)]]
)
def test_invalid_tags_are_rejected_and_nothing_is_stored(users, tags):
    with pytest.raises(ConfigError, match="tag"):
        users.set("k", 1, tags=tags)

    assert None is users.get("k")


def test_a_value_stored_after_its_tag_was_invalidated_stays_near(users):
    users.set("k", 0, tags=("red",))
    users.invalidate_tags("red")
    users.set("k", 1, tags=("red",))
    for _ in range(3):
        users.get("k")

    assert "near" == users.get_entry("k").tier


def test_invalidating_a_tag_removes_cached_errors(users):
    calls = []

    @users.memoize(name="f", errors=LookupError, error_ttl=60, tags="red")
    def load(key):
        calls.append(key)
        raise LookupError(key)

    for _ in range(2):
        with pytest.raises(LookupError):
            load(1)
    users.invalidate_tags("red")
    with pytest.raises(LookupError):
        load(1)

    assert [1, 1] == calls


def test_set_on_a_memoized_function_applies_the_tags_of_the_call(users):
    load = users.memoize(name="f", tags=lambda key: f"key:{key}")(lambda key: "loaded")
    load.set("set", 1)
    load.set("set", 2)
    users.invalidate_tags("key:1")

    assert ["loaded", "set"] == [load(1), load(2)]


def test_a_caller_does_not_join_a_load_whose_tag_was_invalidated(users):
    begun, hold, found = threading.Event(), threading.Event(), []

    @users.memoize(name="f", tags=lambda key: f"key:{key}", load_timeout=1)
    def load(_):
        if begun.is_set():
            return "new"
        begun.set()
        hold.wait(10)
        return "old"

    first = threading.Thread(target=lambda: found.append(load(1)))
    first.start()
    begun.wait(10)
    users.invalidate_tags("key:1")
    try:
        assert "new" == load(1)
    finally:
        hold.set()
        first.join()

    assert ["old"] == found
    assert "new" == load(1)


def test_a_huge_lazy_collection_of_tags_is_refused_before_it_is_listed(users):
    class Endless(Sequence):
        def __len__(self):
            return 10**10

        def __getitem__(self, index):
            assert index < 10**6
            return "tag"

    with pytest.raises(ConfigError, match="more than 100000 tags"):
        users.invalidate_tags(Endless())
    with pytest.raises(ConfigError, match="more than 100000 tags"):
        users.set("k", 1, tags=Endless())


def test_invalidate_tags_limits_the_number_of_distinct_tags(users):
    users.set("k", 1, tags="red")
    most = [str(number) for number in range(MAX_INVALIDATED_TAGS - 1)]
    with pytest.raises(ConfigError, match="several calls"):
        users.invalidate_tags("red", "blue", *most)
    assert 1 == users.get("k")

    users.invalidate_tags("red", "red", *most)
    assert None is users.get("k")
