"""The members that a node probes: its few successors in the order of ids.

SWIM probes all members in turn, which would need a connection between every pair. Here
each member has a few fixed watchers, enough to confirm a suspicion. Ids are random, and
nodes that agree on the members agree on the watchers.

A silent member stays watched, and one more is added for each. So a small group that is
cut off probes all other members in a logarithmic number of rounds.
"""

from __future__ import annotations

from typing import final

from meshcache.membership.roster import Roster
from meshcache.model import Member, NodeId, State


@final
class WatchedMembers:
    """The members that this node probes in turn. Confined to the I/O thread.

    Args:
        roster: all members.
        watchers: the number of nodes that watch each member.
    """

    __slots__ = ("_at", "_live", "_roster", "_watched", "_watchers")

    def __init__(self, roster: Roster, watchers: int) -> None:
        self._roster = roster
        self._watchers = watchers
        self._live: tuple[Member, ...] | None = None
        self._watched: dict[NodeId, Member] = {}
        self._at = NodeId(b"")

    def next(self) -> Member | None:
        """Return the next member to probe."""
        self.update_targets()
        order = [*self._watched]
        if not order:
            return None
        at = order.index(self._at) + 1 if self._at in self._watched else 0
        self._at = order[at % len(order)]
        return self._watched[self._at]

    def update_targets(self) -> list[Member]:
        """Update the watched members; return those added because others are silent."""
        live = self._roster.live()
        if live is self._live:
            return []
        self._live = live
        before, self._watched = self._watched, {}
        silent = 0
        for member in self._following():
            if len(self._watched) >= silent + max(self._watchers, silent):
                break
            self._watched[member.node_id] = member
            silent += member.state is State.SUSPECT
        new = [m for i, m in self._watched.items() if i not in before]
        return new if silent else []

    def _following(self) -> list[Member]:
        """Return all others, beginning with the one whose id is next."""
        me = self._roster.me.node_id
        return sorted(self._roster.live(), key=lambda m: (m.node_id < me, m.node_id))
