"""The operations that a process submits to its engine, and their outcomes.

An operation comes with a *ticket*, any hashable token, and its outcome returns in one
`Complete` effect for that ticket. A `Notification` has no outcome.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import NamedTuple, TypeAlias

from meshcache.codec.failure import Failure
from meshcache.model import NodeId
from meshcache.results import (
    Busy,
    Granted,
    LoadFailed,
    OwnerChanged,
    ReadResult,
    TimedOut,
    Unreached,
)
from meshcache.store.changes import WriteResult
from meshcache.wire.messages import LoaderName, LoadLease
from meshcache.wire.recovery import Invalidation
from meshcache.wire.replication import Writer

Ticket: TypeAlias = Hashable


# --- operations ------------------------------------------------------------------


class SelectUpstreams(NamedTuple):
    """Select an upstream on each of these hosts. The outcome is `Unresponsive`.

    It comes after `timeout` seconds at the latest, if that is given.
    The flags tell the slow log that the hosts are not awaited as owners.
    """

    hosts: tuple[bytes, ...]
    timeout: float | None = None
    is_for_readers: bool = False
    is_for_backups: bool = False


class ReplaceUpstream(NamedTuple):
    """Select another process of this host, because its upstream was slow."""

    host_id: bytes


class CheckUpstream(NamedTuple):
    """Find out whether a node is busy or silent, because a request to it is late."""

    node: NodeId


class ProbeHost(NamedTuple):
    """Find out whether a host answers again; see `engine.cluster.silences`."""

    host_id: bytes


class SelectLoader(NamedTuple):
    """Select the process that runs a key's loader. The outcome is `Selected`."""

    hashed: int


class FetchArriving(NamedTuple):
    """Fetch these keys into this host's store, ahead of their partitions' handover."""

    keys: tuple[bytes, ...]


class Fetched(NamedTuple):
    """The outcome of `FetchArriving`: the keys whose previous owner did not answer."""

    failed: frozenset[bytes]


class FindBackups(NamedTuple):
    """Find the hosts that may have replicas of the keys with these hashes."""

    hashes: tuple[int, ...]


class Broadcast(NamedTuple):
    """Apply clears and tag invalidations on every other host.

    A host that does not answer is asked again up to the time `until`. If `patient`, it
    gets one request timeout at least, even if it is known to be unresponsive.
    """

    records: tuple[Invalidation, ...]
    patient: bool = True
    until: float = 0.0


class GuessBackups(NamedTuple):
    """Find the hosts that may have backups of these keys, if their owner has not said.

    The outcome is `BackupHosts`.
    """

    hashes: tuple[int, ...]


class SkipBackup(NamedTuple):
    """Ask a host to let writes return without a backup host; `Done` if it does.

    The writes were made in `partitions`, and none has an earlier `version`.
    """

    owner: int
    silent: int
    version: int
    partitions: frozenset[int]
    writer: Writer


class FindWitness(NamedTuple):
    """Try to extend `BackupTable.witnessed_until_ms`. The outcome is `Done`.

    The engine keeps extending it for *seconds*, for a caller that is slow to resume.
    """

    seconds: float = 0.0


class DeliverOutbox(NamedTuple):
    """Notifies the engine that the outbox has new records."""


class HandOverOutbox(NamedTuple):
    """Give the pending invalidations to another host; `Done` if one has taken them."""


class FindKeys(NamedTuple):
    """List a batch of the full keys with `prefix` on the host `host_id`.

    `cursor` is 0 at first, and then that of the last `Listing`. With `any_state`, the
    keys of backups and handovers are listed too. If there are `globs`, the host may
    leave out the keys that match none of them.
    """

    host_id: bytes
    prefix: bytes
    cursor: int
    any_state: bool = False
    globs: tuple[bytes, ...] = ()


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
    lease: LoadLease
    key: bytes
    hashed: int
    value: bytes | None = None
    ttl_ms: int = 0
    failure: Failure | None = None


class RequestPush(NamedTuple):
    """Ask the host with this store id to send its backups what a writer has not."""

    owner: int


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
    | Broadcast
    | GuessBackups
    | SkipBackup
    | FindWitness
    | HandOverOutbox
    | FindKeys
    | GetTables
    | GetReports
)
Notification: TypeAlias = EndLoad | CancelRequest | Register | RunEnded | ReportMade
Operation: TypeAlias = (
    Awaited
    | Notification
    | DeliverOutbox
    | ReplaceUpstream
    | CheckUpstream
    | ProbeHost
    | RequestPush
)


# --- outcomes --------------------------------------------------------------------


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


class BackupHosts(NamedTuple):
    """The outcome of `GuessBackups`: the store ids for each key."""

    stores: list[list[int]]


class WriteResults(NamedTuple):
    """The outcome of `Broadcast`, in order."""

    results: tuple[WriteResult | Unreached, ...]


class TableDigests(NamedTuple):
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
    Fetched
    | Unresponsive
    | Selected
    | Backups
    | BackupHosts
    | Done
    | ReadResult
    | Granted
    | LoadFailed
    | TimedOut
    | OwnerChanged
    | Busy
    | WriteResults
    | TableDigests
    | Reports
    | Listing
    | Closed
)
