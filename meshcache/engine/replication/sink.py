"""Apply received blocks to this host's store."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.store.displaced import count_evictions, record_displaced
from meshcache.store.partitions import State
from meshcache.store.store import LockUnavailable, StoreSteps
from meshcache.store.stream import apply_blocks
from meshcache.wire.blocks import LOGGED


def store_blocks(
    context: Context,
    manager: PartitionManager,
    blocks: Sequence[bytes],
    state: State,
    may_continue: Callable[[], bool] = lambda: True,
) -> StoreSteps[int]:
    """Store the records of partitions in *state*, and return how many were stored.

    Raises:
        LockUnavailable: also for a malformed block, or if *may_continue* returned False
            after a pause. The batch must not be acknowledged.
    """
    steps = apply_blocks(manager.store, blocks, state, context.clock)
    evictions = count_evictions(manager.store)
    try:
        while may_continue():
            yield next(steps)
    except StopIteration as end:
        stored: int = end.value[0]
        context.counters.entries_skipped += end.value[1]
        context.counters.replication_bytes_received += sum(map(len, blocks))
        if blocks and blocks[-1] and not blocks[-1][0] & LOGGED:  # Part of a snapshot.
            record_displaced(manager.store, evictions, context.now)
        return stored
    except ValueError as error:
        raise LockUnavailable from error
    raise LockUnavailable
