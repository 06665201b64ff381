"""Which table or memoized function a tag stands for, as far as this process knows.

These names come from the application's code and schema. Unlike those in `tags`, they
hold no data, so reports and metrics can always show them.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from meshcache.codec.families import find_family, get_shared_bits

MAX_NAMES: Final = 32_768
"""Of the tags of tables, and of functions."""


class Kind(StrEnum):
    """What a result can depend on."""

    TABLE = "table"
    CALL = "call"
    TAG = "tag"
    SCOPE = "scope"


class Source(NamedTuple):
    """Something that a result depends on."""

    kind: Kind
    name: str


_tables: Final[dict[int, str]] = {}
_functions: Final[dict[int, str]] = {}


def remember_tables(tables: Mapping[int, str]) -> None:
    """Record the table of each tag, or of the `shared` bits of a family of tags."""
    if len(_tables) >= MAX_NAMES:
        _tables.clear()
    _tables.update(tables)


def remember_function(region: str) -> None:
    """Record the function that the tags of a region's calls belong to."""
    if len(_functions) < MAX_NAMES:
        _functions[find_family(region).shared] = region


def find_source(tag: int) -> Source | None:
    """Return the table or function of a tag; None for any other tag."""
    if (table := _tables.get(tag) or _tables.get(get_shared_bits(tag))) is not None:
        return Source(Kind.TABLE, table)
    if (function := _functions.get(get_shared_bits(tag))) is not None:
        return Source(Kind.CALL, function)
    return None
