"""Loading many keys at once: one call of the loader for all that are missing.

Each key is still loaded once in the cluster at a time, and shares its load with single
reads. So a call first takes what is there and the leases of what nobody loads, in one
request to each owner; loads and hands in the latter; and only then waits for those
keys that somebody else was at. To wait before would have two calls wait for each other.

Old values that are to stand in for a load that takes long are loaded behind the caller,
by one call of the loader for all of them, and given when its patience is over.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from typing import Any, Final, NamedTuple, TypeAlias

from xxhash import xxh3_128_digest

from meshcache.clock import monotonic
from meshcache.codec.messages import Lease as StoreLease
from meshcache.engine.ops import ALONE, Busy, Got, Granted, Here, LoadKey
from meshcache.errors import RecursiveLoad
from meshcache.operations.around import around
from meshcache.operations.audit import MAX_AUDITS, start_audit
from meshcache.operations.freshness import Age, StorePolicy
from meshcache.operations.lease import Absent, PendingLoad, fail_loads, take_here
from meshcache.operations.loads import (
    LoadRequest,
    RefreshDiscarded,
    check_recursion,
    load,
    load_newer,
    patience,
    record_read,
)
from meshcache.operations.reads import (
    UNSTORED,
    CachedValue,
    check_apart,
    classify,
    host_value,
    read_held,
)
from meshcache.operations.region import Region
from meshcache.operations.remote_leases import release_leases, take_remote
from meshcache.operations.steps import PENDING, Refresh, RunHere, Steps
from meshcache.redaction import describe_callable
from meshcache.runtime.chain import MAX_DEPTH, current, loading
from meshcache.runtime.failures import BUILTIN
from meshcache.runtime.runtime import Runtime

__all__ = ["Batch", "load_many"]

_ANEW: Final = frozenset({Age.REFRESH_AHEAD, Age.STALE})

Loader: TypeAlias = Callable[[list[Any]], Any]
"""Takes the keys that are missing and returns their values by key, or awaits them."""


class Batch(NamedTuple):
    """Many values that shall be loaded if nobody has them.

    Attributes:
        keys: in any order; what comes twice counts once.
        loader: takes those of them that are missing.
        policy: what is stored of what it brings.
        timeout: seconds to wait for a load elsewhere; 0 is the node's setting.
    """

    keys: Sequence[Any]
    loader: Loader
    policy: StorePolicy
    timeout: float


class _Key(NamedTuple):
    """A key of a batch, as the application, the near cache and the cluster know it.

    `old` is what was found of it that will not do.
    """

    key: Any
    near_key: object
    op: LoadKey
    old: CachedValue | None = None

    @property
    def is_late(self) -> bool:
        """Whether what was found may be given if a load fails or takes long."""
        old = self.old
        return old is not None and old.age is Age.STALE_IF_ERROR and old.failure is None


def load_many(
    region: Region, runtime: Runtime | None, batch: Batch
) -> Steps[dict[Any, Any]]:
    """Return the values of the keys of *batch*, in order, as far as there are any.

    Raises:
        KeyRefused: two of the keys are two keys here and one in a dict.
        LoadError, LoadTimeout, RecursiveLoad: see `Cache.get_or_load`.
    """
    check_apart(region, batch.keys)
    batch = batch._replace(timeout=patience(runtime, batch.timeout))
    try:
        return (yield from _Loading(region, batch, read=True).go(runtime))
    except Exception:
        region.counters.raised()
        raise


class _Loading:
    """One load of many keys under way, which is a read or a refresh behind one.

    Attributes:
        found: what came of them, not counted yet.
        stale: those whose old values were taken, and are to be refreshed.
    """

    def __init__(self, region: Region, batch: Batch, *, read: bool) -> None:
        self.read = read
        self.region = region
        self.batch = batch
        self.found: dict[Any, CachedValue] = {}
        self.stale: list[_Key] = []
        # Nobody waits for a refresh, so it closes no circle.
        self.chain = current() if read else ()

    def go(self, runtime: Runtime | None) -> Steps[dict[Any, Any]]:
        """Find or load all keys, and count them."""
        region, keys = self.region, list(dict.fromkeys(self.batch.keys))
        values: dict[Any, Any] = {}
        if runtime is not None:
            if region.freshness.audit:
                yield from self._audit_sample(runtime, keys)
            read_held(region, runtime, keys, values)
        missing = [self._known(runtime, key) for key in keys if key not in values]
        if runtime is not None:
            yield from self._find(runtime, missing, values)
        elif missing:
            yield from self._load(missing, {})
        for key, held in self.found.items():
            values[key] = record_read(region, held).value
        for _ in range(len(keys) - len(values)):
            region.counters.miss()
        return {key: values[key] for key in keys if key in values}

    def _audit_sample(self, runtime: Runtime, keys: list[Any]) -> Steps[None]:
        region, random = self.region, self.region.random
        sample = [key for key in keys if random.random() < region.freshness.audit]
        for key in random.sample(sample, min(len(sample), MAX_AUDITS)):
            request = self.wanted(self._known(runtime, key))
            yield from start_audit(region, runtime, request)

    def _known(self, runtime: Runtime | None, key: Any) -> _Key:
        """Return a key as all know it."""
        region, batch = self.region, self.batch
        located, tags = region.full(runtime, key), batch.policy.tags
        op = LoadKey(*located, "", 0, b"", self.chain, batch.timeout, tags=tags)
        return _Key(key, region.near_key(key), op)

    def _find(
        self, runtime: Runtime, missing: list[_Key], values: dict[Any, Any]
    ) -> Steps[None]:
        """Find or load what is not there, or not fresh."""
        began = monotonic()
        # What is there, but not fresh, is loaded in one go with what is not.
        unknown: list[_Key] = []
        for key in missing:
            where = key.near_key, key.op.key, key.op.hashed
            held = host_value(self.region, runtime, *where)
            if not self._use(key, held):
                unknown.append(key._replace(old=held))
        late, unknown = self._parted(runtime, unknown)
        if unknown:
            yield from late.go(0.0)
        others = yield from self.in_parts(runtime, unknown)
        yield from _Behind(self, runtime, self.stale).go(0.0)
        found_late, others = self._parted(runtime, others)
        for key in others:
            with suppress(Absent):
                wanted = self.wanted(key)
                values[key.key] = yield from load(self.region, runtime, wanted)
        for behind in (late, found_late):
            patience = began + self.region.freshness.soft_timeout - monotonic()
            yield from behind.go(patience)
            self.found |= behind.brought

    def _parted(self, runtime: Runtime, keys: list[_Key]) -> tuple[_Behind, list[_Key]]:
        """Part those whose old values stand in for a load that takes long.

        Or for one that has failed just now: an origin in trouble is not asked by every
        read.
        """
        late: list[_Key] = []
        others: list[_Key] = []
        for key in keys:
            if not self.region.freshness.soft_timeout or not key.is_late:
                others.append(key)
                continue
            check_recursion(self.region, key.op)
            if not runtime.background.is_backing_off(key.op.key):
                late.append(key)
            elif key.old is not None:
                self.found[key.key] = key.old
        return _Behind(self, runtime, late), others

    def _use(self, key: _Key, held: CachedValue | None) -> bool:
        """Take what was found, if it will do."""
        if held is None or held.failure is not None:
            return False
        if held.age in _ANEW:
            self.stale.append(key._replace(old=held))
        elif held.age is not Age.FRESH:
            return False
        self.found[key.key] = held
        return True

    def in_parts(self, runtime: Runtime, keys: list[_Key]) -> Steps[list[_Key]]:
        """Ask for *keys*, not too many at once; return those that others load."""
        most, others = runtime.config.max_batch_keys, []
        for start in range(0, len(keys), most):
            others += yield from self._from_owners(runtime, keys[start : start + most])
        return others

    def _from_owners(self, runtime: Runtime, keys: list[_Key]) -> Steps[list[_Key]]:
        """Take what is stored, load what nobody loads; return the others."""
        region, policy = self.region, self.batch.policy
        outcomes = yield from _take(runtime, self.batch, keys)
        mine: list[_Key] = []
        leases: dict[Any, PendingLoad] = {}
        others: list[_Key] = []
        undecodable: list[_Key] = []
        for key, outcome in zip(keys, outcomes, strict=True):
            match outcome:
                case Got():
                    held = classify(region, runtime, key.near_key, outcome)
                    if held is None and key.old is None:
                        gone = CachedValue(None, Age.GONE, outcome)
                        undecodable.append(key._replace(old=gone))
                    elif not self._use(key, held):
                        others.append(key._replace(old=held or key.old))
                case Busy():
                    others.append(key)
                case Granted():
                    mine.append(key)
                    place = region, runtime, key.near_key, policy
                    leases[key.key] = PendingLoad(*place, outcome, key.op)
        if mine:
            yield from self._load(mine, leases)
        if undecodable:
            others += yield from self._from_owners(runtime, undecodable)
        return others

    def _load(self, keys: list[_Key], leases: dict[Any, PendingLoad]) -> Steps[None]:
        """Call the loader for *keys*, and hand in what it brings for the leased."""
        batch = self.batch
        self.region.counters.loads()
        # Room is left for what the loader loads in its turn. A loader that asks for a
        # key of its own that is left out here waits until its time is over.
        chain = (*self.chain, *(key.op.hashed for key in keys))[: MAX_DEPTH // 2]
        run = batch.loader if self.read else around(batch.loader)
        loader = partial(run, [key.key for key in keys])
        scope = loading(chain, cache=self.region.name, declared=batch.policy.tags)
        began = monotonic()
        # What the loader brings nothing for is dropped, for others to try.
        failed: BaseException = Absent()
        try:
            step = RunHere(loader, scope, batch.timeout)
            try:
                brought = _checked(batch.loader, (yield step))
            finally:
                self.region.counters.record_load_time(began, len(keys))
            self._check_shareable(scope)
            cost = monotonic() - began
            for key in (key.key for key in keys if key.key in brought):
                held = CachedValue(brought[key], Age.FRESH, UNSTORED)
                if key in leases:
                    held = yield from leases[key].complete(held.value, cost, scope)
                    del leases[key]
                self.found[key] = held
        except BaseException as error:
            failed = error
            if not isinstance(error, Exception) or not self._fall_back(keys):
                raise
        finally:
            yield from fail_loads([*leases.values()], failed, scope)

    def _check_shareable(self, scope: loading) -> None:
        if scope.private and not self.read:
            raise RefreshDiscarded

    def _fall_back(self, keys: list[_Key]) -> bool:
        """Take the old values of keys whose load failed; False if some have none."""
        if not self.read or not all(key.is_late for key in keys):
            return False
        self.region.counters.raised()
        self.found = {key.key: key.old for key in keys if key.old} | self.found
        return True

    def wanted(self, key: _Key) -> LoadRequest:
        """Return what a single read would want."""
        loader = _one(self.batch.loader, key.key)
        return LoadRequest(key.near_key, key.op, loader, self.batch.policy, BUILTIN)


class _Behind:
    """The load of what is newer than old values, which stand in for it.

    Attributes:
        brought: what is to be given by now: the old values, until it has ended.
    """

    def __init__(self, loading: _Loading, runtime: Runtime, keys: list[_Key]) -> None:
        self._loading = loading
        self._runtime = runtime
        self._keys = keys
        self._ended = not keys
        self.brought = {key.key: key.old for key in keys if key.old}

    def go(self, patience: float) -> Steps[None]:
        """Begin, or go on, and wait for the end for so many seconds."""
        if self._ended:
            return
        # What this load goes by among those behind their readers.
        names = (b"%d %b" % (len(key.op.key), key.op.key) for key in self._keys)
        name = xxh3_128_digest(b"".join(names))
        try:
            brought = yield Refresh(name, self._steps, max(patience, 0.0))
        except RecursiveLoad:
            raise
        except Exception:  # noqa: BLE001 - what is old is given in its place
            self._loading.region.counters.raised()
        else:
            if brought is not PENDING:
                self.brought = brought

    def _steps(self) -> Steps[dict[Any, CachedValue]]:
        region, runtime = self._loading.region, self._runtime
        newer = _Loading(region, self._loading.batch, read=False)
        try:
            for key in (yield from newer.in_parts(runtime, self._keys)):
                assert key.old is not None
                wanted = newer.wanted(key)
                with suppress(Absent):
                    held = yield from load_newer(region, runtime, wanted, key.old)
                    newer.found[key.key] = held
        except Exception:
            for key in self._keys:
                runtime.background.failed(key.op.key)
            raise
        # Maybe before the waiting caller looks again.
        self.brought, self._ended = newer.found, True
        return newer.found


def _take(
    runtime: Runtime, batch: Batch, keys: list[_Key]
) -> Steps[list[Got | Granted | Busy]]:
    """Return the value of each key, the lease to load it, or that it is loaded.

    A value that is no newer than what was found will not do.
    """
    outcomes: list[Got | Granted | Busy] = [ALONE] * len(keys)
    elsewhere: list[int] = []
    versions = [key.old.got.version if key.old else 0 for key in keys]
    for index, key in enumerate(keys):
        if runtime.store.holds(key.op.hashed):
            op = key.op._replace(newer_than=versions[index])
            found = yield from take_here(runtime, op)
            if not isinstance(found, Here):
                outcomes[index] = Busy() if isinstance(found, StoreLease) else found
                continue
        elsewhere.append(index)
    if elsewhere:
        located = [(key.op.key, key.op.hashed) for key in keys]
        asked = [located[index] for index in elsewhere]
        newer = [versions[index] for index in elsewhere]
        terms = batch.timeout, batch.policy.tags, newer
        try:
            came = yield from take_remote(runtime, asked, *terms)
        except BaseException:
            release_leases(runtime, located, outcomes)
            raise
        for index, one in zip(elsewhere, came, strict=True):
            outcomes[index] = one
    return outcomes


def _one(loader: Loader, key: Any) -> Callable[[], Any]:
    """Return a loader of one key alone."""

    def found(brought: object) -> Any:
        values = _checked(loader, brought)
        if key not in values:
            raise Absent
        return values[key]

    async def later(brought: Any) -> Any:
        return found(await brought)

    def load_one() -> Any:
        brought = loader([key])
        return later(brought) if isawaitable(brought) else found(brought)

    return load_one


def _checked(loader: Loader, brought: object) -> Mapping[Any, Any]:
    if isinstance(brought, Mapping):
        return brought
    raise TypeError(
        f"{describe_callable(loader)} returned {type(brought).__name__}; "
        "a loader of many keys returns "
        "a dict from those keys to their values"
    )
