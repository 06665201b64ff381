"""Reading keys whose partitions are moving: `FetchKeys`.

Reads go past the engine. A host that does not hold a partition, or not all of it yet,
says so, and then this node's engine finds the value: with the new holder, which has it
fetched, or with the one before, which answers until the new one takes over.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import final

from meshcache.codec.handover import CarriedEntry
from meshcache.codec.mail import Route
from meshcache.codec.messages import FetchKeys as Question
from meshcache.codec.messages import Found, KeysFetched, Status
from meshcache.engine.core import Core
from meshcache.engine.ops import FetchedKeys, FetchKeys, Got, Ticket, Tier
from meshcache.engine.partitions.peers import Peer
from meshcache.engine.requests.calls import Answer, Calls, Loss
from meshcache.engine.requests.scatter import Part, Scatter
from meshcache.hashing import key_hash

__all__ = ["Finding"]


@final
class Finding:
    """Reads of what is moving. Confined to the driver thread."""

    __slots__ = ("_calls", "_core")

    def __init__(self, core: Core, calls: Calls) -> None:
        self._core = core
        self._calls = calls

    def ask(self, ticket: Ticket, op: FetchKeys) -> None:
        """Find the keys of *op*, here or elsewhere."""
        core = self._core
        _Search(
            core,
            self._calls,
            op.keys,
            lambda all_: core.complete(
                ticket, FetchedKeys(tuple(one[0] if one else None for one in all_))
            ),
        ).start()

    def serve(self, route: Route, message: Question) -> None:
        """Answer another node from this host's store.

        The answer may stop before the last key when it has grown to
        `max_batch_bytes`; the peer asks again for the rest.
        """
        core, entries, away, left = (
            self._core,
            list[CarriedEntry](),
            list[bytes](),
            self._core.config.max_batch_bytes,
        )
        served = 0
        for key in message.keys:
            if left < 0:
                break
            served += 1
            hashed = key_hash(key)
            entry = core.store.get(key, hashed, core.now)
            if entry is not None:
                value, version, expires = entry
                entries.append(CarriedEntry(key, value, core.ttl_ms(expires), version))
                left -= len(value)
            elif not core.store.takes(hashed):
                core.counters.not_owner_sent += 1
                away.append(key)
        answer = KeysFetched(message.rid, served, tuple(entries), tuple(away))
        core.reply(route, answer)


@final
class _Search(Scatter[bytes, tuple[Got, ...]]):
    """A search for many keys under way; the result of a miss is empty."""

    def own(
        self, item: bytes, hashed: int, done: Callable[[tuple[Got, ...]], None]
    ) -> None:
        core = self.core
        stamp = core.store.stamp(hashed)
        entry = core.store.get(item, hashed, core.now)
        if entry is None:
            done(())
        else:
            value, version, expires = entry
            done((Got(value, expires, version, Tier.HOST, stamp),))

    def size(self, item: bytes) -> int:
        return len(item)

    def message(self, part: Part, budget_ms: int, rid: int) -> Question:
        keys = tuple(self.items[i][0] for i in part.indexes)
        return Question(rid, part.peer.member.epoch, keys)

    def found(self, part: Part, answer: Answer) -> tuple[Found, ...] | None:
        if not isinstance(answer, KeysFetched):
            return None
        entries = {entry.key: entry for entry in answer.entries}
        away = set(answer.away)
        keys = [self.items[i][0] for i in part.indexes[: answer.served]]
        return tuple(
            Found(Status.HIT, *entries[key][1:])
            if key in entries
            else Found(Status.NOT_OWNER if key in away else Status.MISS, b"", 0, 0)
            for key in keys
        )

    def take(self, found: Found) -> tuple[Got, ...]:
        if found.status is not Status.HIT:
            return ()
        expires = self.core.expires(found.ttl_ms)
        return (Got(found.value, expires, found.version, Tier.PEER, None),)

    def lost(self, item: bytes, peer: Peer | None, why: Loss) -> tuple[Got, ...]:
        self.core.counters.local += 1
        return ()
