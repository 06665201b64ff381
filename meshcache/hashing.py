"""Key hashes and partitions: the first step from a key to the host that holds it.

A *full key* is the cache's name, a NUL byte and the application's key as bytes
(`codec.keys`). Its hash is xxh3-64. The hashes are cut into equal ranges, the
*partitions*, and `placement` gives each partition to a host.

A memoized function's full key has a prefix, its *variant*: a marker and 8 bytes that
tell one version of the function's code from another. The hash excludes the variant, so
all variants of a key are stored together, and writing or deleting one invalidates the
others.

The hash must be the same in every process and release; changing it would make a running
cluster's entries unreachable (tests/test_hashing.py has the test vectors). Python's own
`hash` differs between processes and is never used.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_intdigest

PARTITION_BITS: Final = 14
PARTITIONS: Final = 1 << PARTITION_BITS
"""The number of equal slices of the hash space. With 16,384, the fullest of 64 hosts is
within 10 % of the mean, and nearly every partition is on its preferred host.
"""

PARTITION_SHIFT: Final = 64 - PARTITION_BITS
"""For hot paths that inline `partition_of`."""

VARIANT: Final = b"\x01"
"""The first byte of a key with a variant. No cache name starts with it."""

VARIANT_BYTES: Final = 9
"""The length of a variant, including its marker."""


def strip_variant(key: bytes) -> bytes:
    """Return a full key without its variant."""
    return key[VARIANT_BYTES:] if key[:1] == VARIANT else key


def key_hash(key: bytes) -> int:
    """Return the 64-bit hash of a full key (cache name, NUL, encoded key)."""
    return xxh3_64_intdigest(key[VARIANT_BYTES:] if key[:1] == VARIANT else key)


def partition_of(hashed: int) -> int:
    """Return the partition of a hash: its highest bits, so a slice of the space."""
    return hashed >> PARTITION_SHIFT


def set_hash(items: list[bytes]) -> int:
    """Return a 64-bit hash of byte strings that does not depend on their order."""
    joined = b"".join(len(item).to_bytes(4, "big") + item for item in sorted(items))
    return xxh3_64_intdigest(joined)


def split_region(name: str) -> tuple[str, str, str]:
    """Return the parts of `cache|function|version`. Those that *name* lacks are ""."""
    cache, _, rest = name.partition("|")
    function, _, version = rest.partition("|")
    return cache, function, version


def list_caches(key: bytes) -> tuple[bytes, bytes]:
    """Return the caches whose clear covers a full key.

    A memoized function's name is `cache|function|version`, and its cache covers it too.
    """
    cache = strip_variant(key).partition(b"\0")[0]
    return cache, cache.partition(b"|")[0]
