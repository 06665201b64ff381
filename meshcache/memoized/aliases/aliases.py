"""Let an invalidation reach the other keys of the same call, its *aliases*.

A call has another key if an argument is written in another form (`forms` and
`equality`), or if a release has another signature. One entry of the cache records
a function's `Usage`:

    1. A caller adds its signature and its form to the record, and then loads.
    2. An invalidation reads the record, and deletes the call's key in each of them.

So if step 2 does not find a form, the first load of that form began after the data had
changed.

A result that no such key finds has the *call's tag* (`codec.families`): it is built
from the call's result, has a scope, or has a form for which the record has no room. The
record then has `TAGGED`, by the same two steps, and only then does an invalidation
broadcast the tag of each key. A caller's tag is that of its own key, so that a hit
inside a load costs one hash.

Keys come here whole, before `Region.shorten_key`, because a digest has no forms.

The record can be lost with its host. Each process remembers what it has seen there, and
writes that back. If an invalidation may have lacked a part of the record meanwhile, the
process invalidates all results of the function.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from typing import Any, Final, TypeVar, final
from weakref import WeakSet

from xxhash import xxh3_64_hexdigest

from meshcache.clock import monotonic
from meshcache.codec.families import MAX_CALLS, find_family
from meshcache.config.notices import log_notice
from meshcache.errors import PeerUnavailable
from meshcache.hashing import VARIANT_BYTES, split_region, strip_variant
from meshcache.lifecycle.stats.totals import IDENTITY_CACHE
from meshcache.logs import Logger
from meshcache.memoized.aliases.equality import extend_equal_forms, make_common
from meshcache.memoized.aliases.forms import (
    Form,
    TooManyKeys,
    make_scope_form,
    split_key,
)
from meshcache.memoized.aliases.usage import (
    TAGGED,
    Usage,
    decode_usage,
    find_forms,
    get_place,
    has_room_for_classes,
)
from meshcache.memoized.arguments import Binder, Signature
from meshcache.operations.commits import Repeat, repeat_after_commit
from meshcache.operations.invalidations import abandon_hashes, clear, invalidate_hashes
from meshcache.operations.outbox import abandon_writes
from meshcache.operations.region import Region, list_stored_keys, open_internal_region
from meshcache.operations.remote.reads import read_one
from meshcache.operations.steps import Steps
from meshcache.operations.timing import Subject
from meshcache.operations.writes import delete_many, write
from meshcache.results import UNANSWERED, Unreached
from meshcache.runtime.loading.chain import current_load, inherit_tags
from meshcache.runtime.runtime import Runtime
from meshcache.wire.fields import MAX_INVALIDATED_TAGS, NO_EXPIRY
from meshcache.wire.messages import Change, Status, Verb, When

Result = TypeVar("Result")

MAX_ATTEMPTS: Final = 8
"""Attempts to change the record while other processes do."""
MAX_RECORD_BYTES: Final = 512 * 1024

FURTHER_ARGUMENTS: Final[Form] = frozenset({("further", ("plain", b""))})
"""Records that a batch function has got more than its keys. No key has this place."""

_UNLISTED: Final[Form] = frozenset({("unlisted", ("plain", b""))})
"""Marks the record as full, for a scoped call that `make_scope_form` cannot mark."""

_LONGER: Final = b"*"
"""Precedes a key in the tag of the calls that pass further optional arguments."""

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
        self.family: Final = find_family(region.name)
        self._wholes = (
            self.family.whole,
            find_family(split_region(region.name)[0]).whole,
        )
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

    # --- step 1 ------------------------------------------------------------------

    def describe_call(
        self, runtime: Runtime, key: bytes, forms: set[Form], *, is_scoped: bool
    ) -> tuple[int, ...]:
        """Add to *forms* what a call must record, and return the tags of its result.

        *key* has its encoded arguments. A plain call without a scope needs neither.
        """
        known, place = self._recall(runtime).known.forms, get_place(self._signature)
        form, equal = find_forms(key, place, known, forms)
        forms.add(form)
        tagged = key if is_scoped else b""
        if equal and not any(map(equal.issubset, chain(forms, known))):
            forms.add(extended := extend_equal_forms(known | forms, equal))
            if not extended:
                tagged = self._make_common(key)
        if is_scoped:
            forms.add(make_scope_form(split_key(key, place)[0], place) or _UNLISTED)
        if not tagged:
            return ()
        forms.add(TAGGED)
        return self.family.whole, self.family.make_tag(tagged)

    def describe_shorter_calls(
        self, keys: Iterable[bytes], forms: set[Form]
    ) -> tuple[int, ...]:
        """Do `describe_call` for a result that `depends_on` reaches by these *keys*."""
        tags = [self.family.make_tag(_LONGER + self._make_common(key)) for key in keys]
        if not tags:
            return ()
        forms.add(TAGGED)
        return self.family.whole, *tags

    def _make_common(self, key: bytes) -> bytes:
        return make_common(split_key(key, get_place(self._signature))[0])

    def register_before(
        self, runtime: Runtime | None, forms: Collection[Form], steps: Steps[Result]
    ) -> Steps[Result]:
        """Return *steps*, which read or store results, after step 1 if that is due."""
        if runtime is None:
            return steps
        memory = self._recall(runtime)
        new = frozenset(filter(None, forms))
        is_registered = memory.is_registered or self._signature is None
        if is_registered and (new <= memory.known.forms or memory.known.is_full):
            return steps

        def register_and_run() -> Steps[Result]:
            yield from self.synchronize(runtime, new)
            return (yield from steps)

        return register_and_run()

    def pass_on_tags(self, runtime: Runtime, keys: Sequence[bytes]) -> bool:
        """Make the running load depend on some calls; return whether it may read them.

        If not, it must register `TAGGED` first.
        """
        load, family = current_load.get(), self.family
        if load is None or not (load.open and load.is_tracked):
            return True
        if len(keys) == 1:
            inherit_tags((*self._wholes, family.make_tag(keys[0])))
        elif len(keys) > MAX_CALLS:
            inherit_tags((*self._wholes, family.any_call))
        else:
            inherit_tags((*self._wholes, *map(family.make_tag, keys)))
        memory = self._memory
        return memory.node_id == runtime.me.node_id and memory.known.has_tags

    # --- step 2 ------------------------------------------------------------------

    def repeat_after_commit(self, keys: Sequence[bytes] | None) -> None:
        """Have the caller's transaction delete these full keys again; None for all."""
        repeat = Repeat(self._region, self._delete_again, self.family.whole)
        repeat_after_commit(repeat, keys)

    def _delete_again(
        self, runtime: Runtime | None, keys: Collection[bytes] | None
    ) -> Steps[Any]:
        if keys is None:
            return clear(self._region, runtime)
        stored = [*map(self._region.shorten_key, keys)]
        steps = delete_many(self._region, runtime, stored)
        return self.delete_after(runtime, [*keys], steps)

    def delete_after(
        self,
        runtime: Runtime | None,
        keys: Sequence[bytes],
        steps: Steps[Result],
        *,
        written: Sequence[bytes] | None = None,
        restore: Callable[[], Steps[Any]] | None = None,
    ) -> Steps[Result]:
        """Run *steps*, and then delete the aliases of these full keys.

        Args:
            runtime: None if the cache is off.
            keys: of the calls to invalidate.
            steps: write or delete them.
            written: those of the *keys* that *steps* take care of, if not all.
            restore: writes them again, if all results of the function have gone.
        """
        try:
            result = yield from steps
        except BaseException as error:
            # A failed or cancelled write is queued as a delete, so its aliases are too.
            if isinstance(error, PeerUnavailable) or not isinstance(error, Exception):
                self._abandon(runtime, keys, written)
            raise
        if (yield from self.delete(runtime, keys, written)) and restore is not None:
            yield from restore()
        return result

    def delete_around_load(
        self,
        runtime: Runtime,
        keys: Sequence[bytes],
        steps: Steps[Result],
        *,
        written: Sequence[bytes],
        retag: Callable[[int], Steps[Any]] | None,
    ) -> Steps[Result]:
        """Do `delete_after` for *steps* that load a key.

        Whatever would remove their result is done first. Restoring it afterwards could
        undo an invalidation that came during the load.

        That includes the call's tag, if the result has it. Readers are to get the
        previous result meanwhile, so *retag* gives that another tag, which any other
        invalidation of the function reaches.
        """
        yield from self.synchronize(runtime)
        try:
            self._list_calls(keys, self._recall(runtime).known)
        except TooManyKeys:
            self._warn_of_clearing()
            yield from clear(self._region, runtime)
            return (yield from steps)
        if retag is None:
            return (yield from self.delete_after(runtime, keys, steps, written=written))
        yield from retag(self.family.any_call)
        yield from self.delete(runtime, keys, written, spares_any_call=True)
        result = yield from steps
        yield from invalidate_hashes(self._region, runtime, [self.family.any_call])
        return result

    def delete(
        self,
        runtime: Runtime | None,
        keys: Sequence[bytes],
        written: Sequence[bytes] | None = None,
        *,
        any_further: bool = False,
        leading: Sequence[bytes] = (),
        spares_any_call: bool = False,
    ) -> Steps[bool]:
        """Delete the aliases of these full keys, and invalidate the calls' tags.

        Args:
            runtime: None if the cache is off.
            keys: of the calls to invalidate.
            written: see `delete_after`.
            any_further: remove all results if a batch function has further arguments.
            leading: those of the *keys* whose optional arguments may have any value.
            spares_any_call: leave that tag to the caller.

        Returns:
            whether all results of the function have gone.

        Raises:
            PeerUnavailable: as any delete, or this node has never got the record.
        """
        if runtime is None or not keys:
            return False
        region, memory = self._region, self._recall(runtime)
        try:
            known = yield from self._consult(runtime)
        except BaseException:
            self._abandon(runtime, keys, written)
            if any_further and FURTHER_ARGUMENTS in memory.known.forms:
                self._doubt(Usage())
            raise
        try:
            calls = self._list_calls(keys, known)
        except TooManyKeys:
            self._warn_of_clearing()
            calls = set()
        if not calls or (any_further and FURTHER_ARGUMENTS in known.forms):
            yield from clear(region, runtime)
            return True
        self._warn_of_unrecorded(keys[0], known)
        aliases = self._list_aliases(keys, written, calls)
        if aliases:
            known = yield from self._delete_aliases(runtime, aliases, calls, known)
        if known.has_tags:
            calls |= {_LONGER + each for each in self._list_calls(leading, known)}
            tags = self._list_tags(calls)
            yield from invalidate_hashes(region, runtime, tags[spares_any_call:])
        if memory.stored is None:
            error = (
                f"the host that knows how {region.name} is called did not answer, so "
                "results for equal arguments may remain; calling again is safe"
            )
            region.report_failed_write(PeerUnavailable(error))
        return False

    def _delete_aliases(
        self, runtime: Runtime, aliases: list[bytes], calls: set[bytes], known: Usage
    ) -> Steps[Usage]:
        """Return the record anew, since a first reader may have found one meanwhile."""
        memory = self._recall(runtime)
        try:
            yield from delete_many(self._region, runtime, aliases)
            if known.has_tags or memory.is_in_doubt:
                return known
            return (yield from self._consult(runtime))
        except BaseException:
            self._abandon_tags(runtime, calls)
            raise

    def _consult(self, runtime: Runtime) -> Steps[Usage]:
        """Return the record for an invalidation, or else what this node remembers."""
        known = yield from self.synchronize(runtime, is_invalidation=True)
        if known is None:
            self._doubt(known := self._recall(runtime).known)
        return known

    def _doubt(self, guess: Usage) -> None:
        self._memory.guesses.add(guess)
        _doubted.add(self)

    def _list_tags(self, calls: Collection[bytes]) -> list[int]:
        """Return `any_call`, and the tags of *calls* or else of the whole function."""
        family = self.family
        if len(calls) >= MAX_INVALIDATED_TAGS:
            return [family.any_call, family.whole]
        return [family.any_call, *map(family.make_tag, calls)]

    def _abandon(
        self,
        runtime: Runtime | None,
        keys: Sequence[bytes],
        written: Sequence[bytes] | None = None,
    ) -> None:
        """Leave the aliases to the outbox, and any unknown ones to `synchronize`."""
        if runtime is None or runtime.closed or not keys:
            return
        known = self._recall(runtime).known
        self._doubt(known.add_signature(self._signature))
        try:
            calls = self._list_calls(keys, known)
        except TooManyKeys:
            self._doubt(Usage())
            return
        if aliases := self._list_aliases(keys, written, calls):
            abandon_writes(runtime, Verb.DELETE, [Change(k, b"", 0) for k in aliases])
        self._abandon_tags(runtime, calls)

    def _abandon_tags(self, runtime: Runtime, calls: set[bytes]) -> None:
        if not runtime.closed and self._recall(runtime).known.has_tags:
            abandon_hashes(
                runtime, self._list_tags(calls | {_LONGER + c for c in calls})
            )

    def _list_calls(self, keys: Sequence[bytes], known: Usage) -> set[bytes]:
        """Return the encoded arguments of these full keys, in all their forms."""
        own, signature = set(map(_get_call, keys)), self._signature
        return {each for call in own for each in known.list_keys(call, signature)}

    def _list_aliases(
        self, keys: Sequence[bytes], written: Sequence[bytes] | None, calls: set[bytes]
    ) -> list[bytes]:
        prefix = keys[0][:VARIANT_BYTES] + strip_variant(self._region.prefix)
        own = map(_get_call, keys if written is None else written)
        stored = {each for call in calls for each in list_stored_keys(prefix + call)}
        return sorted(stored - {self._region.shorten_key(prefix + key) for key in own})

    def _warn_of_unrecorded(self, key: bytes, known: Usage) -> None:
        if b"Y" not in key:  # That is the tag of a class.
            return
        label, encoded = self._region.label, _get_call(key)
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
        memory, new = self._recall(runtime), Usage((), forms, _UNLISTED in forms)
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
            if is_invalidation and not (stored.is_consulted or stored.has_tags):
                # An earlier record may have had `TAGGED`, and nobody remembers it.
                yield from invalidate_hashes(self._region, runtime, [self.family.whole])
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


def _get_call(key: bytes) -> bytes:
    return strip_variant(key).partition(b"\0")[2]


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
