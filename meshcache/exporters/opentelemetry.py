"""The node's numbers, and spans of loads, for OpenTelemetry.

    from meshcache.exporters.opentelemetry import observe, trace
    observe()
    trace()

Numbers are read when they are collected, and cost nothing between.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, final

from opentelemetry.metrics import (
    CallbackOptions,
    MeterProvider,
    Observation,
    get_meter_provider,
)
from opentelemetry.propagate import extract, inject
from opentelemetry.trace import (
    Span,
    SpanKind,
    StatusCode,
    Tracer,
    TracerProvider,
    get_tracer_provider,
)

from meshcache.counters import Metric
from meshcache.nodes import Node, node
from meshcache.redaction import are_keys_shown
from meshcache.runtime.metrics import READS, SECTIONS
from meshcache.runtime.tracing import title, trace_with

__all__ = ["observe", "trace"]


def observe(
    provider: MeterProvider | None = None, of: Callable[[], Node] = node
) -> None:
    """Have all numbers of a node collected, as `meshcache.<section>.<name>`.

    Reads are one metric, `meshcache.reads`, with the tier that answered as attribute.

    Args:
        provider: of meters; None is the global one.
        of: returns the node; by default the one of this process.
    """
    meter = (provider or get_meter_provider()).get_meter("meshcache")
    for section, counters in SECTIONS.items():
        if section == READS:
            meter.create_observable_counter(
                "meshcache.reads",
                [partial(_tiers, of)],
                description="reads, by the tier that answered",
            )
            continue
        for metric in counters.metrics():
            name = ".".join(filter(None, ("meshcache", section, metric.name)))
            look = [partial(_one, of, section, metric)]
            unit = {"bytes": "By", "seconds": "s"}.get(metric.unit, "")
            if metric.kind == "counter":
                meter.create_observable_counter(name, look, unit, metric.meaning)
            else:
                meter.create_observable_gauge(name, look, unit, metric.meaning)


def _one(
    of: Callable[[], Node], section: str, metric: Metric, _: CallbackOptions
) -> Iterable[Observation]:
    stats = of().stats()
    value = (stats.get(section, {}) if section else stats).get(metric.name)
    return () if value is None else (Observation(value),)


def _tiers(of: Callable[[], Node], _: CallbackOptions) -> Iterable[Observation]:
    for tier, count in of().stats()[READS].items():
        yield Observation(count, {"tier": tier})


def trace(provider: TracerProvider | None = None) -> None:
    """Have a span made of each call that waits for a load, wherever that runs.

    One that another process runs (`fill="owner"`) has a span of its own there, in the
    same trace. What this host's memory answers makes no span.

    Args:
        provider: of tracers; None is the global one.
    """
    trace_with(_Spans((provider or get_tracer_provider()).get_tracer("meshcache")))


@final
class _Waiting:
    """The span of a call that waits for a value."""

    def __init__(self, span: Span) -> None:
        self._span = span

    def headers(self) -> Mapping[str, str]:
        carrier: dict[str, str] = {}
        inject(carrier)
        return carrier

    def answered(self, tier: str) -> None:
        self._span.set_attribute("meshcache.tier", tier)


@final
class _Spans:
    """Makes the spans; see `meshcache.runtime.tracing.Tracer`."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    @contextmanager
    def _start_span(self, name: str, **options: Any) -> Iterator[Span]:
        """Record only the type of an exception, whose text often quotes the key."""
        shown = are_keys_shown()
        with self._tracer.start_as_current_span(
            name, record_exception=shown, set_status_on_exception=shown, **options
        ) as span:
            try:
                yield span
            except Exception as error:
                if not shown:
                    kind = type(error).__qualname__
                    span.add_event("exception", {"exception.type": kind})
                    span.set_status(StatusCode.ERROR, kind)
                raise

    @contextmanager
    def read(self, region: str) -> Iterator[_Waiting]:
        name = title(region)
        with self._start_span(
            f"get {name}", attributes={"meshcache.cache": name}
        ) as span:
            yield _Waiting(span)

    def load(
        self, region: str, headers: Mapping[str, str]
    ) -> AbstractContextManager[Span]:
        name = title(region)
        return self._start_span(
            f"load {name}",
            context=extract(headers),
            kind=SpanKind.SERVER,
            attributes={"meshcache.cache": name},
        )
