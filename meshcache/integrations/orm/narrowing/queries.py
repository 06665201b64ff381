"""Gives one run of a query its patterns, and then its tags; see `patterns`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import product
from math import prod
from typing import Any, Final, TypeAlias, final

from meshcache.integrations.orm.narrowing.listings import Shown
from meshcache.integrations.orm.narrowing.patterns import (
    ABSENT,
    Key,
    Pattern,
    find_row_family,
    name_key,
    name_keys,
    name_row,
)
from meshcache.integrations.orm.narrowing.plans import Access
from meshcache.integrations.orm.narrowing.values import Comparison, fold_value
from meshcache.integrations.orm.sql.edits import MAX_ROWS

MAX_KEYS: Final = 4

_FOLD_DIFFERENT_VALUES: Final = Comparison.TEXT, Comparison.COLLATED

Rows: TypeAlias = Sequence[Any] | None
"""All rows of a result, as the driver gives them; None if they are not known."""

_share_pattern: Final = lru_cache(maxsize=4096)(Pattern)
"""So each computes its name once."""


class _NotShown(Exception):
    """The result does not tell which rows it depends on."""


@final
class RowRead:
    """An access with the parameters of one run.

    Attributes:
        needs_rows: whether the rows of the result can spare it any writes.
    """

    def __init__(self, access: Access, parameters: Any) -> None:
        self.table: Final = access.table
        self._access = access
        self._keys = _choose_keys(access, parameters)
        keys = tuple(self._keys)
        primary = access.layout.primary
        is_by_primary_key = keys == (primary,)
        shows_rows = access.position is not None and not is_by_primary_key
        self.pattern: Final = _share_pattern(
            keys,
            primary,
            access.columns,
            access.deciding if shows_rows else access.columns,
            shows_rows,
            access.is_referenced,
        )
        self.needs_rows: Final = (
            access.position is not None
            or (is_by_primary_key and access.is_in_each_row)
            or any(type(values) is Shown for values in self._keys.values())
        )

    @property
    def is_useful(self) -> bool:
        """Whether any write to the table can spare it."""
        pattern = self.pattern
        is_limited = pattern.columns is not None or pattern.deciding is not None
        return bool(pattern.keys) or is_limited or pattern.is_referenced

    def list_tags(self, rows: Rows) -> list[int]:
        """Return the tags for a result with these *rows*."""
        family = find_row_family(self.table)
        try:
            names = [(), *self._iter_names(rows)]
        except _NotShown:
            return [family.any_call]
        return [self.pattern.make_tag(family, *name) for name in names]

    def _iter_names(self, rows: Rows) -> Iterator[tuple[str, ...]]:
        pattern = self.pattern
        values = [
            _fold_column(rows, own.position, key) if isinstance(own, Shown) else own
            for key, own in self._keys.items()
        ]
        if prod(map(len, values)) > MAX_ROWS:
            raise _NotShown
        if values:
            yield from map(name_keys, product(*values))
        if len(values) > 1:
            for key, texts in zip(pattern.keys, values, strict=True):
                yield from (name_key(key.column, text) for text in texts)
        position = self._access.position
        if pattern.shows_rows and pattern.primary and position is not None:
            yield from map(name_row, _fold_column(rows, position, pattern.primary))
        if pattern.is_by_primary_key and not self._has_all(values[0], rows):
            yield ABSENT

    def _has_all(self, primary_keys: set[str], rows: Rows) -> bool:
        """Return whether the result proves that all these rows exist."""
        access = self._access
        key = self.pattern.keys[0]
        if rows is None or key.comparison in _FOLD_DIFFERENT_VALUES:
            return False
        if access.position is None:
            return access.is_in_each_row and bool(rows) and len(primary_keys) == 1
        return primary_keys <= _fold_column(rows, access.position, key)


def _choose_keys(access: Access, parameters: Any) -> dict[Key, set[str] | Shown]:
    """Return the pinned columns that will be keys, in order, with their values."""
    found: dict[Key, set[str] | Shown] = {}
    for column, values in sorted(access.pins.items()):
        key = Key(column, access.layout.comparisons[column])
        if type(values[0]) is Shown:
            found[key] = values[0]
            continue
        texts = _fold_all(key.comparison, (each.bind(parameters) for each in values))
        if texts is not None and len(texts) <= MAX_ROWS:
            found[key] = texts
    if (primary := access.layout.primary) is not None and primary in found:
        return {primary: found[primary]}
    sizes = {key: len(own) for key, own in found.items()}
    while len(sizes) > MAX_KEYS or prod(sizes.values()) > MAX_ROWS:
        del sizes[max(sizes, key=sizes.__getitem__)]
    return {key: found[key] for key in sizes}


def _fold_all(comparison: Comparison, values: Iterable[object]) -> set[str] | None:
    """Return the texts of the values but NULL, which equals nothing."""
    texts = set()
    for value in values:
        if value is not None:
            if (text := fold_value(comparison, value)) is None:
                return None
            texts.add(text)
    return texts


def _fold_column(rows: Rows, position: int, key: Key) -> set[str]:
    if rows is None:
        raise _NotShown
    try:
        texts = _fold_all(key.comparison, [row[position] for row in rows])
    except (LookupError, TypeError):  # The application has chosen another type of row.
        raise _NotShown from None
    if texts is None:
        raise _NotShown
    return texts
