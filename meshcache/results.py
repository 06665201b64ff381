"""The results of reads, loads and writes, which operations and the engine share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, final

from meshcache.clock import NEVER
from meshcache.codec.failure import Failure
from meshcache.store.generations import NearStamp
from meshcache.wire.fields import NO_EXPIRY
from meshcache.wire.messages import LoadLease
from meshcache.wire.requests import RunningLoad, encode_change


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
    After a `wait_timeout` other than 0, a waiter runs the loader itself. A key of a
    batch waits only for the load that is `awaited`, and is `Busy` if it finds another.
    """

    key: bytes
    hashed: int
    timeout: float
    chain: tuple[int, ...] = ()
    loader: str = ""
    loader_version: int = 0
    args: bytes = b""
    newer_than: int = 0
    tags: tuple[int, ...] = ()
    wait_timeout: float = 0.0
    awaited: RunningLoad | None = None

    @property
    def has_new_enough_load(self) -> bool:
        """Whether the load that is `awaited` began after the call."""
        return self.awaited is not None and self.awaited.is_new_enough

    @property
    def max_wait(self) -> float:
        """The seconds for which the caller waits for another's load."""
        return (
            min(self.wait_timeout, self.timeout) if self.wait_timeout else self.timeout
        )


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

    load: RunningLoad | None = None


class Busy(NamedTuple):
    """A key of a batch is being loaded. Complete all leases before waiting for it."""

    load: RunningLoad | None = None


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


@final
@dataclass(slots=True)
class ExecutedWrite:
    """A change that its key's backups must get.

    Attributes:
        owner: the store id of the host that has confirmed it, or 0.
        hosts: those of its backup hosts; None unless the owner has named them.
        version: that of the change; 0 for a removal that has none.
        value: what it has left, or None for a removal.
        must_read: whether the value has to be read from the owner first.
        written_at: a time before which it was not executed.
    """

    key: bytes
    hashed: int
    owner: int
    hosts: Sequence[int] | None
    version: int = 0
    value: bytes | None = None
    expires: float = 0.0
    must_read: bool = False
    written_at: float = 0.0

    def encode(self, now: float) -> bytes:
        """Return its change for a `REPLICATE`."""
        if self.value is None or self.expires <= now:
            return encode_change((self.key, b"", 0, 0, self.version))
        is_lasting = self.expires == NEVER
        ttl_ms = NO_EXPIRY if is_lasting else max(int((self.expires - now) * 1000), 1)
        return encode_change((self.key, self.value, ttl_ms, 0, self.version))
