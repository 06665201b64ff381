"""What the application asks of the engine, and what it is told.

The engine is asked about keys that another host holds; what this host holds, callers
find in its store themselves. An operation is put to the engine with a *ticket*, any
hashable token of the driver's; its outcome comes back in one `Complete` effect for that
ticket. What is listed under `Note` has no outcome.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias

from meshcache.codec.failure import Failure
from meshcache.codec.messages import Lease, LoaderName
from meshcache.codec.recovery import Invalidation
from meshcache.codec.requests import Item
from meshcache.model import NodeId
from meshcache.store.changes import WriteResult
from meshcache.store.generations import Stamp

__all__ = [
    "ALONE",
    "Asked",
    "Backups",
    "Broadcast",
    "Busy",
    "CancelRequest",
    "Closed",
    "DeliverOutbox",
    "Done",
    "EndLoad",
    "FetchArriving",
    "FindBackups",
    "FindKeys",
    "FollowHosts",
    "GetReports",
    "GetTables",
    "Got",
    "Granted",
    "HandOverOutbox",
    "Here",
    "InvalidateReplicas",
    "LegacyReply",
    "LegacyRequest",
    "Listing",
    "LoadKey",
    "Note",
    "Operation",
    "OutboxOperation",
    "Outcome",
    "Raised",
    "Register",
    "ReportMade",
    "Reports",
    "RunEnded",
    "SelectLoader",
    "Selected",
    "Tables",
    "Ticket",
    "Tier",
    "TimedOut",
    "Unreached",
    "Unresponsive",
    "WriteResults",
]

Ticket: TypeAlias = Hashable


class Tier(StrEnum):
    """Where a read was answered, nearest first."""

    NEAR = "near"
    HOST = "host"
    PEER = "peer"
    FILL = "fill"
    LOCAL = "local"
    """The mesh could not answer, so the loader ran here and for this process only."""


# --- asked -----------------------------------------------------------------------


class FollowHosts(NamedTuple):
    """Select an upstream on each of these hosts. The outcome is `Unresponsive`."""

    hosts: tuple[bytes, ...]


class SelectLoader(NamedTuple):
    """Select the process that runs a key's loader. The outcome is `Selected`."""

    hashed: int


class FetchArriving(NamedTuple):
    """Fetch these keys into this host's store, ahead of their partitions' handover."""

    keys: tuple[bytes, ...]


class FindBackups(NamedTuple):
    """Find the hosts that may have replicas of the keys with these hashes."""

    hashes: tuple[int, ...]


class LegacyRequest(NamedTuple):
    """Send a request to a peer of revision 0. `timeout` is that of a `LOAD`."""

    node: NodeId
    kind: int
    strings: Sequence[bytes]
    timeout: float


class LoadKey(NamedTuple):
    """The value of one key, loaded if nobody has it.

    With a `loader` name the owner may run it. `chain` holds the hashes of the keys
    whose loaders the caller is inside of; `timeout` is how long it will wait.

    A value that is not `newer_than` this version will not do: the caller holds it and
    wants it refreshed. `tags` are the hashes of the tags that the value will bear.
    """

    key: bytes
    hashed: int
    loader: str
    loader_version: int
    args: bytes
    chain: tuple[int, ...]
    timeout: float
    newer_than: int = 0
    tags: tuple[int, ...] = ()


class Broadcast(NamedTuple):
    """Apply a clear or a tag invalidation on every other host; `patient` as a write."""

    record: Invalidation
    patient: bool = True


class InvalidateReplicas(NamedTuple):
    """Delete these full keys, given with their hashes, from their backups."""

    keys: tuple[tuple[bytes, int], ...]


class DeliverOutbox(NamedTuple):
    """The outbox has new records."""


class HandOverOutbox(NamedTuple):
    """Give the pending invalidations to another host; `Done` if one has taken them."""


class FindKeys(NamedTuple):
    """The full keys that begin with `prefix`, of another host, some at a time.

    `home` says which host, `cursor` where to go on: 0, or as in the last `Listing`.
    """

    home: bytes
    prefix: bytes
    cursor: int


class GetTables(NamedTuple):
    """Ask `nodes`, by default all live owners, for their partition table's epoch.

    The outcome has this node's epoch first, then those of `nodes` in order. A peer
    reads its messages in order, so its reply also acknowledges all earlier ones.
    """

    nodes: tuple[NodeId, ...] = ()


class GetReports(NamedTuple):
    """What every living member counts, this one too."""


class EndLoad(NamedTuple):
    """A `Granted` load has ended: its lease is handed in, with what came of it.

    That is a value, a failure, or neither: then another one loads.
    """

    store: int
    lease: Lease
    key: bytes
    hashed: int
    value: bytes | None = None
    ttl_ms: int = 0
    failure: Failure | None = None


class CancelRequest(NamedTuple):
    """Nobody waits for this ticket any more."""

    ticket: Ticket


class Register(NamedTuple):
    """All loaders this process can run for others, and which of them are tasks."""

    loaders: tuple[LoaderName, ...]
    tasks: frozenset[LoaderName] = frozenset()


class RunEnded(NamedTuple):
    """How a `RunLoader` went. Without value and failure it could not be started."""

    run: int
    value: bytes | None = None
    ttl_ms: int = 0
    failure: Failure | None = None


class ReportMade(NamedTuple):
    """What this node counts, as a `MakeReport` wanted it."""

    body: bytes


Asked: TypeAlias = (
    FollowHosts
    | SelectLoader
    | FetchArriving
    | FindBackups
    | LegacyRequest
    | Broadcast
    | InvalidateReplicas
    | HandOverOutbox
    | FindKeys
    | GetTables
    | GetReports
)
Note: TypeAlias = EndLoad | CancelRequest | Register | RunEnded | ReportMade
OutboxOperation: TypeAlias = (
    Broadcast | InvalidateReplicas | HandOverOutbox | DeliverOutbox
)
Operation: TypeAlias = Asked | Note | DeliverOutbox


# --- told ------------------------------------------------------------------------


@dataclass(slots=True)
class Got:
    """A value, until when it is good, and the stamp a near entry of it may stand on.

    Without a stamp it must not be kept near.
    """

    value: bytes
    expires: float
    version: int
    tier: Tier
    stamp: Stamp | None


class Done(NamedTuple):
    """The outcome of an operation that has no result."""


class Unresponsive(NamedTuple):
    """The hosts that have no upstream because a node is silent, with its address."""

    addresses: Mapping[bytes, str]


class Selected(NamedTuple):
    """A node in `Upstreams.by_node`; None to use the host's upstream."""

    node: NodeId | None


class Backups(NamedTuple):
    """The outcome of `FindBackups`: each key's first choice, then each one's second."""

    candidates: tuple[list[bytes], list[bytes]]


class LegacyReply(NamedTuple):
    """The outcome of a `LegacyRequest`; None if the peer did not reply."""

    items: Sequence[Item] | None


@dataclass(slots=True)
class Granted:
    """The caller shall run the loader, and hand in what it brings.

    Attributes:
        lease: by which it is handed in; None for a load that nobody shares.
        store: the id of the store that granted it.
        tier: where the value will have come from.
        stamp: under which it may be kept near; None for not at all.
    """

    lease: Lease | None
    store: int
    tier: Tier
    stamp: Stamp | None


ALONE: Final = Granted(None, 0, Tier.LOCAL, None)
"""The lease of a load that nobody shares: what it brings is not told to anybody."""


class Raised(NamedTuple):
    """The load failed elsewhere."""

    failure: Failure


class Here(NamedTuple):
    """The partition has come to this host: the key is to be looked for there."""


class TimedOut(NamedTuple):
    """The load took longer than the caller would wait."""


class Busy(NamedTuple):
    """Somebody else is loading that key: ask for it by `LoadKey`, and wait.

    A caller that holds leases hands them all in before it waits.
    """


class Unreached(NamedTuple):
    """Why one key of a write has no result; `unknown` if it may have been done.

    `store` is the id of the host that was asked, if any.
    """

    address: str
    unknown: bool
    store: int = 0


class WriteResults(NamedTuple):
    """The outcome of `Broadcast`, in order."""

    results: tuple[WriteResult | Unreached, ...]


class Tables(NamedTuple):
    """The outcome of `GetTables`: the epochs of all tables, our own first.

    None stands for a member that did not answer.
    """

    epochs: tuple[int | None, ...]


class Reports(NamedTuple):
    """The outcome of `GetReports`: by node, without those that were silent."""

    found: tuple[tuple[NodeId, bytes], ...]


class Listing(NamedTuple):
    """The outcome of `FindKeys`. After the last key, the cursor is 0."""

    cursor: int
    keys: tuple[bytes, ...]


class Closed(NamedTuple):
    """The node stopped before it could answer, or had not even `taken` the operation.

    That is so, too, where too many operations wait.
    """

    taken: bool = True


Outcome: TypeAlias = (
    Unresponsive
    | Selected
    | Backups
    | LegacyReply
    | Done
    | Got
    | Granted
    | Raised
    | TimedOut
    | Here
    | WriteResults
    | Tables
    | Reports
    | Listing
    | Closed
)
