"""Which hosts share the partitions: what membership says, entered into the store.

A node that has just started knows nobody, and changes nothing before discovery has
found the others, or nobody. Then each enters the hosts that it sees come and go. A host
whose nodes all have weight 0 gives up what it holds, and counts as gone.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.engine.core import FOUNDER_FIRST, Core
from meshcache.engine.effects import Retabled
from meshcache.engine.handover.arrivals import Arrivals
from meshcache.engine.partitions.readers import BEAT
from meshcache.membership.machine import Swim
from meshcache.model import State

__all__ = ["Hosts"]

SETTLE: Final = 0.02
"""Seconds between two looks whether it is known which hosts there are."""

UNHEARD: Final = 10.0
"""Seconds after which a host is dropped of which the store knows and nobody else."""

BEHIND: Final = 2.0
"""Seconds by which a node may hear later than its siblings that a host has gone."""


@final
class Hosts:
    """The hosts that this node knows. Confined to the driver thread.

    Args:
        core: of the engine.
        swim: who is there.
        arrivals: has come what is this host's, when that has changed.
        founder: whether this process has found the store empty.
    """

    def __init__(
        self, core: Core, swim: Swim, arrivals: Arrivals, *, founder: bool
    ) -> None:
        self._core = core
        self._swim = swim
        self._arrivals = arrivals
        self._founder = founder
        self._began = core.now
        self._addresses: set[str] | None = None
        self._heard: set[int] = set()
        self._dropped: dict[int, float] = {}
        self._changing = False
        core.timers.at(core.now, self._settle)

    def expect(self, addresses: set[str]) -> None:
        """Take the control addresses at which nodes of other hosts are to be found."""
        self._addresses = addresses

    def weights(self) -> dict[int, int]:
        """Return the weights of the hosts that hold partitions, by store."""
        hosts: dict[int, int] = {}
        for member in self._core.table.members:
            store = int.from_bytes(member.home[:8], "big")
            hosts[store] = max(hosts.get(store, 0), member.weight)
        return hosts

    def _are_known(self) -> bool:
        """Whether it is known which other hosts there are, as far as it can be."""
        core = self._core
        if core.holding.opened:
            return True
        late = core.now - self._began
        if not self._founder and late < FOUNDER_FIRST:
            return False
        if self._addresses is None:
            return late >= core.config.request_timeout
        met = {m.address for m in self._swim.members() if m.state <= State.SUSPECT}
        return self._addresses <= met or late >= core.config.request_timeout

    def _settle(self, now: float) -> None:
        self.look()
        if self._core.holding.opened:
            # Maybe by another process, which has told nobody here.
            self._core.out.append(Retabled(self._core.table))
        else:
            self._core.timers.at(now + SETTLE, self._settle)

    def look(self) -> None:
        """Enter into the store which hosts have come and gone, if that is known."""
        core = self._core
        if self._changing or core.leaving or core.retabling or not self._are_known():
            return
        hosts, known = self.weights(), core.holding.hosts()
        gone = {store for store in self._heard if store not in hosts}
        if core.now - self._began > UNHEARD:
            gone |= set(known) - set(hosts)
        # To enter again what a sibling has dropped would end the handover from there.
        dropped = (self._heard & hosts.keys()) - known.keys()
        self._dropped = {store: self._dropped.get(store, core.now) for store in dropped}
        self._heard = set(hosts)
        for store, since in self._dropped.items():
            if core.now < since + BEHIND:
                del hosts[store]
        come = {store: w for store, w in hosts.items() if known.get(store, 0) < w}
        if core.holding.opened and not come and not gone & set(known):
            self._arrivals.look()
            return
        self._changing = True

        def done(_none: None) -> None:
            self._changing = False
            self._arrivals.look()
            core.out.append(Retabled(core.table))

        def stuck() -> None:
            self._changing = False
            self._heard = (self._heard | gone) - come.keys()
            core.timers.at(core.now + BEAT, lambda _now: self.look())

        core.run(core.holding.change(hosts, gone), done, stuck)
