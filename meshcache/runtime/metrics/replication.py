"""Summarize handovers and backups by host, for `status` and the dashboard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def read_progress(stats: Mapping[str, Any]) -> dict[str, int]:
    """Return a member's figures. The first two are its own, the rest its host's."""
    engine = stats.get("engine", {})
    return {
        "sent": engine.get("replication_bytes_sent", 0),
        "received": engine.get("replication_bytes_received", 0),
        "remaining": engine.get("handover_bytes_remaining", 0),
        "lag_bytes": engine.get("backup_lag_bytes", 0),
        "lag_ms": engine.get("backup_lag_ms", 0),
    }


def describe_progress(members: Iterable[Mapping[str, int]]) -> str:
    """Return one line for the members of a host; empty if nothing has moved."""
    rows = list(members)
    amounts = {
        "sent": sum(row["sent"] for row in rows),
        "received": sum(row["received"] for row in rows),
        "remaining": max(row["remaining"] for row in rows),
        "of backup lag": max(row["lag_bytes"] for row in rows),
    }
    return ", ".join(f"{n / 1e6:.1f} MB {name}" for name, n in amounts.items() if n)
