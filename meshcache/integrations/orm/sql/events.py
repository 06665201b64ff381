"""Names for the ways in which a statement can change tables that it does not name.

A delete from `garden` can cascade to `tea`, and a call of `restock()` can update it.
Only the catalog shows that, and a writer does not read it. Instead it reports these
*events* as if they were tables, and a load of `tea` depends on those that lead there.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import StrEnum
from functools import lru_cache
from typing import Final

_DIGITS: Final = re.compile(r"\d+")


class Action(StrEnum):
    """What a write does to the rows of a table."""

    INSERT = "insert"
    UPDATE = "update"
    UPDATE_ID = "update of id"
    """Foreign keys mostly refer to this column, and few updates set it."""
    DELETE = "delete"


ALL_ACTIONS: Final = frozenset(Action)
UPDATES: Final = frozenset({Action.UPDATE, Action.UPDATE_ID})

ANY_WRITE: Final = "(any write)"
ANY_CALL: Final = "(any call)"


def fold_digits(table: str) -> str:
    """Return one name for all partitions of a table, which can have thousands."""
    return _DIGITS.sub("#", table)


def name_event(table: str, action: str = "write") -> str:
    """Return the name of an action on *table*; by default that of all actions."""
    return f"{fold_digits(table)} ({action})"


def name_call(routine: str) -> str:
    """Return the name of a call of a function or a procedure."""
    return f"{routine}()"


@lru_cache(maxsize=1024)
def list_write_events(table: str, actions: frozenset[Action]) -> frozenset[str]:
    """Return the events of a write to one table."""
    own = [name_event(table, action) for action in actions]
    return frozenset([*own, name_event(table), ANY_WRITE])


def list_call_events(routines: Collection[str]) -> frozenset[str]:
    """Return the events of a statement that calls *routines*."""
    return frozenset([*map(name_call, routines), ANY_CALL] if routines else ())
