"""Where a host has its backups, and how good those are that it keeps for others.

The table is part of the coherence file, so all processes of a host share it.

**As an owner**, a host lists the *backup hosts* of each partition. Every writer sends
its write to them, so a host is listed before its backup starts, and until it has
confirmed that it has dropped it. A host that has missed a write is *behind*.

**As a backup host**, it records each backup's `BackupState` and the owner's *term*. An
owner starts a new term, and tells every host, before it lets a write skip a backup. A
backup is therefore current only if it was confirmed in the latest term that is known.

The rows also record which hosts are slow or have withdrawn (`engine.cluster.silences`
and `withdrawal`), so that every process knows what one has learnt.

No change needs a lock, except adding a host. `native/backups.h` reads the same table.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable
from enum import IntEnum, IntFlag
from typing import Final, TypeAlias, final

from meshcache.hashing import PARTITIONS
from meshcache.sets import find_words, group_by_word, members
from meshcache.store.layout import SharedWord

MAX_ROWS: Final = 1023
"""Other hosts in the table. That is twice as many as can share the partitions."""
ROW_WORDS: Final = 16
SLOTS: Final = 4
"""Backup hosts of one partition. The mover writes the first, the sender the rest."""

MAX_STABLE_MS: Final = 2000

_ROW_BITS: Final = 10
_ROW_MASK: Final = (1 << _ROW_BITS) - 1

_HOSTS_AT: Final = 8 * ROW_WORDS * (MAX_ROWS + 1)
_TOKENS_AT: Final = _HOSTS_AT + 2 * SLOTS * PARTITIONS
_SINCE_AT: Final = _TOKENS_AT + 4 * PARTITIONS
_RECEIVERS_AT: Final = _SINCE_AT + 8 * PARTITIONS
_STATES_AT: Final = _RECEIVERS_AT + 2 * PARTITIONS
_UNCHECKED_AT: Final = _STATES_AT + PARTITIONS
BACKUP_TABLE_BYTES: Final = _UNCHECKED_AT + PARTITIONS


class BackupState(IntEnum):
    """How much of its partition a backup has."""

    FILLING = 0
    """It started empty, and its snapshot has not ended."""
    INHERITED = 1
    """It has its host's own side of a merge, and lacks the other."""
    COMPLETE = 2
    """It has every write that has returned."""


Listing: TypeAlias = dict[tuple[int, BackupState], set[int]]


class Lag(IntEnum):
    """Whether a backup host has missed writes."""

    NONE = 0
    SKIPPED = 1
    """It is silent, so writers do not wait for it."""
    REPAIRING = 2
    """Writers wait for it again, and the stream brings what it has missed."""


class WithdrawReason(IntEnum):
    """Why a host has withdrawn from placement."""

    NONE = 0
    FAILING = 1
    UNREACHABLE = 2
    PORT_CLOSED = 3


class Rejoin(IntFlag):
    """The death and the return of a host; see `engine.cluster.fences`."""

    AT_FAULT = 1
    """It has failed, and not this host: it has restarted, or a third one was heard."""
    NOT_FENCED = 2
    """It has not confirmed that it knows, and may still serve its old entries."""
    UNMERGED = 4
    """It goes on serving them as an equal side, and has not fetched this host's yet."""


_EMPTY_BIT: Final = 1 << 8


@final
class HostRow:
    """What this host knows about another one."""

    __slots__ = ("number", "words")

    store = SharedWord[int](0)
    lag = SharedWord[int](1)
    """Its `Lag`, as a backup host of this one."""
    dead_version = SharedWord[int](2)
    """The version at which it was declared dead; 0 once it is listed again."""
    term = SharedWord[int](3)
    """Its latest term that this host has heard of."""
    current_term = SharedWord[int](4)
    """The latest term in which it has confirmed the backups that this host keeps."""
    failed_term = SharedWord[int](5)
    """The latest term whose skipped backup host was silent for other hosts too."""
    silent_until_ms = SharedWord[int](6)
    slow_until_ms = SharedWord[int](9)
    """Until when callers do not wait for it; see `engine.cluster.silences`."""
    complete_among = SharedWord[int](7)
    """The `digest_hosts` of the list for which its backups here are complete, or 0."""
    lost_version = SharedWord[int](8)
    """The version at the last contact before it was declared dead."""
    rejoin = SharedWord[int](10)
    """The `Rejoin` flags of its last death."""
    failed_at_ms = SharedWord[int](11)
    failed_before_ms = SharedWord[int](12)
    """When it became silent the last time, and the time before; 0 for never."""
    answered_at_ms = SharedWord[int](13)
    """When it answered after that."""
    out_until_ms = SharedWord[int](14)
    absence = SharedWord[int](15)
    """What it has last said about its withdrawal, and until when that counts."""

    def __init__(self, number: int, words: memoryview[int]) -> None:
        self.number: Final = number
        self.words: Final = words

    @property
    def is_dead(self) -> bool:
        """Whether it was declared dead, and has not been listed again."""
        return self.dead_version != 0

    def has_failed_since(self, time_ms: int) -> bool:
        """Return whether it has become silent after a time, or still is."""
        return self.failed_at_ms > min(max(time_ms, 0), self.answered_at_ms)

    def has_failed_twice_since(self, time_ms: int) -> bool:
        """Return whether it has become silent twice after a time."""
        return self.failed_before_ms > max(time_ms, 0)

    def set_absence(self, reason: int, until_ms: int, *, is_empty: bool) -> None:
        """Record that it has withdrawn, and whether it has handed everything over."""
        self.absence = reason | (_EMPTY_BIT if is_empty else 0)
        self.out_until_ms = until_ms
        if until_ms:  # It starts afresh when it returns.
            self.failed_at_ms = self.failed_before_ms = 0


@final
class BackupTable:
    """Views of the table in *memory*, which starts zeroed. Thread-safe.

    Attributes:
        tokens: for each partition, a digest of the token that its backups have.
        since: for a backup, its owner's version when that last served the partition.
            For any other partition, the version at which this host has received it.
        states: the `BackupState` of each backup that this host keeps. A leaving
            partition is `COMPLETE` only if it was a backup when it was released.
        unchecked: the partitions that a dead host has left here, until they have been
            compared with the other hosts' backups.
    """

    _added = SharedWord[int](0)
    any_slow_until_ms = SharedWord[int](1)
    """The latest `slow_until_ms` of any host, or 0 once that has passed."""
    stable_until_ms = SharedWord[int](2)
    """See `engine.cluster.stability`. Release 0.5 may have left any number here."""

    term = SharedWord[int](3)
    first_term = SharedWord[int](14)
    """This host's own term, and its first one since it has started."""
    protected = SharedWord[int](4)
    """How many of this host's partitions have a complete and current backup."""

    adopted_version = SharedWord[int](9)
    """This host's version when a backup that was not empty last joined the log."""

    withdraw_reason = SharedWord[int](5)
    """This host's own `WithdrawReason`."""
    out_until_ms = SharedWord[int](6)
    absence_seconds = SharedWord[int](7)
    """When its latest withdrawal ends or has ended, and how long that had to last."""
    checked_at_ms = SharedWord[int](8)
    """When it has last told the other hosts of that."""

    witnessed_until_ms = SharedWord[int](10)
    """Until when it may make conditional writes; see `engine.replication.witnesses`."""
    unconfirmed_loss = SharedWord[int](11)
    """The first host that it has declared dead since it last had a witness, or 0."""
    lost_all_at_ms = SharedWord[int](15)
    """When such verdicts left it without any other host; 0 while it lists one."""
    alone_since = SharedWord[int](12)
    """The version from which its loads must be discarded after a return, or 0."""

    overlaps = SharedWord[int](13)
    """How often a sender of backups may have written after it was replaced."""

    def __init__(self, memory: memoryview) -> None:
        self.memory: Final = memory
        self.words: Final = memory[:_HOSTS_AT].cast("Q")
        self._slots = memory[_HOSTS_AT:_TOKENS_AT].cast("H")
        self.tokens: Final = memory[_TOKENS_AT:_SINCE_AT].cast("I")
        self.since: Final = memory[_SINCE_AT:_RECEIVERS_AT].cast("Q")
        self._receivers = memory[_RECEIVERS_AT:_STATES_AT].cast("H")
        self.states: Final = memory[_STATES_AT:_UNCHECKED_AT]
        self.unchecked: Final = memory[_UNCHECKED_AT:][:PARTITIONS]
        self._rows: dict[int, HostRow] = {}
        self._columns: tuple[bytes, dict[int, bytes]] = b"", {}

    @property
    def is_unreachable(self) -> bool:
        """Whether this host has left its partitions to its backups, as if dead."""
        return self.withdraw_reason == WithdrawReason.UNREACHABLE

    def is_stable(self, now: float) -> bool:
        """Return whether a node has just found all well; `backups_is_calm` in C."""
        return 0 < self.stable_until_ms - int(now * 1000) <= MAX_STABLE_MS

    # --- other hosts -------------------------------------------------------------

    def may_be_alive(self, row: HostRow) -> bool:
        """Return whether a host was declared dead, and this one may be at fault.

        That is so if it has heard nobody, or no witness has confirmed the loss.
        """
        is_confirmed = row.rejoin & Rejoin.AT_FAULT and not self.unconfirmed_loss
        return row.is_dead and not is_confirmed

    def list_stores(self) -> list[int]:
        """Return the store ids of all rows."""
        end = ROW_WORDS * (min(self._added, MAX_ROWS) + 1)
        return self.words[ROW_WORDS:end:ROW_WORDS].tolist()

    def list_living(self) -> list[int]:
        """Return the store ids of the hosts that were not declared dead."""
        dead = self.words[ROW_WORDS + 2 :: ROW_WORDS]
        pairs = zip(self.list_stores(), dead, strict=False)
        return [store for store, is_dead in pairs if not is_dead]

    def list_withdrawn(self, now: float) -> dict[int, int]:
        """Return the `WithdrawReason` of each host that has withdrawn, by store id."""
        return {row.store: row.absence & ~_EMPTY_BIT for row in self._list_absent(now)}

    def list_emptied(self, now: float) -> set[int]:
        """Return those of them that hold nothing any more, and so are mere clients."""
        return {row.store for row in self._list_absent(now) if row.absence & _EMPTY_BIT}

    def _list_absent(self, now: float) -> list[HostRow]:
        end = ROW_WORDS * (min(self._added, MAX_ROWS) + 1)
        untils = enumerate(self.words[ROW_WORDS + 14 : end : ROW_WORDS], 1)
        return [self._view_row(n) for n, until in untils if until > max(now * 1000, 0)]

    def find_row(self, store: int) -> HostRow | None:
        """Return a host's row, if it has one."""
        row = self._rows.get(store)
        if row is not None and row.store == store:
            return row
        if store not in (stores := self.list_stores()):
            return None
        if len(self._rows) >= MAX_ROWS:
            self._rows.clear()
        self._rows[store] = row = self._view_row(stores.index(store) + 1)
        return row

    def _view_row(self, number: int) -> HostRow:
        return HostRow(number, self.words[number * ROW_WORDS :][:ROW_WORDS])

    def track_hosts(self, listed: Collection[int]) -> None:
        """Give each listed host a row. Requires the lock of the shared part."""
        self.stable_until_ms = 0  # A sibling may not know yet that a host has returned.
        for store in listed:
            row = self.add_row(store, listed)
            row.dead_version = 0
            row.set_absence(WithdrawReason.NONE, 0, is_empty=False)

    def add_row(self, store: int, listed: Collection[int]) -> HostRow:
        """Return a host's row, which may be new. Requires the same lock.

        Rows are used again in turn, so a host's row outlives it for long.
        """
        if (known := self.find_row(store)) is not None:
            return known
        while (row := self._view_row(self._added % MAX_ROWS + 1)).store in listed:
            self._added += 1
        row.words[:] = memoryview(bytes(8 * ROW_WORDS)).cast("Q")
        row.store = store
        self._added += 1
        return row

    # --- the backups of this host's partitions -----------------------------------

    def list_awaited(self, partition: int) -> list[int]:
        """Return the hosts that a write must reach. Call this after the write."""
        words, found = self.words, list[int]()
        for slot in self._slots[SLOTS * partition : SLOTS * (partition + 1)]:
            at = (slot & _ROW_MASK) * ROW_WORDS
            if at and words[at + 1] != Lag.SKIPPED and words[at] not in found:
                found.append(words[at])
        return found

    def awaits_any(self) -> bool:
        """Return whether `list_awaited` names a host for any partition."""
        listed = [*self.list_backups(), *self.list_backups(inherited=True)]
        rows = filter(None, (self.find_row(store) for store, _ in listed))
        return any(row.lag != Lag.SKIPPED for row in rows)

    def read_inherited(self) -> bytes:
        """Return bytes that `inherit` changes."""
        return self._read_column(0)

    def _read_column(self, index: int) -> bytes:
        slots, (known, columns) = self._slots.tobytes(), self._columns
        if slots != known:
            self._columns = slots, (columns := {})
        if index not in columns:
            columns[index] = array("H", slots)[index::SLOTS].tobytes()
        return columns[index]

    def list_with_entries(self, row: HostRow) -> set[int]:
        """Return the backups listed for a host that need not start empty."""
        states = BackupState.INHERITED, BackupState.COMPLETE
        slots = tuple(state << _ROW_BITS | row.number for state in states)
        columns = map(self._read_column, range(1, SLOTS))
        return {p for column in columns for p in members(find_words(column, slots))}

    def list_backups(self, *, inherited: bool = False) -> Listing:
        """Return the partitions of each backup host, by its store id and their state.

        *inherited* selects those that the sender has yet to adopt, instead of its own.
        """
        found: Listing = {}
        for index in (0,) if inherited else range(1, SLOTS):
            for slot, partitions in group_by_word(self._read_column(index)).items():
                store = self.words[(slot & _ROW_MASK) * ROW_WORDS]
                name = store, BackupState(slot >> _ROW_BITS)
                found.setdefault(name, set()).update(members(partitions))
        return found

    def has_entries_at(self, partition: int, row: HostRow) -> bool:
        """Return whether a host is listed for a backup that need not start empty."""
        slots = self._slots[SLOTS * partition : SLOTS * (partition + 1)]
        return any(
            slot & _ROW_MASK == row.number and slot >> _ROW_BITS for slot in slots
        )

    def has_backups(self, partition: int) -> bool:
        """Return whether the sender has listed a backup host for a partition."""
        return any(self._slots[SLOTS * partition + 1 : SLOTS * (partition + 1)])

    def has_complete_backup(self, partition: int, but: HostRow) -> bool:
        """Return whether a host other than *but* has a complete backup."""
        slots = self._slots[SLOTS * partition : SLOTS * (partition + 1)]
        return any(
            slot >> _ROW_BITS == BackupState.COMPLETE
            and (at := (slot & _ROW_MASK) * ROW_WORDS) != but.number * ROW_WORDS
            and self.words[at + 1] == Lag.NONE
            for slot in slots
        )

    def set_backup(self, partition: int, row: HostRow, state: BackupState) -> bool:
        """List a backup host, or change its state; return False if no slot is free."""
        slots, first, free = self._slots, SLOTS * partition, 0
        for at in (first + 3, first + 2, first + 1):
            if (slot := slots[at]) & _ROW_MASK == row.number:
                free = at
                break
            if not slot:
                free = at
        if free:
            slots[free] = state << _ROW_BITS | row.number
        return bool(free)

    def remove_backups(self, partitions: Iterable[int], row: HostRow) -> None:
        """Stop listing a backup host for *partitions*."""
        slots, number = self._slots, row.number
        for partition in partitions:
            for at in range(SLOTS * partition + 1, SLOTS * (partition + 1)):
                if slots[at] & _ROW_MASK == number:
                    slots[at] = 0

    def inherit(self, partition: int, row: HostRow, state: BackupState) -> None:
        """List the host that a partition has come from as a backup host."""
        self._slots[SLOTS * partition] = state << _ROW_BITS | row.number
        if state and row.lag == Lag.SKIPPED:  # It has just answered.
            row.lag = Lag.REPAIRING

    def find_inherited(self, partition: int) -> int:
        """Return the store id that `inherit` was given, or 0."""
        number = self._slots[SLOTS * partition] & _ROW_MASK
        return number and self.words[number * ROW_WORDS]

    def end_inheritance(self, partition: int) -> None:
        """Undo `inherit`, once the host is listed by `set_backup` or not needed."""
        self._slots[SLOTS * partition] = 0

    # --- partitions that have left this host -------------------------------------

    def reset(self, partition: int, *, is_empty: bool) -> None:
        """Forget what is known about a partition's backup here, or its release."""
        self.states[partition] = BackupState.FILLING
        self.unchecked[partition] = self._receivers[partition] = 0
        if is_empty:
            self.since[partition] = 0

    def record_receiver(self, partition: int, row: HostRow) -> None:
        """Note the host that a partition is released to."""
        self._receivers[partition] = row.number

    def was_released(self, partition: int) -> bool:
        """Return whether a leaving partition was released to any host."""
        return self._receivers[partition] != 0

    def list_released_to(self, row: HostRow, partitions: Iterable[int]) -> list[int]:
        """Return those of the leaving *partitions* that were released to a host."""
        receivers, number = self._receivers, row.number
        return [partition for partition in partitions if receivers[partition] == number]
