"""Write both caches in the same order: the stages `redis-first` and `mesh-first`.

    1. The writer takes the mutexes of its keys.
    2. It makes the call on the first cache, which decides the result.
    3. It applies the effect of that call to the second cache.
    4. It releases the mutexes. If it was overtaken, or has overtaken another writer,
       it copies its keys from the first cache to the second.

The caller sees only the first cache's errors. After any other failure the keys are
copied in the background, once both caches answer. A miss never falls back to the second
cache: beside a process that writes only the first, that would undo logouts.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pickle import PicklingError
from time import perf_counter
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, final

from redis import RedisError

from meshcache.clock import NEVER, monotonic
from meshcache.errors import MeshCacheError
from meshcache.integrations.backends import ignored_failures, suppress_write_errors
from meshcache.integrations.keys import delete_keys
from meshcache.integrations.migration.monitor import Monitor
from meshcache.integrations.migration.mutex import Hold, Mutexes
from meshcache.integrations.migration.sides import (
    UNREADABLE,
    MeshSide,
    RedisSide,
    Side,
    split_to_fit,
    store_entries,
)
from meshcache.integrations.migration.stages import REDIS, Stage

Result = TypeVar("Result")

FAILURES: Final = RedisError, MeshCacheError
"""What a cache raises when it does not answer."""

REJECTIONS: Final = ValueError, TypeError, AttributeError, PicklingError
"""What a backend raises for a missing counter or a bad value. Nothing was written."""

_MAX_COPIES: Final = 3


class Stored(NamedTuple):
    """These keys have new values, and the call's other keys are deleted."""

    values: Mapping[str, Any]
    ttl: float | None = None


class Counted(NamedTuple):
    """A counter has changed. Copying it each time would keep postponing its expiry."""

    delta: int
    total: object


DELETED: Final = Stored({})

Effect: TypeAlias = Stored | Counted | bool
"""What a write has done. True stands for any other change, and False for none."""


@final
class Mirror:
    """One cache in both Redis and meshcache. Thread-safe."""

    def __init__(self, monitor: Monitor, redis: RedisSide, mesh: MeshSide) -> None:
        self.monitor, self.redis, self.mesh = monitor, redis, mesh
        is_mesh_first = monitor.stage is Stage.MESH_FIRST
        self.first: Side = mesh if is_mesh_first else redis
        self.second: Side = redis if is_mesh_first else mesh
        self.mutexes = Mutexes(redis.client, monitor.ledger.make_key("mutexes"))
        self._joined: object = None

    def normalize(self, value: Any) -> Any:
        """Return what to store, so that both caches give the same answer."""
        return self.redis.normalize(value)

    def read(
        self,
        keys: Collection[str],
        call: Callable[[], Result],
        list_hits: Callable[[Result], Collection[str]],
    ) -> Result:
        """Make a *call* that reads *keys* from the first cache."""
        if not self.monitor.is_running:
            self.monitor.start()
        figures, began = self.monitor.figures, perf_counter()
        try:
            result = call()
        except FAILURES:
            figures.count("failures", self.first.name)
            raise
        seconds = perf_counter() - began
        figures.record_read(self.first.name, seconds, len(keys), len(list_hits(result)))
        return result

    def write(
        self,
        keys: Sequence[str],
        call: Callable[[], Result],
        describe: Callable[[Result], Effect],
    ) -> Result:
        """Make a *call* that writes a batch of *keys*, and repeat its effect."""
        if not keys:
            return call()
        hold, figures = self._begin(keys), self.monitor.figures
        ignored, has_raised, is_repeated = ignored_failures.get(), False, False
        try:
            began = perf_counter()
            result = call()
            figures.record_call(self.first.name, "write", perf_counter() - began)
            is_repeated = self._repeat(keys, describe(result))
        except REJECTIONS:
            is_repeated = True
            raise
        except FAILURES:
            has_raised = True
            raise
        finally:
            # After a failure, the first cache may or may not have the write.
            if has_failed := has_raised or ignored_failures.get() > ignored:
                figures.count("failures", self.first.name)
            self._end(keys, hold, is_complete=is_repeated and not has_failed)
        return result

    def _begin(self, keys: Sequence[str]) -> Hold | None:
        if not self.monitor.is_running:
            self.monitor.start()
        with suppress(*FAILURES):
            if (runtime := self.mesh.attach()) is not self._joined:
                # A new node can take longer to join than a mutex lasts.
                self.mesh.cache.get("")
                self._joined = runtime
        try:
            return self.mutexes.acquire(self.redis.add_prefix(keys))
        except FAILURES as error:
            self.monitor.figures.count("failures", REDIS)
            message = "writing without a mutex, because Redis failed: %r"
            self.monitor.log(logging.WARNING, message, error)
            return None

    def _repeat(self, keys: Sequence[str], effect: Effect) -> bool:
        """Apply an effect to the second cache; return whether that worked."""
        if effect is False:
            return True
        second, began = self.second, perf_counter()
        try:
            if isinstance(effect, Stored):
                self._store(keys, effect)
            elif effect is True or effect.total != second.increment(
                keys[0], effect.delta
            ):
                split_to_fit(self._copy, keys)
        except FAILURES as error:
            self._report_partial_write(error)
            return False
        self.monitor.figures.record_call(second.name, "write", perf_counter() - began)
        return True

    def _store(self, keys: Sequence[str], effect: Stored) -> None:
        values, ttl = effect if effect.ttl is None or effect.ttl > 0 else DELETED
        expires = NEVER if ttl is None else monotonic() + ttl
        entries = {key: (value, expires) for key, value in values.items()}
        if refused := store_entries(self.second, keys, entries):
            self.monitor.figures.count("refused", self.second.name, by=len(refused))
            self.monitor.log(
                logging.WARNING,
                "a write reached only %s, because its value is too large for %s or "
                "cannot be serialized; meshcache_report names such keys",
                self.first.name,
                self.second.name,
            )

    def _report_partial_write(self, error: Exception) -> None:
        self.monitor.figures.count("failures", self.second.name)
        self.monitor.figures.count("partial_writes", self.first.name)
        self.monitor.log(
            logging.ERROR,
            "a write reached only %s, because %s failed: %r. Run meshcache_sync before "
            "you let %s answer",
            self.first.name,
            self.second.name,
            error,
            self.second.name,
        )

    def _end(
        self, keys: Sequence[str], hold: Hold | None, *, is_complete: bool
    ) -> None:
        with suppress(*FAILURES):
            if hold is not None:
                was_alone = self.mutexes.release(hold) and not hold.had_expired
                if is_complete and (was_alone or self.repair(keys)):
                    return
        self.monitor.submit(partial(self.repair, keys), len(keys))

    def _copy(self, keys: Sequence[str]) -> None:
        entries = self.first.read(keys)
        if self.second is self.redis:  # Its locks and sets are not in meshcache.
            present = self.redis.read(keys)
            keys = [k for k in keys if k in entries or present.get(k) is not UNREADABLE]
        store_entries(self.second, keys, entries)

    def run_locked(
        self, keys: Sequence[str], work: Callable[[Sequence[str]], object]
    ) -> bool:
        """Call *work* under the mutexes of *keys*; return False if it was overtaken."""
        hold = self.mutexes.acquire(self.redis.add_prefix(keys))
        try:
            work(keys)
        finally:
            was_alone = self.mutexes.release(hold)
        return was_alone

    def repair(self, keys: Sequence[str]) -> bool:
        """Copy *keys* to the second cache; return whether that worked."""
        copy = partial(split_to_fit, self._copy)
        with suppress(*FAILURES):
            return any(self.run_locked(keys, copy) for _ in range(_MAX_COPIES))
        return False

    def delete_matching(
        self, pattern: str, is_cleared: Callable[[str], bool] | None = None
    ) -> int:
        """Delete the keys that match a glob; return how many the first cache had.

        With *is_cleared*, empty meshcache, and delete the matching keys that it accepts
        from Redis.

        No mutex covers a pattern, so it takes three steps to keep the caches equal:

        1. The keys that Redis lists are deleted from both, under their mutexes.
        2. meshcache deletes the pattern, for the keys and loads that only it has.
        3. Step 1 is repeated, for the keys that were written before step 2 ended.
        """
        self.monitor.start()
        counts: dict[Side, int] = {self.mesh: 0, self.redis: 0}
        errors: dict[Side, Exception] = {}

        def attempt(side: Side, delete: Callable[[], int | None]) -> None:
            try:
                count = delete() or 0
                counts[side] += count
            except FAILURES as error:
                errors[side] = error

        def delete_from_both(keys: Sequence[str]) -> None:
            counts[self.redis] += self.redis.delete(keys)
            attempt(self.mesh, partial(self.mesh.delete, keys))

        def scan_redis() -> None:
            for page in self.redis.scan(pattern):
                if keys := [*filter(is_cleared, page)] if is_cleared else page:
                    hold = self._begin(keys)
                    try:
                        delete_from_both(keys)
                    finally:
                        self._end(keys, hold, is_complete=True)

        cache = self.mesh.cache
        delete = cache.clear if is_cleared else partial(delete_keys, cache, pattern)
        attempt(self.redis, scan_redis)
        attempt(self.mesh, delete)
        attempt(self.redis, scan_redis)
        self._report_errors(errors)
        return counts[self.first]

    def flush(self, clear_redis: Callable[[], object]) -> bool:
        """Empty both caches, where the keys in Redis cannot be listed."""
        self.monitor.start()
        errors: dict[Side, Exception] = {}
        # meshcache twice, because a writer may copy a key from the cache that is left.
        for side in (self.mesh, self.redis, self.mesh):
            try:
                (clear_redis if side is self.redis else self.mesh.cache.clear)()
            except FAILURES as error:
                errors[side] = error
        with suppress_write_errors:
            self._report_errors(errors)
            return True
        return False

    def _report_errors(self, errors: Mapping[Side, Exception]) -> None:
        if self.first in errors:
            raise errors[self.first]
        if errors:
            self._report_partial_write(errors[self.second])
