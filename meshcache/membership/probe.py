"""Direct and indirect probes (SWIM section 3.1, Lifeguard section IV.A).

t = 0              Ping to the target
timeout            no ack: PingReq to k helpers
0.8 timeout later  each helper without an ack sends a Nack
interval           the probe fails, unless an ack has arrived
"""

from __future__ import annotations

from typing import Final, final

from meshcache.model import NodeId
from meshcache.wire.outgoing import Route

NACK_FRACTION: Final = 0.8
"""The fraction of its time budget after which a helper sends a nack."""


_LATE_ACK_BUDGETS: Final = 4.0
"""Time budgets during which a late ack is still relayed."""


@final
class Probe:
    """One probe of one member. Confined to the I/O thread."""

    __slots__ = (
        "ends_at",
        "epoch",
        "helpers",
        "indirect_at",
        "nacked",
        "seq",
        "target",
    )

    def __init__(
        self, seq: int, target: NodeId, epoch: int, indirect_at: float, ends_at: float
    ) -> None:
        self.seq = seq
        self.target = target
        self.epoch = epoch
        self.indirect_at: float | None = indirect_at
        self.ends_at = ends_at
        self.helpers: list[NodeId] = []
        self.nacked: list[NodeId] = []

    @property
    def deadline(self) -> float:
        """The time of the probe's next step."""
        return self.ends_at if self.indirect_at is None else self.indirect_at

    def nack(self, helper: NodeId) -> bool:
        """Record a helper's nack; return whether it is the first from that helper."""
        if helper not in self.helpers or helper in self.nacked:
            return False
        self.nacked.append(helper)
        return True


@final
class IndirectProbe:
    """A probe made for another node. Confined to the I/O thread."""

    __slots__ = ("ends_at", "nack_at", "origin_seq", "route", "target")

    def __init__(
        self, route: Route, origin_seq: int, target: NodeId, now: float, budget: float
    ) -> None:
        self.route = route
        self.origin_seq = origin_seq
        self.target = target
        self.nack_at: float | None = now + NACK_FRACTION * budget
        self.ends_at = now + _LATE_ACK_BUDGETS * budget

    @property
    def deadline(self) -> float:
        """The time of the relay's next step."""
        return self.ends_at if self.nack_at is None else self.nack_at
