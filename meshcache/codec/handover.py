"""The control messages of handovers and backups; `replication` carries the entries.

    new owner -- ClaimPartitions --> host ---- PartitionsReleased -> new owner
    new owner -- FetchLeft --------> host ---- Carried ------------> new owner
    new owner -- PartitionsTaken --> host      all has arrived, so drop them
    host ------- PartitionsOffered > owner     I have entries of your partitions
    owner ------ KeepCopies -------> backup -- CopiesKept ---------> owner

`FindPartitions`, `WalkPartitions`, `CopyEntries` and `PartitionsGiven` are exchanged
only with revision 0; see `engine.legacy`. Kind 58 is retired: such a peer sends it only
for partitions that a `PartitionsFound` has listed, and this release lists none.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple, TypeAlias

from meshcache.codec.fields import MAX_ITEMS, U32, U64, Blob, Bound, Id, Key, Millis
from meshcache.hashing import PARTITIONS

__all__ = [
    "HANDOVER",
    "Carried",
    "CarriedEntry",
    "ClaimPartitions",
    "CopiesKept",
    "CopyEntries",
    "EntriesCopied",
    "FetchCopies",
    "FetchKeys",
    "FetchLeft",
    "FindPartitions",
    "Handover",
    "KeepCopies",
    "KeysFetched",
    "PartitionSet",
    "PartitionsFound",
    "PartitionsGiven",
    "PartitionsOffered",
    "PartitionsTaken",
    "WalkPartitions",
]

PartitionSet: TypeAlias = Annotated[bytes, Bound(0, PARTITIONS // 8)]
"""A bit for each partition, the lowest of the first byte for partition 0."""


class FindPartitions(NamedTuple):
    """Which of these partitions does your host hold, with all that belongs to them?"""

    rid: U64
    epoch: U64
    partitions: PartitionSet


class PartitionsFound(NamedTuple):
    """The answer to a `FindPartitions`.

    `generations` has 8 bytes for each partition that is held, in order. Each write to
    it changes them.
    """

    rid: U64
    partitions: PartitionSet
    generations: Blob


class ClaimPartitions(NamedTuple):
    """By my table these partitions are my host's: give me what you have of them.

    Asked again, the answer is the same. `store` is the id of the sender's host.
    """

    rid: U64
    epoch: U64
    store: U64
    partitions: PartitionSet


class WalkPartitions(NamedTuple):
    """Some of the entries of these partitions, which you hold or have given up.

    `cursor` is 0 at first, then that of the last answer. The answer may end once it has
    `most` bytes.
    """

    rid: U64
    epoch: U64
    partitions: PartitionSet
    cursor: U64
    most: U32


class FetchLeft(NamedTuple):
    """The entries of these keys, of partitions that you have given up.

    Answered by `Carried`, as far as they are there.
    """

    rid: U64
    epoch: U64
    keys: Annotated[tuple[Key, ...], Bound(1, MAX_ITEMS)]


class FetchKeys(NamedTuple):
    """The values of these keys, also if they are still on their way to your host."""

    rid: U64
    epoch: U64
    keys: Annotated[tuple[Key, ...], Bound(1, MAX_ITEMS)]


class PartitionsGiven(NamedTuple):
    """The answer to a `ClaimPartitions`.

    From now on the sender's host answers for none of the partitions in `given`.
    `removed` has 8 bytes for each of them, in order: the greatest version that was
    removed there. No version there is above `version`. By the sender's table those in
    `refused` are not the caller's. It has nothing of the rest.
    """

    rid: U64
    version: U64
    given: PartitionSet
    refused: PartitionSet
    removed: Blob


class CarriedEntry(NamedTuple):
    """One entry on its way to another host."""

    key: Key
    value: Blob
    ttl_ms: Millis
    version: U64


class Carried(NamedTuple):
    """The answer to a `WalkPartitions`. After the last entry its `cursor` is 0."""

    rid: U64
    cursor: U64
    entries: Annotated[tuple[CarriedEntry, ...], Bound(0, MAX_ITEMS)]


class KeysFetched(NamedTuple):
    """The answer to a `FetchKeys`, for the first `served` of its keys.

    They are in `entries`, or in `away` if another host holds them, or not stored.
    """

    rid: U64
    served: U32
    entries: Annotated[tuple[CarriedEntry, ...], Bound(0, MAX_ITEMS)]
    away: Annotated[tuple[Key, ...], Bound(0, MAX_ITEMS)]


class PartitionsOffered(NamedTuple):
    """The sender's host answers for partitions that are yours by its table."""

    sender: Id


class PartitionsTaken(NamedTuple):
    """All that you had of these partitions has arrived."""

    store: U64
    partitions: PartitionSet


class KeepCopies(NamedTuple):
    """Of what my host holds, keep a copy of these partitions and of no others.

    Begin with nothing for those in `fresh`. `store` is the id of the sender's host.
    """

    rid: U64
    epoch: U64
    store: U64
    partitions: PartitionSet
    fresh: PartitionSet


class CopiesKept(NamedTuple):
    """The answer to a `KeepCopies`: of which partitions a copy is kept by now."""

    rid: U64
    partitions: PartitionSet


class CopyEntries(NamedTuple):
    """What was written of the partitions that you keep a copy of, if anything.

    One with a `ttl_ms` of 0 was removed. `store` is the id of the sender's host. By
    now you have all that was written before I heard the answer to `after`, the `rid` of
    an earlier one of these; 0 if that is not so.
    """

    rid: U64
    epoch: U64
    store: U64
    after: U64
    entries: Annotated[tuple[CarriedEntry, ...], Bound(0, MAX_ITEMS)]


class EntriesCopied(NamedTuple):
    """The answer to a `CopyEntries`.

    `digest` is the CRC-32 of what a `CopiesKept` would say, all 2,048 bytes of it. So
    the holder finds out when copies have been lost. `current` tells whether no writes
    are known here that the copies may lack: then they answer reads.
    """

    rid: U64
    digest: U32
    current: bool


class FetchCopies(NamedTuple):
    """The copies of these keys, as the host that holds them does not answer.

    Answered by `Carried`, as far as they are there.
    """

    rid: U64
    epoch: U64
    keys: Annotated[tuple[Key, ...], Bound(1, MAX_ITEMS)]


Handover: TypeAlias = (
    FindPartitions
    | PartitionsFound
    | ClaimPartitions
    | WalkPartitions
    | FetchLeft
    | FetchKeys
    | PartitionsGiven
    | Carried
    | KeysFetched
    | PartitionsOffered
    | PartitionsTaken
    | KeepCopies
    | CopiesKept
    | CopyEntries
    | EntriesCopied
    | FetchCopies
)
HANDOVER: Final[dict[int, type[Any]]] = {
    29: ClaimPartitions,
    30: WalkPartitions,
    31: FetchLeft,
    28: FetchKeys,
    46: PartitionsGiven,
    47: Carried,
    45: KeysFetched,
    50: PartitionsOffered,
    51: PartitionsTaken,
    52: KeepCopies,
    53: CopyEntries,
    54: FetchCopies,
    55: CopiesKept,
    56: EntriesCopied,
    57: FindPartitions,
    59: PartitionsFound,
}
