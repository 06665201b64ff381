"""Keeps the note of one commit, from before the commit until it has invalidated.

See `operations.notes`. A note has whole tables, whatever `arguments` would spare.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Final, final

from meshcache.codec.envelope import EVERY_TABLE
from meshcache.integrations.orm.invalidations import BatchedWrite
from meshcache.integrations.orm.tables import Use, list_records, make_tag
from meshcache.operations.commits import Repeats
from meshcache.operations.notes import Note, Notes, Slot, notes_by_runtime
from meshcache.operations.steps import Steps
from meshcache.runtime.loading.held import ANY_TABLE
from meshcache.runtime.runtime import Runtime

MAX_TABLES: Final = 256
"""The note of a commit that writes more has them all."""
MAX_TAGS: Final = 16_384
"""Of those that the application has invalidated in one cache."""

_REFUSALS: Final = frozenset({"IntegrityError", "DataError", "ProgrammingError"})
_MYSQL_CLIENT_ERRORS: Final = range(2000, 3000)
_MYSQL_LOCK_ERRORS: Final = 1020, 1205, 1213
"""A changed row, a timeout and a deadlock. The first two depend on its settings."""


def is_refusal(error: BaseException) -> bool:
    """Return whether *error* shows that the database has finished with a statement."""
    if not _REFUSALS.isdisjoint(each.__name__ for each in type(error).__mro__):
        return True
    cause = error.__cause__ or error  # Both ORMs wrap the driver's exception.
    if hasattr(cause, "sqlite_errorcode"):
        return True
    if state := getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None):
        return not state.startswith(("08", "57P"))  # Those end the connection.
    code = _find_mysql_code(cause)
    return code is not None and code not in _MYSQL_CLIENT_ERRORS


def has_rolled_back(error: BaseException) -> bool:
    """Return whether MySQL has ended a transaction for the locks of a statement."""
    return _find_mysql_code(error.__cause__ or error) in _MYSQL_LOCK_ERRORS


def _find_mysql_code(error: BaseException) -> int | None:
    is_mysql = type(error).__module__.lower().startswith(("mysql", "pymysql"))
    code = error.args[0] if is_mysql and error.args else None
    return code if type(code) is int else None


@lru_cache(maxsize=1024)
def _make_note(tables: frozenset[str]) -> Note:
    if ANY_TABLE in tables or len(tables) > MAX_TABLES:
        return Note(frozenset([EVERY_TABLE]))
    return Note(frozenset(make_tag(table, use) for table in tables for use in Use))


@final
@dataclass(slots=True)
class _Entry:
    notes: Notes
    note: Note
    slot: Slot | None = None

    def store(self) -> Steps[None]:
        yield from self.notes.await_cluster()
        self.slot = self.notes.take_any()
        if self.slot is not None:
            yield from self.notes.store(self.slot, self.note)


@final
class Guard:
    """The notes of one commit. Confined to its transaction.

    Attributes:
        is_answered: False if the database may finish the commit after its client.
    """

    __slots__ = ("_entries", "is_answered")

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        self.is_answered = True

    def add_tables(self, tables: frozenset[str]) -> list[BatchedWrite]:
        """Note tables that are about to be committed; return what must be run first."""
        writes = []
        for source in list_records():
            if source.is_in_use and (runtime := source.attach()) is not None:
                record = source.get_near_copy()
                is_read = record is None or record.has_any(tables)
                writes += self._add(runtime, _make_note(tables), is_stored=is_read)
        return writes

    def add_repeats(self, repeats: Repeats) -> list[BatchedWrite]:
        """Do `add_tables` for the application's own invalidations."""
        found: dict[Runtime, Note] = {}
        for repeat, items in [*repeats.items()]:  # Another thread may add one.
            # A late delete could remove a value that was written since.
            if (runtime := repeat.region.runtime) is None or repeat.is_delete:
                continue
            if repeat.aliases is None:
                note = Note(frozenset(list(items or ())[:MAX_TAGS]))
            else:
                note = repeat.aliases.make_note(
                    runtime, None if items is None else [*items]
                )
            found[runtime] = note.merge(found.get(runtime, note))
        return [write for each in found.items() for write in self._add(*each)]

    def _add(
        self, runtime: Runtime, note: Note, *, is_stored: bool = True
    ) -> list[BatchedWrite]:
        if (notes := notes_by_runtime.get(runtime)) is None:
            return []
        self._entries.append(entry := _Entry(notes, note))
        if is_stored:
            entry.slot = notes.take_covering(note)
            if entry.slot is None:
                return [BatchedWrite(runtime, entry.store())]
        return []

    def close(self, *, has_invalidated: bool) -> None:
        """Give back the notes, or send them if anything may have been left out."""
        while self._entries:
            entry = self._entries[-1]
            slot, entry.slot = entry.slot, None
            if not (has_invalidated and self.is_answered):
                entry.notes.send(entry.note, slot, is_answered=self.is_answered)
            elif slot is not None:
                entry.notes.release(slot)
            self._entries.pop()
