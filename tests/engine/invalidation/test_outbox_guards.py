"""No record of the outbox is left behind, however old it is or how many there are."""

from __future__ import annotations

from meshcache.engine.invalidation.backlog import take_batch
from meshcache.store.recovery.log import Log, Progress
from meshcache.wire.recovery import MAX_BATCH_RECORDS, Invalidation, Scope


def test_a_batch_of_small_records_fits_into_one_message():
    log = Log(memoryview(bytearray(64 * MAX_BATCH_RECORDS)))
    for number in range(MAX_BATCH_RECORDS + 1):
        log.append(Invalidation(number, Scope.CACHE, b"c"), 0.0, Progress.PENDING)

    assert 0 < len(take_batch(log.read())) <= MAX_BATCH_RECORDS


def test_a_shutdown_hands_over_a_pending_clear_that_was_scanned_already(world):
    mesh = world()
    mesh.start(1, hosts=1)
    engine, clear = mesh.simulator.seats[0].machine, Invalidation(1, Scope.CACHE, b"c")
    outbox = engine.recovery.outbox
    list(outbox.log([clear], 0.0, Progress.PENDING))
    outbox.scanned = outbox.broadcasts.head

    undelivered = engine._invalidations.replayer._read_undelivered()

    assert [clear] == [logged.record for logged in undelivered]
