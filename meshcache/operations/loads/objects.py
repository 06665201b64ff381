"""Tell plain data from objects, which have code and may belong to a session."""

from __future__ import annotations

from gc import get_referents
from typing import Final

from meshcache.codec.types import CONTAINER_TYPES, NATIVE_TYPES

MAX_DEPTH: Final = 32
MAX_WIDTH: Final = 1_000_000
"""A deeper or wider value, which may be cyclic, is assumed to contain objects."""

_PLAIN: Final = NATIVE_TYPES | {range, bytearray}
_TRAVERSABLE: Final = CONTAINER_TYPES | {type(None), bool, int, float, str, bytes}
"""Types that refer to nothing but their items."""


def contains_objects(value: object) -> bool:
    """Return whether *value* is or contains anything but built-in data."""
    if type(value) not in CONTAINER_TYPES:
        return type(value) not in _PLAIN
    # One level at a time, so that the loops over items run in C.
    level = [value]
    for _ in range(MAX_DEPTH):
        level = get_referents(*level)
        types = set(map(type, level))
        if not types <= _PLAIN or len(level) > MAX_WIDTH:
            return True
        if types.isdisjoint(CONTAINER_TYPES):
            return False
        if not types <= _TRAVERSABLE:
            level = [item for item in level if type(item) in CONTAINER_TYPES]
    return True
