"""How a store that has outlived its processes is prepared for the next ones."""

from __future__ import annotations

from meshcache.clock import version_at
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.store.changes import Clock
from meshcache.store.partitions import STATE_BITS, State
from meshcache.store.recovery.lineage import widen_by_gaps
from meshcache.store.recovery.restart import prepare_restart
from meshcache.store.recovery.state import RecoveryState

STOPPED, RESTARTED = Clock(100.0, 10**18), Clock(160.0, 10**18 + 60 * 10**9)


def stop_store():
    store = open_private_store(2_000_000).store
    store.shared.running_at_ms = int(1000 * STOPPED.now)
    return store.shared, RecoveryState(store, map_recovery(store, None), 1.0)


def may_have_lost_writes(state, partition):
    """Whether a host that was absent must doubt what it stored before the stop."""
    gaps = state.lineage.list_gaps([partition], lambda *_: True)
    histories = widen_by_gaps({partition: state.lineage.get(partition)}, gaps)
    return histories[partition].may_supersede(7, version_at(STOPPED.wall_ns - 10**9))


def test_a_partition_that_was_arriving_lacks_the_history_of_its_previous_owner():
    shared, state = stop_store()
    shared.floors[1] = STATE_BITS[State.ARRIVING]
    shared.floors[2] = STATE_BITS[State.HELD]
    prepare_restart(shared, state, RESTARTED)

    assert may_have_lost_writes(state, 1)
    assert not may_have_lost_writes(state, 2)


def test_replicas_are_dropped_because_they_may_lack_deletes():
    shared, state = stop_store()
    shared.floors[1] = STATE_BITS[State.BACKUP]
    shared.floors[2] = STATE_BITS[State.PRECOPY]
    shared.floors[3] = STATE_BITS[State.HELD]
    prepare_restart(shared, state, RESTARTED)

    assert [State.AWAY, State.AWAY, State.LEAVING] == [
        *map(shared.get_state, (1, 2, 3))
    ]
