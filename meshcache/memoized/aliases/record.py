"""An entry that tells all processes something about one memoized function."""

from __future__ import annotations

from typing import Any, Final, final

from xxhash import xxh3_64_hexdigest

from meshcache.clock import monotonic
from meshcache.lifecycle.stats.totals import IDENTITY_CACHE
from meshcache.operations.invalidations import invalidate_hashes
from meshcache.operations.region import Region, open_internal_region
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
class Record:
    """The record of one *kind* for the function of *region*. Thread-safe."""

    def __init__(self, kind: str, region: Region) -> None:
        self._registry = open_internal_region(lambda: region.node)
        name = f"{kind}:{xxh3_64_hexdigest(region.name.encode())}"
        self._key, self._hashed = self._registry.locate_key(None, name)

    def read(
        self, runtime: Runtime, outage_timeout: float | None = 0
    ) -> Steps[tuple[bytes, int] | None]:
        """Return its bytes and its version; None if its host does not answer."""
        store, now = runtime.store, monotonic()
        key, hashed = self._key, self._hashed
        is_here = store.holds(hashed) and now < store.shared.trusted_until
        found: Any = store.get(key, hashed, now) if is_here else None
        if found is None and not (is_here and store.lacks(key, hashed, now)):
            yield Subject("read", IDENTITY_CACHE, (hashed,))
            found = yield from read_one(
                runtime, key, hashed, outage_timeout=outage_timeout
            )
        if found is UNANSWERED:
            return None
        return (found.value, found.version) if found else (b"", When.NOTHING)

    def write(self, runtime: Runtime, data: bytes, version: int) -> Steps[bool | None]:
        """Replace it if it has this version; return None if its host is silent."""
        item = Change(self._key, data, NO_EXPIRY, when=version)
        (result,) = yield from write(self._registry, runtime, Verb.SET, [item])
        return None if isinstance(result, Unreached) else result.status is Status.HIT

    def announce(self, runtime: Runtime) -> Steps[None]:
        """Mark it as changed on all hosts that answer, by a tag that no entry has."""
        return invalidate_hashes(self._registry, runtime, [self._hashed])

    def is_announced(self, runtime: Runtime, tag_version: int) -> bool:
        """Return whether this host has got such a mark since it had *tag_version*."""
        return runtime.store.shared.tags.covers(tag_version, (self._hashed,))
