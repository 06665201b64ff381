"""Tracing hooks for calls that wait for a load, and for loads run for other nodes.

Install a tracer from `meshcache.exporters` with `trace_with`. Local hits are not
traced, because a span costs many times more than the read.

The caller's trace headers travel with the arguments to the process that loads. A
process that cannot decode them leaves the load to the caller.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Final, Protocol

from meshcache.hashing import split_region

MAX_HEADERS: Final = 16_384
"""The maximum bytes of trace headers per call: twice the W3C baggage limit."""


class Span(Protocol):
    """A call that waits for a value."""

    def headers(self) -> Mapping[str, str]:
        """Return the HTTP headers that propagate this trace."""

    def answered(self, tier: str) -> None:
        """Record the tier that answered: a key of `stats()["reads"]`."""


class Tracer(Protocol):
    """Creates spans. Must be thread-safe, and must not raise."""

    def read(self, region: str) -> AbstractContextManager[Span]:
        """Return the span of a call that waits for a value in *region*; see `title`."""

    def load(
        self, region: str, headers: Mapping[str, str]
    ) -> AbstractContextManager[object]:
        """Return the span of a load that this process runs for another node.

        Args:
            region: as for `read`.
            headers: the caller's trace headers; empty if it has none.
        """


_MARK: Final = b"\xff"
"""Precedes a 4-byte length and the headers. Encoded arguments never start with it."""
_NOTHING: Final = nullcontext()
_tracer: Tracer | None = None


def trace_with(chosen: Tracer | None) -> None:
    """Make *chosen* the tracer of this process."""
    global _tracer  # noqa: PLW0603 - one for the process, as the caches are
    _tracer = chosen


def tracer() -> Tracer | None:
    """Return the tracer of this process, if any."""
    return _tracer


def title(region: str) -> str:
    """Return a region's display name: its cache or its memoized function."""
    cache, function, _ = split_region(region)
    return function or cache


def pack(headers: Mapping[str, str], args: bytes) -> bytes:
    """Prefix *args* with *headers*, unless those are empty or too long."""
    packed = json.dumps(dict(headers)).encode()
    if not headers or len(packed) > MAX_HEADERS:
        return args
    return _MARK + len(packed).to_bytes(4, "little") + packed + args


def unpack(args: bytes) -> tuple[dict[str, str], bytes]:
    """Return the headers and arguments that `pack` has joined."""
    if args[:1] != _MARK:
        return {}, args
    end = 5 + int.from_bytes(args[1:5], "little")
    return json.loads(args[5:end]), args[end:]


def continued(
    region: str, headers: Mapping[str, str]
) -> AbstractContextManager[object]:
    """Return a span for a load that continues the caller's trace."""
    return _NOTHING if _tracer is None else _tracer.load(region, headers)
