"""Group a cache's keys by their *shape*, which leaves out ids and digests.

The cluster can keep a fact about each shape, but not about each key.
"""

from __future__ import annotations

import re
from typing import Final
from zlib import crc32

from meshcache.operations.region import Region
from meshcache.wire.messages import Edit

MAX_SHAPES: Final = 1024
"""For each cache. Further ones share a number."""

_MAX_WORDS: Final = 4
_MAX_BYTES: Final = 200
_find_words: Final = re.compile(rb"(?<![^\W_])[A-Za-z]{3,24}(?![^\W_])").findall

watches: Final[set[object]] = set()
"""The reasons why a write may have more to do. Without any, it need not ask."""


def find_shape(region: Region, key: bytes) -> int:
    """Return the number for the first words of a full *key*."""
    start = len(region.prefix) + 1  # That byte has the key's type.
    words = _find_words(key[start : start + _MAX_BYTES])
    return crc32(b" ".join(words[:_MAX_WORDS])) % MAX_SHAPES


def has_sessions(region: Region) -> bool:
    """Return whether it is a framework's view of its sessions."""
    return region.make_change is Edit
