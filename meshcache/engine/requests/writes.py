"""Changing what is stored: `WriteKeys` for the application, `Write` for other hosts.

A write is done in the store of the host that holds the key (`store.changes`). When it
is answered, the writer's own host forgets what it holds near of that partition: so all
its processes read what one of them has written.

Writes do not fail open. What was not done, because its owner is leaving, unknown yet or
stands still, is done again for as long as one request may take. What may have been done
is repeated only where twice is the same as once. A key that remains is reported, and
whether its write may have happened all the same.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, final

from meshcache.codec.mail import Route
from meshcache.codec.messages import Found, Item, Status, Verb, When, Write, Written
from meshcache.engine.core import Core
from meshcache.engine.ops import Ticket, Unreached, WriteKeys, WriteResults
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.requests.calls import Answer, Calls, Loss
from meshcache.engine.requests.gather import Gather
from meshcache.engine.requests.scatter import Part, Scatter
from meshcache.hashing import key_hash, partition_of
from meshcache.store.changes import NOT_OURS, TOO_LARGE, WriteResult, change

__all__ = ["Writes"]


STUCK: Final = WriteResult(Status.BUSY, b"")
"""Somebody stands still in the way: nothing was done."""
_UNDONE: Final = frozenset({Status.NOT_OWNER, Status.BUSY})


@final
class Writes:
    """The writing half of the engine."""

    __slots__ = ("calls", "core")

    def __init__(self, core: Core, calls: Calls) -> None:
        self.core = core
        self.calls = calls

    def write(self, ticket: Ticket, op: WriteKeys) -> None:
        """Change the keys of *op*, here and at their owners."""
        self.start(
            op, lambda results: self.core.complete(ticket, WriteResults(results))
        )

    def start(
        self, op: WriteKeys, done: Callable[[tuple[WriteResult | Unreached, ...]], None]
    ) -> None:
        """Do the same for the engine itself, and pass the results to *done*."""
        _Writing(self, op, done).start()

    def serve(self, route: Route, message: Write) -> None:
        """Do what another host asks, as far as the keys are ours."""
        core = self.core

        def done(results: tuple[WriteResult, ...]) -> None:
            found = tuple(Found(r.status, r.number, 0, 0) for r in results)
            # Before the answer: what the writer reads after it may stay near.
            core.tell_readers()
            core.reply(route, Written(message.rid, found))

        gather = Gather[WriteResult](len(message.items), NOT_OURS, done)
        for index, item in enumerate(message.items):
            hashed = key_hash(item.key)
            if core.store.takes(hashed):
                self.apply(message.verb, item, hashed, partial(gather.put, index))
            else:
                core.counters.not_owner_sent += 1
                gather.put(index, NOT_OURS)

    def apply(
        self, verb: Verb, item: Item, hashed: int, done: Callable[[WriteResult], None]
    ) -> None:
        """Do one write of a key that this host holds."""
        core = self.core
        if len(item.value) > core.config.max_value_bytes:
            done(TOO_LARGE)
            return
        core.run(
            change(core.store, verb, item, hashed, core.clock),
            done,
            lambda: done(STUCK),
        )


@final
class _Writing(Scatter[Item, WriteResult | Unreached]):
    """A write of many keys under way."""

    listens = True

    def __init__(
        self,
        writes: Writes,
        op: WriteKeys,
        done: Callable[[tuple[WriteResult | Unreached, ...]], None],
    ) -> None:
        super().__init__(writes.core, writes.calls, op.items, done)
        self._writes = writes
        self._verb = op.verb
        self._patient = op.patient
        self._repeatable = op.verb is not Verb.INCR and all(
            item.when == When.ANYTHING for item, _ in op.items
        )
        self._doubtful: set[bytes] = set()
        """Keys of which a write may have been done, though nobody has said so."""

    def own(
        self,
        item: Item,
        hashed: int,
        done: Callable[[WriteResult | Unreached | None], None],
    ) -> None:
        def did(result: WriteResult) -> None:
            done(None if result.status in _UNDONE else result)

        self._writes.apply(self._verb, item, hashed, did)

    def size(self, item: Item) -> int:
        return len(item.key) + len(item.value)

    def message(self, part: Part, budget_ms: int, rid: int) -> Write:
        items = tuple(self.items[i][0] for i in part.indexes)
        epoch = part.peer.member.epoch
        return Write(rid, epoch, budget_ms, self._verb, items)

    def again(self, part: Part, why: Loss) -> bool:
        if why is Loss.GONE and self._repeatable:
            self._doubtful |= {self.items[i][0].key for i in part.indexes}
            return True
        return why is Loss.AVOIDED and (self._patient or not part.peer.avoided)

    def found(self, part: Part, answer: Answer) -> tuple[Found, ...] | None:
        self._renew(part.indexes)
        if not isinstance(answer, Written):
            return None
        if len(answer.results) != len(part.indexes):
            # A peer's garbage. What it did, if anything, is not known.
            unknown = Found(Status.UNKNOWN, b"", 0, 0)
            return (unknown,) * len(part.indexes)
        return answer.results

    def _renew(self, indexes: list[int]) -> None:
        partitions = {partition_of(self.items[i][1]) for i in indexes}
        self.core.store.renew(partitions)

    def take(self, found: Found) -> WriteResult | Unreached | None:
        if found.status is Status.UNKNOWN:
            return Unreached("", unknown=True)
        if found.status in _UNDONE:
            return None
        return WriteResult(found.status, found.value)

    def lost(self, item: Item, peer: Peer | None, why: Loss) -> Unreached:
        self.core.store.renew((partition_of(key_hash(item.key)),))
        address = "" if peer is None else peer.member.data_address
        unknown = why is not Loss.AVOIDED or item.key in self._doubtful
        return Unreached(address, unknown, 0 if peer is None else peer.member.store)
