"""The slot map, which tells Redis Cluster clients which member to ask for a key.

Slots are unrelated to partitions, and any member serves any key. The map only spreads
the load, so a member can be dropped from it as soon as it is suspected.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Iterable
from typing import Final, NamedTuple

SLOTS: Final = 16_384


class Shard(NamedTuple):
    """A member in the slot map: its id, its address and its range of slots."""

    node_id: str
    host: str
    port: int
    first: int = 0
    last: int = SLOTS - 1

    def has_slot(self, slot: int) -> bool:
        """Whether *slot* is in this member's range."""
        return self.first <= slot <= self.last


def assign_slots(shards: Iterable[Shard]) -> tuple[Shard, ...]:
    """Divide the slots evenly among members, in the order of their ids."""
    ordered = sorted(shards)
    count = len(ordered)
    return tuple(
        shard._replace(first=SLOTS * i // count, last=SLOTS * (i + 1) // count - 1)
        for i, shard in enumerate(ordered)
    )


def hash_slot(key: bytes) -> int:
    """Return the Redis Cluster slot of a key, or of its `{hash tag}` if it has one."""
    start = key.find(b"{")
    end = key.find(b"}", start + 1)
    if 0 <= start < end - 1:
        key = key[start + 1 : end]
    return crc_hqx(key, 0) % SLOTS
