"""Counters and gauges: each is declared once, with its unit and its meaning.

Each component declares its metrics in a dataclass. `node.stats()`, the exporters and
docs/reference/metrics.md are generated from these declarations:

    @dataclass(slots=True)
    class LoadCounters(Counters):
        begun: int = counter("loads begun")
        open: int = gauge("loads under way")
"""

from __future__ import annotations

from dataclasses import field, fields
from functools import cache
from typing import Any, Literal, NamedTuple

__all__ = ["Counters", "Metric", "counter", "gauge"]


class Metric(NamedTuple):
    """What a number means.

    Attributes:
        name: its key in `node.stats()`, within its section.
        kind: a "counter" only grows while the node runs; a "gauge" is as it is now.
        unit: what is counted: "bytes", "seconds", or "" for things.
        meaning: one phrase for people.
    """

    name: str
    kind: Literal["counter", "gauge"]
    unit: str
    meaning: str


def counter(meaning: str, unit: str = "") -> Any:
    """Declare a number that grows from the node's start."""
    return field(default=0, metadata={"kind": "counter", "of": (unit, meaning)})


def gauge(meaning: str, unit: str = "") -> Any:
    """Declare a number that says how things are now."""
    return field(default=0, metadata={"kind": "gauge", "of": (unit, meaning)})


class Counters:
    """What one part of the node counts: the base of dataclasses of `counter` fields."""

    __slots__ = ()

    @classmethod
    @cache
    def metrics(cls) -> tuple[Metric, ...]:
        """Return what each number means, in the order of their declaration."""
        found = fields(cls)  # type: ignore[arg-type] # each subclass is a dataclass
        return tuple(
            Metric(f.name, f.metadata["kind"], *f.metadata["of"]) for f in found
        )

    def as_dict(self) -> dict[str, int]:
        """Return all numbers by name."""
        return {metric.name: getattr(self, metric.name) for metric in self.metrics()}
