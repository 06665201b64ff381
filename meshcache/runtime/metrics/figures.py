"""Figures per cache and per memoized function, computed from raw counts.

Raw counts can be added across processes and hosts. Figures cannot, because they include
an estimate, so they are computed last.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from meshcache.counters import Counters, counter, gauge
from meshcache.hashing import split_region
from meshcache.model import Member, NodeId
from meshcache.store.accounts import SESSIONS, Usage, fit_name, hash_name

Counts: TypeAlias = Mapping[str, Mapping[str, int]]
"""Raw counts by the name of their cache or function. Zeros may be left out."""

COLUMNS: Final = (
    *("near", "host", "peer", "fill", "local", "miss"),
    *("loads", "loaded_keys", "load_micros", "raised", "stale", "unstored"),
    *("audits", "audit_errors", "audit_mismatches", "mismatch_age_micros"),
    *("writes", "deletes", "invalidations", "unanswered"),
)
"""The raw counts in a row of the host's file. Releases share it, and it is full."""

SESSIONS_NOTE: Final = "their reads and writes count in the cache that has them"


@dataclass(slots=True, repr=False, eq=False)
class CacheFigures(Counters):
    """The figures of one cache or memoized function."""

    near_hits: int = counter("hits in the near cache")
    host_hits: int = counter("hits in this host's store or copies")
    peer_hits: int = counter("hits on another host")
    misses: int = counter("reads that found nothing, or were answered by a load")
    unanswered: int = counter("reads that gave up waiting for their key's host")
    writes: int = counter("keys that were set, added, incremented or touched")
    deletes: int = counter("keys that the application deleted, stored or not")
    invalidations: int = counter(
        "tags and patterns that it invalidated, its clears, and its results that went "
        "with a table, an inner call or a tag that their load had gained"
    )
    expiries: int = counter("entries that the host's store has found expired")
    stale: int = counter("hits that were served an expired value")
    loads: int = counter("loader calls, without those of audits")
    load_seconds: float = counter("time spent in those loader calls", "seconds")
    errors: int = counter("reads whose load failed or timed out")
    unstored: int = counter("loaded values that could not be stored")
    saved_seconds: float = gauge(
        "estimated load time saved: hits times the mean load time per key", "seconds"
    )
    entries: int = gauge("entries in the host's store, with backups and dead ones")
    bytes: int = gauge("size of those entries, with keys and headers", "bytes")
    evictions: int = counter("live entries evicted from the host's store")
    audits: int = counter("audits completed")
    audit_errors: int = counter("audits that failed, usually because the loader raised")
    audit_mismatches: int = counter("audits that invalidated an outdated entry")
    audit_mismatch_age_seconds: float = counter(
        "sum of the ages of those outdated entries", "seconds"
    )


def shorten_name(region: str) -> str:
    """Return `cache` or `cache|function`: no version, and cut as the store cuts it."""
    name = region.encode(errors="replace")
    return "|".join(filter(None, split_region(fit_name(name, hash_name(name)))[:2]))


def is_counted(name: str, figure: str) -> bool:
    """Return whether a row has this figure. Only the store tells sessions apart."""
    return name != SESSIONS or figure in Usage._fields


def merge_counts(parts: Iterable[Counts]) -> Counts:
    """Add up counts by name."""
    totals: dict[str, dict[str, int]] = {}
    for part in parts:
        for name, counts in part.items():
            total = totals.setdefault(name, {})
            for key, number in counts.items():
                if number:
                    total[key] = total.get(key, 0) + number
    return totals


def collect_host_counts(
    members: Iterable[Member], reports: Mapping[NodeId, Mapping[str, Any]]
) -> dict[bytes, Counts]:
    """Return each host's counts, from the latest of its members' `Node.reports`."""
    found = [(m.host_id, reports[m.node_id]) for m in members if m.node_id in reports]
    found.sort(key=lambda pair: pair[1]["at"])
    return {
        host_id: report["caches"] for host_id, report in found if "caches" in report
    }


def compute_figures(
    counts: Counts, timings: Counts | None = None
) -> dict[str, dict[str, Any]]:
    """Return the `CacheFigures` of each name, as dicts.

    *timings* supply the mean load time of a name that has no load in *counts*.
    """
    return {
        name: _compute_row(Counter(counts[name]), (timings or {}).get(name, {}))
        for name in sorted(counts)
    }


def _compute_row(raw: Counter[str], fallback: Mapping[str, int]) -> dict[str, Any]:
    timed = raw if raw["loaded_keys"] else Counter(fallback)
    mean_seconds = timed["load_micros"] / 1e6 / max(1, timed["loaded_keys"])
    return {metric.name: raw[metric.name] for metric in CacheFigures.metrics()} | {
        "near_hits": raw["near"],
        "host_hits": raw["host"],
        "peer_hits": raw["peer"],
        "misses": raw["miss"] + raw["fill"] + raw["local"],
        "load_seconds": raw["load_micros"] / 1e6,
        "errors": raw["raised"],
        "saved_seconds": (raw["near"] + raw["host"] + raw["peer"]) * mean_seconds,
        "audit_mismatch_age_seconds": raw["mismatch_age_micros"] / 1e6,
    }


def is_in_use(counts: Mapping[str, object]) -> bool:
    """Return whether a cache has counted more than a mistyped command leaves behind."""
    return bool(counts.keys() - {"invalidations", "deletes"})
