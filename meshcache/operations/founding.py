"""Let the first writes of a node wait until it has a cluster."""

from __future__ import annotations

from typing import Final

from meshcache.clock import monotonic
from meshcache.engine.cluster.joining import FOUNDING_TIMEOUT
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps
from meshcache.runtime.runtime import Runtime

POLL_INTERVAL: Final = 0.02


def await_cluster(region: Region, runtime: Runtime) -> Steps[None]:
    """Wait while the seeds are being looked up, or refuse connections.

    A cache that ignores failed writes does not wait. Both states end within
    `FOUNDING_TIMEOUT`. The node then gets one request timeout to meet the hosts that it
    has found, and one to take its partitions.
    """
    if region.lenient or not runtime.awaits_seeds:
        return
    now, grace = monotonic(), 2 * runtime.config.request_timeout
    end, limit = now + grace, now + FOUNDING_TIMEOUT + grace
    while not runtime.settled and not runtime.closed:
        now = monotonic()
        if runtime.awaits_seeds:
            end = min(now + grace, limit)
        if now >= end:
            return
        yield POLL_INTERVAL
