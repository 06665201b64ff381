"""Tell all processes which scopes a function has adopted, and watch its loads.

A process reads the function's *record of scopes* before its first hit, and adds to it
what its own loads adopt. It then invalidates the record's tag, at whose mark the others
read it again before they load. A lost record costs loads, but no wrong result.

The results that were loaded before an adoption are still right, since their loads have
not read the new scope. So the record also has the *earlier* sets of scopes, and a miss
looks under their keys. Nothing shows what a value from `set` depends on, so a function
that has any loses all its results instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, TypeVar, final

from meshcache.codec.values import MsgpackCodec
from meshcache.config.notices import log_notice
from meshcache.errors import PeerUnavailable, SerializationError
from meshcache.memoized.aliases.aliases import Aliases
from meshcache.memoized.scopes import Scope, Scopes, framework
from meshcache.model import UNSET
from meshcache.operations.invalidations import clear
from meshcache.operations.loads.moves import Place
from meshcache.operations.loads.single import (
    RefreshDiscarded,
    ScopesChanged,
)
from meshcache.operations.reads import read_located
from meshcache.operations.records import SharedRecord, keepers
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps
from meshcache.runtime.loading.chain import ActiveLoad, skip_store
from meshcache.runtime.loading.scopes import ScopeValue, has_scope_readers
from meshcache.runtime.runtime import Runtime

Result = TypeVar("Result")

MAX_EARLIER_MISSES: Final = 256
"""After so many misses in a row, a process no longer looks under earlier keys."""
MAX_EARLIER_SETS: Final = 4

_codec: Final = MsgpackCodec()


@final
class Adoption:
    """What one function's loads have learnt about its *scopes*. Thread-safe."""

    is_in_doubt: Final = False
    """See `Keeper`. Without the record, a process only makes further loads."""

    def __init__(self, scopes: Scopes, region: Region, aliases: Aliases) -> None:
        self.scopes: Final = scopes
        self.aliases: Final = aliases
        self.has_loaded = False
        self.region: Final = region
        self._node_id = b""
        self._tag_version = 0
        self._shared: tuple[str, ...] = ()
        self._is_recorded = False
        self._earlier: list[list[str]] = []
        self._earlier_misses = 0
        keepers.add(self)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to this process's node."""
        state = vars(self) | {"_node_id": b"", "_shared": (), "_earlier": []}
        return {name: value for name, value in state.items() if name != "_record"}

    @property
    def is_needed(self) -> bool:
        """Whether a load of the function can read a scope that matters."""
        return not self.scopes.is_for_everyone and has_scope_readers()

    @property
    def has_news(self) -> bool:
        """Whether `share` has something to add to the record."""
        is_first_load = self.has_loaded and not self._is_recorded
        return is_first_load or self.scopes.adopted != self._shared

    def is_informed(self, runtime: Runtime) -> bool:
        """Return whether this process has read the record, or need not."""
        if self._node_id != runtime.me.node_id and self.is_needed:
            return False
        self.scopes.needs_reading = bool(self.scopes.adopted)
        return True

    def load(
        self, runtime: Runtime, begin: Callable[[bool], Steps[Result]]
    ) -> Steps[Result]:
        """Run the steps from *begin*, which is told if it must read its scope again."""
        scopes, adopted = self.scopes, self.scopes.adopted
        is_read = self._node_id == runtime.me.node_id
        if not is_read or self._record.is_announced(runtime, self._tag_version):
            yield from self.share(runtime)
        while True:  # It ends, because the scopes only grow.
            with suppress(ScopesChanged):
                result = yield from begin(scopes.adopted != adopted)
                break
        if self.has_news:
            yield from self.share(runtime)
        return result

    def prepare_set(self, runtime: Runtime | None) -> Steps[None]:
        """Find the scopes for a value that the application has made itself.

        It counts as having read each scope of the framework that its caller has set.
        """
        if runtime is None or not self.is_needed:
            return
        yield from self.share(runtime)
        self.scopes.adopt(each.name for each in framework.observed if each.is_chosen())
        if self.has_news:
            yield from self.share(runtime)

    def share(self, runtime: Runtime | None) -> Steps[bool]:
        """Merge the adopted scopes with the record's; return whether it had more."""
        if runtime is None or not self.is_needed:
            return False
        scopes, before = self.scopes, self.scopes.adopted
        if self._node_id != runtime.me.node_id:
            self._is_recorded = False
        tag_version = runtime.store.shared.tag_version
        added, has_set_results = yield from self._merge_record(runtime)
        is_first = not added.issubset(self._shared)
        self._node_id, self._shared = runtime.me.node_id, scopes.adopted
        self._tag_version = tag_version
        runtime.dependencies.add_scopes(self.region.name, scopes.list_names())
        if is_first and has_set_results:
            with suppress(PeerUnavailable):  # The engine keeps trying.
                yield from clear(self.region, runtime)
        if is_first:
            yield from self._record.announce(runtime)
        return scopes.adopted != before

    def _merge_record(self, runtime: Runtime) -> Steps[tuple[set[str], bool]]:
        """Return the names that it has added, and whether `set` was used before."""
        added = set[str]()
        earlier: list[list[str]] = []
        has_set_results = is_recorded = False

        def revise(data: bytes) -> Steps[bytes | None]:
            nonlocal added, earlier, has_set_results, is_recorded
            stored, earlier = _decode_record(data)
            self.scopes.adopt(stored)
            added = {*self.scopes.adopted} - stored
            is_recorded = bool(data or added or self.has_loaded)
            if not added:
                return _codec.encode([]) if is_recorded and not data else None
            has_set_results = yield from self.aliases.has_set_results(runtime)
            if has_set_results:
                earlier = []
            elif data:
                earlier = [*earlier, sorted(stored)][:MAX_EARLIER_SETS]
            return _codec.encode([*sorted(stored | added), *earlier])

        if not (yield from self._record.update(runtime, revise)):
            self._is_recorded |= self.has_loaded  # Or each miss would wait for it.
            return set(), False
        self._is_recorded = is_recorded
        if earlier != self._earlier:
            self._earlier = earlier
            self._earlier_misses = 0
        return added, has_set_results

    def uses(self, runtime: Runtime) -> bool:
        """See `Keeper`."""
        return bool(self._shared) and self._node_id == runtime.me.node_id

    def restore(self, runtime: Runtime) -> Steps[object]:
        """See `Keeper`."""
        return self.share(runtime)

    @cached_property
    def _record(self) -> SharedRecord:
        return SharedRecord.of_function("scopes", self.region)

    # --- the results from before an adoption ---------------------------------------

    @property
    def has_earlier_keys(self) -> bool:
        """Whether a miss should do `read_earlier`."""
        return bool(self._earlier) and self._earlier_misses < MAX_EARLIER_MISSES

    def read_earlier(
        self,
        region: Region,
        runtime: Runtime,
        locate: Callable[[Collection[str]], Mapping[Any, tuple[object, bytes]]],
    ) -> Steps[dict[Any, Any]]:
        """Return the fresh results under the keys of each earlier set of scopes."""
        found: dict[Any, Any] = {}
        for names in self._earlier:
            missing = {n: keys for n, keys in locate(names).items() if n not in found}
            found |= yield from read_located(region, runtime, missing)
        self._earlier_misses = 0 if found else self._earlier_misses + 1
        return found


@final
class ScopeCheck:
    """Checks that the key of one call has all scopes that its load reads.

    Args:
        adoption: the function's.
        scope: the one in the key.
        locate: returns the place of a load's result in the scopes that its function has
            by then, if it certainly belongs there.
        may_restart: whether the call runs in `Adoption.load`.
    """

    __slots__ = ("_adopted", "_adoption", "_locate", "_may_restart", "_scope")

    def __init__(
        self,
        adoption: Adoption,
        scope: Scope | None,
        locate: Callable[[Runtime, ActiveLoad], Steps[Place | None]] | None = None,
        *,
        may_restart: bool = False,
    ) -> None:
        self._adoption = adoption
        self._scope = scope
        self._locate = locate
        self._may_restart = may_restart
        self._adopted = adoption.scopes.adopted

    def watch(self, active: ActiveLoad) -> None:
        """Have a load that is about to run ask this check when it ends."""
        adoption = self._adoption
        if adoption.scopes.is_for_everyone or active.scopes is None:
            active.scopes = None
            return
        framework.prepare_load(active.scopes)
        active.has_scopes, adoption.has_loaded = self._check, True

    def _check(self, read: Collection[ScopeValue]) -> bool:
        if self._adoption.scopes.check(self._scope, read):
            return True
        self._adoption.region.counters.unstored()
        self._adoption.region.streak.extend(
            f"{self._adoption.scopes.explain_refusal(read)}; pass scope=None if all "
            "callers get the same result"
        )
        return False

    def is_outdated(self, runtime: Runtime) -> Steps[bool]:
        """Return whether the cluster knows of a scope that the key lacks."""
        if not self._may_restart:
            return False
        yield from self._adoption.share(runtime)
        return self._adoption.scopes.adopted != self._adopted

    def relocate(self, runtime: Runtime, active: ActiveLoad) -> Steps[Place | None]:
        """Tell the cluster what a load has adopted; return where its result belongs."""
        adoption = self._adoption
        if adoption.has_news:  # Before the lease ends, as its waiters will look there.
            yield from adoption.share(runtime)
        if self._locate is None or adoption.scopes.adopted == self._adopted:
            return None
        return (yield from self._locate(runtime, active))


def has_read_only(
    scope: Scope, before: Scope | None, read: Collection[ScopeValue]
) -> bool:
    """Return whether a load that began in *before* has in fact run in *scope*.

    That was read after the load, which may have activated another language or tenant.
    """
    values = [(reader.read, value) for reader, value in scope.values]
    seen = (*read, *(() if before is None else before.values))
    return all((reader.read, value) in values for reader, value in seen)


def guard_background_load(
    region: Region,
    scopes: Scopes,
    scope: Scope,
    loader: Callable[..., Any],
    *,
    is_async: bool,
) -> Callable[..., Any]:
    """Return *loader*, which then fails on a thread that lacks its caller's *scope*.

    Callers reload the results of *region* themselves from then on.
    """

    def check(tenant: object) -> None:
        if name := scope.find_difference(tenant):
            skip_store()
            region.stop_background_refreshes()
            log_notice(
                f"callers of {region.label} now wait for its refreshes, because a "
                f"background thread lacks their scope ({name}); keep that in a context "
                "variable, or pass it on with meshcache.carry_state"
            )
            raise RefreshDiscarded(f"it lacks its caller's scope ({name})")

    def load(*args: Any) -> Any:
        check(UNSET)
        return loader(*args)

    async def aload(*args: Any) -> Any:
        check(await scopes.read_tenant())
        return await loader(*args)

    return aload if is_async else load


def _decode_record(data: bytes) -> tuple[set[str], list[list[str]]]:
    """Return the names of the adopted scopes, and the earlier sets of them."""
    with suppress(SerializationError):
        if isinstance(items := _codec.decode(data), list):
            names = {each for each in items if isinstance(each, str)}
            return names, [each for each in items if isinstance(each, list)]
    return set(), []
