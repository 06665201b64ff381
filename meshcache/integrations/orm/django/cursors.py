"""Fetches rows before Django does, and then gives them to it.

A load with `rows=True` needs those of its queries. And a write of SQLite's that returns
rows commits only at the last.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, Final, Self, final

from meshcache.integrations.orm.databases.loads import Query
from meshcache.integrations.orm.sql.edits import MAX_ROWS

_END_ROWS: Final = frozenset({"close", "callproc", "nextset", "copy", "stream"})


@final
class FetchedCursor:
    """Stands for a driver's cursor whose first *rows* have been fetched.

    The next statement gives the driver's cursor back to *wrapper*, Django's cursor.
    """

    def __init__(self, wrapper: Any, rows: Iterable[Any]) -> None:
        self._wrapper = wrapper
        self._cursor = wrapper.cursor
        self._type = tuple if isinstance(rows, tuple) else list
        self._rows: Iterator[Any] = iter(rows)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("execute") or name in _END_ROWS:
            self._wrapper.cursor = self._cursor
            self._rows = iter(())
        return getattr(self._cursor, name)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if (row := self.fetchone()) is None:
            raise StopIteration
        return row

    def fetchone(self) -> Any:
        """Return the next row, or None."""
        row = next(self._rows, None)
        return self._cursor.fetchone() if row is None else row

    def fetchmany(self, size: int | None = None) -> Any:
        """Return the next *size* rows."""
        size = size or self._cursor.arraysize
        rows = [*islice(self._rows, size)]
        if len(rows) == size:
            return self._type(rows)
        return self._join(rows, self._cursor.fetchmany(size - len(rows)))

    def fetchall(self) -> Any:
        """Return the remaining rows."""
        return self._join([*self._rows], self._cursor.fetchall())

    def _join(self, rows: list[Any], further: Any) -> Any:
        # Django compares the driver's empty result with a constant.
        return self._type([*rows, *further]) if rows else further


def finish_write(wrapper: Any, result: Any) -> Any:
    """Fetch the rows of a write; return what stands for the *result* of `execute`."""
    cursor, connection = wrapper.cursor, wrapper.db
    is_single = connection.vendor == "sqlite" and connection.autocommit
    if not is_single or cursor.description is None:
        return result
    with connection.wrap_database_errors:
        wrapper.cursor = FetchedCursor(wrapper, cursor.fetchall())
    return wrapper.cursor if result is cursor else result


def run_query(wrapper: Any, query: Query, execute: Callable[[], Any]) -> Any:
    """Run a query that `is_narrowed`, and record its rows; return as `finish_write`."""
    rows = None
    try:
        result = execute()
        cursor = wrapper.cursor
        is_on_server = getattr(cursor, "name", None) is not None
        if is_on_server or not query.needs_rows or cursor.description is None:
            return result
        with wrapper.db.wrap_database_errors:
            first = cursor.fetchmany(MAX_ROWS + 1)
        wrapper.cursor = FetchedCursor(wrapper, first)
        rows = first if len(first) <= MAX_ROWS else None
        return wrapper.cursor if result is cursor else result
    finally:
        query.record_rows(rows)
