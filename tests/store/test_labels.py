"""A pattern finds every load that it matches, and few others."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from meshcache.hashing import VARIANT, VARIANT_BYTES, key_hash
from meshcache.host.stores import open_private_store
from meshcache.patterns import (
    compile_glob,
    escape_literal,
    find_literal_part,
    find_literal_prefix,
)
from meshcache.store.labels import make_label, may_start_with
from meshcache.store.layout import ROW_WORDS, Row
from tests.host.test_stores import done, opened
from tests.store.conftest import WALL

TEXT = st.lists(st.sampled_from([*b"a::\0*?[]\\"]), max_size=12).map(bytes)


def test_a_store_labels_loads_as_the_reference_does():
    store = opened(open_private_store(1 << 20)).store
    keys = (
        b"c",
        b"c\0s",
        b"a:b\0s:1:x",
        b"c\0" + b"x:" * 9,
        VARIANT * VARIANT_BYTES + b"c|f\0s:",
    )
    for key in keys:
        hashed = key_hash(key)
        taking = store.acquire_lease(key, hashed, 1.0, WALL, 9.0, store.me, 0, (3, 300))
        row = done(taking).row
        label = store.rows[hashed >> store.shift][row * ROW_WORDS + Row.TAGS]

        assert make_label(key, (3, 300)) == label


@given(TEXT, TEXT)
def test_a_load_is_found_by_each_prefix_of_its_key(prefix, rest):
    assert may_start_with(make_label(prefix + rest, (7,)), prefix)


@given(TEXT, TEXT)
def test_a_matching_key_has_the_literal_prefix(glob, other):
    keys = other, glob, glob.replace(b"\\", b""), glob.replace(b"*", other)
    for key in filter(compile_glob(glob).fullmatch, keys):
        assert key.startswith(find_literal_prefix(glob))
        assert key.startswith(find_literal_prefix(other, glob))


@given(TEXT, TEXT)
def test_a_matching_key_contains_the_literal_part(glob, other):
    keys = other, glob, glob.replace(b"\\", b""), glob.replace(b"*", other)
    for key in filter(compile_glob(glob).fullmatch, keys):
        assert find_literal_part(glob, b"") in key
        assert find_literal_part(glob, find_literal_prefix(glob)) in key


def test_the_literal_part_is_the_longest_that_the_prefix_leaves():
    assert b"us*er" == find_literal_part(rb"shop:1:*a[0-99999]us\*er?b", b"shop:1:")


@given(TEXT, TEXT)
def test_an_escaped_literal_matches_only_itself(text, other):
    matches = compile_glob(escape_literal(text)).fullmatch

    assert matches(text)
    assert (other == text) == bool(matches(other))


def test_patterns_share_the_longest_common_prefix():
    assert b"user:" == find_literal_prefix(b"user:1*", b"user:2?")


def test_a_load_of_the_previous_release_may_have_any_key():
    assert all(may_start_with(tags, b"c\0s:1:") for tags in (0, key_hash(b"red")))


def test_few_loads_with_another_prefix_are_found():
    label = make_label(b"django\0s:1:report:sales")
    prefixes = (b"django\0s:1:profile:%d:" % number for number in range(1000))

    assert sum(may_start_with(label, prefix) for prefix in prefixes) < 100
