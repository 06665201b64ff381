"""The label of a load in progress: one word that describes its key and its tags.

A lease's row has no room for the key. With the label, a delete by pattern can leave
alone the loads that it cannot match. From the highest bits, a label has:

    16 bits    `_MARK`. A store from release 0.4 has only the sum of the tags here.
    16 bits    a hash of the cache's name
     8 bits    the sum of the tags' hashes
    24 bits    a Bloom filter of the key's first prefixes that end in a colon

`native/labels.h` makes the same labels.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

from meshcache.hashing import strip_variant

_MARK: Final = 0xA5C3
_FILTER_BITS: Final = 24
_FILTER: Final = (1 << _FILTER_BITS) - 1
_MAX_PREFIXES: Final = 6


def make_label(key: bytes, tags: tuple[int, ...] = ()) -> int:
    """Return the label of a load of the full *key*, whose value will have *tags*."""
    key = strip_variant(key)
    cache = key.partition(b"\0")[0]
    label = _MARK << 48 | (xxh3_64_intdigest(cache) & 0xFFFF) << 32
    label |= (sum(tags) & 0xFF) << _FILTER_BITS
    end = len(cache)
    for _ in range(_MAX_PREFIXES):
        end = key.find(b":", end) + 1
        if not end:
            break
        hashed = xxh3_64_intdigest(key[:end])
        label |= 1 << hashed % _FILTER_BITS | 1 << (hashed >> 32) % _FILTER_BITS
    return label


def may_start_with(label: int, prefix: bytes) -> bool:
    """Return whether the full key of a load with this *label* may have *prefix*."""
    if label >> 48 != _MARK or b"\0" not in strip_variant(prefix):
        return True
    wanted = make_label(prefix)
    return label >> 32 == wanted >> 32 and not wanted & ~label & _FILTER
