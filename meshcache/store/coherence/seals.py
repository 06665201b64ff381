"""How a copy outlives the clear of another cache.

A stamp stands for the keys of all caches, and release 0.13 checks nothing else. So a
clear must change every stamp, which ends all near entries and all copies of that
release. But it replaces only a stamp's lower half, with its *clear number*. Everything
else that ends a copy replaces the upper half too.

A copy is followed by a *seal*: a hash of that upper half, of its tags' marks, and of
the marks of the clears that would cover its key. So if its stamp has the latest clear
number and its seal still fits, only other caches have been cleared.

A delete by pattern counts as the clear of a *prefix* of its keys, which is marked like
a cache's name. No cache has such a name, so no entry of the store is affected.

native/copies.h does the same for the compiled client.
"""

from __future__ import annotations

from array import array
from typing import Final

from xxhash import xxh3_64_intdigest

from meshcache.hashing import list_caches, strip_variant
from meshcache.store.tags import Sketch

NO_SEAL: Final = 0

_PREFIX_BYTES: Final = 0, 8, 16, 32
"""The lengths of the prefixes that can be marked, after the cache's name and NUL."""

_U32: Final = 2**32 - 1
_U64: Final = 2**64 - 1


def make_clear_number(cleared: Sketch) -> int:
    """Return the lower half that the latest clear has given to all stamps."""
    return xxh3_64_intdigest(array("Q", [cleared.newest])) & _U32


def is_from_clear(stamp: int, cleared: Sketch) -> bool:
    """Return whether the latest clear was the last to change *stamp*."""
    return stamp & _U32 == make_clear_number(cleared)


def make_seal(key: bytes, stamp: int, total: int, cleared: Sketch, seed: int) -> int:
    """Return the seal for a copy of *key*.

    Args:
        key: the full key.
        stamp: that of its bucket.
        total: the sum of the stamp and the marks of the value's tags.
        cleared: the marks of clears.
        seed: the copy's checksum, so that other bytes in the ring are no seal.
    """
    names = *list_caches(key), *_list_prefixes(key)
    marks = (cleared.read_bound(xxh3_64_intdigest(name)) for name in names)
    return xxh3_64_intdigest(
        array("Q", [stamp >> 32, total - stamp & _U64, *marks]), seed
    )


def find_marked_prefix(start: bytes) -> bytes | None:
    """Return the name to clear for the full keys that begin with *start*.

    None means that they may be in any cache.
    """
    if b"\0" not in strip_variant(start):
        return None
    cache, _ = list_caches(start)
    known = len(strip_variant(start)) - len(cache) - 1
    prefixes = zip(_PREFIX_BYTES, _list_prefixes(start), strict=True)
    return [prefix for length, prefix in prefixes if length <= known][-1]


def _list_prefixes(key: bytes) -> list[bytes]:
    key = strip_variant(key)
    start = len(key.partition(b"\0")[0]) + 1
    return [key[: start + length] for length in _PREFIX_BYTES]
