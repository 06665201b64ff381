"""The ways in which callers write a row's id, such as `7` and the "7" from a URL.

An ORM finds the same row for each of them, so `depends_on` invalidates them all.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal
from itertools import product
from math import prod
from typing import Any, Final
from uuid import UUID

from meshcache.memoized.aliases.forms import TooManyKeys

MAX_SPELLINGS: Final = 64
"""The most combinations for one call: those of six numbers, or of three UUIDs."""

_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,19}")
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


def list_id_spellings(value: Any) -> list[Any]:
    """Return *value*, followed by the other ways to write the ids in it.

    Raises:
        TooManyKeys: there are more than `MAX_SPELLINGS`.
    """
    if type(value) not in {tuple, list}:
        return list(dict.fromkeys(_spell_id(value))) or [value]
    choices = [list_id_spellings(item) for item in value]
    if prod(map(len, choices)) > MAX_SPELLINGS:
        raise TooManyKeys
    return [type(value)(items) for items in product(*choices)]


def _spell_id(value: object) -> Iterable[object]:
    """Return the spellings of an id, its own first; none for any other value."""
    if isinstance(value, UUID):
        return value, str(value), str(value).upper(), value.hex
    if isinstance(value, int) and not isinstance(value, bool):
        return value, str(int(value))
    if isinstance(value, Decimal | float):
        return value, str(value)
    if isinstance(value, str) and _INTEGER.fullmatch(value):
        return value, int(value)
    if isinstance(value, str) and _UUID.fullmatch(value):
        return value, *_spell_id(UUID(value))
    return ()
