from __future__ import annotations

import sys
from random import Random

import pytest

from meshcache.codec.compression import (
    COMPRESS_ABOVE,
    Compression,
    compress,
    decompress,
    parse_compression,
)
from meshcache.codec.envelope import Envelope, Kind, unwrap
from meshcache.errors import ConfigError, SerializationError

PAGE = b"<tr><td>row</td></tr>" * 500


@pytest.fixture(params=["zlib", "zstd"])
def how(request):
    if request.param == "zstd" and sys.version_info < (3, 14):
        pytest.importorskip("backports.zstd")
    return parse_compression(request.param)


def test_what_is_compressed_is_smaller_and_comes_back(how):
    body, done = compress(PAGE, how)

    assert how is done
    assert len(body) < len(PAGE) / 10
    assert PAGE == decompress(body, done)


@pytest.mark.parametrize(
    "body", [b"", b"a" * COMPRESS_ABOVE, Random(7).randbytes(5000)], ids=len
)
def test_what_gains_nothing_is_left_as_it_is(how, body):
    assert (body, Compression.NONE) == compress(body, how)


def test_an_envelope_says_how_its_body_is_compressed(how):
    body, done = compress(PAGE, how)
    envelope = Envelope(body, 5, 6, (7, 8), compression=done)
    read = unwrap(envelope.wrap())

    assert envelope == read
    assert Envelope(PAGE, 5, 6, (7, 8)) == read.decompress()
    assert Kind.VALUE is read.kind


def test_what_is_damaged_or_endless_is_refused(how, monkeypatch):
    body, done = compress(PAGE, how)

    for wrong in (b"", b"nonsense", body[:-1], body[:9]):
        with pytest.raises(SerializationError, match="cannot be decompressed"):
            decompress(wrong, done)

    monkeypatch.setattr("meshcache.codec.compression.MAX_EXPANDED", 1000)
    with pytest.raises(SerializationError, match="exceeds"):
        decompress(body, done)


@pytest.mark.parametrize("name", ["gzip", True, 1])
def test_an_unknown_compression_is_refused(name):
    with pytest.raises(ConfigError, match="compress="):
        parse_compression(name)


def test_a_compression_that_is_not_installed_says_what_to_install(monkeypatch):
    for module in ("compression", "compression.zstd", "backports.zstd"):
        monkeypatch.setitem(sys.modules, module, None)

    with pytest.raises(ConfigError, match=r"meshcache\[zstd\]"):
        parse_compression("zstd")
