"""The queue of membership updates to gossip (SWIM section 4.1).

Updates are piggybacked on other messages, least-sent first. After `limit` transmissions
every member has one with high probability. A newer update about a member replaces an
older one. Joins and failures have separate queues, so that a burst of one kind cannot
starve the other. Accusations have a third, used only by `Gossip`.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from itertools import islice
from typing import Generic, TypeVar, final

from meshcache.model import Member, NodeId, State
from meshcache.wire.messages import Accusation

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


@final
class Queue(Generic[K, V]):
    """Updates ordered by their transmission count. Confined to the I/O thread.

    Each count has a FIFO bucket, so a draw costs time only for what it returns.
    """

    __slots__ = ("_buckets",)

    def __init__(self) -> None:
        self._buckets: list[dict[K, V]] = [{}]

    def __len__(self) -> int:
        return sum(map(len, self._buckets))

    def __bool__(self) -> bool:
        return any(self._buckets)

    def __contains__(self, key: K) -> bool:
        return any(key in bucket for bucket in self._buckets)

    def put(self, key: K, update: V) -> None:
        """Queue an update, replacing any older one under *key*."""
        self.drop(key)
        self._buckets[0][key] = update

    def drop(self, key: K) -> None:
        """Remove the update under *key*, if any."""
        for bucket in self._buckets:
            if key in bucket:
                del bucket[key]
                return

    def draw(self, capacity: int, limit: int) -> list[V]:
        """Return up to *capacity* updates, least-sent first, and count them as sent."""
        taken: list[tuple[int, dict[K, V]]] = []
        for sent, bucket in enumerate(self._buckets):
            if capacity <= 0:
                break
            if bucket:
                part = self._pop_bucket(sent, capacity)
                taken.append((sent + 1, part))
                capacity -= len(part)
        for sent, part in taken:
            if sent < limit:
                self._put_back(sent, part)
        return [update for _, part in taken for update in part.values()]

    def _pop_bucket(self, sent: int, capacity: int) -> dict[K, V]:
        """Remove and return as much of a bucket as fits."""
        bucket = self._buckets[sent]
        if len(bucket) <= capacity:
            self._buckets[sent] = {}
            return bucket
        part = dict(islice(bucket.items(), capacity))
        for key in part:
            del bucket[key]
        return part

    def _put_back(self, sent: int, part: dict[K, V]) -> None:
        if len(self._buckets) == sent:
            self._buckets.append({})
        self._buckets[sent].update(part)


@final
class Broadcasts:
    """The queues of joins, failures and accusations. Confined to the I/O thread."""

    __slots__ = ("_accusations", "_bad", "_good")

    def __init__(self) -> None:
        self._good: Queue[NodeId, Member] = Queue()
        self._bad: Queue[NodeId, Member] = Queue()
        self._accusations: Queue[tuple[bytes, bytes], Accusation] = Queue()

    def __len__(self) -> int:
        return len(self._good) + len(self._bad) + len(self._accusations)

    def __bool__(self) -> bool:
        return bool(self._good or self._bad or self._accusations)

    def __contains__(self, node_id: NodeId) -> bool:
        return node_id in self._good or node_id in self._bad

    def put(self, member: Member) -> None:
        """Queue a member's record, replacing any older one."""
        self.drop(member.node_id)
        good = member.state is State.ALIVE
        (self._good if good else self._bad).put(member.node_id, member)

    def drop(self, node_id: NodeId) -> None:
        """Remove the queued update about a member, if any."""
        self._good.drop(node_id)
        self._bad.drop(node_id)

    def accuse(self, accusation: Accusation) -> None:
        """Queue an accusation."""
        self._accusations.put((accusation.subject, accusation.accuser), accusation)

    def drop_accusations(self, node_id: NodeId, accusers: Iterable[NodeId]) -> None:
        """Remove the accusations against a member that is no longer suspect."""
        for accuser in accusers:
            self._accusations.drop((node_id, accuser))

    def draw(self, capacity: int, limit: int) -> list[Member]:
        """Return up to *capacity* updates, evenly from joins and failures.

        An update is removed after *limit* transmissions.
        """
        half = max(capacity // 2, capacity - len(self._good))
        update = self._bad.draw(half, limit)
        return update + self._good.draw(capacity - len(update), limit)

    def draw_accusations(self, capacity: int, limit: int) -> list[Accusation]:
        """Return up to *capacity* accusations, least-sent first."""
        return self._accusations.draw(capacity, limit)
