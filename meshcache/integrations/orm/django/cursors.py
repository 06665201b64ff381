"""Finish a write of SQLite's that returns rows, since it commits only at the last."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any, Self, final


@final
class FetchedCursor:
    """Stands for a driver's cursor whose rows it has fetched, until the next statement.

    That statement gives the driver's cursor back to *wrapper*, Django's cursor.
    """

    def __init__(self, wrapper: Any) -> None:
        self._wrapper = wrapper
        self._cursor = wrapper.cursor
        self._rows: Iterator[Any] = iter(self._cursor.fetchall())

    def __getattr__(self, name: str) -> Any:
        if name.startswith("execute") or name == "close":
            self._wrapper.cursor = self._cursor
            self._rows = self._cursor
        return getattr(self._cursor, name)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(self._rows)

    def fetchone(self) -> Any:
        """Return the next row, or None."""
        return next(self._rows, None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next *size* rows."""
        return [*islice(self._rows, self._cursor.arraysize if size is None else size)]

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        return [*self._rows]


def finish_write(wrapper: Any, result: Any) -> Any:
    """Fetch the rows of a write; return what stands for the *result* of `execute`."""
    cursor, connection = wrapper.cursor, wrapper.db
    is_single = connection.vendor == "sqlite" and connection.autocommit
    if not is_single or cursor.description is None:
        return result
    with connection.wrap_database_errors:
        wrapper.cursor = FetchedCursor(wrapper)
    return wrapper.cursor if result is cursor else result
