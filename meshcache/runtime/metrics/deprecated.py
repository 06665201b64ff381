"""Keys of `Node.stats()` that earlier releases had, kept readable for their users."""

from __future__ import annotations

from functools import reduce
from operator import getitem
from typing import Any, Final

DEPRECATED_STATS: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "store": {
        "bytes_live": ("store.bytes",),
        "evicted": ("store.evicted_dead", "store.evicted_unexpired"),
        "expired": ("store.evicted_dead",),
        "refused_too_large": ("unstored",),
        **dict.fromkeys(("bytes_dead", "cleared", "revoked_dropped", "superseded"), ()),
    },
    "engine": {
        "flights": ("loads",),
        "joined": ("waited",),
        **dict.fromkeys(("fenced", "flights_open", "late_values", "leases_passed"), ()),
    },
    "handover": {
        "entries": ("engine.entries_arrived",),
        **dict.fromkeys(("found", "sources", "unsealed"), ()),
    },
    "host_wire": dict.fromkeys(
        (
            "callers",
            "connections",
            "fallbacks",
            "garbage",
            "letters",
            "lost",
            "received",
            "sent",
            "timeouts",
            "turned_away",
            "unroutable",
        ),
        (),
    ),
}
"""By section and key, the current metrics whose sum comes closest; none means 0."""


def add_deprecated_stats(stats: dict[str, Any]) -> dict[str, Any]:
    """Add the deprecated keys to the *stats* of a running node, and return them."""
    for section, keys in DEPRECATED_STATS.items():
        for key, sources in keys.items():
            values: list[Any] = [reduce(getitem, s.split("."), stats) for s in sources]
            stats.setdefault(section, {}).setdefault(key, sum(values))
    dropped = {reason: count for reason, count in stats["garbage"].items() if count}
    stats["transport"]["garbage"] = dropped
    return stats
