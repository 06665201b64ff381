"""The messages of nodes; those by which partitions move are in `handover`.

Two planes, two connections per peer, so that a large value never delays a probe.

**Control** (membership; at most 64 KiB a frame)

    A -- Ping ------> B        A <-- Ack ------- B         direct probe
    A -- PingReq ---> H -- Ping --> B -- Ack --> H -- Ack --> A    indirect probe
    A <-- Nack ------ H        the helper is well, the target is silent
    A -- Gossip ----> B        news that found no probe to ride on; a farewell
    A -- PushPull --> B        the whole member list; B answers with its own

**Data** (requests to a host that holds the key's partition, answers, invalidations)

    reader -- Follow --------> owner -- Followed ----------------> reader
    caller -- Load ----------> owner -- Filled | Leased | Failed -> caller
                               owner -- Pending -----> caller    alive, still loading
    caller -- LeaseSet ------> owner             the value of a leased load
    caller -- LeaseRelease --> owner             the leased load failed or was given up
    caller -- Cancel --------> owner             nobody waits for this request now
    caller -- Write ---------> owner -- Written -----> caller
    caller -- Clear ---------> host --- Written -----> caller
    caller -- InvalidateTags > host --- Written -----> caller
    caller -- GetTableEpoch -> member - TableEpoch --> caller
    watcher - GetReport ----> member -- Report ------> watcher
    owner -- NotOwner | Refused --> caller       typed, so that nothing waits in vain
    owner -- Invalidate -> reader                these partitions were written

Any member of a host can answer for it, as all of them have the same store. A request
carries the `epoch` of the process it is meant for (ZeroMQ hands what was queued for a
dead process to its successor at the same address). Times on the wire are what remains,
in milliseconds; no machine reads another's clock.

Each class is a tuple, packed as one; a field's `Annotated` bounds are enforced on
arrival (see `frames`). A change here changes `tests/codec/vectors/`.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Final, NamedTuple, TypeAlias

from meshcache.codec.fields import (
    I64,
    MAX_ITEMS,
    MAX_UNTAGGED,
    MAX_UPDATES,
    U32,
    U64,
    U64_MAX,
    Blob,
    Bound,
    Id,
    Key,
    Millis,
    Name,
    Tags,
    Text,
    Updates,
)
from meshcache.codec.gateways import GATEWAYS, Gateway, Listed, ListKeys, Publish
from meshcache.codec.handover import (
    HANDOVER,
    Carried,
    ClaimPartitions,
    CopiesKept,
    CopyEntries,
    EntriesCopied,
    FetchCopies,
    FetchKeys,
    FetchLeft,
    Handover,
    KeepCopies,
    KeysFetched,
    PartitionsFound,
    PartitionsGiven,
    PartitionsOffered,
    PartitionsTaken,
)
from meshcache.codec.recovery import RECOVERY, Recovery
from meshcache.codec.replication import REPLICATION, Replication
from meshcache.codec.reports import REPORTS, GetReport, Report, Reporting
from meshcache.codec.subscriptions import (
    SUBSCRIPTIONS,
    Subscribing,
    SubscriptionNews,
    Unfollow,
)
from meshcache.hashing import PARTITIONS
from meshcache.model import Member

__all__ = [
    "CONTROL",
    "DATA",
    "WRONG_CLUSTER",
    "Accusation",
    "Ack",
    "Cancel",
    "Carried",
    "ClaimPartitions",
    "Clear",
    "Control",
    "CopiesKept",
    "CopyEntries",
    "Data",
    "EntriesCopied",
    "Failed",
    "FetchCopies",
    "FetchKeys",
    "FetchLeft",
    "Filled",
    "Follow",
    "Followed",
    "Found",
    "GetReport",
    "GetTableEpoch",
    "Gossip",
    "Invalidate",
    "InvalidateTags",
    "Item",
    "KeepCopies",
    "KeysFetched",
    "Lease",
    "LeaseRelease",
    "LeaseSet",
    "Leased",
    "ListKeys",
    "Listed",
    "Load",
    "LoaderName",
    "Message",
    "Nack",
    "NotOwner",
    "PartitionsFound",
    "PartitionsGiven",
    "PartitionsOffered",
    "PartitionsTaken",
    "Pending",
    "Ping",
    "PingReq",
    "Publish",
    "PushPull",
    "Reason",
    "Refused",
    "Report",
    "Status",
    "SubscriptionNews",
    "TableEpoch",
    "Unfollow",
    "Verb",
    "When",
    "Write",
    "Written",
    "WrongCluster",
]


class Verb(IntEnum):
    """What a `Write` does to each of its items."""

    SET = 0
    TOUCH = 1
    DELETE = 2
    INCR = 3


class When:
    """What must be there for an `Item` to be done; any other number is a version."""

    NOTHING: Final = 0
    PROGRAM: Final = U64_MAX - 3
    SAME: Final = U64_MAX - 2  # `value`, for which TOUCH and DELETE have no other use.
    SOMETHING: Final = U64_MAX - 1
    ANYTHING: Final = U64_MAX


class Status(IntEnum):
    """How one item of a `Write` went, or of a request of `codec.requests`."""

    MISS = 0
    HIT = 1
    TOO_LARGE = 2
    NOT_A_NUMBER = 3
    NOT_OWNER = 4
    UNKNOWN = 5
    LEASED = 6
    BUSY = 7


class Reason(IntEnum):
    """Why a request is `Refused`. Each tells the caller to go on without the owner."""

    WRONG_EPOCH = 0
    OVERLOADED = 1
    TIMED_OUT = 2
    LEAVING = 3


# --- control ---------------------------------------------------------------------


class Ping(NamedTuple):
    """Are you alive? Addressed to one process, not to another one at its address.

    `target` is empty when a seed is probed by address alone. `checksum` stands for
    the sender's member list; a difference calls for a `PushPull`.
    """

    seq: U64
    sender: Member
    target: Id
    target_epoch: U64
    checksum: U64
    updates: Updates


class PingReq(NamedTuple):
    """Please ping `target` for me; I hear nothing from it (SWIM section 3.1)."""

    seq: U64
    sender: Member
    target: Id
    target_epoch: U64
    budget_ms: U32
    updates: Updates


class Ack(NamedTuple):
    """Alive: `subject` answered the probe `seq`, itself or through a helper."""

    seq: U64
    sender: Member
    subject: Id
    checksum: U64
    updates: Updates


class Nack(NamedTuple):
    """The helper had no answer at 80 % of its budget (Lifeguard section IV.A)."""

    seq: U64
    sender: Member
    updates: Updates


class Accusation(NamedTuple):
    """`accuser` itself had no answer from `subject`; relays keep its name.

    Independent accusers shorten a suspicion (Lifeguard section IV.B), so it matters
    who accuses and not who passes it on.
    """

    subject: Id
    epoch: U64
    incarnation: U32
    accuser: Id


class Gossip(NamedTuple):
    """News of members, unasked, and who raised the suspicions among them."""

    sender: Member
    updates: Updates
    accusations: Annotated[tuple[Accusation, ...], Bound(0, MAX_UPDATES)] = ()


class PushPull(NamedTuple):
    """The sender's whole member list, in as many messages as it takes.

    `answer` asks for the receiver's list in return. `joining` marks a first contact.
    """

    sender: Member
    answer: bool
    joining: bool
    members: Updates


# --- data: requests ---------------------------------------------------------------


class Lease(NamedTuple):
    """The right to load a key, or somebody else's.

    Attributes:
        row: where it lies in its host's store; -1 is a load that is not shared, for
            want of a free row.
        token: the lease's number; without a row, the partition's generation.
        born: the version that the value will have; 0 if the lease is somebody else's.
    """

    row: I64
    token: U64
    born: U64


class Follow(NamedTuple):
    """Tell me of writes on your host, as I shall read there. Answered by `Followed`."""

    rid: U64
    epoch: U64


class Load(NamedTuple):
    """The value of this key, loaded if need be, once in the whole cluster.

    With a `loader` name the owner may run it, giving it `args` (or what the key itself
    encodes, when `args` is empty). Without one, or where the owner does not know that
    name and version, the caller gets a lease, which ends if that member dies. `chain`
    holds the hashes of the keys whose loaders are waiting for this one.

    A value that is not `newer_than` this version is no answer: a caller that refreshes
    what it holds asks so. `tags` are those that the value will bear.
    """

    rid: U64
    epoch: U64
    budget_ms: U32
    caller: Id
    key: Key
    loader: Name
    loader_version: U32
    args: Blob
    chain: Annotated[tuple[U64, ...], Bound(0, 64)]
    newer_than: U64 = 0
    tags: Tags = ()


class Item(NamedTuple):
    """One key of a `Write`.

    It is done `when` that version is there. 0 stands for nothing, and the greatest
    numbers for anything (2^64 - 1), any value (2^64 - 2) and `value` (2^64 - 3).
    With 2^64 - 4, `value` holds gateway commands to run: see `atomic.program`.

    `ttl_ms` 0 means "do not keep" and `NO_EXPIRY` never. `delta` is read by INCR
    alone, which keeps the expiry of what is there and uses `value` as its start.
    """

    key: Key
    value: Blob
    ttl_ms: Millis
    delta: I64 = 0
    when: U64 = When.ANYTHING


class Write(NamedTuple):
    """Change these keys. Answered by `Written`, item by item."""

    rid: U64
    epoch: U64
    budget_ms: U32
    verb: Verb
    items: Annotated[tuple[Item, ...], Bound(1, MAX_ITEMS)]


class Clear(NamedTuple):
    """Forget all that the cache `cache` holds. Goes to one member of each host."""

    rid: U64
    epoch: U64
    budget_ms: U32
    cache: Name


class InvalidateTags(NamedTuple):
    """Forget all that bears one of these tags. Goes to one member of each host."""

    rid: U64
    epoch: U64
    budget_ms: U32
    tags: Annotated[tuple[U64, ...], Bound(1, MAX_UNTAGGED)]


class GetTableEpoch(NamedTuple):
    """Which table do you go by? Answered by `TableEpoch`."""

    rid: U64
    epoch: U64


class LeaseSet(NamedTuple):
    """The value of a leased load; with `ttl_ms` 0 for those who wait, not kept."""

    store: U64
    lease: Lease
    key: Key
    value: Blob
    ttl_ms: Millis


class LeaseRelease(NamedTuple):
    """A leased load did not end well.

    With a `type_name`, the loader raised and every waiter hears it. Without, the
    caller was cancelled or stopped, and another one loads.
    """

    store: U64
    lease: Lease
    key: Key
    type_name: Name
    message: Text
    traceback: Text
    args: Blob


class Cancel(NamedTuple):
    """Nobody waits for the answer to request `rid` any more."""

    rid: U64


# --- data: answers ----------------------------------------------------------------


class Found(NamedTuple):
    """One key of a `Written`: how it went and, for INCR, the new number."""

    status: Status
    value: Blob
    ttl_ms: Millis
    version: U64


class Followed(NamedTuple):
    """The answer to a `Follow`: `Invalidate` comes by this connection from now on."""

    rid: U64


class Filled(NamedTuple):
    """The answer to a `Load` that has a value. `loaded` tells a fill from a hit."""

    rid: U64
    value: Blob
    ttl_ms: Millis
    version: U64
    loaded: bool


class Leased(NamedTuple):
    """The answer to a `Load` whose caller shall run the loader."""

    rid: U64
    store: U64
    lease: Lease


class Pending(NamedTuple):
    """These requests are alive and waiting for a load. Sent while they wait."""

    rids: Annotated[tuple[U64, ...], Bound(1, MAX_ITEMS)]


class Failed(NamedTuple):
    """The answer to a `Load` whose loader raised. `args` are the error's, encoded."""

    rid: U64
    type_name: Name
    message: Text
    traceback: Text
    args: Blob


class Written(NamedTuple):
    """The answer to a `Write`, `Clear` or `InvalidateTags`.

    A status and, for INCR, the new number.
    """

    rid: U64
    results: Annotated[tuple[Found, ...], Bound(0, MAX_ITEMS)]


class TableEpoch(NamedTuple):
    """The answer to a `GetTableEpoch`: the epoch of the member's table."""

    rid: U64
    table: U64


class NotOwner(NamedTuple):
    """This host does not hold the key's partition."""

    rid: U64


class Refused(NamedTuple):
    """The request is not served. The caller goes on without the owner."""

    rid: U64
    reason: Reason


# --- data: invalidations --------------------------------------------------------


class LoaderName(NamedTuple):
    """A loader's name and version."""

    name: Name
    version: U32


class Invalidate(NamedTuple):
    """These partitions of the sender's host have been written.

    Numbered from 1 for each connection of a reader. A gap, or `everything`, drops all
    that the reader keeps of that host's. One without partitions repeats the number last
    used, and so tells a reader that it has missed nothing. `generations` are what the
    partitions have now, as answers to reads have them.

    A second word for each partition may follow the generations, which older peers
    ignore. It names the written keys: their count times 2^40, plus a byte for each
    (bits 24 to 31 of its hash). 0 means that any key may have changed.
    """

    sender: Id
    sender_epoch: U64
    number: U64
    everything: bool
    partitions: Annotated[
        tuple[Annotated[int, Bound(0, PARTITIONS - 1)], ...], Bound(0, PARTITIONS)
    ]
    generations: Annotated[tuple[U64, ...], Bound(0, PARTITIONS)]


class WrongCluster(NamedTuple):
    """The answer to a frame of another protocol, or of another cluster."""


Control: TypeAlias = Ping | PingReq | Ack | Nack | Gossip | PushPull
Data: TypeAlias = (
    Follow
    | Load
    | Write
    | Clear
    | InvalidateTags
    | GetTableEpoch
    | LeaseSet
    | LeaseRelease
    | Cancel
    | Followed
    | Filled
    | Leased
    | Pending
    | Failed
    | Written
    | TableEpoch
    | NotOwner
    | Refused
    | Invalidate
    | Gateway
    | Handover
    | Reporting
    | Recovery
    | Replication
    | Subscribing
)
Message: TypeAlias = Control | Data | WrongCluster

CONTROL: Final[dict[int, type[Control]]] = {
    1: Ping,
    2: PingReq,
    3: Ack,
    4: Nack,
    5: Gossip,
    6: PushPull,
}
DATA: Final[dict[int, type[Data]]] = {
    16: Follow,
    17: Load,
    18: Write,
    19: Clear,
    20: LeaseSet,
    21: LeaseRelease,
    22: Cancel,
    23: GetTableEpoch,
    25: InvalidateTags,
    32: Followed,
    33: Filled,
    34: Leased,
    35: Pending,
    36: Failed,
    37: Written,
    38: NotOwner,
    39: Refused,
    40: TableEpoch,
    **GATEWAYS,
    49: Invalidate,
    **HANDOVER,
    **REPORTS,
    **RECOVERY,
    **SUBSCRIPTIONS,
    **REPLICATION,
}
WRONG_CLUSTER: Final = 255
