"""Inspect a worker's node: the answering tier, the members and the owners."""

from __future__ import annotations

from typing import TYPE_CHECKING, final

from launcher.ownership import letter
from launcher.summary import TIERS
from launcher.wire import View

if TYPE_CHECKING:
    import meshcache

__all__ = ["Tiers", "view_of"]


@final
class Tiers:
    """Finds the tier that answered the last read. Requires a single reading thread."""

    def __init__(self, node: meshcache.Node) -> None:
        self._node = node
        self._counts = self._now()

    def last(self) -> str:
        """Return the tier whose counter has moved since the last call."""
        counts = self._now()
        moved = [tier for tier in TIERS if counts[tier] != self._counts[tier]]
        self._counts = counts
        assert len(moved) == 1, f"one read moved {moved}"
        return moved[0]

    def skip_reads(self) -> None:
        """Leave out the reads that were made while the replay was paused."""
        self._counts = self._now()

    def _now(self) -> dict[str, int]:
        # This is `stats()["reads"]`. The rest of `stats` is too slow for every read.
        rows = self._node._totals.read().values()  # noqa: SLF001
        return {tier: sum(row.get(tier, 0) for row in rows) for tier in TIERS}


def view_of(node: meshcache.Node, known: View | None) -> View:
    """Return the node's view; the owner map is rebuilt only when the table changed."""
    table = node.table()
    states = {member.node_id.hex(): member.state.name for member in node.members()}
    if known is not None and known.epoch == table.epoch:
        return View(table.epoch, states, known.order, known.owners)
    return View(
        table.epoch,
        states,
        [member.node_id.hex() for member in table.members],
        "".join(map(letter, table.owners)) if table.members else "",
    )
