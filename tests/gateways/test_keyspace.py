"""What is stored for clients is what Python's codec would have stored."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

import meshcache
from meshcache.atomic.record import encode_value
from meshcache.codec.values import codec
from meshcache.errors import ConfigError


@given(st.binary(max_size=300))
@example(b"\xc7\x00")
@example(bytes(255))
@example(bytes(256))
def test_bytes_are_encoded_as_by_the_default_codec(value):
    assert codec("msgpack").encode(value) == encode_value(value)


@pytest.mark.parametrize("name", ["memcached", "redis:0", "redis:15"])
def test_client_values_are_never_unpickled(name):
    with pytest.raises(ConfigError, match="runs code"):
        meshcache.Cache(name, codec="pickle")
