"""The declarations of the sections, units and meanings in `node.stats()`."""

from __future__ import annotations

from functools import reduce
from operator import getitem
from typing import Any, Final

from meshcache.counters import Counters
from meshcache.engine.counters import EngineCounters
from meshcache.lifecycle.events import EventCounters
from meshcache.lifecycle.gateways import ClientCounters
from meshcache.membership.core import MembershipCounters
from meshcache.runtime.loading.background import RefreshCounters
from meshcache.runtime.metrics.calls import HISTOGRAM_KEYS, SlowCounters
from meshcache.runtime.metrics.counters import Outcomes, Tiers
from meshcache.store.counters import SegmentCounters, StoreCounters
from meshcache.store.near import NearCounters
from meshcache.transport.traffic import InvalidFrames, Traffic

READS: Final = "reads"
"""The section that is exported as one metric, labelled by tier."""

SECTIONS: Final[dict[str, type[Counters]]] = {
    "": Outcomes,
    READS: Tiers,
    "events": EventCounters,
    "gateways": ClientCounters,
    "near": NearCounters,
    "refreshes": RefreshCounters,
    "slow": SlowCounters,
    "store": StoreCounters,
    "engine": EngineCounters,
    "membership": MembershipCounters,
    "transport": Traffic,
    "garbage": InvalidFrames,
}
"""The counters of each section of `node.stats()`; "" is the top level."""

_KEPT_BY_THE_STORE: Final = {
    ("engine", "outbox_overflows"),
    *(("store", metric.name) for metric in SegmentCounters.metrics()),
}

PROCESS_COUNTERS: Final = {
    f"{section}.{metric.name}": (section, metric.name)
    for section, counters in SECTIONS.items()
    for metric in counters.metrics()
    if metric.kind == "counter" and (section, metric.name) not in _KEPT_BY_THE_STORE
} | {f"calls.{key}": ("calls", key) for row in HISTOGRAM_KEYS.values() for key in row}
"""The section and key of each counter that is summed over a host's processes."""


# Keys of `Node.stats()` that earlier releases had, kept readable for their users.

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
