"""The entries by which processes tell each other what invalidations must reach.

There is one record of tables, and each function has one of its calls and one of its
scopes. Each is changed by `SharedRecord.update`.

A record can be lost with its host, or replaced at the end of a split. Its *keeper* in
each process remembers what it has seen there. The node's monitor has all keepers
compare that with their records after a host has come or gone, and at long intervals.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol, final
from weakref import WeakSet

from xxhash import xxh3_64_hexdigest

from meshcache.clock import monotonic
from meshcache.lifecycle.stats.totals import IDENTITY_CACHE
from meshcache.operations.invalidations import invalidate_hashes
from meshcache.operations.region import NodeSource, Region, open_internal_region
from meshcache.operations.remote.reads import read_one
from meshcache.operations.steps import Steps
from meshcache.operations.timing import Subject
from meshcache.operations.writes import write
from meshcache.results import UNANSWERED, Unreached
from meshcache.runtime.runtime import Runtime
from meshcache.wire.fields import NO_EXPIRY
from meshcache.wire.messages import Change, Status, Verb, When

MAX_ATTEMPTS: Final = 8
"""Attempts to change a record while other processes do."""


@final
class SharedRecord:
    """The record with this *name* in the cluster of a node. Thread-safe."""

    def __init__(self, name: str, node_source: NodeSource) -> None:
        self._region = open_internal_region(node_source)
        self._key, self._hashed = self._region.locate_key(None, name)

    @classmethod
    def of_function(cls, kind: str, region: Region) -> SharedRecord:
        """Return the record of one *kind* for the function of *region*."""
        name = f"{kind}:{xxh3_64_hexdigest(region.name.encode())}"
        return cls(name, lambda: region.node)

    def update(
        self,
        runtime: Runtime,
        revise: Callable[[bytes], Steps[bytes | None]],
        outage_timeout: float | None = 0,
    ) -> Steps[bool]:
        """Replace the record unless it has changed; return False if that has failed.

        Args:
            runtime: the node.
            revise: gets the record's bytes, which are empty if there is none, and
                returns the new ones, or None to leave it. It can be called again.
            outage_timeout: the seconds to wait for a silent host.
        """
        for attempt in range(MAX_ATTEMPTS):
            found = yield from self._read(runtime, outage_timeout, is_retry=attempt > 0)
            if found is UNANSWERED:
                return False
            data = yield from revise(found.value if found else b"")
            if data is None:
                return True
            version = found.version if found else When.NOTHING
            item = Change(self._key, data, NO_EXPIRY, when=version)
            (result,) = yield from write(self._region, runtime, Verb.SET, [item])
            if isinstance(result, Unreached):
                return False
            if result.status is Status.HIT:
                return True
        return False

    def _read(
        self, runtime: Runtime, outage_timeout: float | None, *, is_retry: bool
    ) -> Steps[Any]:
        store, now = runtime.store, monotonic()
        key, hashed = self._key, self._hashed
        is_here = store.holds(hashed) and now < store.shared.trusted_until
        found = store.get(key, hashed, now) if is_here else None
        if found is not None or (is_here and store.lacks(key, hashed, now)):
            return found
        yield Subject("read", IDENTITY_CACHE, (hashed,))
        return (
            yield from read_one(
                runtime,
                key,
                hashed,
                ask_owner=is_retry,
                waits=outage_timeout != 0,
                outage_timeout=outage_timeout,
            )
        )

    def announce(self, runtime: Runtime) -> Steps[None]:
        """Mark it as changed on all hosts that answer, by a tag that no entry has."""
        return invalidate_hashes(self._region, runtime, [self._hashed])

    def is_announced(self, runtime: Runtime, tag_version: int) -> bool:
        """Return whether this host has got such a mark since it had *tag_version*."""
        return runtime.store.shared.tags.covers(tag_version, (self._hashed,))


class Keeper(Protocol):
    """What one process knows of a record."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether it has gone without the record, so that `restore` is urgent."""

    def uses(self, runtime: Runtime) -> bool:
        """Return whether it has anything to restore on this node."""

    def restore(self, runtime: Runtime) -> Steps[object]:
        """Write back what the record lacks, and invalidate what that has cost."""


keepers: Final[WeakSet[Keeper]] = WeakSet()
doubted: Final[WeakSet[Keeper]] = WeakSet()
"""Those that may be in doubt, so that an idle node need not ask all."""


def list_keepers(runtime: Runtime) -> list[Keeper]:
    """Return the keepers of the records that a node has used."""
    return [each for each in [*keepers] if each.uses(runtime)]


def list_doubtful(runtime: Runtime) -> list[Keeper]:
    """Return those of them that are in doubt."""
    if not doubted:
        return []
    popped: list[Keeper] = []
    with suppress(KeyError):  # Other threads may add to the set, or do the same.
        popped.extend(doubted.pop() for _ in range(len(doubted)))
    doubtful = [each for each in popped if each.is_in_doubt]
    doubted.update(doubtful)
    return [each for each in doubtful if each.uses(runtime)]
