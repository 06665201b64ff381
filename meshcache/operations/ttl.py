"""Validate the TTLs and timeouts that an application passes."""

from __future__ import annotations

from datetime import timedelta
from typing import Final, TypeAlias

from meshcache.errors import ConfigError
from meshcache.model import Unset

Seconds: TypeAlias = float | timedelta
"""A time, as a number of seconds or as a `timedelta`."""

Ttl: TypeAlias = Seconds | Unset | None
"""None never expires, 0 or less is not stored, and UNSET is the cache's default."""

MAX_TTL: Final = 10 * 365 * 86_400.0
MAX_LOAD_TIMEOUT: Final = 86_400.0


def checked_ttl(ttl: object, what: str) -> float | None:
    """Return a time to live in seconds, or None for no expiry.

    Raises:
        ConfigError: it is negative, not finite, over ten years, or not a duration.
    """
    if ttl is None:
        return None
    seconds = _to_seconds(ttl)
    if seconds is None:
        raise ConfigError(
            f"{what}={ttl!r} is not a number of seconds; pass a number, a timedelta, "
            "or None for no expiry"
        )
    if not 0 <= seconds <= MAX_TTL:
        raise ConfigError(
            f"{what}={ttl!r} must be from 0 to {MAX_TTL:.0f} seconds (ten years), or "
            "None for no expiry"
        )
    return seconds


def checked_entry_ttl(ttl: object) -> float | None:
    """Return a value's TTL in seconds, or None if it never expires.

    Unlike a setting, it may be negative, as a difference of two times can be. That
    counts as 0.

    Raises:
        ConfigError: it is not a finite duration of up to ten years.
    """
    if (type(ttl) is int or type(ttl) is float) and 0 <= ttl <= MAX_TTL:
        return float(ttl)
    seconds = _to_seconds(ttl)
    if seconds is not None and seconds < 0:
        return 0.0
    return checked_ttl(ttl, "ttl")


def checked_timeout(
    timeout: object, what: str = "load_timeout", none_means: str = "the node's setting"
) -> float:
    """Return a time to wait in seconds, or 0 for None.

    Raises:
        ConfigError: it is not positive, not finite, over a day, or not a duration.
    """
    if timeout is None:
        return 0.0
    seconds = _to_seconds(timeout)
    if seconds is None or not 0 < seconds <= MAX_LOAD_TIMEOUT:
        raise ConfigError(
            f"{what}={timeout!r} must be a number of seconds above 0 and up to "
            f"{MAX_LOAD_TIMEOUT:g}, or None for {none_means}"
        )
    return seconds


def _to_seconds(time: object) -> float | None:
    """Return *time* in seconds, or None if it is not a duration."""
    if isinstance(time, timedelta):
        return time.total_seconds()
    if isinstance(time, bool) or not isinstance(time, int | float):
        return None
    try:
        return float(time)
    except OverflowError:
        return float("inf")
