"""Let an invalidation reach the other keys of the same call, its *aliases*.

A call has another key if an argument is written in another form (`forms` and
`equality`), or if a release has another signature. One entry of the cache records
a function's `Usage`:

    1. A caller adds its signature and its form to the record, and then loads.
    2. An invalidation reads the record, and deletes the call's key in each of them.

So if step 2 does not find a form, the first load of that form began after the data had
changed.

Keys come here whole, before `Region.shorten_key`, because a digest has no forms.

The record can be lost with its host. Each process remembers what it has seen there, and
writes that back. If an invalidation may have lacked a part of the record meanwhile, the
process invalidates all results of the function.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final, TypeVar, final
from weakref import WeakSet

from xxhash import xxh3_64_hexdigest

from meshcache.clock import monotonic
from meshcache.config.notices import log_notice
from meshcache.errors import PeerUnavailable
from meshcache.hashing import VARIANT_BYTES, strip_variant
from meshcache.lifecycle.stats.totals import IDENTITY_CACHE
from meshcache.logs import Logger
from meshcache.memoized.aliases.equality import (
    MAX_EQUAL_FORMS,
    extend_equal_forms,
    list_own_forms,
)
from meshcache.memoized.aliases.forms import PLAIN_FORM, Form, TooManyKeys, split_key
from meshcache.memoized.aliases.usage import (
    Usage,
    decode_usage,
    find_forms,
    get_place,
    has_room_for_classes,
)
from meshcache.memoized.arguments import Binder, Signature
from meshcache.operations.invalidations import clear
from meshcache.operations.outbox import abandon_writes
from meshcache.operations.region import Region, list_stored_keys, open_internal_region
from meshcache.operations.remote.reads import read_one
from meshcache.operations.steps import Steps
from meshcache.operations.timing import Subject
from meshcache.operations.writes import delete_many, write
from meshcache.results import UNANSWERED, Unreached
from meshcache.runtime.runtime import Runtime
from meshcache.wire.fields import NO_EXPIRY
from meshcache.wire.messages import Change, Status, Verb, When

Result = TypeVar("Result")

MAX_ATTEMPTS: Final = 8
"""Attempts to change the record while other processes do."""
MAX_RECORD_BYTES: Final = 512 * 1024

FURTHER_ARGUMENTS: Final[Form] = frozenset({("further", ("plain", b""))})
"""Records that a batch function has got more than its keys. No key has this place."""


_log: Final = Logger("meshcache.values")


@dataclass(slots=True)
class _Memory:
    """What one running node knows of the record.

    Attributes:
        known: all that it has seen there, or has failed to add.
        stored: the record as it was last read, and its bytes.
        guesses: what invalidations went by when they could not read it.
        is_registered: whether it has tried to add its signature.
        is_in_doubt: whether its last attempt failed.
    """

    node_id: bytes
    known: Usage = field(default_factory=Usage)
    stored: tuple[bytes, Usage] | None = None
    guesses: set[Usage] = field(default_factory=set)
    is_registered: bool = False
    is_in_doubt: bool = False


@final
class Aliases:
    """The aliases of one function's calls. Thread-safe.

    Args:
        region: the function's own.
        binder: None unless its keys are tuples of arguments.
    """

    def __init__(self, region: Region, binder: Binder | None) -> None:
        self._region = region
        self._binder = binder
        self._memory = _Memory(b"")
        _instances.add(self)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to this process's node."""
        return {
            name: value for name, value in vars(self).items() if name != "_registry"
        }

    @property
    def is_in_doubt(self) -> bool:
        """Whether `synchronize` has work left over."""
        return self._memory.is_in_doubt or bool(self._memory.guesses)

    def uses(self, runtime: Runtime) -> bool:
        """Return whether the function has been used on this node."""
        return (
            self._region.runtime is runtime
            or self._memory.node_id == runtime.me.node_id
        )

    def register_before(
        self,
        runtime: Runtime | None,
        keys: Iterable[bytes],
        steps: Steps[Result],
        *,
        has_further: bool = False,
    ) -> Steps[Result]:
        """Return *steps*, which may store results, preceded by step 1 if that is due.

        *keys* are the calls' encoded arguments. Plain ones can be left out.
        """
        if runtime is None:
            return steps
        memory, place = self._recall(runtime), get_place(self._signature)
        forms, equals = set[Form](), set[Form]()
        for key in keys:
            form, equal = find_forms(key, place, memory.known.forms, forms)
            forms.add(form)
            if equal and equal not in equals and equal not in memory.known.forms:
                equals.add(equal)
                forms.add(extend_equal_forms(memory.known.forms | forms, equal))
        forms.discard(PLAIN_FORM)
        if has_further:
            forms.add(FURTHER_ARGUMENTS)
        is_registered = memory.is_registered or self._signature is None
        if is_registered and (forms <= memory.known.forms or memory.known.is_full):
            return steps

        def register_and_run() -> Steps[Result]:
            yield from self.synchronize(runtime, frozenset(forms))
            return (yield from steps)

        return register_and_run()

    def delete_after(
        self,
        runtime: Runtime | None,
        keys: Sequence[bytes],
        steps: Steps[Result],
        *,
        restore: Callable[[], Steps[Any]] | None = None,
    ) -> Steps[Result]:
        """Run *steps*, which write these full keys, and then delete their aliases.

        If that removes all results of the function, *restore* writes the keys again.
        """
        try:
            result = yield from steps
        except BaseException as error:
            # A failed or cancelled write is queued as a delete, so its aliases are too.
            if isinstance(error, PeerUnavailable) or not isinstance(error, Exception):
                self._abandon(runtime, keys)
            raise
        if (yield from self.delete(runtime, keys)) and restore is not None:
            yield from restore()
        return result

    def delete_around_load(
        self, runtime: Runtime | None, key: bytes, steps: Steps[Result]
    ) -> Steps[Result]:
        """Run *steps*, which load this full key, and delete its aliases.

        If all results must be removed for that, they are removed first. Restoring the
        result afterwards could undo an invalidation that came during the load.
        """
        if runtime is not None:
            yield from self.synchronize(runtime)
            try:
                self._list_aliases([key], self._recall(runtime).known)
            except TooManyKeys:
                self._warn_of_clearing()
            else:
                return (yield from self.delete_after(runtime, [key], steps))
            yield from clear(self._region, runtime)
        return (yield from steps)

    def delete(
        self,
        runtime: Runtime | None,
        keys: Sequence[bytes],
        *,
        any_further: bool = False,
    ) -> Steps[bool]:
        """Delete the aliases of these full keys; return whether all results went too.

        With *any_further*, they go if a batch function has got further arguments.

        Raises:
            PeerUnavailable: as any delete, or this node has never got the record.
        """
        if runtime is None or not keys:
            return False
        region, memory = self._region, self._recall(runtime)
        try:
            known = yield from self.synchronize(runtime, is_invalidation=True)
        except BaseException:
            self._abandon(runtime, keys)
            if any_further and FURTHER_ARGUMENTS in memory.known.forms:
                memory.guesses.add(Usage())
                _doubted.add(self)
            raise
        if known is None:
            memory.guesses.add(known := memory.known)
            _doubted.add(self)
        if any_further and FURTHER_ARGUMENTS in known.forms:
            yield from clear(region, runtime)
            return True
        try:
            aliases = self._list_aliases(keys, known)
        except TooManyKeys:
            self._warn_of_clearing()
            yield from clear(region, runtime)
            return True
        if known.forms or b"Y" in keys[0]:  # That is the tag of a class.
            self._warn_of_unrecorded(keys[0], known)
        if aliases:
            yield from delete_many(region, runtime, aliases)
        if memory.stored is None:
            error = (
                f"the host that knows how {region.name} is called did not answer, so "
                "results for equal arguments may remain; calling again is safe"
            )
            region.report_failed_write(PeerUnavailable(error))
        return False

    def _abandon(self, runtime: Runtime | None, keys: Sequence[bytes]) -> None:
        """Leave the aliases to the outbox, and any unknown ones to `synchronize`."""
        if runtime is None or runtime.closed or not keys:
            return
        memory = self._recall(runtime)
        memory.guesses.add(memory.known.add_signature(self._signature))
        _doubted.add(self)
        try:
            aliases = self._list_aliases(keys, memory.known)
        except TooManyKeys:
            memory.guesses.add(Usage())
            _doubted.add(self)
        else:
            if items := [Change(key, b"", 0) for key in aliases]:
                abandon_writes(runtime, Verb.DELETE, items)

    def _list_aliases(self, keys: Sequence[bytes], known: Usage) -> list[bytes]:
        prefix = keys[0][:VARIANT_BYTES] + strip_variant(self._region.prefix)
        own = {strip_variant(key).partition(b"\0")[2] for key in keys}
        found = {each for key in own for each in known.list_keys(key, self._signature)}
        stored = {each for key in found for each in list_stored_keys(prefix + key)}
        return sorted(stored - {self._region.shorten_key(prefix + key) for key in own})

    def _warn_of_unrecorded(self, key: bytes, known: Usage) -> None:
        label, encoded = self._region.label, strip_variant(key).partition(b"\0")[2]
        if len(list_own_forms(known.forms)) >= MAX_EQUAL_FORMS:
            log_notice(
                f"the arguments of {label} mix ints, floats and bools in too many ways "
                "to record; pass invalidate the same types as the call had"
            )
        _, form = split_key(encoded, get_place(self._signature))
        if not has_room_for_classes(form, known.forms):
            log_notice(
                f"{label} gets too many generated classes to record; pass invalidate "
                "a class with the same definition as the call had"
            )

    def _warn_of_clearing(self) -> None:
        _log.warn_once(
            "invalidating a call of %s removes all of its results, because its "
            "enums, decimals, time zones, numpy scalars or classes are written in "
            "more ways than this process can list; convert them with key= and "
            "raise version=",
            self._region.name,
        )

    # --- the record --------------------------------------------------------------

    def synchronize(
        self,
        runtime: Runtime,
        forms: frozenset[Form] = frozenset(),
        *,
        is_invalidation: bool = False,
    ) -> Steps[Usage | None]:
        """Add to the record what it lacks, and return it; None if that has failed."""
        memory, new = self._recall(runtime), Usage(forms=forms)
        remembered, guesses = memory.known, memory.guesses.copy()
        signature = None if memory.is_registered else self._signature
        # Only a process that has nothing to go by waits out an outage.
        waits = is_invalidation and memory.stored is None and not self._region.lenient
        is_done, stored, wanted = False, Usage(), Usage()
        for _ in range(MAX_ATTEMPTS):
            if (found := (yield from self._read(runtime, waits=waits))) is None:
                break
            stored, version = found
            is_idle = not forms and signature is None and not self.is_in_doubt
            if is_idle and stored.is_consulted and stored == remembered:
                return stored
            wanted = stored.merge(remembered).merge(new).add_signature(signature)
            wanted = wanted._replace(
                is_consulted=stored.is_consulted or is_invalidation
            )
            status = (
                Status.HIT
                if wanted == stored
                else (yield from self._write(runtime, wanted, version))
            )
            if (is_done := status is Status.HIT) or status is None:
                break
        memory.known = stored.merge(memory.known).merge(new).add_signature(signature)
        memory.is_registered = True
        # Another thread may have failed to add its form meanwhile.
        memory.is_in_doubt = not is_done or not wanted.covers(memory.known)
        _doubted.add(self)
        if is_done:
            was_incomplete = stored.is_consulted and not stored.covers(remembered)
            if was_incomplete or not all(guess.covers(stored) for guess in guesses):
                with suppress(PeerUnavailable):  # The engine keeps trying.
                    yield from clear(self._region, runtime)
            memory.guesses -= guesses
        return wanted if is_done else None

    def _read(
        self, runtime: Runtime, *, waits: bool
    ) -> Steps[tuple[Usage, int] | None]:
        """Return the record and its version; None if its host does not answer."""
        memory, store, now = self._recall(runtime), runtime.store, monotonic()
        key, hashed = self._location
        is_here = store.holds(hashed) and now < store.shared.trusted_until
        found: Any = store.get(key, hashed, now) if is_here else None
        if found is None and not (is_here and store.lacks(key, hashed, now)):
            yield Subject("read", IDENTITY_CACHE, (hashed,))
            timeout = self._region.outage_timeout if waits else 0
            found = yield from read_one(runtime, key, hashed, outage_timeout=timeout)
        if found is UNANSWERED:
            return None
        data, stored = found.value if found else b"", memory.stored
        if stored is None or stored[0] != data:
            stored = memory.stored = data, decode_usage(data)
        return stored[1], found.version if found else When.NOTHING

    def _write(
        self, runtime: Runtime, usage: Usage, version: int
    ) -> Steps[Status | None]:
        """Replace the record if it has this version; None if its host is silent."""
        data = usage.encode()
        if len(data) > min(MAX_RECORD_BYTES, runtime.config.max_value_bytes):
            data = usage.merge(Usage(is_full=True)).encode()
        item = Change(self._location[0], data, NO_EXPIRY, when=version)
        (result,) = yield from write(self._registry, runtime, Verb.SET, [item])
        return None if isinstance(result, Unreached) else result.status

    def _recall(self, runtime: Runtime) -> _Memory:
        if self._memory.node_id != runtime.me.node_id:
            self._memory = _Memory(runtime.me.node_id)
        return self._memory

    @cached_property
    def _signature(self) -> Signature | None:
        return None if self._binder is None else self._binder.describe_signature()

    @cached_property
    def _location(self) -> tuple[bytes, int]:
        name = xxh3_64_hexdigest(self._region.name.encode())
        return self._registry.locate_key(None, f"usage:{name}")

    @cached_property
    def _registry(self) -> Region:
        return open_internal_region(lambda: self._region.node)


_instances: Final[WeakSet[Aliases]] = WeakSet()
_doubted: Final[WeakSet[Aliases]] = WeakSet()
"""Those that may be in doubt, so that an idle node need not ask all."""


def list_aliases(runtime: Runtime) -> list[Aliases]:
    """Return the `Aliases` of the functions that have been used on a node."""
    return [each for each in [*_instances] if each.uses(runtime)]


def has_doubts(runtime: Runtime) -> bool:
    """Return whether a function has work left over on a node."""
    if not _doubted:
        return False
    popped: list[Aliases] = []
    with suppress(KeyError):  # Other threads may add to the set, or do the same.
        popped.extend(_doubted.pop() for _ in range(len(_doubted)))
    doubtful = [each for each in popped if each.is_in_doubt]
    _doubted.update(doubtful)
    return any(each.uses(runtime) for each in doubtful)
