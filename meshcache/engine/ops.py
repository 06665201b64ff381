"""The operations that a process submits to its engine, and their outcomes.

An operation comes with a *ticket*, any hashable token, and its outcome returns in one
`Complete` effect for that ticket. A `Notification` has no outcome. The results of reads
and loads are defined here too.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias

from meshcache.codec.failure import Failure
from meshcache.model import NodeId
from meshcache.store.changes import WriteResult
from meshcache.store.generations import Stamp
from meshcache.wire.messages import Lease, LoaderName
from meshcache.wire.recovery import Invalidation
from meshcache.wire.requests import Item

__all__ = [
    "UNSHARED_LOAD",
    "Awaited",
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
    "GetReports",
    "GetTables",
    "Granted",
    "HandOverOutbox",
    "InvalidateReplicas",
    "LegacyReply",
    "LegacyRequest",
    "Listing",
    "LoadFailed",
    "LoadKey",
    "Notification",
    "Operation",
    "OutboxOperation",
    "Outcome",
    "OwnerChanged",
    "ReadResult",
    "Register",
    "ReportMade",
    "Reports",
    "RunEnded",
    "SelectLoader",
    "SelectUpstreams",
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
    """No owner was reachable, so the loader ran here and its result is not shared."""


# --- operations ------------------------------------------------------------------


class SelectUpstreams(NamedTuple):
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
    """A key to read, and to load if it is missing.

    With a `loader` name, the owner may run the loader. `chain` has the hashes of the
    keys whose loaders enclose this call. `timeout` limits the wait. Only a version
    above `newer_than` is accepted. `tags` are the hashes of the value's tags.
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
    """Apply a clear or a tag invalidation on every other host.

    Unless `patient`, do not wait for a host that is known to be unresponsive.
    """

    record: Invalidation
    patient: bool = True


class InvalidateReplicas(NamedTuple):
    """Delete these full keys, given with their hashes, from their backups."""

    keys: tuple[tuple[bytes, int], ...]


class DeliverOutbox(NamedTuple):
    """Notifies the engine that the outbox has new records."""


class HandOverOutbox(NamedTuple):
    """Give the pending invalidations to another host; `Done` if one has taken them."""


class FindKeys(NamedTuple):
    """List a batch of the full keys with `prefix` on the host `home`.

    `cursor` is 0 at first, and then that of the last `Listing`.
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
    """Collect the report of every live member, including this one."""


class EndLoad(NamedTuple):
    """End a lease with a value or a failure. With neither, a waiter loads next."""

    store: int
    lease: Lease
    key: bytes
    hashed: int
    value: bytes | None = None
    ttl_ms: int = 0
    failure: Failure | None = None


class CancelRequest(NamedTuple):
    """The caller has stopped waiting for this ticket."""

    ticket: Ticket


class Register(NamedTuple):
    """The loaders that this process can run for others; `tasks` are the async ones."""

    loaders: tuple[LoaderName, ...]
    tasks: frozenset[LoaderName] = frozenset()


class RunEnded(NamedTuple):
    """The result of a `RunLoader`; no value and no failure if it could not start."""

    run: int
    value: bytes | None = None
    ttl_ms: int = 0
    failure: Failure | None = None


class ReportMade(NamedTuple):
    """The report that a `MakeReport` requested."""

    body: bytes


Awaited: TypeAlias = (
    SelectUpstreams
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
Notification: TypeAlias = EndLoad | CancelRequest | Register | RunEnded | ReportMade
OutboxOperation: TypeAlias = (
    Broadcast | InvalidateReplicas | HandOverOutbox | DeliverOutbox
)
Operation: TypeAlias = Awaited | Notification | DeliverOutbox


# --- outcomes --------------------------------------------------------------------


@dataclass(slots=True)
class ReadResult:
    """An encoded value and its metadata. Without a stamp it must not be cached near."""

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
    """The caller must run the loader.

    Attributes:
        lease: None for a load that is not shared.
        store: the id of the store that granted the lease.
        tier: the tier to count the read under.
        stamp: validates the value in the near cache; None if it must not be cached.
    """

    lease: Lease | None
    store: int
    tier: Tier
    stamp: Stamp | None


UNSHARED_LOAD: Final = Granted(None, 0, Tier.LOCAL, None)
"""A load whose result is neither stored nor shared."""


class LoadFailed(NamedTuple):
    """Another caller's load raised an exception."""

    failure: Failure


class OwnerChanged(NamedTuple):
    """The key's partition has moved to or from this host."""


class TimedOut(NamedTuple):
    """The load took longer than the caller would wait."""


class Busy(NamedTuple):
    """A key of a batch is being loaded. Complete all leases before waiting for it."""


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
    """The outcome of `GetReports`: the report of each node that replied."""

    found: tuple[tuple[NodeId, bytes], ...]


class Listing(NamedTuple):
    """The outcome of `FindKeys`. The cursor is 0 after the last key."""

    cursor: int
    keys: tuple[bytes, ...]


class Closed(NamedTuple):
    """The node stopped or is overloaded. Unless `accepted`, nothing was started."""

    accepted: bool = True


Outcome: TypeAlias = (
    Unresponsive
    | Selected
    | Backups
    | LegacyReply
    | Done
    | ReadResult
    | Granted
    | LoadFailed
    | TimedOut
    | OwnerChanged
    | WriteResults
    | Tables
    | Reports
    | Listing
    | Closed
)
