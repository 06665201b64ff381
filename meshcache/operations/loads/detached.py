"""A load that a framework runs by itself, between a miss and its `set`."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, final

from meshcache.errors import LoadError
from meshcache.operations.freshness import StorePolicy
from meshcache.operations.loads.lease import MIN_WAIT, check_objects
from meshcache.operations.loads.single import LoadRequest, load, resolve_load_timeout
from meshcache.operations.readers import OLD_ROWS, Reader
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps
from meshcache.operations.ttl import Ttl
from meshcache.operations.unstored import UnstoredStreak
from meshcache.results import LoadKey
from meshcache.runtime.loading.chain import (
    DEFAULT_CACHE,
    ActiveLoad,
    current_chain,
    get_load,
)
from meshcache.runtime.loading.failures import BUILTIN

_REMEDY: Final = "if it writes a counter, do so in meshcache.untracked(writes=True)"
_OUTDATED: Final = f"what it had read was invalidated while it was rendered; {_REMEDY}"
_UNCOMMITTED: Final = f"it could see changes that were not committed; {_REMEDY}"


@final
class DetachedLoad:
    """It has no lease until it is stored. Confined to its caller.

    Args:
        region: where its value will be stored. It must be bound.
        reader: given if it follows its own queries, as under `depends_on`.
        streak: gets the reasons why such values are not stored.
    """

    def __init__(
        self, region: Region, reader: Reader | None, streak: UnstoredStreak
    ) -> None:
        assert region.runtime is not None
        self._region = region
        self._runtime = region.runtime
        self._reader = reader
        self._streak = streak
        self._active = ActiveLoad(current_chain(), cache=DEFAULT_CACHE)
        self._active.may_wait = self._active.is_detached = True
        if reader is None:
            self._active.serial = 0  # So no snapshot is too old for its own queries.

    def prepare(self) -> Steps[None]:
        """Do what must precede `enter`."""
        if (reader := self._reader) is not None:
            yield from reader.prepare(self._runtime)
            yield from reader.begin(self._active) or ()
        self._active.tag_version = self._runtime.store.shared.tag_version

    def enter(self) -> None:
        """Make it the caller's innermost load."""
        self._active.__enter__()

    def leave(self) -> None:
        """Undo `enter`."""
        self._active.abandon()
        self.close()

    def close(self) -> None:
        """End it from any thread, if its caller has failed to `leave` it."""
        self._active.close()

    @property
    def has_tags(self) -> bool:
        """Whether anything can invalidate its value."""
        return bool(self._active.tag_hashes)

    def store(self, key: str, value: Any, ttl: Ttl) -> Steps[bool]:
        """Store its *value*, unless that is outdated or another caller has stored one.

        Returns:
            False if it is known that nothing was stored.
        """
        region, runtime, active = self._region, self._runtime, self._active
        yield from check_objects(active)  # An enclosing load needs that in any case.
        if runtime.closed or not region.ttl_ms(ttl):
            return False
        if active.private:
            self._report(active.reason or _UNCOMMITTED)
            return False
        full, hashed = region.locate_key(runtime, key)
        timeout = resolve_load_timeout(runtime, 0)
        op = LoadKey(full, hashed, timeout, current_chain(), wait_timeout=MIN_WAIT)
        request = LoadRequest(
            key, op, lambda: self._hand_over(value), StorePolicy(ttl), BUILTIN
        )
        with suppress(LoadError):
            yield from load(region, runtime, request)
        return not active.private

    def _hand_over(self, value: Any) -> Any:
        """Return *value* as the result of the running load, which has the lease."""
        leased, active = get_load(), self._active
        assert leased is not None
        covers = self._runtime.store.shared.tags.covers
        if active.is_outdated(covers, active.tag_version):
            active.keep_private(_OUTDATED)
            self._report(_OUTDATED)
        else:
            self._streak.record_stored()
        leased.reader = active.reader
        leased.uncommitted = active.uncommitted
        leased.tag_hashes |= active.tag_hashes
        return value

    def _report(self, reason: str) -> None:
        if reason == OLD_ROWS:
            self._streak.record_old_rows(reason)
        else:
            self._streak.extend(reason)
