"""Make the invalidations of a database commit outlive the process that commits.

The outbox has only what is known to be due, and is lost with its host. So before a
commit, the writer stores a *note* of what it will invalidate, as an entry on another
host if there is one. Whoever has that entry when the writer has gone sends the note.
After an exception, the writer sends the note itself.

A database can finish a commit after its client has stopped waiting. So a note whose
commit was not answered is sent several times.

Most commits write nothing here, because the note of a recent one covers them. A note is
erased soon after its last commit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, final

import msgpack

from meshcache.clock import NEVER, monotonic
from meshcache.errors import MeshCacheError
from meshcache.hashing import partition_of
from meshcache.model import State, store_of
from meshcache.operations.invalidations import make_tag_records
from meshcache.operations.outbox import abandon_writes
from meshcache.operations.region import NodeSource, open_internal_region
from meshcache.operations.remote.broadcasts import (
    MAX_BROADCAST_RECORDS,
    abandon_broadcast,
)
from meshcache.operations.steps import Steps, limit_waits
from meshcache.operations.writes import write
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import WriteResult
from meshcache.wire.messages import Change, Status, Verb
from meshcache.wire.recovery import Extent, Invalidation

SLOTS: Final = 32
"""The notes that a node can have. Further commits at once do not outlive a kill."""
IDLE_SECONDS: Final = 1.0
"""After so long without a commit, a note is erased."""
COVER_SECONDS: Final = 10.0
"""For so long, a note covers later commits. It is then written afresh."""
REPEAT_DELAYS: Final = 2.0, 8.0, 50.0
"""Seconds between the sends of a note whose commit may still be running."""
WATCH_SECONDS: Final = 60.0
"""For so long after a writer has gone, its notes may still arrive with a partition."""
MAX_WAIT: Final = 0.1
MAX_FIRST_WAIT: Final = 2.0
"""Seconds that a commit waits for its note, and for a node that has yet to join."""
MAX_KEPT_TAGS: Final = 256
"""Those of earlier commits that a note keeps, so that it covers more later ones."""
MAX_DOUBTS: Final = 1024

_NOTE_MS: Final = 30 * 86_400_000
_MARKER: Final = "writer"


class Note(NamedTuple):
    """The tags to invalidate, the stored keys to delete, and the regions to clear."""

    tags: frozenset[int] = frozenset()
    keys: frozenset[bytes] = frozenset()
    regions: frozenset[bytes] = frozenset()

    def covers(self, other: Note) -> bool:
        """Return whether it invalidates all that *other* does."""
        return all(map(frozenset.issuperset, self, other))

    def merge(self, other: Note) -> Note:
        """Return a note that covers both."""
        return Note(
            self.tags | other.tags, self.keys | other.keys, self.regions | other.regions
        )

    def encode(self) -> bytes:
        """Return it as it is stored."""
        encoded: bytes = msgpack.packb([[*part] for part in self])
        return encoded

    def send(self, runtime: Runtime) -> None:
        """Leave its invalidations to the outbox. Never blocks."""
        if runtime.closed:
            return
        if self.keys:
            abandon_writes(runtime, Verb.DELETE, [Change(k, b"", 0) for k in self.keys])
        records = [Invalidation(0, Extent.CACHE, name) for name in self.regions]
        records += make_tag_records([*self.tags])
        for at in range(0, len(records), MAX_BROADCAST_RECORDS):
            abandon_broadcast(runtime, records[at : at + MAX_BROADCAST_RECORDS])


_EMPTY: Final = Note()


def _decode_note(data: bytes) -> Note:
    try:
        return Note(*map(frozenset, msgpack.unpackb(data)))
    except (ValueError, TypeError):
        return _EMPTY


@final
@dataclass(slots=True, eq=False)
class Slot:
    """The place of one note. Only whoever has taken it from the free ones uses it.

    Attributes:
        note: what its entry is known to have.
        covers_until: when later commits must write it again.
        used_at: the end of its last commit; NEVER if it has no entry.
    """

    key: bytes
    hashed: int
    note: Note = _EMPTY
    covers_until: float = 0.0
    used_at: float = NEVER


class _Doubt(NamedTuple):
    """A note to send at *due_at*, and again after each of the *delays*."""

    note: Note
    slot: Slot | None
    due_at: float
    delays: tuple[float, ...]


@final
class Notes:
    """The notes of one running node, and those that it takes over. Thread-safe."""

    def __init__(self, node_source: NodeSource, runtime: Runtime) -> None:
        self._region = open_internal_region(node_source)
        self._runtime = runtime
        self._free = [Slot(*place) for place in self._locate(runtime.me.node_id)]
        self._doubts = deque[_Doubt](maxlen=MAX_DOUBTS)
        self._marker: Path | None = None
        self._has_stored = False
        self._departed: dict[bytes, float] = {}

    def _locate(self, node_id: bytes) -> Iterator[tuple[bytes, int]]:
        for number in range(SLOTS):
            yield self._region.locate_key(None, f"commit:{node_id.hex()}:{number}")

    # --- for a writer ------------------------------------------------------------

    def take_covering(self, note: Note) -> Slot | None:
        """Take the slot of the last commit, if its entry covers *note* too."""
        try:
            slot = self._free.pop()
        except IndexError:
            return None
        if monotonic() < slot.covers_until and slot.note.covers(note):
            return slot
        self._free.append(slot)
        return None

    def take_any(self) -> Slot | None:
        """Take a slot, on another host that answers if there is one."""
        for is_picky in (True, False):
            for slot in reversed(self._free.copy()):
                if not is_picky or self._is_safe(slot):
                    with suppress(ValueError):  # Another thread has taken it.
                        self._free.remove(slot)
                        return slot
        return None

    def _is_safe(self, slot: Slot) -> bool:
        runtime = self._runtime
        if runtime.store.holds(slot.hashed):
            return runtime.store.shared.host_count <= 1
        return not runtime.is_slow(store_of(runtime.routes[partition_of(slot.hashed)]))

    def await_cluster(self) -> Steps[None]:
        """Let a node that has just started find the hosts that can keep its notes."""
        runtime = self._runtime
        while not (self._has_stored or runtime.settled or runtime.closed):
            if monotonic() >= runtime.started_at + MAX_FIRST_WAIT:
                break
            yield 0.005

    def store(self, slot: Slot, note: Note) -> Steps[None]:
        """Write *note* to a slot that the caller has taken. It may fail in silence."""
        runtime, now = self._runtime, monotonic()
        until = now + COVER_SECONDS
        if now < slot.covers_until and len(slot.note.tags) <= MAX_KEPT_TAGS:
            note = note._replace(tags=note.tags | slot.note.tags)
            until = slot.covers_until
        slot.covers_until, slot.used_at = 0.0, now
        self._leave_marker()
        wait = MAX_WAIT if self._has_stored else MAX_FIRST_WAIT
        self._has_stored = True
        item = Change(slot.key, note.encode(), _NOTE_MS)
        with suppress(MeshCacheError):
            steps = write(self._region, runtime, Verb.SET, [item])
            if _is_done((yield from limit_waits(steps, wait))):
                slot.note, slot.covers_until = note, until

    def release(self, slot: Slot) -> None:
        """Give back a slot whose commit has invalidated all that it had to."""
        slot.used_at = monotonic()
        self._free.append(slot)

    def send(self, note: Note, slot: Slot | None, *, is_answered: bool) -> None:
        """Send the note of a commit that was cut short, and give back its slot."""
        note.send(self._runtime)
        delays = REPEAT_DELAYS[:1] if is_answered else REPEAT_DELAYS
        kept = _EMPTY if is_answered else note  # The slot stays until it has arrived.
        self._doubts.append(_Doubt(kept, slot, monotonic() + delays[0], delays[1:]))

    def _leave_marker(self) -> None:
        """Name this node as a writer, also to processes that start after its death."""
        runtime = self._runtime
        if self._marker is None and (folder := runtime.handle.path) is not None:
            name = f"{_MARKER}.{runtime.store.me}.{runtime.me.node_id.hex()}"
            self._marker = folder / name
            with suppress(OSError):
                self._marker.touch(0o600)

    # --- in the background -------------------------------------------------------

    def has_work(self) -> bool:
        """Return whether a note of this node is to be sent again or erased."""
        if not (self._has_stored or self._doubts):
            return False
        now = monotonic()
        is_due = any(doubt.due_at <= now for doubt in self._doubts.copy())
        return is_due or bool(self._list_idle(now - IDLE_SECONDS))

    def _list_idle(self, before: float) -> list[Slot]:
        return [slot for slot in self._free.copy() if slot.used_at <= before]

    def list_work(self) -> list[Steps[None]]:
        """Send the notes that are due, and return the work that may wait for hosts."""
        now = monotonic()
        for _ in range(len(self._doubts)):
            self._repeat(self._doubts.popleft(), now)
        work = [self._take_over(*found) for found in self._find_orphans(now)]
        if self._list_idle(now - IDLE_SECONDS):
            work.append(self._erase(now - IDLE_SECONDS))
        return work

    def _repeat(self, doubt: _Doubt, now: float) -> None:
        note, slot, due_at, delays = doubt
        if now < due_at:
            self._doubts.append(doubt)
            return
        note.send(self._runtime)
        if delays:
            self._doubts.append(_Doubt(note, slot, now + delays[0], delays[1:]))
        elif slot is not None:
            self.release(slot)

    def _erase(self, before: float) -> Steps[None]:
        taken = []
        for slot in self._list_idle(before):
            with suppress(ValueError):  # A commit has taken it.
                self._free.remove(slot)
                taken.append(slot)
        items = [Change(slot.key, b"", 0) for slot in taken]
        try:  # The outbox repeats a delete that fails.
            yield from write(self._region, self._runtime, Verb.DELETE, items)
        finally:
            for slot in taken:
                slot.covers_until, slot.used_at = 0.0, NEVER
            self._free += taken

    def _find_orphans(self, now: float) -> Iterator[tuple[Change, Note]]:
        """Yield this host's notes of writers that have gone, each with its deletion."""
        store = self._runtime.store
        for node_id in self._list_departed(now):
            for key, hashed in self._locate(node_id):
                if store.holds(hashed) and (entry := store.get(key, hashed, now)):
                    deletion = Change(key, b"", 0, when=entry.version)
                    yield deletion, _decode_note(entry.value)

    def _list_departed(self, now: float) -> list[bytes]:
        """Return the nodes that have gone within `WATCH_SECONDS`."""
        markers = dict(self._find_markers())
        members = self._runtime.members()
        gone = [each.node_id for each in members if each.state > State.SUSPECT]
        known = self._departed
        self._departed = known = {n: known.get(n, now) for n in (*gone, *markers)}
        watched = [n for n, since in known.items() if now < since + WATCH_SECONDS]
        for node_id in markers.keys() - watched:
            _remove_marker(markers[node_id])
        return watched

    def _find_markers(self) -> Iterator[tuple[bytes, Path]]:
        """Yield those of this host's dead writers, of which gossip may not know."""
        folder = self._runtime.handle.path
        paths: list[Path] = []
        with suppress(OSError):  # The process may have become another user's.
            paths += () if folder is None else folder.glob(f"{_MARKER}.*")
        for path in paths:
            with suppress(ValueError):
                _, process, node_id = path.name.split(".")
                if not self._runtime.store.is_alive(int(process)):
                    yield bytes.fromhex(node_id), path

    def _take_over(self, deletion: Change, note: Note) -> Steps[None]:
        """Send another writer's note, unless a sibling has been faster."""
        results = yield from write(self._region, self._runtime, Verb.SET, [deletion])
        if _is_done(results):
            if (slot := self.take_any()) is not None:
                yield from self.store(slot, note)
            self.send(note, slot, is_answered=False)

    def finish(self) -> Steps[None]:
        """Erase the notes of finished commits. The others are left to other nodes."""
        for found in self._find_orphans(monotonic()):
            yield from self._take_over(*found)
        if self._list_idle(monotonic()):
            yield from limit_waits(self._erase(monotonic()), MAX_FIRST_WAIT)
        if self._marker is not None and len(self._free) == SLOTS:
            _remove_marker(self._marker)


def _remove_marker(path: Path) -> None:
    with suppress(OSError):
        path.unlink()


def _is_done(results: object) -> bool:
    match results:
        case [WriteResult(status=Status.HIT)]:
            return True
    return False


notes_by_runtime: Final[dict[Runtime, Notes]] = {}
"""Those of each running node; its monitor adds and removes them."""
