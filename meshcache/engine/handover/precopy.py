"""Copying partitions here before they are taken over, while their holder answers.

So that nobody waits for a key that is on its way, as live migration of virtual machines
does it (Clark et al., 2005):

    1. The other hosts say which of the partitions they hold. What one of them holds is
       copied from there, `TOGETHER` at a time.
    2. Before that it says how their generations stand. Writes and loads change them.
    3. When all has come, it gives up those that have not changed since. They are ours
       at once, and whole.

What has changed meanwhile, what several hosts hold after a split, and what does not
answer is left to `arrivals`, which takes it over first and has its entries come then.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, groupby
from typing import Final, final

from meshcache.codec.messages import (
    FindPartitions,
    PartitionsFound,
    PartitionsGiven,
    PartitionsTaken,
    TakePartitions,
)
from meshcache.codec.recovery import PartitionsReleased
from meshcache.engine.core import Core
from meshcache.engine.effects import Retabled
from meshcache.engine.handover.merging import Release
from meshcache.engine.handover.walks import Walk, Walks
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.partitions.routes import together
from meshcache.engine.requests.calls import Answer, Calls
from meshcache.engine.requests.gather import Gather
from meshcache.store.partitions import pack, packed, paired

__all__ = ["Precopy"]

SPREAD: Final = 5
"""Gossip intervals after which all members know one that has come. Until then they
could not ask it for what it takes over."""

RETABLING: Final = 0.04
"""Seconds in which others make the new table. A holder gives up nothing before that."""

REST: Final = 0.01, 0.03
"""Seconds after a part, by chance: all who read at either host take note of it then."""


@final
class Precopy:
    """What is copied to this host ahead of time. Confined to the driver thread.

    Args:
        core: of the engine.
        calls: to other nodes.
        walks: has entries come.
        ended: called when all that one host held has been taken over or left.

    Attributes:
        under_way: the partitions that are being copied.
        left: those that could not be taken over so.
    """

    __slots__ = ("_core", "_walks", "calls", "ended", "left", "under_way")

    def __init__(
        self, core: Core, calls: Calls, walks: Walks, ended: Callable[[], None]
    ) -> None:
        self._core = core
        self.calls: Final = calls
        self._walks = walks
        self.ended: Final = ended
        self.under_way: set[int] = set()
        self.left: set[int] = set()

    def begin(
        self, partitions: Iterable[int], peers: list[Peer], then: Callable[[], None]
    ) -> None:
        """Find out who holds *partitions*, begin to copy what can be; call *then*."""
        core, wanted = self._core, {*partitions} - self.left
        self.left.clear()
        if not wanted or not peers:
            then()
            return

        def found(answers: tuple[dict[int, int], ...]) -> None:
            holders = Counter(chain(*answers))
            begun, walks = list[_Host](), self._walks
            for peer, answer in zip(peers, answers, strict=True):
                alone = [partition for partition in answer if holders[partition] == 1]
                if alone:
                    self.under_way.update(alone)
                    begun.append(_Host(self, core, walks, peer.member.home, alone))
            then()
            known = core.born + SPREAD * core.config.gossip_interval
            for host in begun:
                core.timers.at(max(core.now + RETABLING, known), host.begin)

        gather = Gather[dict[int, int]](len(peers), {}, found)
        for index, peer in enumerate(peers):
            self.find(peer, wanted, partial(gather.put, index))

    def find(
        self,
        peer: Peer,
        partitions: Iterable[int],
        then: Callable[[dict[int, int]], None],
        *,
        once: bool = False,
    ) -> None:
        """Ask a host which of *partitions* it holds, and for their generations.

        Where its processes end one after another, the next one may know.
        """
        bits = pack(partitions)

        def answered(answer: Answer | None) -> None:
            other = self._walks.peer_of(peer.member.home, but=peer)
            if isinstance(answer, PartitionsFound):
                then(paired(answer.partitions, answer.generations))
            elif other is not None and not once:
                self.find(other, partitions, then, once=True)
            else:
                then({})

        self.calls.ask(
            peer, lambda rid, epoch: FindPartitions(rid, epoch, bits), answered
        )

    def leave(self, partitions: Iterable[int]) -> None:
        """Leave *partitions* to `arrivals`."""
        left = self.under_way.intersection(partitions)
        self.under_way -= left
        self.left |= left


@final
class _Host:
    """Copies from one host, one part after another."""

    __slots__ = ("_core", "_home", "_part", "_parts", "_precopy", "_walks")

    def __init__(
        self,
        precopy: Precopy,
        core: Core,
        walks: Walks,
        home: bytes,
        partitions: list[int],
    ) -> None:
        self._precopy = precopy
        self._core = core
        self._walks = walks
        self._home = home
        self._parts = [[*part] for _, part in groupby(partitions, together)]
        self._part: dict[int, int] = {}

    def begin(self, _now: float) -> None:
        """Copy the next part."""
        self.go_on()

    def go_on(self) -> None:
        """Leave what remains of the last part, and begin with the next."""
        self._precopy.leave(self._part)
        peer = self._walks.peer_of(self._home)
        if peer is None or not self._walks.charged:
            self._precopy.leave(p for part in self._parts for p in part)
            self._parts = []
        if peer is None or not self._parts:
            self._precopy.ended()
            return
        self._part = dict.fromkeys(self._parts.pop(0), 0)
        self._precopy.find(peer, self._part, self._found)

    def _found(self, held: dict[int, int]) -> None:
        core = self._core

        def copy(ready: list[int]) -> None:
            self._part |= {partition: held[partition] for partition in ready}
            # A host that ends has no time. Nobody waits for any other.
            stays = any(peer.member.weight for peer in core.peers.of(self._home))
            walk = Walk(self._home, self._copied, gently=stays)
            walk.begin(ready)
            self._walks.go_on(walk)

        homes, mine = core.holding.homes(), core.me.home  # Hosts may have come since.
        ours = [partition for partition in held if homes[partition] == mine]
        core.run(core.holding.prepare(ours), copy, self.go_on)

    def _copied(self, whole: bool) -> None:  # noqa: FBT001
        """Take over what has not changed since it was copied."""
        core, peer = self._core, self._walks.peer_of(self._home)
        if peer is None or not whole:
            self.go_on()
            return
        store = core.store.shared.host
        stand = {p: generation for p, generation in self._part.items() if generation}
        bits, generations = pack(stand), packed(stand.values())

        def answered(answer: Answer | None) -> None:
            if not isinstance(answer, PartitionsGiven | PartitionsReleased):
                self._lose()
                return
            steps = core.holding.take(*Release.decode(answer, core.wall_ns))
            core.run(steps, partial(self._taken, peer), self._lose)

        self._precopy.calls.ask(
            peer,
            lambda rid, epoch: TakePartitions(rid, epoch, store, bits, generations),
            answered,
        )

    def _lose(self) -> None:
        """Have `arrivals` ask at once for what may have been given up unheard."""
        self._precopy.leave(self._part)
        self._precopy.ended()
        self.go_on()

    def _taken(self, peer: Peer, taken: list[int]) -> None:
        core = self._core
        core.counters.partitions_moved += len(taken)
        self._precopy.under_way.difference_update(taken)
        core.routes.told(taken, core.me.home)
        core.store.tell_watchers()  # Their readers ask here from now on.
        core.send(peer, PartitionsTaken(core.store.shared.host, pack(taken)))
        core.out.append(Retabled(core.table))
        rest = core.rng.uniform(*REST) if self._parts else 0.0
        core.timers.at(core.now + rest, self.begin)
