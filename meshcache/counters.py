"""Counters and gauges: each is declared once, with its unit and its meaning.

Each component declares its metrics in a dataclass. `node.stats()`, the exporters and
docs/reference/metrics.md are generated from these declarations:

    @dataclass(slots=True, repr=False, eq=False)
    class LoadCounters(Counters):
        begun: int = counter("loads begun")
        open: int = gauge("loads under way")
"""

from __future__ import annotations

from dataclasses import field, fields
from functools import cache
from typing import Any, Literal, NamedTuple


class Metric(NamedTuple):
    """The description of a metric.

    Attributes:
        name: its key within its section of `node.stats()`.
        kind: "counter" for a running total, or "gauge" for a current value.
        unit: "bytes", "seconds", or "" for a count.
        meaning: the help text.
    """

    name: str
    kind: Literal["counter", "gauge"]
    unit: str
    meaning: str


def counter(meaning: str, unit: str = "") -> Any:
    """Declare a metric that only increases while the node runs."""
    return field(default=0, metadata={"kind": "counter", "of": (unit, meaning)})


def gauge(meaning: str, unit: str = "") -> Any:
    """Declare a metric that reports a current value."""
    return field(default=0, metadata={"kind": "gauge", "of": (unit, meaning)})


class Counters:
    """The base class of dataclasses whose fields are one component's metrics."""

    __slots__ = ()

    @classmethod
    @cache
    def metrics(cls) -> tuple[Metric, ...]:
        """Return the descriptions of the metrics, in declaration order."""
        found = fields(cls)  # type: ignore[arg-type] # each subclass is a dataclass
        return tuple(
            Metric(f.name, f.metadata["kind"], *f.metadata["of"]) for f in found
        )

    def as_dict(self) -> dict[str, int]:
        """Return the current values by metric name."""
        return {metric.name: getattr(self, metric.name) for metric in self.metrics()}
