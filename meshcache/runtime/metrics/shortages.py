"""Judge the shortages of CPU that members report, whose times are relative to now."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from meshcache.host.cpu import SAMPLE_SECONDS, Shortage

WINDOW_SECONDS: Final = 60.0
MIN_SECONDS_AT_LIMIT: Final = 15.0
"""A shorter time within the window is usual, for example while workers start."""

CPU_REMEDY: Final = (
    "Give the host more CPU. If it runs tasks or batch jobs, set observer=True "
    "(MESHCACHE_OBSERVER=true) there, so that it owns no keys."
)


def read_shortages(report: Mapping[str, Any]) -> list[Shortage]:
    """Return the shortages in a member's report, which may be empty."""
    return [*map(Shortage._make, report.get("environment", {}).get("shortages", ()))]


def describe_throttling(shortages: Iterable[Shortage]) -> str | None:
    """Return a phrase about a process's host, if that keeps reaching its CPU limit."""
    seconds = sum(
        each.end - max(each.start, -WINDOW_SECONDS)
        for each in shortages
        if each.is_at_limit and each.end > -WINDOW_SECONDS
    )
    if seconds < MIN_SECONDS_AT_LIMIT:
        return None
    return f"was at its CPU limit for {seconds:.0f} s of the last minute"


def explain_wait(
    shortages: Iterable[Shortage], age: float, seconds: float
) -> str | None:
    """Return why a host lacked CPU in a wait of *seconds* that ended *age* ago."""
    # A shortage may have gone on since it was sampled.
    during = [
        each
        for each in shortages
        if each.start <= -age and each.end + SAMPLE_SECONDS >= -age - seconds
    ]
    if not during:
        return None
    return "at its limit" if any(s.is_at_limit for s in during) else "queued for a CPU"
