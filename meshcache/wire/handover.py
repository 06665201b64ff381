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

from meshcache.hashing import PARTITIONS
from meshcache.wire.fields import MAX_ITEMS, U32, U64, Blob, Bound, Id, Key, Millis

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
    """Asks which of these partitions the receiver's host holds completely."""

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
    """Requests partitions that the sender's table assigns to the sender's host.

    The request is idempotent. `store` is the id of the sender's host.
    """

    rid: U64
    epoch: U64
    store: U64
    partitions: PartitionSet


class WalkPartitions(NamedTuple):
    """Requests a page of entries of partitions that the receiver holds or released.

    `cursor` is 0 at first, then that of the last answer. The answer may end once it has
    `most` bytes.
    """

    rid: U64
    epoch: U64
    partitions: PartitionSet
    cursor: U64
    most: U32


class FetchLeft(NamedTuple):
    """Requests keys of partitions that the receiver has released.

    Answered by `Carried`, with the entries that exist.
    """

    rid: U64
    epoch: U64
    keys: Annotated[tuple[Key, ...], Bound(1, MAX_ITEMS)]


class FetchKeys(NamedTuple):
    """Requests keys, including those still being moved to the receiver's host."""

    rid: U64
    epoch: U64
    keys: Annotated[tuple[Key, ...], Bound(1, MAX_ITEMS)]


class PartitionsGiven(NamedTuple):
    """The answer to a `ClaimPartitions`.

    From now on the sender's host answers for none of the partitions in `given`.
    `removed` has 8 bytes for each of them, in order: the greatest version that was
    removed there. No version there is above `version`. By the sender's table those in
    `refused` are not the caller's. The sender holds none of the other requested
    partitions.
    """

    rid: U64
    version: U64
    given: PartitionSet
    refused: PartitionSet
    removed: Blob


class CarriedEntry(NamedTuple):
    """One entry that is sent to another host."""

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
    """Offers partitions that the sender holds but its table assigns to the receiver."""

    sender: Id


class PartitionsTaken(NamedTuple):
    """Confirms that all entries of these partitions have arrived."""

    store: U64
    partitions: PartitionSet


class KeepCopies(NamedTuple):
    """Asks the receiver to replicate exactly these partitions of the sender's host.

    Replicas in `fresh` start empty. `store` is the id of the sender's host.
    """

    rid: U64
    epoch: U64
    store: U64
    partitions: PartitionSet
    fresh: PartitionSet


class CopiesKept(NamedTuple):
    """The reply to `KeepCopies`: the partitions that are now replicated."""

    rid: U64
    partitions: PartitionSet


class CopyEntries(NamedTuple):
    """Recent writes to replicated partitions; may be empty.

    An entry with a `ttl_ms` of 0 is a delete. `store` is the id of the sender's host.
    If `after` is not 0, it is the `rid` of an earlier message, and the receiver now has
    every write made before the sender got the reply to it.
    """

    rid: U64
    epoch: U64
    store: U64
    after: U64
    entries: Annotated[tuple[CarriedEntry, ...], Bound(0, MAX_ITEMS)]


class EntriesCopied(NamedTuple):
    """The answer to a `CopyEntries`.

    `digest` is the CRC-32 of the 2,048-byte set of replicated partitions, from which
    the owner detects lost replicas. `current` is true if the replicas lack no known
    write, and so serve reads.
    """

    rid: U64
    digest: U32
    current: bool


class FetchCopies(NamedTuple):
    """Requests keys from a replica, because their owner does not respond.

    Answered by `Carried`, with the entries that exist.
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
