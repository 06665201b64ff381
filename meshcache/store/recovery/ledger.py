"""The state of replication that all processes of a host share.

It lets any process resume the backups of one that has exited, tell a new owner where to
resume its backup, and report the host's progress.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, final

from meshcache.hashing import PARTITIONS
from meshcache.sets import find_words
from meshcache.store.layout import HOSTS, PAGE, SharedHeader, SharedWord
from meshcache.store.partitions import floor_of
from meshcache.store.shared import Shared
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor

_TENURES_AT: Final = PAGE + 4 * PARTITIONS
_SENDERS_AT: Final = _TENURES_AT + PARTITIONS
_REQUESTS_AT: Final = _SENDERS_AT + 4 * PARTITIONS
LEDGER_BYTES: Final = _REQUESTS_AT + 16 * HOSTS

_TENURE: Final = 0x0F
_DORMANT: Final = 0x10
_ORPHANED: Final = 0x20
_SWITCHING: Final = 0x40
_STRANDED: Final = 0x80
_ONLY_TENURE: Final = bytes(byte & _TENURE for byte in range(256))
_IS_SWITCHING: Final = bytes(bool(byte & _SWITCHING) for byte in range(256))
_IS_STRANDED: Final = bytes(byte >= _STRANDED for byte in range(256))
_IS_DORMANT: Final = bytes(bool(byte & _DORMANT) for byte in range(256))
_IS_ORPHANED: Final = bytes(bool(byte & _ORPHANED) for byte in range(256))

_CURSOR_WORDS: Final = 3
_DIGEST_PRIME: Final = 2**32 - 5


class _Word:
    """Word numbers in the ledger's header; see also `ReplicationState`."""

    SEQUENCE: Final = 0  # Odd while the list of backups is being rewritten.
    CURSORS: Final = 16  # For each segment, the position of the slowest backup.


@final
class ReplicationState:
    """One node's view of the ledger. Only the backup sender records backups."""

    __slots__ = (
        "_backups",
        "_requests",
        "_senders",
        "_shared",
        "_tenures",
        "_views",
        "words",
    )

    # Times are monotonic milliseconds.
    behind_since = SharedWord[int](1)
    """Since when some backup is behind; 0 if none is."""
    incoming_bytes = SharedWord[int](2)
    """The bytes that handovers have yet to bring."""
    sent_at = SharedWord[int](3)
    """When a handover from or to this host last made progress."""
    cutoff = SharedWord[int](4)
    """When a shutdown has to end its snapshots; 0 for never."""
    cut_partitions = SharedWord[int](5)
    """The partitions whose snapshots were ended by the cutoff."""
    unsent_entries = SharedWord[int](6)
    """The entries that a shutdown has left behind."""
    backed_up_among = SharedWord[int](7)
    """The `digest_hosts` of the list for which `Shared.backed_up` was counted."""

    def __init__(self, shared: Shared, memory: memoryview) -> None:
        self._shared = shared
        self._views: dict[bytes, tuple[bytes, bytes]] = {}
        self.words: Final = memory[:PAGE].cast("Q")
        self._backups = memory[PAGE:_TENURES_AT].cast("I")
        self._tenures = memory[_TENURES_AT:_SENDERS_AT]
        self._senders = memory[_SENDERS_AT:_REQUESTS_AT].cast("I")
        self._requests = memory[_REQUESTS_AT:].cast("Q")  # Store ids, then times.

    def record_progress(self, now: float) -> None:
        """Note that a handover is advancing."""
        self.sent_at = max(int(now * 1000), 0)

    def _translate(self, table: bytes) -> bytes:
        """Return a byte of *table* for each partition's marks, which rarely change."""
        known = self._views.get(table)
        if known is None or not known[0].startswith(self._tenures):
            marks = self._tenures.tobytes()
            self._views[table] = known = marks, marks.translate(table)
        return known[1]

    def mark_switching(self, partition: int) -> None:
        """Note that the owner of a replica is being asked to release its partition."""
        self._tenures[partition] |= _SWITCHING

    def is_switching(self, partition: int) -> bool:
        """Return whether `mark_switching` was called for the present replica."""
        return bool(self._tenures[partition] & _SWITCHING)

    def find_switching(self) -> bytes:
        """Return the set of the partitions that are marked as switching."""
        return self._translate(_IS_SWITCHING)

    def mark_stranded(self, partition: int) -> None:
        """Note that a partition was reassigned while it was changing owners."""
        self._tenures[partition] |= _STRANDED

    def is_stranded(self, partition: int) -> bool:
        """Return whether a partition is marked as stranded."""
        return self._tenures[partition] >= _STRANDED

    def find_stranded(self) -> bytes:
        """Return the set of the partitions that are marked as stranded."""
        return self._translate(_IS_STRANDED)

    def record_request(self, store: int, sent_at: int) -> Callable[[], bool]:
        """Note the time of a host's request about its backups. Requires the lock.

        Returns:
            a function that tells whether this is still that host's latest request.
        """
        stores, times = self._requests[:HOSTS], self._requests[HOSTS:]
        if store in (known := stores.tolist()):
            row = known.index(store)
            times[row] = max(times[row], sent_at)
        else:
            listed = self._shared.list_hosts()
            row = next((n for n, each in enumerate(known) if each not in listed), 0)
            times[row] = sent_at
            stores[row] = store
        return lambda: (stores[row], times[row]) == (store, sent_at)

    def record_sender(self, partition: int, store: int) -> None:
        """Note which host sends a partition's backup to this one."""
        self._senders[partition] = _digest(0, store)

    def record_receiver(self, partition: int, store: int) -> None:
        """Note which host a partition is released to. It has no sender meanwhile."""
        self.record_sender(partition, store)

    def is_receiver(self, partition: int, store: int) -> bool:
        """Return whether a leaving partition was released to this host."""
        return self._senders[partition] == _digest(0, store)

    def is_sender(self, partition: int, store: int) -> bool:
        """Return whether a partition's last backup came from this host."""
        return self.is_receiver(partition, store)

    def find_sent_by(self, stores: Iterable[int]) -> bytes:
        """Return the set of the partitions whose last backup came from *stores*."""
        senders = tuple(_digest(0, store) for store in stores)
        return find_words(self.backup_senders(), senders)

    def group_by_sender(
        self, partitions: Iterable[int], stores: Iterable[int]
    ) -> dict[int, list[int]]:
        """Return those of *partitions* whose last backup came from each of *stores*."""
        groups = defaultdict[int, list[int]](list)
        for partition in partitions:
            groups[self._senders[partition]].append(partition)
        return {store: groups[_digest(0, store)] for store in stores}

    def backup_senders(self) -> bytes:
        """Return bytes that `record_sender` changes."""
        return self._senders.tobytes()

    def mark_orphaned(self, partition: int) -> None:
        """Note that the host that sent a backup has died."""
        self._tenures[partition] |= _ORPHANED

    def is_orphaned(self, partition: int) -> bool:
        """Return whether `mark_orphaned` was called for the present backup."""
        return bool(self._tenures[partition] & _ORPHANED)

    def find_orphaned(self) -> bytes:
        """Return the set of the partitions that are marked as orphaned."""
        return self._translate(_IS_ORPHANED)

    def mark_dormant(self, partition: int) -> None:
        """Note that a leaving partition has no receiver, as after a `restart`."""
        self._tenures[partition] = self._tenures[partition] & _TENURE | _DORMANT

    def is_dormant(self, partition: int) -> bool:
        """Return whether a partition is marked as dormant."""
        return bool(self._tenures[partition] & _DORMANT)

    def find_dormant(self) -> bytes:
        """Return the set of the partitions that are marked as dormant."""
        return self._translate(_IS_DORMANT)

    def clear_marks(self, partition: int) -> None:
        """Remove all marks of a partition."""
        self._tenures[partition] &= _TENURE

    def begin_tenure(self, partition: int) -> None:
        """Invalidate a partition's replicas, as when this host becomes its owner."""
        old = self._tenures[partition]
        self._tenures[partition] = old & ~_TENURE | old + 1 & _TENURE

    def backup_tenures(self) -> bytes:
        """Return a byte for each partition that `begin_tenure` changes."""
        return self._translate(_ONLY_TENURE)

    def read_token(self, partition: int) -> int:
        """Return a number that changes when the partition's replicas become invalid.

        The log shows neither a raised floor nor the writes of another owner.
        """
        floor = floor_of(self._shared.floors[partition])
        return floor ^ (self._tenures[partition] & _TENURE) << 56

    def digest_token(self, partition: int) -> int:
        """Return `read_token` in 32 bits."""
        return _digest(self.read_token(partition), 0)

    def record_resumable(
        self,
        partitions: Iterable[int],
        backups: Iterable[tuple[int, int, int]],
        cursors: Sequence[StreamCursor],
    ) -> None:
        """Replace the complete backups of *partitions*.

        Each of *backups* is a partition, its token and a store id.
        """
        digests = array("I", self._backups.tobytes())
        for partition in partitions:
            digests[partition] = 0
        for partition, token, store in backups:
            digests[partition] = _digest(token, store)
        sequence = self.words[_Word.SEQUENCE] & 0xFFFF_FFFF | 1
        self.words[_Word.SEQUENCE] = sequence
        self._backups[:] = digests
        self.record_cursors(cursors)
        self.words[_Word.SEQUENCE] = sequence + 1

    def count_resumable(self) -> int:
        """Return how many partitions have a backup that needs nothing but the log."""
        return find_words(self._backups.tobytes(), (0,)).count(0)

    def record_cursors(self, cursors: Sequence[StreamCursor]) -> None:
        """Record the position in each segment that all backups have reached."""
        words = (word for cursor in cursors for word in cursor[:_CURSOR_WORDS])
        for number, word in enumerate(words, _Word.CURSORS):
            self.words[number] = word

    def read_cursors(self) -> list[StreamCursor]:
        """Return the positions from which a complete backup can resume."""
        size = _CURSOR_WORDS * self._shared.words[SharedHeader.SEGMENTS]
        words = iter(self.words[_Word.CURSORS :][:size].tolist())
        return [
            StreamCursor(log_id & 0xFFFF_FFFF, small, main, SNAPSHOT_DONE)
            for log_id, small, main in zip(words, words, words, strict=False)
        ]

    def find_resumable(
        self, store: int, tokens: Mapping[int, int]
    ) -> tuple[set[int], list[StreamCursor]]:
        """Return the partitions with a complete backup at *store*, and the cursors."""
        sequence = self.words[_Word.SEQUENCE]
        cursors = self.read_cursors()
        digests = memoryview(self._backups.tobytes()).cast("I")
        if sequence & 1 or sequence != self.words[_Word.SEQUENCE]:
            return set(), cursors
        return {
            partition
            for partition, token in tokens.items()
            if digests[partition] == _digest(token, store)
            and cursors[partition * len(cursors) // PARTITIONS].log_id
        }, cursors


def digest_hosts(hosts: Mapping[int, int]) -> int:
    """Return a number that identifies a result of `Shared.read_hosts`."""
    return sum(store * (2 * word + 1) for store, word in hosts.items()) % 2**64


def _digest(token: int, store: int) -> int:
    return (token ^ store) % _DIGEST_PRIME + 1
