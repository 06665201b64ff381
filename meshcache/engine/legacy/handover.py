"""Translate the replication stream for peers of revision 0.

They exchange lists of entries instead of blocks, and cannot serve or follow the log in
a handover. So in both directions, partitions are claimed first and filled afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from meshcache.clock import NEVER
from meshcache.engine.core import Core
from meshcache.engine.requests.calls import Answer
from meshcache.hashing import PARTITIONS
from meshcache.store.partitions import decode_words, encode_words, pack
from meshcache.store.record import MAX_KEY_BYTES
from meshcache.store.recovery.lineage import WriteHistory
from meshcache.wire.blocks import LOGGED, BlockRecord, decode_block
from meshcache.wire.fields import ttl_of
from meshcache.wire.handover import (
    Carried,
    CarriedEntry,
    CopyEntries,
    EntriesCopied,
    FindPartitions,
    PartitionsFound,
    PartitionsGiven,
    WalkPartitions,
)
from meshcache.wire.replication import (
    SNAPSHOT_DONE,
    BackupApplied,
    PushBackup,
    ReadStream,
    StreamCursor,
    StreamData,
    StreamOpened,
)

__all__ = [
    "answer_handover",
    "downgrade_applied",
    "downgrade_open",
    "downgrade_push",
    "downgrade_read",
    "downgrade_release",
    "encode_entries",
    "upgrade_histories",
    "upgrade_push",
    "upgrade_reply",
]

BATCH_BYTES: Final = 64 << 10
"""These peers handle each entry in Python, on their I/O thread."""

LANES: Final = 32
"""Small lanes finish often, which is how such a peer's shutdown sees progress."""


def encode_entries(entries: Iterable[CarriedEntry]) -> bytes:
    """Return a list of entries as a block."""
    return b"".join(
        BlockRecord(
            key, value, version, NEVER if ms < 0 else ms / 1000, LOGGED
        ).encode()
        for key, value, ms, version in entries
        if len(key) <= MAX_KEY_BYTES
    )


def downgrade_open(
    rid: int, epoch: int, store: int, partitions: bytes
) -> FindPartitions:
    """Return the equivalent of an `OpenStream` with these fields."""
    del store
    return FindPartitions(rid, epoch, partitions)


def downgrade_read(request: ReadStream) -> WalkPartitions:
    """Return the equivalent of a request for a snapshot."""
    size = min(request.snapshot_bytes, BATCH_BYTES)
    return WalkPartitions(*request[:2], request.partitions, request.cursor.scan, size)


def downgrade_push(request: PushBackup) -> CopyEntries:
    """Return a batch for a backup as a list of entries."""
    entries = tuple(
        CarriedEntry(record.key, record.value, ttl_of(record.ttl, 0.0), record.version)
        for block in request.blocks
        for record in decode_block(block)
    )
    return CopyEntries(*request[:4], entries)


def upgrade_push(request: CopyEntries) -> PushBackup:
    """Return a list of entries for a backup as a batch."""
    return PushBackup(*request[:4], (encode_entries(request.entries),))


def downgrade_applied(reply: BackupApplied) -> EntriesCopied:
    """Return the reply to a `CopyEntries`."""
    return EntriesCopied(*reply[:3])


def downgrade_release(
    rid: int, version: int, histories: dict[int, WriteHistory], refused: bytes
) -> PartitionsGiven:
    """Return the reply to a claim. *histories* must be sorted by partition."""
    removed = [min(max(h.horizon, h.last_write), version) for h in histories.values()]
    return PartitionsGiven(
        rid, version, pack(histories), refused, encode_words(removed)
    )


def upgrade_histories(reply: PartitionsGiven, limit: int) -> dict[int, WriteHistory]:
    """Return the write histories of released partitions, up to version *limit*.

    Revision 0 does not say which keys it has removed, so any of them may have been.
    """
    removed = decode_words(reply.given, reply.removed)
    return {p: WriteHistory(min(version, limit)) for p, version in removed.items()}


def upgrade_reply(core: Core, reply: Answer | None) -> Answer | None:
    """Return the stream's equivalent of a reply of revision 0; others are unchanged."""
    match reply:
        case PartitionsFound():
            return StreamOpened(*reply, b"", ())
        case Carried(rid, position, entries):
            cursor = StreamCursor(log_id=1, scan=position or SNAPSHOT_DONE)
            blocks = (encode_entries(entries),)
            return StreamData(rid, LANES, cursor, blocks, caught_up=True, remaining=0)
        case EntriesCopied():
            return BackupApplied(*reply, BATCH_BYTES, core.config.max_value_bytes)
    return reply


def answer_handover(
    core: Core, request: FindPartitions | WalkPartitions
) -> PartitionsFound | Carried:
    """Return the reply for a new owner. If it finds nothing to copy, it claims."""
    if isinstance(request, FindPartitions):
        return PartitionsFound(request.rid, b"", b"")
    bits = request.partitions.ljust(PARTITIONS // 8, b"\0")
    size = min(request.most, BATCH_BYTES)
    cursor, found = core.store.walk(request.cursor, bits, core.now, size)
    entries = tuple(
        CarriedEntry(key, value, core.ttl_ms(expires), version)
        for key, value, version, expires in found
    )
    core.record_handover(sum(len(entry.key) + len(entry.value) for entry in entries))
    return Carried(request.rid, cursor, entries)
