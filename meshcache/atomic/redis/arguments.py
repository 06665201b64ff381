"""Argument parsing, arithmetic and error messages that several commands share."""

from __future__ import annotations

import re
from typing import Final

from meshcache.atomic.record import MAX_TTL_MS, CommandError

_MAX_PATTERN_BYTES: Final = 16_384

SYNTAX_ERROR: Final = "ERR syntax error"
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
NOT_AN_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_A_FLOAT: Final = "ERR value is not a valid float"
INT64: Final = range(-(2**63), 2**63)

_MAX_INTEGER_BYTES: Final = 20
_FLOAT: Final = rb"[+-]?(\d{1,2500}(\.\d{0,2500})?|\.\d{1,2500})([eE][+-]?\d{1,3})?"


def arity_error(name: bytes) -> CommandError:
    """Return the error for a command with too few or too many arguments."""
    return CommandError(f"ERR wrong number of arguments for '{name.decode()}' command")


def parse_integer(text: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Parse a signed 64-bit integer in canonical form, or raise *error*."""
    if len(text) <= _MAX_INTEGER_BYTES and text.removeprefix(b"-").isdigit():
        number = int(text)
        if number in INT64 and text == b"%d" % number:
            return number
    raise CommandError(error)


def add_integers(number: int, delta: int) -> int:
    """Return the sum, unless it overflows 64 bits."""
    if not -(2**63) <= number + delta < 2**63:
        raise CommandError("ERR increment or decrement would overflow")
    return number + delta


def check_float(text: bytes, error: str = NOT_A_FLOAT) -> str:
    """Return *text* if it is a finite decimal number, or raise *error*."""
    if re.fullmatch(_FLOAT, text) is None:
        raise CommandError(error)
    return text.decode()


def add_floats(number: str, delta: str) -> bytes:
    """Return the sum as Redis formats it: no exponent, at most 17 decimals."""
    from decimal import Context, Decimal  # noqa: PLC0415 - slow to import, rarely used

    total = Context(prec=40, traps=[]).add(Decimal(number), Decimal(delta))
    return f"{total:z.17f}".rstrip("0").rstrip(".").encode()


def parse_ttl(
    unit: bytes, text: bytes, command: bytes, wall_ms: int, *, positive: bool = True
) -> int:
    """Return a TTL in milliseconds; 0 if the time has passed.

    Args:
        unit: EX, PX, EXAT or PXAT.
        text: the number.
        command: the name to use in an error.
        wall_ms: the current Unix time.
        positive: whether a number below 1 is an error.
    """
    ms = parse_integer(text) * (1000 if unit.startswith(b"EX") else 1)
    deadline = ms if unit.endswith(b"AT") else ms + wall_ms
    if (positive and ms <= 0) or ms not in INT64 or deadline not in INT64:
        raise CommandError(f"ERR invalid expire time in '{command.decode()}' command")
    return min(max(0, deadline - wall_ms), MAX_TTL_MS)


def parse_cursor(text: bytes) -> int:
    """Parse the cursor of SCAN, HSCAN or SSCAN."""
    return parse_integer(text, "ERR invalid cursor") % 2**64


def parse_scan_options(
    options: list[bytes], *, allow_type: bool = False
) -> tuple[bytes, bytes | None]:
    """Return the MATCH pattern and the TYPE. COUNT is only a hint, and is ignored."""
    pattern, type_name = b"*", None
    for name, value in zip(options[::2], options[1::2], strict=False):
        if name.upper() == b"MATCH":
            pattern = value
        elif name.upper() == b"TYPE" and allow_type:
            type_name = value.lower()
        elif name.upper() != b"COUNT" or parse_integer(value) < 1:
            raise CommandError(SYNTAX_ERROR)
    if len(options) % 2:
        raise CommandError(SYNTAX_ERROR)
    return check_pattern(pattern), type_name


def check_pattern(pattern: bytes) -> bytes:
    """Return a glob pattern, unless compiling it would hold up other clients."""
    if len(pattern) > _MAX_PATTERN_BYTES:
        raise CommandError(
            f"ERR the pattern has {len(pattern)} bytes, and the limit is "
            f"{_MAX_PATTERN_BYTES}; shorten it with *"
        )
    return pattern
