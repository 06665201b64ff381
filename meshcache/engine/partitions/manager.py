"""The state transitions of this host's partitions; see `store.partitions`.

A partition that is leaving is kept for its new owner only, which may have changed it
since. If it is reassigned meanwhile, both hosts mark it as *stranded*: they finish the
switch that they have begun, and no other host can claim the partition until they have,
or have given up. A receiver that gives up declines the partition, which makes it
*dormant*: any owner can claim it, also this host. Without such an answer it is dropped.

With backups, every write of the new owner also reaches the partition that is leaving.
It then becomes a backup, or dormant if the new owner dies or gives no answer.

A backup stays for as long as its sender wants it, whoever owns the partition by now. If
the sender dies or restarts, it is *orphaned*, and is kept until this host opens it or
releases it to the partition's owner. `engine.replication.orphans` checks it first.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping
from typing import Final, final

from meshcache.clock import version_at
from meshcache.engine.partitions.ownership import Ownership
from meshcache.engine.partitions.sets import States
from meshcache.hashing import PARTITIONS
from meshcache.model import host_id_of, store_of
from meshcache.placement.placement import Placement
from meshcache.sets import both, members, without
from meshcache.store.backups import BackupState, HostRow, Rejoin
from meshcache.store.changes import Clock
from meshcache.store.layout import (
    ARRIVING_BIT,
    CLOSED,
    HOSTS,
    INCOMPLETE,
    LEAVING_BIT,
)
from meshcache.store.partitions import (
    PartitionEvent,
    State,
    apply_event,
    floor_of,
    state_of,
    unpack,
    with_floor,
)
from meshcache.store.record import Carried
from meshcache.store.recovery.lineage import WriteHistory
from meshcache.store.recovery.purge import purge
from meshcache.store.recovery.restart import record_unknown_writes
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.store import Store, StoreSteps
from meshcache.store.stream import StreamReader
from meshcache.wire.recovery import HistoryGap

GAP_LIFETIME: Final = version_at(3600 * 10**9)
"""How long a lost owner is expected back, so that its partitions keep their filters."""

_LEFTOVERS: Final = frozenset({State.LEAVING, State.PRECOPY})

Keeper = tuple[HostRow, BackupState]
"""The host that keeps a partition which it has released, and that backup's state."""

Transition = Callable[[int, int], int]
"""Takes a partition and its word, and returns its next one."""


@final
class PartitionManager:
    """Changes the list of hosts and the states of partitions.

    Operations that take locks are generators, like those of the store. Each may raise
    `LockUnavailable` when it is half done, and can be repeated.

    Attributes:
        ownership: answers which host owns a partition, and what has to move.
        stream: reads the store's snapshot and log.
        on_purged: gets the versions of discarded entries, for their backups.
        informed_at: when all hosts last confirmed their backlogs after a pause.

    Args:
        store: this host's store.
        placement: assigns partitions to hosts.
        recovery: the write histories and the replication ledger.
    """

    def __init__(
        self, store: Store, placement: Placement, recovery: RecoveryState
    ) -> None:
        self.store: Final = store
        self.recovery: Final = recovery
        self.outbox: Final = recovery.outbox
        self.ownership: Final = Ownership(store, placement, recovery.ledger)
        self.stream: Final = StreamReader(store, always_logged=False)
        self.on_purged: Callable[[dict[bytes, int]], object] = lambda _versions: None
        self.informed_at = 0.0
        self._me = host_id_of(store.shared.host)
        self._lineage = recovery.lineage
        self._ledger = recovery.ledger
        self._swept: set[int] = set()

    def is_uninformed(self, now: float) -> bool:
        """Return whether this host was paused, and may still lack invalidations."""
        return self.informed_at < self.store.shared.trusted_until <= now

    def update_hosts(
        self,
        here: Mapping[int, int],
        gone: Collection[int],
        track: Callable[[Collection[int]], None] = lambda _hosts: None,
        locations: Mapping[int, int] | None = None,
    ) -> StoreSteps[None]:
        """Update the list of hosts, and drop the replicas that this makes obsolete.

        Args:
            here: the weights of live hosts, by store id.
            gone: hosts that are dead or draining.
            track: called with the new list, under the same lock.
            locations: the `Member.location` of live hosts, by store id.
        """
        shared, old, kept = self.store.shared, dict[int, int](), b""

        def rewrite() -> None:
            # A sibling may have made the same change, and started handovers.
            nonlocal old, kept
            old, kept = self.ownership.hosts(), States(shared.read_floors()).kept
            known = {h: w for h, w in old.items() if h not in gone}
            weights = dict(sorted({**known, **here}.items())[:HOSTS])
            track(weights)
            shared.write_hosts(weights, locations)

        yield from self.store.with_shared_lock(rewrite)
        known = members(kept)
        before = self.ownership.place(old) if known else []
        after = self.ownership.host_ids()
        # A host without backups cannot pass on the backups that it keeps for others.
        left = () if self.ownership.replication_enabled else old.keys() & gone
        unfed = self.ownership.find_backups_of(left)
        moving = [p for p in known if before[p] != after[p] or unfed[p]]

        def change(partition: int, word: int) -> int:
            state, ledger = state_of(word), self._ledger
            if ledger.is_dormant(partition) or ledger.is_orphaned(partition):
                return word
            owner = after[partition]
            if state is State.BACKUP and (
                owner == self._me or ledger.is_sender(partition, store_of(owner))
            ):
                return word  # Its partition comes here, or stays with its sender.
            if state is State.LEAVING or ledger.is_switching(partition):
                ledger.mark_stranded(partition)
            elif state is State.PRECOPY or unfed[partition]:
                return apply_event(word, PartitionEvent.FORGET)
            return word

        yield from self._transition(moving, change)

    def orphan_backups(
        self, dead: int, version: int, wall_ns: int, *, has_heard_others: bool
    ) -> StoreSteps[None]:
        """Record a death, and mark what it has left here, before the list changes.

        *version* is that of the last contact with the host. This one *has_heard_others*
        if it has just heard from a third.
        """
        if (row := self.store.backups.find_row(dead)) is not None:
            row.lost_version = version
            row.rejoin = Rejoin.AT_FAULT if has_heard_others else 0
            row.dead_version = self.store.new_version(wall_ns)
        yield from self._mark_orphans(dead, lambda: True, version)

    def orphan_forgotten(
        self, restarted: int, is_allowed: Callable[[], bool]
    ) -> StoreSteps[list[int]]:
        """Treat a restart as a death. *is_allowed* is asked under the lock.

        The host may have lost its partitions, and claims none that has been reassigned.
        """
        backups = members(self.ownership.find_backups_of([restarted]))
        row = self.store.backups.find_row(restarted)
        if backups and row is not None and is_allowed():
            row.rejoin |= Rejoin.AT_FAULT
            self._lineage.clear_gaps(backups)
        return self._mark_orphans(restarted, is_allowed)

    def _mark_orphans(
        self, host: int, is_allowed: Callable[[], bool], last_contact: int = 0
    ) -> StoreSteps[list[int]]:
        """Mark a host's backups, and the partitions that it was taking over."""
        table, ledger = self.store.backups, self._ledger
        row, states = table.find_row(host), States(self.store.shared.read_floors())
        backups = members(both(states.backups, ledger.find_sent_by([host])))
        is_described, released = row is not None and row.term != 0, list[int]()
        if row is not None and is_described:
            released = table.list_released_to(row, members(states.leaving))

        def is_awaited(partition: int) -> bool:
            # A sibling may have orphaned a backup, and released it to another host.
            is_theirs = row is not None and table.list_released_to(row, [partition])
            return bool(is_theirs) and not ledger.is_dormant(partition)

        def change(partition: int, word: int) -> int:
            state = state_of(word)
            if not is_allowed():
                return word
            if state is State.BACKUP and not ledger.is_orphaned(partition):
                table.unchecked[partition] = is_described
                self._lineage.reset(partition)
                ledger.clear_marks(partition)
                ledger.mark_orphaned(partition)
            elif state is State.LEAVING and is_awaited(partition):
                table.unchecked[partition] = True
                table.states[partition] = BackupState.INHERITED  # It was the backup.
                ledger.record_sender(partition, host)
                # A new host may have changed its owner before this one's death.
                self._lineage.add_gap([partition], last_contact, host)
            return word

        return self._transition(backups + released, change)

    def finish_check(
        self,
        partitions: Iterable[int],
        obsolete: Container[int],
        unmerged: Container[int],
        horizon: int,
    ) -> StoreSteps[list[int]]:
        """Make unchecked partitions available, or drop them if they are *obsolete*.

        Any key of an *unmerged* backup may have been written up to *horizon*.
        """
        table = self.store.backups

        def change(partition: int, word: int) -> int:
            state = state_of(word)
            if table.unchecked[partition] and state in {State.BACKUP, State.LEAVING}:
                if partition in obsolete:
                    return CLOSED
                if state is State.LEAVING:
                    self._ledger.mark_dormant(partition)
                elif partition in unmerged:
                    self._lineage.reset(partition, horizon)
            table.unchecked[partition] = False
            return word

        return self._transition(partitions, change)

    def prepare_orphans_for_merge(
        self, partitions: Iterable[int]
    ) -> StoreSteps[list[int]]:
        """Make the orphaned backups among *partitions* dormant, so they are merged."""
        ledger = self._ledger

        def change(partition: int, word: int) -> int:
            if state_of(word) is not State.BACKUP or not ledger.is_orphaned(partition):
                return word
            ledger.begin_tenure(partition)
            ledger.mark_dormant(partition)
            return apply_event(word, PartitionEvent.GIVE)

        has_checks = self.ownership.replication_enabled
        orphans = [*filter(ledger.is_orphaned, partitions)] if has_checks else []
        return self._transition(orphans, change)

    def keep_as_backups(
        self, partitions: Iterable[int], sender: int
    ) -> StoreSteps[list[int]]:
        """Turn the partitions that host *sender* has taken over into its backups."""
        table, get_state = self.store.backups, self.store.shared.get_state
        leaving = (p for p in partitions if get_state(p) is State.LEAVING)
        row = table.find_row(sender)

        def change(partition: int, word: int) -> int:
            is_released = not self._ledger.is_dormant(partition)
            is_released &= not table.unchecked[partition]
            if state_of(word) is not State.LEAVING or not is_released:
                return word
            self._ledger.clear_marks(partition)
            self._ledger.record_sender(partition, sender)
            table.states[partition] = BackupState.INHERITED
            return apply_event(word, PartitionEvent.COPY)

        released = [] if row is None else table.list_released_to(row, leaving)
        return self._transition(released, change)

    def drop_stranded(self, partitions: Iterable[int]) -> StoreSteps[list[int]]:
        """Give up the switch of those *partitions* that are still stranded."""
        ledger = self._ledger

        def change(partition: int, word: int) -> int:
            if not (ledger.is_stranded(partition) and CLOSED != word >= LEAVING_BIT):
                return word
            if state_of(word) is State.LEAVING and self.ownership.replication_enabled:
                ledger.mark_dormant(partition)  # Its receiver may never have merged it.
                return word
            return apply_event(word, PartitionEvent.FORGET)

        return self._transition(partitions, change)

    def drop_leftovers(self, partitions: Iterable[int]) -> StoreSteps[list[int]]:
        """Drop the old entries of partitions that return to this host.

        One that is still leaving is stranded instead. Its receiver may have missed the
        release, or have no other backup.
        """
        ledger, get_state = self._ledger, self.store.shared.get_state

        def change(partition: int, word: int) -> int:
            state = state_of(word)
            if state not in _LEFTOVERS or ledger.is_dormant(partition):
                return word
            if state is State.LEAVING:
                ledger.mark_stranded(partition)
                return word
            return apply_event(word, PartitionEvent.FORGET)

        kept = States(self.store.shared.read_floors()).kept
        awake = without(kept, ledger.find_dormant())
        known = [p for p in partitions if awake[p] and get_state(p) in _LEFTOVERS]
        return self._transition(known, change)

    def drop_unpromoted(self, partitions: Iterable[int]) -> StoreSteps[list[int]]:
        """Give up replicas whose release was asked for. Useful backups stay."""
        ledger = self._ledger

        def change(partition: int, word: int) -> int:
            is_useless = state_of(word) is State.PRECOPY or ledger.is_stranded(
                partition
            )
            if ledger.is_switching(partition) and is_useless:
                return CLOSED
            return word

        return self._transition(partitions, change)

    def take_back(
        self, partitions: Iterable[int], receiver: int, *, is_claim: bool
    ) -> StoreSteps[list[int]]:
        """Make those *partitions* dormant that *receiver* has declined.

        It may have claimed them since. So a declined switch ends no claim, and a
        declined claim counts only once the partition is stranded.
        """
        ledger, table = self._ledger, self.store.backups
        row = table.find_row(receiver)

        def is_declined(partition: int) -> bool:
            if not is_claim:
                return ledger.is_receiver(partition, receiver)
            is_claimed = row is not None and table.list_released_to(row, [partition])
            return bool(is_claimed) and ledger.is_stranded(partition)

        def change(partition: int, word: int) -> int:
            if state_of(word) is State.LEAVING and is_declined(partition):
                ledger.mark_dormant(partition)
            return word

        return self._transition(partitions, change)

    def _transition(
        self, partitions: Iterable[int], change: Transition
    ) -> StoreSteps[list[int]]:
        """Apply *change* under the segments' locks; return the changed partitions."""
        table, has_table = self.store.backups, self.store.coherence.is_active

        def apply(partition: int, word: int) -> int:
            new = change(partition, word)
            if new != word:
                self._swept.discard(partition)
            if new >= LEAVING_BIT and word != CLOSED != new:
                return new
            if new < LEAVING_BIT <= word and (
                word == CLOSED
                or new & ARRIVING_BIT
                or not self.is_unreplaced(partition)
            ):
                self._ledger.begin_tenure(partition)
            self._ledger.clear_marks(partition)
            if has_table and new != word:
                table.reset(partition, is_empty=word == CLOSED)
            return new

        return self.store.change_partitions(partitions, apply)

    def sweep(self, partitions: Iterable[int]) -> StoreSteps[set[int]]:
        """Remove the entries of closed *partitions*; return those that can start empty.

        One that a sibling closes meanwhile may keep entries, which would come back.
        """
        floors = self.store.shared.floors
        closed = {p for p in partitions if floors[p] == CLOSED}
        if closed and self.store.has_entries:
            yield from self.store.sweep()
        self._swept |= closed
        return closed

    def _drop_replicas(
        self, partitions: Collection[int], *states: State
    ) -> StoreSteps[set[int]]:
        """Drop and `sweep`, but keep the result of the sweep before the claims."""
        yield from self.drop(partitions, *states)
        yield from self.sweep({*partitions} - self._swept)
        return self._swept.intersection(partitions)

    def open(self, partitions: Collection[int]) -> StoreSteps[list[int]]:
        """Own partitions that no reachable host holds.

        They start empty, except for backups whose owner is gone, and dormant ones.
        """
        reset = self._lineage.reset
        # A floor would hide leftovers too, but also the entries of a later merge.
        yield from self.drop_leftovers(partitions)
        swept = yield from self.sweep(partitions)
        yield from self.store.detach_loads(partitions)
        empty = apply_event(CLOSED, PartitionEvent.OPEN, 0)

        def change(partition: int, word: int) -> int:
            if word == CLOSED and partition in swept:
                reset(partition)
                return empty
            if word < LEAVING_BIT:
                return word
            if self._ledger.is_dormant(partition):
                self._lineage.end_merge(partition)
                return apply_event(word, PartitionEvent.OPEN)
            if state_of(word) is not State.BACKUP and partition not in swept:
                return word  # A sibling has just released or dropped it.
            if not self._ledger.is_orphaned(partition):
                reset(partition)
            return floor_of(word)

        return (yield from self._transition(partitions, change))

    def make_dormant(self, version: int, alone_since: int = 0) -> StoreSteps[list[int]]:
        """Stop serving the partitions that this host has had since before *version*.

        None of them moves until the loads after the version *alone_since* are gone.
        """
        table, since = self.store.backups, self.store.backups.since
        held = States(self.store.shared.read_floors()).held

        def change(partition: int, word: int) -> int:
            if word & INCOMPLETE or since[partition] > version:
                return word
            self.store.shared.cold_start_until_ms = 0
            table.alone_since = table.alone_since or alone_since
            self._ledger.mark_dormant(partition)
            return apply_event(word, PartitionEvent.GIVE)

        old = [partition for partition in members(held) if since[partition] <= version]
        return self._transition(old, change)

    def forget_backups_on(self, store: int, version: int) -> None:
        """Invalidate the backups that a host has taken over at *version*."""
        table = self.store.backups
        for (host, _), partitions in table.list_backups().items():
            if host != store:
                continue
            for partition in partitions:
                if table.since[partition] <= version:
                    self._ledger.begin_tenure(partition)

    def is_unreplaced(self, partition: int) -> bool:
        """Return whether a partition is dormant, and has backups that may be valid.

        Only this host has written to it. A host that has replaced it voids its own.
        """
        table = self.store.backups
        return (
            self._ledger.is_dormant(partition)
            and self.ownership.replication_enabled
            and table.has_backups(partition)
            and not table.was_released(partition)
        )

    def list_dormant(self, partitions: Iterable[int]) -> list[int]:
        """Return those of *partitions* that are leaving, but have no receiver."""
        dormant = self._ledger.find_dormant()
        return [p for p in partitions if dormant[p]] if 1 in dormant else []

    def drop_dormant(self, clock: Clock) -> StoreSteps[list[int]]:
        """Drop the dormant partitions, and return them."""
        dormant = self.list_dormant(range(PARTITIONS))
        record_unknown_writes(self.store.shared, self.recovery, dormant, clock)
        return (yield from self.drop(dormant))

    def restart_histories(self, wall_ns: int) -> StoreSteps[list[int]]:
        """Empty the full filters, so that they can describe the writes of a split."""
        store, lineage = self.store, self._lineage

        def change(partition: int, word: int) -> int:
            if not word & INCOMPLETE:
                lineage.reset(partition, max(lineage.get(partition)[:2]))
            return word

        held = members(States(store.shared.read_floors()).held)
        full = lineage.find_saturated(held, version_at(wall_ns) - GAP_LIFETIME)
        return self._transition(full, change)

    def discard(
        self,
        partitions: Iterable[int],
        is_suspect: Callable[[Carried], bool],
        read_clock: Callable[[], Clock],
    ) -> StoreSteps[None]:
        """Discard suspect entries, and loads, of owned and dormant partitions."""
        is_served, is_dormant = self.store.shared.is_served, self._ledger.is_dormant
        owned = [p for p in partitions if is_served(p) or is_dormant(p)]
        yield from self.store.detach_loads(owned)
        changed = yield from purge(
            self.store, owned, is_suspect, read_clock, self.on_purged
        )
        if not self.ownership.replication_enabled:
            # A handover of these partitions starts again (`read_token`).
            yield from self._transition(
                changed, lambda _, word: with_floor(word, floor_of(word) + 1)
            )

    def _inherit(self, partition: int, keeper: Keeper | None) -> None:
        """List the host that a partition comes from as its backup, if it needs one.

        This is done as its state changes, or the sender could offer the backup early.
        """
        if keeper is None:
            return
        table, (row, state) = self.store.backups, keeper
        earlier = table.find_row(table.find_inherited(partition))
        is_served = self.store.shared.is_served(partition)
        if earlier is not None and earlier.store != row.store and not earlier.is_dead:
            # It would keep the entries that this second merge discards.
            table.inherit(partition, earlier, BackupState.FILLING)
        elif not is_served or not table.has_complete_backup(partition, but=row):
            table.inherit(partition, row, state)

    def receive(
        self, given: Collection[int], version: int, keeper: Keeper | None = None
    ) -> StoreSteps[list[int]]:
        """Own partitions that another host has released; their entries will follow.

        *version* is the greatest that the other host has used.
        """
        # A replica may lack the last writes.
        swept = yield from self._drop_replicas(given, State.BACKUP, State.PRECOPY)
        yield from self.store.raise_versions(given, version)
        yield from self._prepare_arrival(given)
        empty = apply_event(CLOSED, PartitionEvent.RECEIVE, 0)

        def change(partition: int, word: int) -> int:
            is_empty = word == CLOSED and partition in swept
            is_dormant = self._ledger.is_dormant(partition)
            if word & LEAVING_BIT and not (is_empty or is_dormant):
                return word
            self._inherit(partition, keeper)
            if word == CLOSED:
                self._lineage.reset(partition)
                return empty
            return apply_event(word, PartitionEvent.RECEIVE)

        return (yield from self._transition(given, change))

    def _prepare_arrival(self, partitions: Iterable[int]) -> StoreSteps[None]:
        unserved = {State.AWAY, State.BACKUP, State.PRECOPY}
        absent = [p for p in partitions if self.store.shared.get_state(p) in unserved]
        self._lineage.clear_gaps(absent)
        return self.store.detach_loads(absent)

    def finish_arrival(
        self,
        histories: Mapping[int, WriteHistory],
        gaps: Iterable[HistoryGap] = (),
        *,
        unfinished: Collection[int] = (),
        version: int = 0,
        resumable: Container[int] = (),
    ) -> StoreSteps[list[int]]:
        """Complete the handover of arriving partitions, and adopt their histories.

        Those in *unfinished* still expect entries from another host. *version* is the
        greatest that the previous owner has used. The next merge of those in
        *resumable* can still restore the entries that this one has discarded.
        """
        for gap in gaps:
            self._lineage.add_gap(unpack(gap.partitions), gap.version, gap.store)

        def change(partition: int, word: int) -> int:
            if state_of(word) is not State.ARRIVING:
                return word
            if partition not in resumable:
                self._lineage.end_merge(partition)
            self._lineage.add(partition, histories[partition])
            self._record_arrival(partition, version)
            return (
                word
                if partition in unfinished
                else apply_event(word, PartitionEvent.ARRIVED)
            )

        return self._transition(histories, change)

    def suspend_arrival(self, partitions: Collection[int]) -> StoreSteps[list[int]]:
        """Stop serving partitions that were reassigned after their source had died.

        1. The source releases a partition to this host, and dies before it has arrived.
        2. A new host joins, and the partition is placed there.
        3. The source's backup has the rest, but releases it only to that new host.

        This host can thus never complete it, so the new one must merge both parts.
        """
        table, owners = self.store.backups, self.ownership.host_ids()

        def change(partition: int, word: int) -> int:
            row = table.find_row(store_of(owners[partition]))
            if row is None or state_of(word) is not State.ARRIVING:
                return word
            self._lineage.end_merge(partition)
            # That backup has the source's writes.
            self._lineage.clear_gaps([partition])
            self._ledger.mark_dormant(partition)
            table.record_receiver(partition, row)
            return apply_event(word, PartitionEvent.GIVE)

        return self._transition(partitions, change)

    def _record_arrival(self, partition: int, version: int) -> None:
        if version and self.store.coherence.is_active:
            since = self.store.backups.since
            since[partition] = max(since[partition], version + 1)

    def release(
        self,
        partitions: Collection[int],
        receiver: int,
        wall_ns: int,
        backups: Container[int] = (),
    ) -> StoreSteps[list[int]]:
        """Release partitions to the host *receiver*; return those that are leaving.

        A backup is released if it is orphaned, or among *backups*.
        """
        get_state, table = self.store.shared.get_state, self.store.backups
        row = table.find_row(receiver)
        unknown = WriteHistory(self.store.new_version(wall_ns))

        def change(partition: int, word: int) -> int:
            is_orphaned = self._ledger.is_orphaned(partition)
            if state_of(word) is State.BACKUP and (is_orphaned or partition in backups):
                if not is_orphaned:
                    self._lineage.reset(partition)
                self._ledger.begin_tenure(partition)
                self._ledger.clear_marks(partition)
                if table.states[partition] == BackupState.FILLING:
                    table.states[partition] = BackupState.COMPLETE  # See `states`.
                word = apply_event(word, PartitionEvent.GIVE)
            if row is not None:
                table.record_receiver(partition, row)
            if self._ledger.is_dormant(partition):
                self._ledger.clear_marks(partition)
            if word & LEAVING_BIT:
                return word
            if word & ARRIVING_BIT:
                # Only the mover knows the history of the previous owner.
                self._lineage.add(partition, unknown)
            return apply_event(word, PartitionEvent.GIVE)

        here = [p for p in partitions if get_state(p) is not State.AWAY]
        yield from self._transition(here, change)
        leaving = [p for p in here if get_state(p) is State.LEAVING]
        for partition in leaving:  # The claimant serves them, whatever it has declined.
            self._ledger.record_receiver(partition, 0)
            table.unchecked[partition] = False  # Without a sender, no check would end.
        return leaving

    def release_replicated(
        self, tokens: Mapping[int, int], receiver: int
    ) -> StoreSteps[list[int]]:
        """Release the partitions that still have these tokens to the host *receiver*.

        That host can repeat this, also after they were reassigned; no other host can.
        """
        ledger, released = self._ledger, []
        owners, host_id = self.ownership.host_ids(), host_id_of(receiver)
        row = self.store.backups.find_row(receiver)

        def change(partition: int, word: int) -> int:
            if ledger.read_token(partition) != tokens[partition]:
                return word
            is_whole = not word & INCOMPLETE or self.is_unreplaced(partition)
            if is_whole and owners[partition] == host_id:
                ledger.clear_marks(partition)
                ledger.record_receiver(partition, receiver)
                if row is not None:
                    self.store.backups.record_receiver(partition, row)
                if not word & LEAVING_BIT:
                    word = apply_event(word, PartitionEvent.GIVE)
            if state_of(word) is State.LEAVING and ledger.is_receiver(
                partition, receiver
            ):
                released.append(partition)
            return word

        yield from self._transition(tokens, change)
        return released

    def start_precopies(self, partitions: Collection[int]) -> StoreSteps[list[int]]:
        """Start empty replicas of partitions that this host will take over."""
        # The backup of one that was reassigned meanwhile must last until it has moved.
        # An orphaned one is merged instead, because its sender may vanish again.
        owners, is_orphaned = self.ownership.host_ids(), self._ledger.is_orphaned
        ours = [p for p in partitions if owners[p] == self._me and not is_orphaned(p)]
        swept = yield from self._drop_replicas(ours, State.BACKUP)
        empty = apply_event(CLOSED, PartitionEvent.PRECOPY, 0)

        def change(partition: int, word: int) -> int:
            # The hosts can change during the wait for a lock.
            is_ours = self.ownership.host_ids()[partition] == self._me
            return empty if word == CLOSED and is_ours else word

        return (yield from self._transition(swept, change))

    def drop_backups(
        self, partitions: Iterable[int], is_allowed: Callable[[], bool]
    ) -> StoreSteps[list[int]]:
        """Drop backups. *is_allowed* is asked under the lock."""

        def change(_partition: int, word: int) -> int:
            is_dropped = state_of(word) is State.BACKUP and is_allowed()
            return apply_event(word, PartitionEvent.FORGET) if is_dropped else word

        return self._transition(partitions, change)

    def start_backups(
        self, partitions: Collection[int], sender: int, is_allowed: Callable[[], bool]
    ) -> StoreSteps[None]:
        """Start empty backups, except of partitions that are served here or leaving."""
        floors = self.store.shared.floors
        used = [p for p in partitions if floors[p] != CLOSED]
        yield from self.drop_backups(used, is_allowed)
        # A mover can start one just after a sibling has listed the new owner.
        yield from self.drop(partitions, State.PRECOPY)
        swept = yield from self.sweep(partitions)
        owners = self.ownership.host_ids()
        empty = apply_event(CLOSED, PartitionEvent.COPY, 0)

        def change(partition: int, word: int) -> int:
            if word != CLOSED or not is_allowed():
                return word
            self._ledger.record_sender(partition, sender)
            self.store.shared.removed[partition] = 0  # It was by another host's clock.
            return empty

        host_id = host_id_of(sender)
        yield from self._transition((p for p in swept if owners[p] == host_id), change)

    def promote(
        self,
        histories: Mapping[int, WriteHistory],
        gaps: Iterable[HistoryGap],
        version: int,
        state: State,
        is_allowed: Callable[[], bool],
        *,
        receipts: Mapping[int, int],
        keeper: Keeper | None = None,
    ) -> StoreSteps[list[int]]:
        """Own the replicas in *state*, which have every write of their old owner.

        *is_allowed* is asked under the lock, as a sibling may have restarted them. The
        old owner becomes their backup if it is given as the *keeper*.
        """
        lineage = self._lineage
        yield from self.store.raise_versions(histories, version)
        yield from self._prepare_arrival(histories)
        for gap in gaps:
            lineage.add_gap(unpack(gap.partitions), gap.version, gap.store)

        def change(partition: int, word: int) -> int:
            if state_of(word) is not state or not is_allowed():
                return word
            lineage.reset(partition)
            lineage.add(partition, histories[partition])
            lineage.add_receipt(partition, receipts[partition])
            self._record_arrival(partition, version)
            self._inherit(partition, keeper)
            return apply_event(word, PartitionEvent.ARRIVED)

        return (yield from self._transition(histories, change))

    def drop(self, partitions: Iterable[int], *states: State) -> StoreSteps[list[int]]:
        """Drop those of *partitions* that are in *states*; by default, leaving."""
        ended, floors = states or (State.LEAVING,), self.store.shared.floors
        known = [p for p in partitions if floors[p] != CLOSED]

        def change(_partition: int, word: int) -> int:
            return (
                apply_event(word, PartitionEvent.FORGET)
                if state_of(word) in ended
                else word
            )

        return (yield from self._transition(known, change))
