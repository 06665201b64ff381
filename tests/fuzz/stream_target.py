"""A fuzz target for the replication stream: blocks, cursors and messages.

The first byte selects the parser. Where there is a compiled one, it must agree with the
one in Python on the result and on every byte of the store.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from struct import Struct

from meshcache import native
from meshcache.errors import RemoteProtocolError
from meshcache.hashing import PARTITIONS, VARIANT, VARIANT_BYTES
from meshcache.store.blocks import Selection
from meshcache.store.layout import MAIN, SMALL, SharedHeader
from meshcache.store.partitions import STATE_BITS, State
from meshcache.wire.blocks import LOGGED, OVERSIZED, BlockRecord, decode_block
from meshcache.wire.frames import FrameCodec
from meshcache.wire.replication import (
    PushVersioned,
    ReadStream,
    StreamCursor,
    StreamData,
)
from tests.store.conftest import WALL, Bench

ALL = b"\xff" * (PARTITIONS // 8)
STATES = State.BACKUP, State.PRECOPY, State.ARRIVING
CURSOR_MODE, MESSAGE_MODE = 3, 4
CURSOR = Struct("<QQHHB")
CODEC = FrameCodec("fuzz")
VARIANT_KEY = VARIANT + bytes(VARIANT_BYTES - 1) + b"c\0v"


@cache
def _make_stores(state: State) -> list[tuple[Bench, bytes, bytes]]:
    stores = []
    for kind in ("pure", "compiled")[: 1 + native.built]:
        bench = Bench(kind, 1_300_000)
        bench.shared.words[SharedHeader.SEGMENTS] = bench.shared.words[
            SharedHeader.COPIER
        ] = 1
        for number in range(12):
            bench.put(b"c\0%d" % number, bytes(number * 7) or None)
        for partition in range(PARTITIONS):
            bench.shared.floors[partition] = STATE_BITS[state]
        stores.append((bench, bench.memory[:], bench.shared_memory[:]))
    return stores


def _apply(state: State, block: bytes) -> None:
    outcomes = []
    for bench, memory, shared in _make_stores(state):
        bench.memory[:], bench.shared_memory[:] = memory, shared
        position, counts = 0, (0, 0)
        try:
            while position < len(block):
                code, position, stored, skipped, _ = bench.segment.apply_block(
                    block, position, 0, STATE_BITS[state], 0, bench.now, bench.wall
                )
                assert code == 0
                counts = counts[0] + stored, counts[1] + skipped
        except ValueError:
            counts = None
        # The header is left out, because it counts the acquisitions of the lock.
        outcomes.append((counts, bench.memory[4096:]))
    assert outcomes[0] == outcomes[-1]


def _read(start: int, end: int, max_bytes: int, max_value: int, rank: int) -> None:
    for bench, _, _ in _make_stores(State.HELD):
        selection = Selection(ALL, bench.now, max_bytes, max_value)
        ranks = bytes(bench.layout.slots * (rank & 1))
        for _, block, count, _ in (
            bench.segment.read_snapshot(selection, start, ranks, rank >> 1),
            bench.segment.read_log(selection, SMALL, start, end),
            bench.segment.read_log(selection, MAIN, start, end),
        ):
            records = list(decode_block(block))
            assert count == len(records)
            assert len(block) <= max_bytes or count == 1
            for key, value, *_ in records:
                assert value in {b"", bytes(int(key[2:]) * 7)}


def run(data: bytes) -> None:
    """Feed *data* to one of the parsers. Any exception is a finding."""
    mode, body = int.from_bytes(data[:1]) % (MESSAGE_MODE + 1), data[1:]
    if mode < CURSOR_MODE:
        _apply(STATES[mode], body)
    elif mode == CURSOR_MODE:
        _read(*CURSOR.unpack_from(body.ljust(CURSOR.size, b"\0")))
    else:
        with suppress(RemoteProtocolError):
            for block in getattr(CODEC.decode(body), "blocks", ())[:4]:
                _apply(State.BACKUP, block)


def seeds() -> list[bytes]:
    """Return valid inputs of each kind."""
    version = (WALL // 10**6 << 16) + 2**17
    block = b"".join(
        record.encode()
        for record in (
            BlockRecord(b"c\0new", b"value", version, float("inf"), rank=3),
            BlockRecord(b"c\x001", b"", version, 0.0, LOGGED),
            BlockRecord(b"c\x002", b"", version, 0.0, OVERSIZED),
            BlockRecord(
                VARIANT_KEY, b"\xc1" + bytes(13) + b"\1" * 10, version, 9.0, LOGGED
            ),
        )
    )
    cursor, yes = StreamCursor(1, 8, 16), True
    messages = (
        PushVersioned(1, 2, 3, 0, (block,), (1,)),
        StreamData(1, 4, cursor, (block,), yes, 9),
        ReadStream(1, 2, 3, b"\xff", cursor, yes, 99, 99, 9, b"\1", bytes(8)),
    )
    return [
        *(bytes([mode]) + block for mode in range(CURSOR_MODE)),
        bytes([CURSOR_MODE]) + CURSOR.pack(0, 512, 300, 40, 1),
        *(bytes([MESSAGE_MODE]) + CODEC.encode(message) for message in messages),
    ]
