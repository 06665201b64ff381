"""The holder's side: what is written here is sent on to the hosts that keep copies.

The copy of a partition is with its *heir*, the host that would hold it if this one were
gone. So when a host dies, each partition is there already where it goes.

Nothing is queued for that. The rings of the store are the log of what is written, and
each copy remembers how far they were read (`_Copy.read`). What was written again
meanwhile is sent once. What an heir has not got yet is walked through, as in a
handover. Where a ring was written over before it was read, the copy is behind, and
begins again.

Each answer of an heir has a digest of what it keeps. If that is not what it should be,
it is told once more, and what it has lost begins again. The answer also says whether
the heir knows of writes that it may not have got; then it is told when it has them.

One node of the host does this, the *copier*. Its name lies in the store, and how far
all copies have come. So another one that takes its place goes on from there; only if
some were not whole, or anything has moved since, it begins again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import Final, NamedTuple, TypeAlias, final
from zlib import crc32

from meshcache.codec.handover import CarriedEntry
from meshcache.codec.messages import (
    CopiesKept,
    CopyEntries,
    Data,
    EntriesCopied,
    KeepCopies,
)
from meshcache.engine.core import Core
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.partitions.sets import States
from meshcache.engine.requests.calls import Answer, Calls, Loss
from meshcache.placement.sets import members
from meshcache.store.counters import Counted
from meshcache.store.layout import INCOMPLETE, MAIN, SMALL, Ring, Words
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import floor_of, pack, unpack
from meshcache.store.record import Carried
from meshcache.store.store import ANY_USE, Pauses

__all__ = ["Copying"]

AGAIN: Final = 1.0
"""Seconds before a host is asked again that did not answer, or keeps no copy yet."""

PART_BYTES: Final = 64_000
"""Bytes of entries that are sent at once."""

GATHER: Final = 0.02
"""Seconds between two parts while somebody writes: what a key gets meanwhile is sent
once."""

BYTES_PER_SECOND: Final = 16_000_000
"""How fast entries are sent to each host."""

SETTLE: Final = 0.1
"""Seconds before a host is told again that it has all that was written."""

CHECK: Final = 5.0
"""Seconds without an answer after which a host is asked whether it has its copies."""

RINGS: Final = SMALL, MAIN

_RESETS: Final = Words.COUNTERS + Counted.RESETS

Place: TypeAlias = tuple[int, int]
"""A segment's number, and one of its rings."""


class _Written(NamedTuple):
    """What is to be sent next, and how far the copy has come when it has arrived.

    `latest` tells that nothing newer is left, `whole` that this is the last of what was
    missing.
    """

    entries: list[Carried]
    read: dict[Place, int]
    cursor: int
    latest: bool
    whole: bool


@final
@dataclass(slots=True, eq=False)
class _Copy:
    """What one host keeps a copy of.

    Attributes:
        wanted: the floors of the partitions that it is to keep a copy of.
        kept: those of them of which it has said that it does.
        bits: the latter, packed.
        agreed: whether it keeps all of them and nothing else, as far as is known.
        missing: those of which it has not got all yet.
        read: how far each ring was read; empty before the first time.
        lives: by which to know that a segment's rings have begun again.
        cursor: how far the store was walked through for what is missing.
        busy: whether something is on its way, or is to be sent soon.
        sure: whether nothing was found to do since this node is told of writes.
        current: whether it knows of no write that it may not have got.
        last: the request that it has answered last.
        asked: when it was last asked to keep something.
        heard: when it last told what it keeps.
        settled: when it was last told that it has all that was written.
    """

    home: bytes
    wanted: dict[int, int] = field(default_factory=dict)
    kept: set[int] = field(default_factory=set)
    bits: bytes = b""
    agreed: bool = False
    missing: set[int] = field(default_factory=set)
    read: dict[Place, int] = field(default_factory=dict)
    lives: list[tuple[int, int]] = field(default_factory=list)
    cursor: int = 0
    busy: bool = False
    sure: bool = False
    current: bool = False
    last: int = 0
    asked: float = -AGAIN
    heard: float = 0.0
    settled: float = 0.0

    def want(self, wanted: dict[int, int]) -> None:
        """Have it keep these; what has got another floor begins again."""
        if wanted != self.wanted:
            same = {p for p in self.kept if wanted.get(p) == self.wanted[p]}
            self.wanted = wanted
            self.keep(same)
            self.agreed = False

    def keep(self, kept: set[int]) -> None:
        """Note what it keeps."""
        self.kept, self.bits = kept, pack(kept)
        self.missing &= kept
        self.agreed = len(kept) == len(self.wanted)

    def restart(self) -> None:
        """Let all begin again."""
        self.keep(set())
        self.read = {}


@final
class Copying:
    """The copies of what this host holds. Confined to the driver thread."""

    __slots__ = ("_calls", "_copies", "_core", "_places", "_seen", "_sum")

    def __init__(self, core: Core, calls: Calls) -> None:
        self._core = core
        self._calls = calls
        self._copies: dict[bytes, _Copy] = {}
        self._seen: tuple[object, ...] = ()
        self._sum = 0
        self._places = list(product(range(len(core.store.segments)), RINGS))

    @property
    def waits(self) -> bool:
        """Whether some copy has nothing to do before somebody writes."""
        return any(not copy.busy for copy in self._copies.values())

    @property
    def behind(self) -> bool:
        """Whether some host has not got all that it is to keep."""
        return any(c.missing or not c.agreed for c in self._copies.values())

    def woken(self) -> None:
        """Hear that something was written."""
        for copy in self._copies.values():
            copy.sure = False
        self.look()

    def look(self) -> None:
        """Have copies kept of what this host holds by now, and send what is new."""
        core = self._core
        if not core.config.replicas or core.leaving:
            return
        if not core.is_charged(Part.COPIER):
            self._copies.clear()
            self._seen = ()
            return
        floors, hosts = core.store.shared.floors.tobytes(), core.holding.hosts()
        if (floors, hosts) != self._seen:
            new, self._seen = not self._seen, (floors, hosts)
            self._sum = crc32(floors, crc32(repr(sorted(hosts.items())).encode()))
            self._choose()
            if new:
                self._take_over()
            self._count()
        for copy in list(self._copies.values()):
            self._go_on(copy)

    def _choose(self) -> None:
        """Find out which host is to keep a copy of what."""
        shared = self._core.store.shared
        heirs = self._core.holding.heirs(self._core.me.home)
        wanted: dict[bytes, dict[int, int]] = {}
        for partition in members(States(shared.floors).held):
            word = shared.floors[partition]
            if not word & INCOMPLETE and heirs[partition]:
                wanted.setdefault(heirs[partition], {})[partition] = floor_of(word)
        for home in self._copies.keys() - wanted.keys():
            del self._copies[home]
        for home, theirs in wanted.items():
            self._copies.setdefault(home, _Copy(home)).want(theirs)

    def _take_over(self) -> None:
        """Go on where another node has ended, if all copies were whole."""
        words = self._core.store.shared.words
        if words[Part.COPIED_OF] == self._state():
            reached = words[
                Part.COPIED_TO : Part.COPIED_TO + len(self._places)
            ].tolist()
            for copy in self._copies.values():
                copy.keep(set(copy.wanted))
                copy.read = dict(zip(self._places, reached, strict=True))
                copy.lives = self._lives()

    def _state(self) -> int:
        """Return a number for what there is to copy: another one if that has moved."""
        return crc32(repr(self._lives()).encode(), self._sum) or 1

    def _lives(self) -> list[tuple[int, int]]:
        """Return by what to know that a segment's rings have begun again."""
        headers = self._core.store.headers
        return [(words[Words.LOCK], words[_RESETS]) for words in headers]

    def _count(self) -> None:
        """Let all nodes of the host know how much is copied, and how far."""
        copies, words = self._copies.values(), self._core.store.shared.words
        words[Part.COPIED] = sum(len(c.kept) - len(c.missing) for c in copies)
        if not all(copy.agreed and copy.read and not copy.missing for copy in copies):
            words[Part.COPIED_OF] = 0
            return
        for number, place in enumerate(self._places, Part.COPIED_TO):
            words[number] = min((copy.read[place] for copy in copies), default=0)
        words[Part.COPIED_OF] = self._state()

    # --- one host ----------------------------------------------------------------

    def _go_on(self, copy: _Copy) -> None:
        """Do what is next for a copy: end some, begin some, or send what is new."""
        core = self._core
        peers = [peer for peer in core.peers.of(copy.home) if peer.usable]
        if copy.busy or not peers or self._copies.get(copy.home) is not copy:
            return
        copy.busy, sure = True, copy.sure
        copy.sure = False
        if not copy.agreed and core.now >= copy.asked + AGAIN:
            self._begin(copy, peers[0])
        elif copy.kept and (
            copy.missing
            or not copy.current
            or core.now >= copy.heard + CHECK
            or self._moved(copy)
        ):
            send = partial(self._send, copy, peers[0])
            core.run(self._gather(copy), send, partial(self._rest, copy, AGAIN))
        else:
            copy.busy, copy.sure = False, True
            if not sure:
                # Of what is written before this turn ends, nobody tells.
                core.timers.at(core.now + GATHER, lambda _now: self._go_on(copy))

    def _moved(self, copy: _Copy) -> list[int]:
        """Return the segments with something in them that a copy may not have got."""
        return [
            number
            for number, words in enumerate(self._core.store.headers)
            if words[Words.MOVED]
            or copy.read.get((number, SMALL)) != words[SMALL + Ring.HEAD]
            or copy.read.get((number, MAIN)) != words[MAIN + Ring.HEAD]
        ]

    def _rest(self, copy: _Copy, seconds: float) -> None:
        """Go on in so many seconds."""

        def go_on(_now: float) -> None:
            copy.busy = False
            self._go_on(copy)

        self._core.timers.at(self._core.now + seconds, go_on)

    def _begin(self, copy: _Copy, peer: Peer) -> None:
        """Have a host keep what it is to keep a copy of, and nothing else."""
        core, epoch, wanted = self._core, peer.member.epoch, copy.wanted
        store, fresh = core.store.shared.host, wanted.keys() - copy.kept
        copy.asked = core.now

        def answered(answer: Answer) -> None:
            if isinstance(answer, CopiesKept):
                kept = {
                    partition
                    for partition in unpack(answer.partitions)
                    if wanted.get(partition, -1) == copy.wanted.get(partition)
                }
                copy.keep(kept)
                copy.missing |= kept & fresh
                copy.cursor, copy.current = 0, False
                self._count()
            self._rest(copy, 0.0)

        bits = pack(wanted), pack(fresh)
        self._ask(
            copy, peer, lambda rid: KeepCopies(rid, epoch, store, *bits), answered
        )

    def _ask(
        self,
        copy: _Copy,
        peer: Peer,
        message: Callable[[int], Data],
        answered: Callable[[Answer], None],
    ) -> None:
        core = self._core

        def lost(_why: Loss) -> None:
            self._rest(copy, AGAIN)

        until = core.now + core.config.request_timeout
        if self._calls.start(peer, message, until, answered, lost) is None:
            lost(Loss.AVOIDED)

    # --- what was written --------------------------------------------------------

    def _gather(self, copy: _Copy) -> Pauses[_Written | None]:
        """Return what is to be sent next; None if something was lost before."""
        store, now, heads = self._core.store, self._core.now, dict(copy.read)
        for number in self._moved(copy):

            def note(number: int = number) -> None:
                # While nobody writes: what is below is in its place.
                for ring in RINGS:
                    heads[number, ring] = store.headers[number][ring + Ring.HEAD]

            yield from store.locked(number, note)
        lives = self._lives()
        if copy.read and lives != copy.lives:
            return None
        copy.lives = lives
        read = copy.read or heads
        found, left = list[Carried](), PART_BYTES
        behind = sorted(heads, key=lambda place: read[place] - heads[place])
        for number, ring in behind:
            start, head = read[number, ring], heads[number, ring]
            if start == head or left <= 0:
                continue
            news = store.segments[number].news(ring, start, head, copy.bits, left)
            if not news[0]:
                return None
            read = read | {(number, ring): news[0]}
            found += news[1]
            left -= sum(len(key) + len(value) for key, value, _, _ in news[1])
        cursor, walks = copy.cursor, bool(copy.missing) and left > 0
        if walks:
            cursor, some = store.walk(cursor, pack(copy.missing), now, left, ANY_USE)
            found += some
        # What is another host's by now, or was voided, is in no ring: see `look`.
        seen = self._seen[:1] == (store.shared.floors.tobytes(),)
        latest = copy.agreed and seen and read == heads
        return _Written(found, read, cursor, latest, whole=walks and not cursor)

    def _send(self, copy: _Copy, peer: Peer, written: _Written | None) -> None:
        """Send what was gathered, and go on as soon as it has arrived."""
        core, epoch = self._core, peer.member.epoch
        if written is None:
            core.counters.copies_behind += 1
            copy.restart()
            self._count()
            self._rest(copy, 0.0)
            return
        settles = written.latest and core.now >= copy.settled + SETTLE
        news = written.entries or (settles and not copy.current)
        if not news and core.now < copy.heard + CHECK:
            self._arrived(copy, written)
            self._rest(copy, GATHER)
            return
        store, after = core.store.shared.host, copy.last if settles else 0
        if settles:
            copy.settled = core.now
        entries = tuple(
            CarriedEntry(
                key, value, core.ttl_ms(expires) if expires > core.now else 0, version
            )
            for key, value, version, expires in written.entries
        )
        size = sum(len(entry.key) + len(entry.value) for entry in entries)

        def answered(answer: Answer) -> None:
            if not isinstance(answer, EntriesCopied):
                self._rest(copy, AGAIN)
                return
            core.counters.entries_copied += len(entries)
            copy.heard, copy.last, copy.current = core.now, answer.rid, answer.current
            copy.agreed &= answer.digest == crc32(copy.bits)
            self._arrived(copy, written)
            self._rest(copy, max(GATHER, size / BYTES_PER_SECOND))

        self._ask(
            copy,
            peer,
            lambda rid: CopyEntries(rid, epoch, store, after, entries),
            answered,
        )

    def _arrived(self, copy: _Copy, written: _Written) -> None:
        """Note how far a copy has come."""
        copy.read, copy.cursor = written.read, written.cursor
        if written.whole:
            copy.missing = set()
        self._count()
