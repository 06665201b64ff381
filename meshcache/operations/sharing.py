"""Decide which values the callers of a process may share.

Only what cannot be changed is shared. For any other value the near cache keeps the
encoding, which each hit decodes. A large one in msgpack stays in the host's store,
because its arrays can then use the bytes that were read. With `copy=False`, callers
share everything but the loader's own objects, which may belong to its session.
"""

from __future__ import annotations

from collections.abc import Callable
from gc import get_referents
from typing import Any, Final, final

from meshcache.codec.types import CONTAINER_TYPES, NATIVE_TYPES
from meshcache.errors import SerializationError
from meshcache.model import MISSING

MAX_DEPTH: Final = 32
MAX_WIDTH: Final = 1_000_000
"""A deeper or wider value, which may be cyclic, is assumed to contain objects."""

_SCALARS: Final = NATIVE_TYPES - CONTAINER_TYPES | {range}
_FROZEN: Final = frozenset({tuple, frozenset})
_IMMUTABLE: Final = _SCALARS | _FROZEN
_PLAIN: Final = NATIVE_TYPES | {range, bytearray}
_TRAVERSABLE: Final = CONTAINER_TYPES | {type(None), bool, int, float, str, bytes}
"""Types that refer to nothing but their items."""


@final
class EncodedValue:
    """A near entry's value that a caller could change. Thread-safe."""

    __slots__ = ("_data", "_unpack")

    def __init__(
        self, unpack: Callable[[bytes, int, bool], object], data: bytes
    ) -> None:
        self._unpack, self._data = unpack, data

    def decode(self) -> Any:
        """Return a new object. For MISSING, the slow path reports the error."""
        try:
            return self._unpack(self._data, 0, False)
        except SerializationError:
            return MISSING


def is_immutable(value: Any) -> bool:
    """Return whether *value* is a scalar, or only tuples and frozensets of scalars."""
    if type(value) not in _FROZEN:
        return type(value) in _SCALARS
    level = value
    for _ in range(MAX_DEPTH):
        types = set(map(type, level))
        if not types <= _IMMUTABLE or len(level) > MAX_WIDTH:
            return False
        if types.isdisjoint(_FROZEN):
            return True
        level = get_referents(*{id(v): v for v in level if type(v) in _FROZEN}.values())
    return False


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
