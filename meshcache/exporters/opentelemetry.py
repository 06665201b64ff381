"""Export a node's metrics, and spans for its loads, to OpenTelemetry.

    from meshcache.exporters.opentelemetry import observe, trace
    observe()
    trace()

By default each process exports its own counters, for the backend to sum.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Final, final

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

from meshcache.clock import monotonic
from meshcache.exporters.series import (
    CALLS_MEANING,
    Series,
    list_migration_series,
    list_series,
)
from meshcache.nodes import Node, node
from meshcache.redaction import are_keys_shown
from meshcache.runtime.metrics.calls import BOUNDS, OPERATIONS, CallLog
from meshcache.runtime.metrics.tracing import title, trace_with

__all__ = ["observe", "trace"]

_SNAPSHOT_SECONDS: Final = 1.0


def observe(
    provider: MeterProvider | None = None,
    of: Callable[[], Node] = node,
    *,
    per_process: bool = True,
    histogram: bool = True,
) -> None:
    """Register every metric as `meshcache.<section>.<name>`.

    Args:
        provider: the meter provider; by default the global one.
        of: returns the node; by default this process's node.
        per_process: export this process's counters, for a backend that sums what each
            process pushes. Pass False for the host's totals if one worker is scraped.
        histogram: record this process's calls to other hosts in `meshcache.call`.
            OpenTelemetry cannot observe a histogram, so each such call pays for it.
    """
    meter = (provider or get_meter_provider()).get_meter("meshcache")
    snapshot = _Snapshot(lambda: of().stats() if per_process else of().host_stats())
    for series in (*list_series(), *list_migration_series(per_process=per_process)):
        name, metric = series.format_name("."), series.metric
        callbacks = [partial(snapshot.observe, series)]
        unit = {"bytes": "By", "seconds": "s"}.get(metric.unit, "")
        if metric.kind == "counter":
            meter.create_observable_counter(name, callbacks, unit, metric.meaning)
        else:
            meter.create_observable_gauge(name, callbacks, unit, metric.meaning)
    if histogram:
        create = partial(meter.create_histogram, "meshcache.call", "s", CALLS_MEANING)
        try:
            record = create(explicit_bucket_boundaries_advisory=BOUNDS).record
        except TypeError:  # Before OpenTelemetry 1.30, only a view can set the buckets.
            record = create().record
        labels = {operation: {"operation": operation} for operation in OPERATIONS}
        CallLog.listener = lambda operation, seconds: record(seconds, labels[operation])


@final
class _Snapshot:
    """Reads the stats once per collection, which calls back once for each metric."""

    def __init__(self, read_stats: Callable[[], Mapping[str, Any]]) -> None:
        self._read_stats = read_stats
        self._stats: Mapping[str, Any] = {}
        self._served: set[Series] = set()
        self._expires = 0.0

    def observe(self, series: Series, _: CallbackOptions) -> Iterable[Observation]:
        if series in self._served or monotonic() >= self._expires:
            self._stats, self._served = self._read_stats(), set()
            self._expires = monotonic() + _SNAPSHOT_SECONDS
        self._served.add(series)
        return [
            Observation(value, dict(zip(series.labels, labels, strict=True)))
            for labels, value in series.read(self._stats)
        ]


def trace(provider: TracerProvider | None = None) -> None:
    """Create a span for each call that waits for a load. Local hits create none.

    A load that runs in another process (`fill="owner"`) adds a span to the same trace.
    The attribute `meshcache.cache` names the cache or function, and `meshcache.tier`
    says where the read was answered. Of a loader's exception, only the type is kept.

    Args:
        provider: the tracer provider; by default the global one.
    """
    trace_with(
        _SpanFactory((provider or get_tracer_provider()).get_tracer("meshcache"))
    )


@final
class _ReadSpan:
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
class _SpanFactory:
    """Creates OpenTelemetry spans for reads and loads.

    It implements `meshcache.runtime.metrics.tracing.Tracer`.
    """

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    @contextmanager
    def _start_span(self, name: str, **options: Any) -> Iterator[Span]:
        """Start a span that omits exception messages, which often quote the key."""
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
    def read(self, region: str) -> Iterator[_ReadSpan]:
        name = title(region)
        with self._start_span(
            f"get {name}", attributes={"meshcache.cache": name}
        ) as span:
            yield _ReadSpan(span)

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
