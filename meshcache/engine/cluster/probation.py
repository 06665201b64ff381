"""Keep a short-lived job from taking partitions.

A script that only uses a cache starts a node as a side effect, and usually exits within
seconds. Moving a share of the cluster's data there and back would put that data at risk
for nothing. Such a node therefore joins with weight 0, and announces its real weight
once it has lasted, or as soon as the cluster has no other owner.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

from meshcache.engine.cluster.router import Router
from meshcache.engine.context import Context

PROBATION_SECONDS: Final = 10.0


@final
class Probation:
    """The `weight` that a node has yet to announce. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        router: Router,
        weight: int,
        announce: Callable[[int], None],
    ) -> None:
        self._context = context
        self._router = router
        self._announce = announce
        self.weight = weight

    def end(self) -> None:
        """Announce the withheld weight, so that this host gets its partitions."""
        weight, self.weight = self.weight, 0
        if weight:
            self._announce(weight)

    def end_if_due(self) -> bool:
        """End the probation if it has expired or is needless; return whether done."""
        if not self.weight:
            return False
        context = self._context
        owners = {member.host_id for member in self._router.table.members}
        lasted = context.now >= context.started_at + PROBATION_SECONDS
        if lasted or not owners or context.me.host_id in owners:
            self.end()
        return not self.weight
