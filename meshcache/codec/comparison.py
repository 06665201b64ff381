"""Compare two decoded values by their content.

Their encodings may differ in the order of a dict or set, or in which objects a pickle
shares. `==` does not help either: a Django model compares only its primary key, a plain
object its identity, and NaN differs from itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

_COMPARABLE: Final = frozenset({str, bytes, bytearray, int, bool, type})


def have_same_content(first: object, second: object) -> bool:
    """Return whether two values have the same types and state throughout."""
    pending: list[tuple[Any, Any]] = [(first, second)]
    seen: dict[tuple[int, int], object] = {}  # Holds the pairs, so ids stay unique.
    while pending:
        pair = left, right = pending.pop()
        if left is right or (id(left), id(right)) in seen:
            continue
        seen[id(left), id(right)] = pair
        parts = _pair_parts(left, right) if type(left) is type(right) else None
        if parts is None:
            return False
        pending += parts
    return True


def _pair_parts(left: Any, right: Any) -> list[tuple[Any, Any]] | None:
    """Return the parts that remain to be compared, or None if the values differ."""
    kind = type(left)
    if kind is dict:
        same_keys = left.keys() == right.keys()
        return [(left[key], right[key]) for key in left] if same_keys else None
    if kind is list or kind is tuple:
        return list(zip(left, right, strict=True)) if len(left) == len(right) else None
    if kind is float:
        return [(repr(left), repr(right))]
    if kind not in _COMPARABLE and not isinstance(left, set | frozenset):
        try:
            return [(_read_state(left), _read_state(right))]
        except TypeError:
            pass  # It does not expose its state.
    return [] if left == right else None


def _read_state(value: object) -> list[Any]:
    parts = value.__reduce_ex__(4)
    return [list(part) if isinstance(part, Iterator) else part for part in parts]
