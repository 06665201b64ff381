"""The results of reads, loads and writes, which operations and the engine share."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from meshcache.codec.failure import Failure
from meshcache.store.generations import NearStamp
from meshcache.wire.messages import LoadLease


class Tier(StrEnum):
    """Where a read was answered, nearest first."""

    NEAR = "near"
    HOST = "host"
    PEER = "peer"
    FILL = "fill"
    LOCAL = "local"
    """No owner was reachable, so the loader ran here and its result is not shared."""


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


@dataclass(slots=True)
class ReadResult:
    """An encoded value and its metadata. Without a stamp it must not be cached near."""

    value: bytes
    expires: float
    version: int
    tier: Tier
    stamp: NearStamp | None


@dataclass(slots=True)
class Granted:
    """The caller must run the loader.

    Attributes:
        lease: None for a load that is not shared.
        store: the id of the store that granted the lease.
        tier: the tier to count the read under.
        stamp: validates the value in the near cache; None if it must not be cached.
    """

    lease: LoadLease | None
    store: int
    tier: Tier
    stamp: NearStamp | None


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


class Unanswered(NamedTuple):
    """No host has said whether a key exists. Like None for a miss, this is false."""


UNANSWERED: Final = Unanswered()


class Unreached(NamedTuple):
    """Why one key of a write has no result; `unknown` if it may have been done.

    `store` is the id of the host that was asked, if any.
    """

    address: str
    unknown: bool
    store: int = 0
