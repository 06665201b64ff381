"""The compiled hash matches the xxhash package exactly."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from meshcache.hashing import key_hash, strip_variant

NOISE = Random(1).randbytes(101_000)
BLOCK, STRIPE = 1024, 64


@pytest.fixture(scope="module")
def xxh3(compiled):
    return compiled.xxh3


@pytest.mark.parametrize("data", [NOISE, bytes(2000), b"\xff" * 2000], ids=len)
def test_all_lengths_hash_as_in_xxhash(xxh3, data):
    edges = [BLOCK * n for n in (1, 2, 3, 8, 64, 98)]
    edges += [BLOCK * 4 + STRIPE * n for n in range(17)]
    around = [edge + more for edge in edges for more in (-1, 0, 1)]

    for size in (*range(1600), *around, 100_000):
        assert xxh3_64_intdigest(data[:size]) == xxh3(data[:size]), size


@pytest.mark.parametrize("seed", [1, 2**32 + 5, 2**64 - 1])
def test_all_lengths_hash_as_in_xxhash_with_a_seed(xxh3, seed):
    for size in (*range(300), 1024, 1025, 100_000):
        assert xxh3_64_intdigest(NOISE[:size], seed) == xxh3(NOISE[:size], seed), size


def test_unaligned_input_hashes_as_in_xxhash(xxh3):
    for start in range(9):
        for size in (1, 3, 4, 8, 9, 16, 17, 128, 129, 240, 241, 1025):
            piece = memoryview(NOISE)[start : start + size]

            assert xxh3_64_intdigest(piece) == xxh3(piece)


@given(st.binary(max_size=600))
def test_arbitrary_bytes_hash_as_in_xxhash(xxh3, data):
    assert xxh3_64_intdigest(data) == xxh3(data)
    assert key_hash(data) == xxh3(strip_variant(data))


@pytest.mark.parametrize("wrong", ["text", None, 1, [1]])
def test_an_object_without_a_buffer_is_rejected(xxh3, wrong):
    with pytest.raises(TypeError):
        xxh3(wrong)


def test_the_input_buffer_is_released(xxh3):
    data = bytearray(b"abcdef")
    xxh3(data)
    with pytest.raises((BufferError, TypeError)):
        xxh3(memoryview(data)[::2])
    data.append(1)

    assert xxh3_64_intdigest(data) == xxh3(data)
