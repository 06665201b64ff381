"""What the transport needs to know about the engine's objects."""

from __future__ import annotations

from typing import Any, Protocol


class Upstream(Protocol):
    """A process of another host that serves requests.

    Attributes:
        address: where it listens.
        epoch: identifies the process.
        used: set at every request.
        gone: whether callers should stop waiting for its replies.
        patience: seconds of silence after which a sibling may do better.
        late_after: seconds of silence after which its data port is checked.
        is_replaced: whether a sibling has taken its place.
    """

    address: str
    epoch: int
    used: bool
    gone: bool
    patience: float
    late_after: float
    is_replaced: bool

    def report_silence(self, now: float, *, is_late: bool) -> None:
        """Tell the engine that a request has waited for `patience`, or is late."""

    @property
    def is_dead(self) -> bool:
        """Whether it was declared dead."""


class RequestHandler(Protocol):
    """Lets compiled code serve requests from this host's store."""

    def get_context(self) -> tuple[Any, ...]:
        """Return the arguments with which compiled code serves requests."""

    def record_served(self, hits: int, misses: int, leases: int) -> None:
        """Count what compiled code has served."""
