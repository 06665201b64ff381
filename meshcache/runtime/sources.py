"""Which table, function or cache a tag stands for, as far as this process knows.

These names come from the application's code and schema. Unlike those in `tags`, they
hold no data, so reports and metrics can always show them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from meshcache.codec.families import find_family, get_shared_bits

MAX_NAMES: Final = 32_768
"""Of the tags of tables, and of functions."""

CACHE_MARK: Final = "|"
"""Begins the name by which the record of tables lists a cache with followed keys."""


class Kind(StrEnum):
    """What a result can depend on. If one write hits several, the first counts."""

    TABLE = "table"
    ARGUMENTS = "arguments"
    KEY = "key"
    CALL = "call"
    TAG = "tag"
    CLEAR = "clear"
    SCOPE = "scope"


class Source(NamedTuple):
    """Something that a result depends on."""

    kind: Kind
    name: str


_tables: Final[dict[int, str]] = {}
_caches: Final[dict[int, str]] = {}
_arguments: Final[dict[int, str]] = {}
_functions: Final[dict[int, str]] = {}


def remember_tables(tables: Mapping[int, str], arguments: Mapping[int, str]) -> None:
    """Learn the names in a record of tables.

    Args:
        tables: the table of each tag, or of the `shared` bits of a family of tags.
        arguments: the function of each tag that stands for its `arguments`.
    """
    if len(_tables) + len(_caches) >= MAX_NAMES:
        for names in _tables, _caches, _arguments:
            names.clear()
    _arguments.update(arguments)
    for tag, name in tables.items():
        if name.startswith(CACHE_MARK):
            cache = name.removeprefix(CACHE_MARK)
            _caches[find_family(cache).shared] = cache
        else:
            _tables[tag] = name


def remember_function(region: str) -> None:
    """Record the function that the tags of a region's calls belong to."""
    if len(_functions) < MAX_NAMES:
        _functions[find_family(region).shared] = region


def find_source(tag: int) -> Source | None:
    """Return the table, function or cache of a tag; None for any other tag."""
    shared = get_shared_bits(tag)
    if (table := _tables.get(tag) or _tables.get(shared)) is not None:
        return Source(Kind.TABLE, table)
    if (function := _functions.get(shared)) is not None:
        return Source(Kind.CALL, function)
    if (cache := _caches.get(shared)) is not None:
        return Source(Kind.KEY, cache)
    return None


def find_arguments(region: str, tags: Iterable[int]) -> Source | None:
    """Return the tables for which a result's own function has `arguments`, if any."""
    own = (tag for tag in _arguments.keys() & tags if _arguments.get(tag) == region)
    tables = sorted(filter(None, map(_tables.get, own)))
    return Source(Kind.ARGUMENTS, ", ".join(tables)) if tables else None
