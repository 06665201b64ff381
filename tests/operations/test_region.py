"""The TTLs, size limits and keys of a region, tested without a node."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.codec.envelope import Kind, unwrap
from meshcache.codec.values import codec
from meshcache.config import Config
from meshcache.engine.ops import Failure
from meshcache.errors import ConfigError, ValueTooLarge
from meshcache.model import UNSET
from meshcache.operations.freshness import Freshness, StorePolicy
from meshcache.operations.region import MAX_KEY, Region
from meshcache.operations.ttl import MAX_TTL
from meshcache.wire.fields import MAX_TAGS, NO_EXPIRY

SECONDS = st.one_of(
    st.floats(0, MAX_TTL, exclude_min=True), st.integers(1, int(MAX_TTL))
)


def region(name="users", **options):
    options = {"ttl": 300.0, "near_ttl": None, "jitter": 0.0} | options
    options = {"copy": False, "node_source": None} | options
    return Region(name, codec=options.pop("codec", codec("msgpack")), **options)


@given(SECONDS, st.floats(0, 1))
def test_jitter_only_shortens_a_ttl_by_at_most_its_fraction(ttl, jitter):
    ms = region(jitter=jitter).ttl_ms(ttl)

    assert max(1, math.floor(ttl * (1 - jitter) * 1000 - 1e-6)) <= ms
    assert ms <= max(1, ttl * 1000)


@given(SECONDS)
def test_without_jitter_a_ttl_is_exact_to_the_millisecond(ttl):
    assert max(1, int(ttl * 1000)) == region().ttl_ms(ttl)


def test_an_explicit_ttl_overrides_the_default():
    assert 300_000 == region().ttl_ms(UNSET)
    assert 5_000 == region().ttl_ms(5)
    assert 0 == region().ttl_ms(0)
    assert NO_EXPIRY == region().ttl_ms(None)
    assert NO_EXPIRY == region(ttl=None).ttl_ms(UNSET)
    assert 0 == region(ttl=0.0).ttl_ms(UNSET)


def test_a_subregion_extends_the_name_of_its_parent():
    whole = region(ttl=7.0, jitter=0.5)
    part = whole.create_subregion("load|1")

    assert "users|load|1" == part.name
    assert (7.0, 0.5) == (part.ttl, part.jitter)
    assert whole.codec is part.codec
    assert whole.id != part.id


def test_an_overlong_subregion_name_is_rejected():
    with pytest.raises(ConfigError, match="pass a shorter name="):
        region("a" * 500).create_subregion("é" * 300)


def test_only_regions_with_equal_names_and_options_share_near_entries():
    class Own:
        name = "msgpack"

        def encode(self, value):
            return b""

        def decode(self, data):
            return None

    others = [
        region(),
        region("user"),
        region(codec=codec("json")),
        region(near_ttl=5.0),
        region(codec=Own()),
        region(codec=Own()),
    ]

    assert region().id is region(ttl=5.0, jitter=0.5).id
    assert len(others) == len({other.id for other in others})


def test_the_key_size_limit_applies_without_a_node():
    head = len(region().locate_key(None, b"x" * 1000)[0]) - 1000

    assert region().locate_key(None, b"x" * (MAX_KEY - head))
    with pytest.raises(ValueTooLarge):
        region().locate_key(None, b"x" * (MAX_KEY - head + 1))


@pytest.mark.parametrize("key", [1, "1", 2**70, ""])
def test_plain_keys_are_their_own_near_keys(key):
    assert key is region().near_key(key)


@pytest.mark.parametrize("key", [True, 1.0, None, b"1", (1,), [1]])
def test_other_keys_use_their_encoding_as_near_key(key):
    assert bytes is type(region().near_key(key))


# --- what is stored ---------------------------------------------------------------


def test_a_value_without_metadata_has_no_envelope():
    plain = region(codec=codec("bytes"))

    assert (b"v", 5_000) == plain.encode_value(None, b"", b"v", 5)
    assert b"v" == plain.encode_loaded(b"v", StorePolicy(), 3.0)[0]
    assert b"\xc1v" == unwrap(plain.encode_value(None, b"", b"\xc1v", 5)[0]).body


def test_the_stale_window_extends_a_finite_ttl():
    kept = region(codec=codec("bytes"), freshness=Freshness(stale=30))
    stored, ttl_ms = kept.encode_value(None, b"", b"v", 5)

    assert (35_000, 30_000) == (ttl_ms, unwrap(stored).keep_ms)
    assert (b"v", 0) == kept.encode_value(None, b"", b"v", 0)
    assert (b"v", NO_EXPIRY) == kept.encode_value(None, b"", b"v", None)
    assert NO_EXPIRY == kept.encode_value(None, b"", b"v", None, tags=(1,))[1]


def test_the_load_time_is_stored_only_for_early_refresh():
    eager = region(freshness=Freshness(early=1))

    assert 3_000 == unwrap(eager.encode_loaded("v", StorePolicy(), 3.0)[0]).cost_ms


def test_a_cached_error_has_the_tags_of_the_value_and_its_own_ttl():
    kept = region(freshness=Freshness(stale=30))
    policy = StorePolicy(error_ttl=5, tags=(1, 2))
    stored, ttl_ms = kept.encode_error(Failure("app:Oops", "no", "", b""), policy)
    envelope = unwrap(stored)

    assert 5_000 == ttl_ms
    assert (0, (1, 2), Kind.ERROR) == (envelope.keep_ms, envelope.tags, envelope.kind)


def test_tag_hashes_ignore_order_duplicates_and_subregions():
    tags = region().tag_hashes(("b", "a", "b"))

    assert 2 + 3 == len(tags)  # Three are for `meshcache.invalidate_tags`.
    assert tags == region().tag_hashes(iter(("a", "b")))
    assert tags == region().create_subregion("f|1").tag_hashes(["a", "b"])
    assert region().tag_hashes("ab") == region().tag_hashes(["ab"])
    assert MAX_TAGS == len(region().tag_hashes(map(str, range(MAX_TAGS))))


@pytest.mark.parametrize(
    ("near_ttl", "settings", "seconds"),
    [
        (None, {}, 5.0),
        (9.0, {}, 5.0),
        (2.0, {}, 2.0),
        (2.0, {"near_entries": 0}, 0.0),
        (2.0, {"near_bytes": 0}, 0.0),
    ],
)
def test_the_near_ttl_is_limited_by_the_node_setting(near_ttl, settings, seconds):
    config = Config(cluster="c", near_ttl=5.0, **settings)

    assert seconds == region(near_ttl=near_ttl)._compute_near_ttl(config)
