"""The compiled scan of an index finds what the reference finds, in any memory."""

from __future__ import annotations

import random
import struct

import pytest

from meshcache import native
from meshcache.store.listing import select_keys

pytestmark = pytest.mark.skipif(not native.built, reason="needs the compiled part")


def read_all(select, slots, units, wanted, limit):
    prefix, parts = wanted
    found = []
    while slots:
        count, keys = select(slots, units, prefix, limit, 0.0, parts)
        assert len(keys) <= limit
        slots, found = slots[8 * count :], found + keys
    return found


@pytest.mark.parametrize("prefix", [b"", b"\0", b"a", b"a\0"])
@pytest.mark.parametrize("limit", [1, 7, 1000])
@pytest.mark.parametrize("parts", [(b"",), (b"\5\xff",), (b"b", b"aa\1")])
def test_both_scans_find_the_same_keys_in_random_memory(prefix, limit, parts):
    rng = random.Random(limit)
    units = memoryview(bytes(rng.choices(b"\0\0\0\1\5aa\xff", k=4096)))
    offsets = [*rng.choices(range(530), k=500), 0, 2**32 - 1]
    slots = memoryview(b"".join(struct.pack("=II", each, 7) for each in offsets))

    expected = read_all(select_keys.__wrapped__, slots, units, (prefix, parts), limit)

    assert expected
    assert expected == read_all(select_keys, slots, units, (prefix, parts), limit)


@pytest.mark.parametrize(
    "arguments", [(b"", b"", "text", 1, 0.0, ()), (b"", b"", b"", None, 0.0, ())]
)
def test_invalid_arguments_raise(arguments):
    with pytest.raises(TypeError):
        select_keys(*arguments)
