"""Generates the metrics reference from the declarations of the counters."""

from __future__ import annotations

from collections.abc import Iterator
from inspect import cleandoc
from typing import Final

from meshcache.runtime.metrics.figures import CacheFigures
from meshcache.runtime.metrics.sections import DEPRECATED_STATS, SECTIONS

__all__ = ["page"]

_INTRODUCTION: Final = """\
# Metrics

<!-- Made by `python -m tests.runtime.metrics.describe > docs/reference/metrics.md`. -->

`node.stats()` returns these metrics in nested dicts, one per section.
A *counter* only grows; a *gauge* is a current value.
The sections from `near` on are present while the node runs.

| source | counters cover |
|---|---|
| `node.stats()` | this process; those that the store keeps cover the host |
| `node.host_stats()`, exporters | all processes of the host, past and present |

Gauges of the store and the outbox describe the host; other gauges describe the process.
`store.max_bytes` is exported as `meshcache_store_max_bytes` to Prometheus, where
counters end in `_total`, and as `meshcache.store.max_bytes` to OpenTelemetry.
`reads` is one metric with the label `tier`.
Prometheus gets `transport.bytes_sent` as `meshcache_transport_sent_bytes_total`, and
also under its earlier name, `meshcache_transport_bytes_sent_bytes_total`. The same
holds for `bytes_received`.

`caches` has a dict for each cache, and for each memoized function as `cache|function`.
These are exported as `meshcache_cache_<key>` with the labels `cache` and `function`.
The three hit counters are one metric, `meshcache_cache_hits`, with the label `tier`.

`calls` has a histogram of how long calls waited for other hosts or for another caller's
load, for each of the operations `read`, `write`, `load` and `invalidate`. For example,
`write_0.001` counts the writes that took between the previous bound and 0.001 s, and
`write_micros` is the time of all writes. It is exported as `meshcache_call_seconds` and
as `meshcache.call`, with the label `operation`.

At the top level, `state` is the node's state as text, and `native` says whether the
compiled functions are in use.
"""


def page() -> str:
    """Return the page of the reference, in Markdown."""
    return "\n".join([_INTRODUCTION, *_sections(), *_deprecated_keys()])


def _sections() -> Iterator[str]:
    for name, section in ({"caches": CacheFigures} | SECTIONS).items():
        title = f"`{name}`" if name else "Top level"
        yield f"## {title}\n"
        yield f"{cleandoc(section.__doc__ or '').partition(chr(10))[0]}\n"
        yield "| key | kind | means |"
        yield "|---|---|---|"
        for metric in section.metrics():
            kind = f"{metric.kind}, {metric.unit}" if metric.unit else metric.kind
            yield f"| `{metric.name}` | {kind} | {metric.meaning} |"
        yield ""


def _deprecated_keys() -> Iterator[str]:
    yield "## Deprecated keys\n"
    yield "These keys of earlier releases stay readable. The exporters omit them.\n"
    yield "| key | now holds |"
    yield "|---|---|"
    yield "| `transport.garbage` | the counters of `garbage` that are not 0 |"
    for section, keys in DEPRECATED_STATS.items():
        for key in filter(keys.get, keys):
            yield f"| `{section}.{key}` | `{' + '.join(keys[key])}` |"
        unused = ", ".join(f"`{section}.{key}`" for key in keys if not keys[key])
        yield f"| {unused} | always 0 |"
    yield ""


if __name__ == "__main__":
    print(page(), end="")
