"""What both ORMs share in following the objects that a load was given.

A load under `depends_on` may read a row that it has not fetched: an argument, `self`,
or a global. When the load ends, its *check* gives it the tags of what it has read, and
keeps its result private unless the database still has those values. So it does not
matter where an object came from, or how old it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from functools import lru_cache
from typing import Final, TypeVar

from meshcache.integrations.orm.readers import TableReader
from meshcache.interrupts import is_interrupt
from meshcache.runtime.loading.chain import ActiveLoad, get_dependent
from meshcache.runtime.loading.given import ObjectCheck

Check = TypeVar("Check", bound=ObjectCheck)
T = TypeVar("T")

MAX_KEYS: Final = 250
"""In one query of a check."""
MAX_READS: Final = 200_000
"""The attributes of given objects that a load can have checked."""

_REMEDY: Final = "pass an id and fetch the row, or read it in meshcache.untracked()"


class Unconfirmed(Exception):
    """What a load has read may differ from the database. The text follows "it read"."""


class ReadAttributes:
    """Which attributes a load has read. The base of both checks.

    Attributes:
        doubt: what cannot be confirmed at all; see `Unconfirmed`.
    """

    def __init__(self) -> None:
        self.doubt = ""
        self._read: dict[tuple[int, str], object] = {}  # It keeps the ids valid.

    def __enter__(self) -> None:
        """Begin to note an attribute, whose read must succeed whatever happens here."""

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        if not isinstance(error, Exception) or is_interrupt(error):
            return False
        self.doubt = f"an object that meshcache cannot inspect ({type(error).__name__})"
        return True

    def is_new(self, instance: object, name: str) -> bool:
        """Return whether this is the load's first read of an attribute."""
        if (id(instance), name) in self._read:
            return False
        if len(self._read) >= MAX_READS:
            self.doubt = f"over {MAX_READS} attributes of objects that it was given"
            return False
        self._read[id(instance), name] = instance
        return True


def open_check(kind: type[Check], instance: object) -> Check | None:
    """Return the caller's check, if it is such a load and was given *instance*."""
    load = get_dependent()
    if load is None or load.private or (given := load.given) is None:
        return None
    if id(instance) in given.created:
        return None
    check = given.checks.get(kind) or given.checks.setdefault(kind, kind())
    assert isinstance(check, kind)
    return check


@contextmanager
def run_check(check: ReadAttributes) -> Iterator[tuple[ActiveLoad, TableReader]]:
    """Keep the running load private if the block fails. Its call must still succeed."""
    load = get_dependent()
    assert load is not None
    assert isinstance(load.reader, TableReader)
    load.scopes = None  # Our queries say nothing about who may share the result.
    load.reader = _narrow(reader := load.reader)
    try:
        yield load, reader
        if check.doubt:
            raise Unconfirmed(check.doubt)  # noqa: TRY301
    except Unconfirmed as doubt:
        load.keep_private(f"it read {doubt}; {_REMEDY}")
    except Exception as error:
        if is_interrupt(error):
            raise
        failure = type(error).__name__  # Its text could quote a row.
        load.keep_private(
            f"the query for an object that it was given raised {failure}; {_REMEDY}"
        )


@lru_cache(maxsize=1024)
def _narrow(reader: TableReader) -> TableReader:
    """Return a reader for our own queries, which count only for the rows that they get.

    Otherwise each login would invalidate all results that show a user's name.
    """
    narrowed = copy(reader)
    narrowed.by_rows = True
    return narrowed


def split_keys(keys: Sequence[T]) -> Iterator[Sequence[T]]:
    """Yield the primary keys for each query."""
    return (keys[at : at + MAX_KEYS] for at in range(0, len(keys), MAX_KEYS))


def is_equal(first: T, second: T, *conversions: Callable[[T], object]) -> bool:
    """Return whether two values of a column are equal, perhaps after a conversion."""
    with suppress(ValueError):  # An array's comparison has no truth value.
        if first == second or (first != first and second != second):  # noqa: PLR0124 - NaN
            return True
    return any(convert(first) == convert(second) for convert in conversions)
