"""From who is there to whom to ask: the partition table, and the routes under it."""

from __future__ import annotations

from typing import Final, final

from meshcache.engine.core import Core
from meshcache.engine.effects import Retabled
from meshcache.engine.handover.hosts import Hosts
from meshcache.engine.partitions.routes import Routes
from meshcache.engine.requests.upstreams import Upstreams
from meshcache.membership.machine import Swim
from meshcache.placement import sets
from meshcache.placement.placement import Placement
from meshcache.placement.table import Table
from meshcache.store.store import Pauses

__all__ = ["Routing"]

PAUSE: Final = 0.002, 0.012
"""Seconds between two steps to a new table, by chance. Each takes a millisecond, in
which this process answers nobody, and all of a host hear of a change at once."""


@final
class Routing:
    """Keeps both as membership has it. Confined to the driver thread.

    Args:
        core: of the engine; has the table and the routes.
        placement: makes the tables.
        swim: who is there.
        upstreams: is told of hosts that are new.
        hosts: looks what is to move when the table has changed.
    """

    def __init__(
        self,
        core: Core,
        placement: Placement,
        swim: Swim,
        upstreams: Upstreams,
        hosts: Hosts,
    ) -> None:
        self._core = core
        self._placement = placement
        self._swim = swim
        self._upstreams = upstreams
        self._hosts = hosts
        self._stale = False

    def changed(self) -> None:
        """Hear that members have changed, and go by those that there are by now.

        This takes several turns; the table is the one before until then.
        """
        core = self._core
        self._stale = True
        if not core.retabling:
            core.retabling = True
            core.run(self._steps(), lambda _none: self._hosts.look())

    def _steps(self) -> Pauses[None]:
        core, placement = self._core, self._placement
        while self._stale:
            yield 0.0  # All messages of a turn have it done once.
            while not placement.ready(members := self._swim.owners()):
                yield PAUSE[0]
            self._stale = False
            old, table = core.table, placement.update(members)
            moves = table.homes is not old.homes
            if moves:
                yield core.rng.uniform(*PAUSE)
            self._ask_by(table)
            if table is not old:
                core.out.append(Retabled(table))
            if moves:
                yield core.rng.uniform(*PAUSE)
        core.retabling = False

    def _ask_by(self, table: Table) -> None:
        """Go by *table*: some of what it says are hosts to ask only later."""
        core, there, routes = self._core, self._others(), self._core.routes
        old, core.table = core.table, table
        if table.homes is not old.homes or routes.there - there:
            before = self._asked_so_far()
            core.routes = Routes(table.homes, before, there, core.me.home, routes.lost)
            # Who held these told of writes there.
            core.renew(core.routes.changed)
            self._upstreams.expect(there - routes.there)

    def _others(self) -> set[bytes]:
        """Return the other hosts that answer."""
        core = self._core
        return {p.member.home for p in core.peers if p.usable} - {core.me.home}

    def _asked_so_far(self) -> list[bytes]:
        """Return the host that was asked for each partition until now.

        A host that has only just started holds nothing: the others share it all.
        """
        core = self._core
        members = core.table.members
        others = tuple(member for member in members if member.home != core.me.home)
        if not core.holding.opened and others:
            return self._placement.table_of(others).homes
        homes, mine = core.routes.homes.copy(), core.me.home
        known = sets.held_by(homes, {mine})
        for partition in sets.members(sets.without(core.holding.answering(), known)):
            homes[partition] = mine
        return homes
