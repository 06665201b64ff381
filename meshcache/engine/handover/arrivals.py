"""The new holder's side: partitions come here from other hosts.

    1. By the store's list of hosts some partitions are ours, and not here. What can be
       is copied first, and then taken over (`precopy`). For the rest all other hosts
       are asked. Until one gives a partition up it goes on to answer for it; a host
       whose list is another refuses, and is asked again.
    2. What a host gives up is ours from that moment (ARRIVING). What nobody has is
       opened empty (HELD).
    3. The entries are fetched, the most read first, in small parts and at a bounded
       rate. Each keeps its version, expiry and tags. A key that is asked for before it
       has come is fetched at once (`fetch`).
    4. When all has come the old holder is told to forget it.

One node of the host does this, the *mover*; its name lies in the store. When it dies
another one begins again at step 1, and gets the same answers.

After a split of the network several hosts hold a partition. Those who should not say so
to the one that should (`offer`), which asks them for it, and merges what they had.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, final

from meshcache.codec.messages import (
    Carried,
    ClaimPartitions,
    FetchKeys,
    FetchLeft,
    PartitionsGiven,
    PartitionsOffered,
    PartitionsTaken,
)
from meshcache.codec.recovery import PartitionsReleased
from meshcache.engine.core import Core
from meshcache.engine.effects import Retabled
from meshcache.engine.handover.merging import Merge, Release, can_merge, has_reunited
from meshcache.engine.handover.precopy import Precopy
from meshcache.engine.handover.walks import AGAIN, Walk, Walks
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.requests.calls import Answer, Calls, Loss
from meshcache.engine.requests.gather import Gather
from meshcache.hashing import key_hash, partition_of
from meshcache.store.layout import CLOSED
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import State, pack, unpack
from meshcache.store.recovery.lineage import WriteHistory
from meshcache.store.store import Pauses

__all__ = ["Arrivals"]

AGAIN_MAX: Final = 1.0
"""Seconds before a host is asked again whose list of hosts is not ours yet: at most."""

PATIENCE: Final = 1.0
"""Seconds before a host is told that this one still answers for what is its. It asks
for that as soon as it has heard of the change, unless it answers, too."""

OFFER_INTERVAL: Final = 0.1
"""Seconds between offers after a split, while an owner may serve stale entries."""

SILENT: Final = 10.0
"""Seconds after which a host that lives, but does not answer, counts as empty."""

UNKNOWN: Final = 10.0
"""Seconds that a node has to meet the hosts of which others here know, before it takes
what they may have for lost."""


@final
@dataclass(slots=True, eq=False)
class _Source:
    """A host from which partitions are arriving."""

    walk: Walk
    merge: Merge
    walking: bool = False

    @property
    def given(self) -> dict[int, WriteHistory]:
        return self.merge.histories


@final
class Arrivals:
    """What comes to this host. Confined to the driver thread."""

    __slots__ = (
        "_began",
        "_calls",
        "_claiming",
        "_core",
        "_merging",
        "_offer_due",
        "_pause",
        "_precopy",
        "_silent",
        "_sources",
        "_strays_until",
        "_until",
        "_walks",
    )

    def __init__(self, core: Core, calls: Calls) -> None:
        self._core = core
        self._calls = calls
        self._claiming = False
        self._pause = AGAIN
        self._offer_due = False
        self._began = core.now
        self._until = core.now + core.config.request_timeout
        self._strays_until = core.now + PATIENCE
        self._merging: set[bytes] = set()
        self._silent: dict[bytes, float] = {}
        self._sources: dict[bytes, _Source] = {}
        self._walks = Walks(core, calls)
        self._precopy = Precopy(core, calls, self._walks, self.look)

    # --- asking for partitions ---------------------------------------------------

    def look(self) -> None:
        """Have come what is ours and not here, and offer what is another's."""
        core = self._core
        review = core.holding.review()
        self._offer()
        if not review.missing and not core.holding.opened:
            core.holding.settle()  # An observer's host has none, and waits for none.
        known = {p for source in self._sources.values() for p in source.given}
        orphans = [p for p in review.arriving if p not in known]
        missing = [p for p in review.missing if p not in self._precopy.under_way]
        if not missing and not orphans and not self._merging:
            self._rest()
            return
        if self._claiming or core.leaving:
            return
        if core.now < self._began + UNKNOWN and not self._knows_all():
            self._claiming = True
            core.timers.at(core.now + AGAIN, self._look_again)
            return
        if not core.is_charged(Part.MOVER):
            return
        self._claiming = True
        merging, self._merging = self._merging, set()
        core.run(
            self._make_ready(missing),
            lambda _none: self._begin({*missing}, {*orphans}, merging),
            self._again,
        )

    def _look_again(self, _now: float) -> None:
        self._claiming = False
        self.look()

    def _knows_all(self) -> bool:
        """Whether this node has met all hosts that may have something of ours.

        The processes of a host meet the others one after another, and share their list.
        """
        homes = {peer.member.home for peer in self._core.peers}
        known = {int.from_bytes(home[:8], "big") for home in homes}
        mine = self._core.store.shared.host
        return self._core.holding.hosts().keys() <= known | {mine}

    def _make_ready(self, missing: list[int]) -> Pauses[None]:
        """Free what is left of partitions that come back."""
        core = self._core
        yield from core.holding.forget(missing, State.LEAVING, State.PRECOPY)
        if self._others():
            yield from core.store.sweep()

    def _begin(self, missing: set[int], orphans: set[int], merging: set[bytes]) -> None:
        """Have partitions come, unless another node of this host has begun as well."""
        core, precopy = self._core, self._precopy
        if not core.is_charged(Part.MOVER):
            self._claiming = False
            self._merging |= merging
            return
        floors = core.store.shared.floors
        precopy.begin(
            [partition for partition in missing if floors[partition] == CLOSED],
            self._others(),
            lambda: self._ask(missing - precopy.under_way | orphans, merging),
        )

    def _others(self) -> list[Peer]:
        """Return a node of each other host."""
        core, found = self._core, dict[bytes, Peer]()
        for peer in core.peers:
            home = peer.member.home
            if home != core.me.home and (home not in found or peer.usable):
                found[home] = peer
        return list(found.values())

    def _ask(self, asked: set[int], merging: set[bytes]) -> None:
        core = self._core
        peers = self._others() if asked or merging else []
        gather = Gather[set[int]](
            max(1, len(peers)), set(), lambda refused: self._asked(asked, refused)
        )
        if not peers:
            gather.put(0, set())
        ours = {*core.holding.ours()} - self._precopy.under_way if merging else asked
        for index, peer in enumerate(peers):
            wanted = ours if peer.member.home in merging else asked
            self._claim(peer, wanted, partial(gather.put, index))

    def _claim(
        self, peer: Peer, wanted: set[int], done: Callable[[set[int]], None]
    ) -> None:
        """Ask a host for partitions; *done* gets those that it says are not ours."""
        core = self._core

        home = peer.member.home

        def answered(answer: Answer) -> None:
            self._silent.pop(home, None)
            if isinstance(answer, PartitionsGiven | PartitionsReleased):
                self._given(peer, answer, done)
            else:
                done(wanted)  # It leaves, or is another process by now.

        def lost(_why: Loss) -> None:
            # It may answer for them, and be slow. If it is dead, it is asked no more as
            # soon as membership has found out.
            since = self._silent.setdefault(home, core.now)
            done(wanted if core.now < since + SILENT else set())

        bits, epoch, store = pack(wanted), peer.member.epoch, core.store.shared.host
        started = self._calls.start(
            peer,
            lambda rid: ClaimPartitions(rid, epoch, store, bits),
            core.now + core.config.request_timeout,
            answered,
            lost,
            avoided_too=True,
        )
        if started is None:
            lost(Loss.AVOIDED)

    def _given(
        self,
        peer: Peer,
        answer: PartitionsGiven | PartitionsReleased,
        done: Callable[[set[int]], None],
    ) -> None:
        """Own the released partitions from now on, and fetch their entries."""
        core, home, refused = self._core, peer.member.home, set(unpack(answer.refused))
        release = Release.decode(answer, core.wall_ns)
        source = self._sources.get(home) or self._make_source(home)
        fresh = {p: h for p, h in release.histories.items() if p not in source.given}
        if not fresh:
            done(refused)
            return
        self._sources[home] = source

        def received(opened: list[int]) -> None:
            core.counters.partitions_moved += len(opened)
            core.routes.told(opened, core.me.home)
            self._sources[home] = source  # Its earlier walk may have ended meanwhile.
            source.walk.begin(source.given)
            if not source.walking:
                source.walking = True
                self._walks.go_on(source.walk)
            done(refused)

        def stuck() -> None:
            if not source.walking:
                self._sources.pop(home, None)
            done(refused | fresh.keys())

        core.run(
            source.merge.receive(release._replace(histories=fresh)), received, stuck
        )

    def _make_source(self, home: bytes) -> _Source:
        merge = Merge(self._core, home)

        def accepts(key: bytes, value: bytes, version: int) -> bool:
            return merge.accepts(
                key, value, version, (s.merge for s in self._sources.values())
            )

        return _Source(
            Walk(home, lambda _whole: self._end(home), accepts=accepts), merge
        )

    def _asked(self, asked: set[int], refusals: tuple[set[int], ...]) -> None:
        """All have answered: open what nobody has, and ask again for what is left."""
        core = self._core
        given = {p for source in self._sources.values() for p in source.given}
        refused = set[int]().union(*refusals) & asked
        free, review = asked - given - refused, core.holding.review()
        lost = [p for p in review.arriving if p in free]
        empty = [p for p in review.missing if p in free]

        def opened(moved: list[int]) -> None:
            core.counters.partitions_moved += len(moved)
            if not refused or core.now > self._until:
                core.holding.settle()
            if refused:
                self._again()
            else:
                self._claiming, self._pause = False, AGAIN
                self._merging -= self._sources.keys()
                self._rest()
            core.out.append(Retabled(core.table))

        def steps() -> Pauses[list[int]]:
            # The host that had the rest of these is gone, and so is their history.
            unknown = WriteHistory(core.store.new_version(core.wall_ns))
            yield from core.holding.arrived(dict.fromkeys(lost, unknown))
            return (yield from core.holding.open(empty))

        core.run(steps(), opened, self._again)

    def _again(self) -> None:
        self._claiming = False
        self._core.timers.at(self._core.now + self._pause, lambda _now: self.look())
        self._pause = min(2 * self._pause, AGAIN_MAX)

    def _rest(self) -> None:
        """Say that nothing is on its way here, unless another node is at it."""
        words = self._core.store.shared.words
        busy = self._sources or self._claiming or self._precopy.under_way
        if words[Part.MOVER] and not busy and self._core.charged(Part.MOVER) is None:
            words[Part.MOVER] = 0

    # --- after a split -----------------------------------------------------------

    def _offer(self) -> None:
        """Tell owners that this host still has entries of their partitions."""
        core, review = self._core, self._core.holding.review()
        if not review.strays and not review.leaving:
            self._strays_until = core.now + PATIENCE
            return
        urgent = bool(review.strays) and has_reunited(core)
        if urgent and not self._offer_due:
            self._offer_due = True
            core.timers.at(core.now + OFFER_INTERVAL, self._offer_again)
        if not (urgent or core.now >= self._strays_until) or not can_merge(core):
            return
        owners = core.holding.homes()
        homes = {owners[p] for p in review.strays}
        # An owner that had its own copy does not notice if a release was lost.
        released = {owners[p] for p in review.leaving}
        for peer in self._others():
            home = peer.member.home
            if home in homes or (home in released and peer.member.revision):
                core.send(peer, PartitionsOffered(core.me.node_id))

    def _offer_again(self, _now: float) -> None:
        self._offer_due = False
        self._offer()

    def offered(self, message: PartitionsOffered) -> None:
        """Hear that another host answers for something of ours.

        It says so again: what is merely to come from there is on its way.
        """
        core = self._core
        if core.holding.review().missing or core.outbox.must_discard:
            return
        mover = self._core.charged(Part.MOVER)
        if mover is not None:
            core.send(mover, message)
            return
        peer = core.peers.get(message.sender)  # type: ignore[arg-type]
        if peer is not None and peer.member.home not in {core.me.home, *self._sources}:
            self._merging.add(peer.member.home)
            self.look()

    # --- entries -----------------------------------------------------------------

    def _end(self, home: bytes) -> None:
        """Note that all has come that will come from a host.

        What it had removed counts until all others that owe the partition are done.
        """
        core, source = self._core, self._sources.pop(home)
        source.walking = False
        if not self._walks.charged:
            return  # Another node goes on, or the next one that comes.
        histories, unfinished = source.given.copy(), set[int]()
        for other in self._sources.values():
            unfinished |= histories.keys() & other.merge.partitions
            other.merge.inherit(source.merge)

        def done(_moved: list[int]) -> None:
            peer = self._walks.peer_of(home)
            if peer is not None:
                taken = PartitionsTaken(core.store.shared.host, pack(histories))
                core.send(peer, taken)
            self._rest()
            core.out.append(Retabled(core.table))

        steps = core.holding.arrived(
            histories, source.merge.gaps, unfinished=unfinished
        )
        core.run(steps, done, self._again)

    # --- keys that somebody wants now --------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether nothing is on its way to this host."""
        return not self._core.store.shared.words[Part.MOVER]

    def fetch(self, keys: Iterable[bytes], then: Callable[[], None]) -> None:
        """Call *then* once these keys are here, as far as they exist."""
        missing = [key for key in keys if self._is_missing(key)]
        questions = self._questions(missing)
        if not questions:
            then()
            return
        gather = Gather[None](len(questions), None, lambda _all: then())
        for index, (peer, wanted) in enumerate(questions):
            self._fetch(peer, tuple(wanted), partial(gather.put, index, None))

    def _is_missing(self, key: bytes) -> bool:
        """Whether a key may exist, and has not come yet."""
        store, hashed = self._core.store, key_hash(key)
        if store.holds(hashed) or not store.takes(hashed):
            return False
        return store.get(key, hashed, self._core.now) is None

    def _questions(self, missing: list[bytes]) -> list[tuple[Peer, list[bytes]]]:
        """Return whom to ask for which keys: the hosts that had them, or the mover."""
        if not missing:
            return []
        mover = self._core.charged(Part.MOVER)
        if mover is not None:
            return [(mover, missing)]
        questions = []
        for source in self._sources.values():
            peer = self._walks.peer_of(source.walk.home)
            wanted = [k for k in missing if partition_of(key_hash(k)) in source.given]
            if peer is not None and wanted:
                questions.append((peer, wanted))
        return questions

    def _fetch(
        self, peer: Peer, keys: tuple[bytes, ...], done: Callable[[], None]
    ) -> None:
        """Have a host send some keys, or have the mover see to it."""
        core, epoch = self._core, peer.member.epoch
        near = peer.member.home == core.me.home

        def answered(answer: Answer) -> None:
            source = self._sources.get(peer.member.home)
            if isinstance(answer, Carried) and source is not None:
                core.run(
                    self._walks.store(source.walk, answer), lambda _none: done(), done
                )
            else:
                done()  # The mover has stored them.

        def ask(rid: int) -> FetchKeys | FetchLeft:
            return FetchKeys(rid, epoch, keys) if near else FetchLeft(rid, epoch, keys)

        until = core.now + core.config.request_timeout
        if self._calls.start(peer, ask, until, answered, lambda _why: done()) is None:
            done()
