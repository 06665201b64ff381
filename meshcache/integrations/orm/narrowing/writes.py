"""Finds the tags that the statements of a commit invalidate; see `patterns`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from meshcache.integrations.orm.narrowing.patterns import (
    ABSENT,
    Key,
    Pattern,
    find_row_family,
    name_key,
    name_keys,
    name_row,
)
from meshcache.integrations.orm.narrowing.values import fold_value
from meshcache.integrations.orm.sql.edits import MAX_ROWS, Edit, Row, read_edit
from meshcache.integrations.orm.sql.trees import MAX_CHARS, UNKNOWN, Unreadable

MAX_STATEMENTS: Final = MAX_ROWS
"""Those that a transaction keeps for one table. With more, the whole table counts."""
MAX_EDITED_ROWS: Final = 2 * MAX_ROWS
MAX_TAGS: Final = 2048
"""The same for the rows that they name, and for the tags of those."""
MAX_KEPT_CHARS: Final = 1024
"""A longer value is not kept until the commit, and counts as unknown."""

_WHOLE_PATTERN: Final = ()
_MAY_BE_LARGE: Final = str, bytes, bytearray, memoryview, list, tuple


class RowWrite(NamedTuple):
    """A statement that has written one table. It is read only if that has patterns."""

    sql: str
    dialect: str
    parameters: object


def keep_writes(sql: str, dialect: str, runs: object) -> list[RowWrite] | None:
    """Return a write for the parameters of each run; None if there are too many."""
    if not isinstance(runs, list | tuple):  # An iterator has been used up.
        return None
    if len(sql) > MAX_CHARS or not 0 < len(runs) <= MAX_STATEMENTS:
        return None
    return [RowWrite(sql, dialect, _copy_parameters(each)) for each in runs]


def _copy_parameters(parameters: object) -> object:
    """Return a copy, since the application may use its own again."""
    if isinstance(parameters, list | tuple):
        return [*map(_copy_value, parameters)]
    if isinstance(parameters, Mapping):
        return {name: _copy_value(value) for name, value in parameters.items()}
    return None if parameters is None else UNKNOWN


def _copy_value(value: object) -> object:
    if not isinstance(value, _MAY_BE_LARGE):
        return value
    if len(value) > MAX_KEPT_CHARS:
        return UNKNOWN
    return [*value] if type(value) is list else value


def list_row_tags(
    table: str, patterns: Collection[Pattern | None], writes: Sequence[RowWrite] | None
) -> set[int]:
    """Return the tags to invalidate.

    Args:
        table: has been written.
        patterns: its own; None for one that this release does not know.
        writes: all statements that have changed it; None if they are not known.
    """
    family = find_row_family(table)
    edits = None if writes is None else _read_edits(writes)
    tags: set[int] = set()
    for pattern in patterns:
        if edits is None or pattern is None or len(tags) > MAX_TAGS:
            return {family.whole}
        names = {*_iter_names(pattern, edits)}
        if _WHOLE_PATTERN in names:
            names = {_WHOLE_PATTERN}
        tags.update(pattern.make_tag(family, *name) for name in names)
    return tags | {family.any_call} if tags else tags


def _read_edits(writes: Sequence[RowWrite]) -> list[Edit] | None:
    edits = []
    rows = 0
    for write in writes:
        try:
            edits.append(read_edit(*write))
        except Unreadable:
            return None
        rows += len(edits[-1].rows)
        if rows > MAX_EDITED_ROWS:
            return None
    return edits


def _overlap(used: frozenset[str] | None, written: frozenset[str] | None) -> bool:
    return used is None or written is None or not used.isdisjoint(written)


def _iter_names(pattern: Pattern, edits: list[Edit]) -> Iterator[tuple[str, ...]]:
    """Yield what `Pattern.make_tag` takes for each tag that is due."""
    # With deferred constraints, a new row can replace one that is referenced.
    spares_inserts = pattern.is_referenced and not any(
        _may_remove_key(pattern.primary, edit) for edit in edits
    )
    for columns, rows in edits:
        if not _overlap(pattern.columns, columns):
            continue
        may_enter = _overlap(pattern.deciding, columns)
        for old, new in rows:
            if old is not None:
                yield from _name_old_row(pattern, old)
                if new is not None and may_enter:
                    yield from _name_by_keys(pattern.keys, new)
            elif new is not None and not spares_inserts:
                yield from _name_inserted_row(pattern, new)


def _may_remove_key(primary: Key | None, edit: Edit) -> bool:
    if edit.columns is None:
        return any(new is None for _, new in edit.rows)
    return primary is None or primary.column in edit.columns


def _fold(key: Key, row: Row) -> str | None:
    return fold_value(key.comparison, row.get(key.column))


def _name_old_row(pattern: Pattern, row: Row) -> list[tuple[str, ...]]:
    primary = pattern.primary if pattern.shows_rows else None
    if primary is not None and (text := _fold(primary, row)) is not None:
        return [name_row(text)]
    return _name_by_keys(pattern.keys, row)


def _name_inserted_row(pattern: Pattern, row: Row) -> list[tuple[str, ...]]:
    if not pattern.is_by_primary_key:
        return _name_by_keys(pattern.keys, row)
    text = _fold(pattern.keys[0], row)
    # The database chooses a key in place of NULL, and MySQL in place of 0.
    return [ABSENT if text is None or text == "0" else name_keys((text,))]


def _name_by_keys(keys: tuple[Key, ...], row: Row) -> list[tuple[str, ...]]:
    """Return a name that each result has whose keys the row may match."""
    shown = {}
    for key in keys:
        if row.get(key.column, UNKNOWN) is None:
            return []  # NULL equals nothing.
        if (text := _fold(key, row)) is not None:
            shown[key.column] = text
    if not shown:
        return [_WHOLE_PATTERN]
    if len(shown) == len(keys):
        return [name_keys(tuple(shown.values()))]
    # Fewer results share a long value than a flag or a status.
    column = max(shown, key=lambda each: len(shown[each]))
    return [name_key(column, shown[column])]
