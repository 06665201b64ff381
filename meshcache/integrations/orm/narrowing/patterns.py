"""How a query uses a table, and the tags by which writers reach its results.

A *pattern* has the columns that a query compares with values (its *keys*), and those
that it uses at all. It is a line of the record of tables, so it holds no row's data. A
writer goes through the patterns of its table, and knows only what its statement shows:

    a row that may     the statement shows    it invalidates    which these results have
    enter              all new keys           those keys        the ones that asked so
                       one of them            that key          likewise
                       no new primary key     `ABSENT`          those that missed a row
    change or leave    its primary key        that row          the ones that got it
                       old keys               as for new ones
    either             less                   the pattern       all with the pattern

All these tags of a table are one family. So a result that has too many keeps only
`any_call`, which each such write invalidates. A writer that cannot read its statement
invalidates `whole`.

The results also have the table's tag for `Use.ROWS`. Whoever does not know the record
sends that: a commit's note, `invalidate_tables`, and a writer that cannot reach it. So
does 0.13, which takes the line `EVERY_PATTERN` for a function that it cannot spare.
"""

from __future__ import annotations

import json
from dataclasses import astuple, dataclass
from functools import cached_property, lru_cache
from typing import Final, NamedTuple, final

from xxhash import xxh3_64_digest

from meshcache.codec.families import Family, find_family
from meshcache.integrations.orm.narrowing.values import Comparison

EVERY_PATTERN: Final = "rows"
"""In place of a function, it gives a line the tag of its table and `Use.ROWS`."""
PATTERN_MARK: Final = "?"
"""Begins the name of a pattern, which the record has in place of a function."""

ABSENT: Final = ("absent",)


@final
class _Usage:
    """Whether this process has `rows=True`, or has seen a pattern in a record."""

    is_on = False


usage: Final = _Usage()


class Key(NamedTuple):
    """A column whose values can be a part of tags."""

    column: str
    comparison: Comparison


@final
@dataclass(frozen=True)
class Pattern:
    """How some queries use a table.

    Attributes:
        primary: the table's primary key, if that is a single `Key`.
        columns: all that they use; None for every one.
        deciding: those by which a row can enter their result; None for every one.
        shows_rows: whether a result has the primary key of each row that matters to it,
            apart from those that may enter.
        is_referenced: whether a row matters only while a foreign key refers to it. A
            new row then enters only with a write to that key's table.
    """

    keys: tuple[Key, ...]
    primary: Key | None
    columns: frozenset[str] | None
    deciding: frozenset[str] | None
    shows_rows: bool
    is_referenced: bool

    @cached_property
    def name(self) -> str:
        """Its name in the record."""
        text = json.dumps(astuple(self), separators=(",", ":"), default=sorted)
        return PATTERN_MARK + text.replace('"', "'")  # The record would escape them.

    @cached_property
    def _digest(self) -> bytes:
        return xxh3_64_digest(self.name.encode())

    @property
    def is_by_primary_key(self) -> bool:
        """Whether its keys name its rows."""
        return self.keys == (self.primary,)

    def make_tag(self, family: Family, *texts: str) -> int:
        """Return the tag of some folded values; without any, that of the pattern."""
        text = "\0".join(texts).encode(errors="surrogatepass")
        return family.make_tag(self._digest + text)


def name_keys(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return what `make_tag` takes for the values of all keys."""
    return "keys", *texts


def name_key(column: str, text: str) -> tuple[str, ...]:
    """Return what `make_tag` takes for the value of one of several keys."""
    return "key", column, text


def name_row(text: str) -> tuple[str, ...]:
    """Return what `make_tag` takes for the row with this primary key."""
    return "row", text


@lru_cache(maxsize=4096)
def decode_pattern(name: str) -> Pattern | None:
    """Undo `Pattern.name`; None for that of a later release."""
    try:
        fields = json.loads(name.removeprefix(PATTERN_MARK).replace("'", '"'))
        keys, primary, columns, deciding, shows_rows, is_referenced = fields
        pattern = Pattern(
            tuple(Key(column, Comparison(comparison)) for column, comparison in keys),
            primary and Key(primary[0], Comparison(primary[1])),
            None if columns is None else frozenset(columns),
            None if deciding is None else frozenset(deciding),
            shows_rows,
            is_referenced,
        )
    except (ValueError, TypeError, LookupError):
        return None
    return pattern if pattern.name == name else None


def find_row_family(table: str) -> Family:
    """Return the family of the tags of a table's patterns."""
    return find_family(f"\0rows\0{table}")
