"""Answering other hosts from this host's store, and from nothing else.

Whatever thread receives such a request (`codec.requests`) answers it: all processes of
the host have the store, so any of them will do, and none has to wake its engine. Where
that would take a wait, for a lock or for somebody's load, the caller is told so, and
asks the engine.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import repeat
from typing import Final, TypeAlias, TypeVar, final

from meshcache import native
from meshcache.clock import NEVER
from meshcache.codec.mail import Route
from meshcache.codec.messages import Item as Change
from meshcache.codec.messages import Lease, Verb
from meshcache.codec.requests import (
    AWAY,
    BUSY,
    HIT,
    LEASED,
    MISS,
    READ,
    TAKE,
    WANT_BYTES,
    WRITE,
    Item,
    Request,
    answer,
    answer_of,
    change_of,
    fill_of,
    head_of,
    lease_bytes,
    request_of,
    terms_of,
    want_of,
)
from meshcache.engine.core import Core
from meshcache.hashing import PARTITION_SHIFT, key_hash
from meshcache.store.changes import (
    NOT_OURS,
    TOO_LARGE,
    Clock,
    WriteResult,
    change,
    change_many,
)
from meshcache.store.layout import INCOMPLETE, ROWS
from meshcache.store.lending import lend
from meshcache.store.partitions import State, state_of
from meshcache.store.record import MAX_KEY_BYTES, Entry
from meshcache.store.segment import Segment
from meshcache.store.shared import Shared
from meshcache.store.store import Pauses, Stuck
from meshcache.store.waits import VALUE, pack

__all__ = ["Answers", "Shelf", "read"]

TRIES: Final = 200
"""How often a lock is tried. It is held for microseconds, or by a stopped process."""

Result = TypeVar("Result")
Answered: TypeAlias = tuple[bytes, int, int, int]
"""An answer, and how many of its keys were stored, missing, and held elsewhere."""

Shelf: TypeAlias = tuple[tuple[Segment, ...], int, int, int]
"""A store's segments, the epoch that may be asked, and the most bytes of an answer and
of a value."""


@native.answer
def read(  # noqa: PLR0917 - as the compiled one
    segments: tuple[Segment, ...],
    shared: Shared,
    frame: bytes,
    epoch: int,
    now: float,
    most: int,
) -> Answered | None:
    """Return the answer to a `READ` of this *epoch* in *frame*; None if it is none.

    So is a `TAKE` answered of which all is stored, and nobody needs a lease. The answer
    ends with the value by which it has grown beyond *most* bytes.
    """
    asked = request_of(frame)
    if asked is None:
        return None
    kind, number, meant, strings = asked
    if kind > TAKE or meant != epoch:
        return None
    takes = kind == TAKE
    least = WANT_BYTES if takes else 0
    for string in strings:
        if not least <= len(string) <= MAX_KEY_BYTES + least:
            return None
    items: list[Item] = []
    misses = away = 0
    for string in strings[1:] if takes else strings:
        if most < 0:
            break
        key = string[least:]
        hashed = key_hash(key)
        partition = hashed >> PARTITION_SHIFT
        # Before the value: a write in between shows by another generation.
        generation = shared.generations[partition]
        found = segments[hashed * len(segments) >> 64].get(key, hashed, now)
        if takes and (found is None or found.version <= want_of(string)[0]):
            return None
        if found is not None:
            value, version, expires = found
            items.append((HIT, value, version, generation, expires - now))
            most -= len(value)
        elif shared.floors[partition] & INCOMPLETE:
            items.append((AWAY, b"", 0, 0, 0.0))
            away += 1
        else:
            items.append((MISS, b"", 0, generation, 0.0))
            misses += 1
    return answer(number, epoch, items), len(items) - misses - away, misses, away


@final
class Answers:
    """What one node answers for its host. Thread-safe, but that a count may be lost."""

    __slots__ = ("_core",)

    def __init__(self, core: Core) -> None:
        self._core = core

    def answer(self, route: Route, frame: bytes, now: float) -> bytes | None:
        """Return the answer to the request in *frame*; None if there is none in it."""
        core = self._core
        store, mine, most = core.store, core.me.epoch, core.config.max_batch_bytes
        found = read(store.segments, store.shared, frame, mine, now, most)
        if found is not None:
            answered, hits, misses, away = found
            self.count(hits, misses, away, 0, 0)
            return self._located(frame, answered) if away else answered
        head = head_of(frame)
        if head is None:
            return None
        kind, number, epoch = head
        if epoch != mine:
            return answer(number, mine, ())
        asked = request_of(frame)
        if asked is None or kind == READ:
            return None
        do = (
            self._write if kind == WRITE else self._take if kind == TAKE else self._fill
        )
        try:
            return answer(number, mine, do(route, asked, now))
        except (struct.error, ValueError):
            return None

    def _located(self, frame: bytes, came: bytes) -> bytes:
        """Return an answer with who holds what this host does not."""
        asked, known = request_of(frame), answer_of(came)
        assert asked is not None
        assert known is not None
        wants = asked.strings if asked.kind == READ else asked.strings[1:]
        items = [
            self._away(key_hash(key)) if item[0] == AWAY else item
            for key, item in zip(wants, known.items, strict=False)
        ]
        return answer(*known[:2], items)

    def _away(self, hashed: int) -> Item:
        """Return what comes of a key that this host does not hold: who does."""
        core, partition = self._core, hashed >> PARTITION_SHIFT
        home = core.routes.homes[partition]
        if home == core.me.home:  # Not any more, or not yet.
            home = core.holding.known_homes[partition]
        state = state_of(core.store.shared.floors[partition])
        known = home != core.me.home or state is State.PRECOPY
        return AWAY, b"", int.from_bytes(home) if known else 0, 0, 0.0

    def shelf(self) -> Shelf:
        """Return what others are answered from at the moment."""
        config = self._core.config
        most = config.max_batch_bytes, config.max_value_bytes
        return self._core.store.segments, self._core.me.epoch, *most

    def count(self, hits: int, misses: int, away: int, leases: int, tells: int) -> None:
        """Count keys that were read, and those of them that were leased.

        If something was written of which readers are to be told, see to that.
        """
        counters = self._core.counters
        counters.served_hits += hits
        counters.served_misses += misses
        counters.not_owner_sent += away
        counters.leases += leases
        if tells:
            self._core.store.tell_watchers()

    def _take(self, route: Route, asked: Request, now: float) -> Iterator[Item]:
        core, wants = self._core, asked.strings[1:]
        caller, seconds, tags = terms_of(asked.strings[0] if asked.strings else b"")
        store, left = core.store, core.config.max_batch_bytes
        for newer_than, key in map(want_of, wants):
            hashed = key_hash(key)
            generation = store.shared.generations[hashed >> PARTITION_SHIFT]
            times = now, self._wall_ns(now), now + seconds
            who = store.me, newer_than, tags
            if store.holds(hashed):
                found = _at_once(store.take(key, hashed, *times, *who))
            else:
                # What has come already will do. The engine knows where the rest is.
                found = store.get(key, hashed, now)
                if found is None or found.version <= newer_than:
                    core.counters.not_owner_sent += 1
                    yield self._away(hashed)
                    continue
            if isinstance(found, Entry):
                core.counters.served_hits += 1
                value, version, expires = found
                yield HIT, value, version, generation, expires - now
                left -= len(value)
                if left < 0:
                    return
            elif isinstance(found, Lease) and found.born:
                core.counters.served_misses += 1
                core.counters.leases += 1
                lend(store, hashed, found, caller, route, asked.number)
                yield LEASED, lease_bytes(found), store.shared.host, generation, 0.0
            else:
                yield BUSY, b"", 0, generation, 0.0

    def _fill(self, _route: Route, asked: Request, now: float) -> Iterator[Item]:
        strings = asked.strings
        terms, key, value = strings if len(strings) == 3 else (b"", b"", b"")  # noqa: PLR2004
        lease, seconds = fill_of(terms)
        core, hashed = self._core, key_hash(key)
        if not -1 <= lease.row < ROWS or len(value) > core.config.max_value_bytes:
            return
        times = now + seconds if seconds else 0.0, now, self._wall_ns(now)
        parcel = pack(VALUE, key, value)
        steps = core.store.finish(lease, key, hashed, value, *times, parcel)
        if _at_once(steps) is not None:
            yield HIT, b"", 0, 0, NEVER

    def _write(self, _route: Route, asked: Request, now: float) -> Iterator[Item]:
        (number,) = asked.strings[0] if asked.strings else b""
        store, verb, clock = (
            self._core.store,
            Verb(number),
            Clock(now, self._wall_ns(now)),
        )
        items = [*map(change_of, asked.strings[1:])]
        most = self._core.config.max_value_bytes
        done: list[WriteResult | None] | None = None
        if len(items) > 1 and all(len(item.value) <= most for item in items):
            done = _at_once(change_many(store, verb, items, clock), partly=True)
        for item, result in zip(items, done or repeat(None), strict=False):
            hashed = key_hash(item.key)
            status, counted = result or self._write_alone(verb, item, hashed, clock)
            generation = store.shared.generations[hashed >> PARTITION_SHIFT]
            yield int(status), counted, 0, generation, 0.0

    def _write_alone(
        self, verb: Verb, item: Change, hashed: int, clock: Clock
    ) -> tuple[int, bytes]:
        core = self._core
        if not core.store.holds(hashed):
            core.counters.not_owner_sent += 1
            return NOT_OURS
        if len(item.value) > core.config.max_value_bytes:
            return TOO_LARGE
        result = _at_once(change(core.store, verb, item, hashed, clock))
        return result or (BUSY, b"")

    def _wall_ns(self, now: float) -> int:
        return int(now * 1e9) + self._core.wall_offset_ns


def _at_once(steps: Pauses[Result], *, partly: bool = False) -> Result | None:
    """Do something in the store without a pause; None if it cannot be done so.

    What may be done *partly* returns what was.
    """
    try:
        for _ in range(TRIES):
            next(steps)
        if partly:
            steps.throw(Stuck())
    except StopIteration as end:
        result: Result = end.value
        return result
    except Stuck:
        return None
    return None
