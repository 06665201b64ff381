"""Sizes, durations, counts and flags, as people write them.

Each reader converts an argument or the text of a variable, or raises `ValueError` with
an example of valid input. The `show_` functions format values for docs and errors.
"""

from __future__ import annotations

import re
from collections.abc import Container
from contextlib import suppress
from datetime import timedelta
from fractions import Fraction
from math import inf
from typing import Final

# A bare letter is decimal, as in Kubernetes and Redis. Docker reads it as binary, so
# a value copied from there errs towards less memory.
_SIZES: Final = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", 1)
    for suffix, base in (("", 1000), ("b", 1000), ("i", 1024), ("ib", 1024))
}
_SIZE_NAMES: Final = ("TiB", "TB", "GiB", "GB", "MiB", "MB", "KiB", "kB")
_DURATIONS: Final = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), Fraction(1, 1000)),
    **dict.fromkeys(("", "s", "sec", "secs", "second", "seconds"), Fraction(1)),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), Fraction(60)),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), Fraction(3600)),
    **dict.fromkeys(("d", "day", "days"), Fraction(86_400)),
}
_FLAGS: Final = {
    "1": True,
    "true": True,
    "yes": True,
    "on": True,
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}
_NUMBER: Final = r"(?:[0-9][0-9_]*(?:\.[0-9]+)?|\.[0-9]+)(?:e[+-]?[0-9]{1,2})?"
_TERM: Final = re.compile(rf"({_NUMBER})\s*([a-z]*)\s*")
_MAX_LENGTH: Final = 40
"""Characters in a quantity, including its units."""


def count(value: object) -> int:
    """Read a whole number: `8`, `"8"`, `"10_000"`, or `"1e+06"` as Helm prints it."""
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, str) and len(value) <= _MAX_LENGTH:
        with suppress(ValueError):
            return int(value)
        match _split_terms(value, {"": 1}):
            # Without an exponent, "10.000" could mean ten thousand.
            case [(number, _)] if number.denominator == 1 and "e" in value.lower():
                return int(number)
    raise ValueError("not a whole number; write one such as 8 or 10_000")


def size(value: object) -> int:
    """Read bytes, rounding down: `1000`, `"64M"` (10^6) or `"1.2GiB"` (2^30)."""
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    match _split_terms(value, _SIZES):
        case [(number, unit)] if _SIZES[unit] > 1 or number.denominator == 1:
            return int(number * _SIZES[unit])
    raise ValueError("not a size; write bytes, or a unit such as 64MB or 1GiB")


def seconds(value: object) -> float:
    """Read a duration: `1.5`, `"500ms"`, `"2s"`, `"1h30m"` or a `timedelta`."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    try:
        if isinstance(value, (int, float)) and not isinstance(value, bool):
            return float(value)
    except OverflowError:
        return inf
    terms = _split_terms(value, _DURATIONS)
    if not terms or (len(terms) > 1 and not all(unit for _, unit in terms)):
        raise ValueError("not a duration; write seconds, or a unit such as 500ms or 5m")
    return float(sum(number * _DURATIONS[unit] for number, unit in terms))


def flag(value: object) -> bool:
    """Read yes or no: a `bool`, or `true`, `yes`, `on`, `1` and their opposites."""
    if isinstance(value, bool):
        return value
    known = _FLAGS.get(value.strip().lower()) if isinstance(value, str) else None
    if known is None:
        raise ValueError("neither yes nor no; write true or false")
    return known


def text(value: object) -> str:
    """Read a string; other types are not converted."""
    if not isinstance(value, str):
        raise ValueError("not a string")  # noqa: TRY004 - one error for every reader
    return value


def _split_terms(value: object, units: Container[str]) -> list[tuple[Fraction, str]]:
    """Return the exact numbers and units in "1h30m", or nothing if it is invalid."""
    if not isinstance(value, str) or len(value) > _MAX_LENGTH:
        return []
    if re.search(r"\d,\d", value):
        raise ValueError("ambiguous because of its comma; write 1.5 or 1500")
    quantity = value.strip().lower()
    terms = _TERM.findall(quantity)
    if _TERM.sub("", quantity) or any(unit not in units for _, unit in terms):
        return []
    return [(Fraction(number.replace("_", "")), unit) for number, unit in terms]


def show_size(value: int) -> str:
    """Return the shortest exact way to write a number of bytes."""
    for name in _SIZE_NAMES:
        whole, rest = divmod(value, _SIZES[name.lower()])
        if whole and not rest:
            return f"{whole}{name}"
    return str(value)


def show_seconds(value: float) -> str:
    """Return a short, exact way to write a duration."""
    for unit in ("d", "h", "m"):
        whole, rest = divmod(Fraction(value), _DURATIONS[unit])
        if whole and not rest:
            return f"{whole}{unit}"
    millis = f"{value * 1000:.0f}ms"
    if 0 < value < 1 and seconds(millis) == value:
        return millis
    whole_seconds = f"{value:.0f}"
    return f"{whole_seconds}s" if float(whole_seconds) == value else f"{value!r}s"
