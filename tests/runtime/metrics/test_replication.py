"""The progress of replication, as `status` prints it."""

from __future__ import annotations

from meshcache.engine.counters import EngineCounters
from meshcache.runtime.metrics.replication import describe_progress, read_progress


def test_transfers_add_up_over_workers_and_the_hosts_backlog_counts_once():
    counters = EngineCounters(
        replication_bytes_received=2_000_000, handover_bytes_remaining=5_000_000
    )
    worker = read_progress({"engine": counters.as_dict()})

    assert "4.0 MB received, 5.0 MB remaining" == describe_progress([worker, worker])
    assert "" == describe_progress([read_progress({})])
