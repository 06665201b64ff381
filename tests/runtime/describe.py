"""The page of the reference that lists every number, made from their declarations."""

from __future__ import annotations

from collections.abc import Iterator
from inspect import cleandoc
from typing import Final

from meshcache.runtime.deprecated_stats import DEPRECATED_STATS
from meshcache.runtime.metrics import SECTIONS

__all__ = ["page"]

_INTRODUCTION: Final = """\
# Metrics

<!-- Made by `python -m tests.runtime.describe > docs/reference/metrics.md`. -->

`node.stats()` returns these numbers in nested dicts, one for each section.
A *counter* grows from the start of the node; a *gauge* says how things are now.
The sections from `near` on are there while the node runs.

At the top level, `state` is the node's state as text, and `native` says whether the
compiled functions are in use.
"""


def page() -> str:
    """Return the page of the reference, in Markdown."""
    return "\n".join([_INTRODUCTION, *_sections(), *_deprecated_keys()])


def _sections() -> Iterator[str]:
    for name, section in SECTIONS.items():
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
