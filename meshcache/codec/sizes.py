"""Bound the size of an argument's encoding from below, without making it."""

from __future__ import annotations

from itertools import chain
from typing import Any, Final

_CONTAINERS: Final = frozenset({tuple, list, dict, set, frozenset})
_UNSHORTENED: Final = 16_000
"""Text of up to this length is never replaced by its digest, whatever its UTF-8."""


def measure_least(value: Any, known: dict[int, tuple[int, object]], depth: int) -> int:
    """Return how many bytes a container's encoding takes at least; 1 for other values.

    Args:
        value: part of an argument.
        known: the sizes by `id`, so that a shared container is visited only once.
            Each is kept with its container, whose id must not be reused.
        depth: how many levels to visit.
    """
    if type(value) not in _CONTAINERS or not depth:
        return 1
    if (found := known.get(id(value))) is not None:
        return found[0]
    known[id(value)] = 1, value  # It may contain itself.
    items = [*chain(value, value.values())] if type(value) is dict else [*value]
    size = 1 + 2 * len(items)  # A length and a tag for each.
    for item in items:
        cls = type(item)
        if cls is str or cls is bytes:
            size += len(item) if len(item) <= _UNSHORTENED else 0
        elif cls is int:
            size += item.bit_length() // 4 or 1
        elif cls is float:
            size += 8
        elif cls in _CONTAINERS:
            size += measure_least(item, known, depth - 1) - 1
    known[id(value)] = size, value
    return size
