"""Gives one text to all the values that a database takes for equal."""

from __future__ import annotations

import re
from enum import Enum, StrEnum
from typing import Final
from uuid import UUID

_MAX_BITS: Final = 64
_INTEGER: Final = re.compile(r"-?[0-9]{1,15}")
"""MySQL may compare a longer text as a float."""
_UUID: Final = re.compile(r"[0-9a-f]{32}")
_NOT_ALPHANUMERIC: Final = re.compile(r"[^0-9a-z]+")


class Comparison(StrEnum):
    """How the database compares the values of a column."""

    INTEGER = "integer"
    """Also a boolean."""
    UUID = "uuid"
    TEXT = "text"
    """It ignores at most trailing spaces."""
    COLLATED = "collated"
    """It may also ignore case, accents and punctuation, so only ASCII is folded."""


def fold_value(comparison: Comparison, value: object) -> str | None:
    """Return the text of a value; None if we cannot tell which others equal it."""
    if isinstance(value, str):
        text = str.__str__(value)
        # Drivers differ in which text of a subclass they send, such as an enum.
        return _fold_text(comparison, text) if str(value) == text else None
    if comparison is Comparison.INTEGER and isinstance(value, int):
        is_plain = not isinstance(value, Enum) and value.bit_length() <= _MAX_BITS
        return str(int(value)) if is_plain else None
    if comparison is Comparison.UUID and isinstance(value, UUID):
        return value.hex
    return None


def _fold_text(comparison: Comparison, text: str) -> str | None:
    if comparison is Comparison.TEXT:
        return text.rstrip(" ")
    if comparison is Comparison.INTEGER:
        return str(int(text)) if _INTEGER.fullmatch(text) else None
    if comparison is Comparison.UUID:
        digits = text.lower().replace("-", "")
        return digits if _UUID.fullmatch(digits) else None
    return _NOT_ALPHANUMERIC.sub("", text.lower()) if text.isascii() else None
