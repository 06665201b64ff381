"""A node whose operations get scripted replies instead of those of other hosts."""

from __future__ import annotations

from array import array
from dataclasses import replace
from typing import Any

from meshcache.engine.cluster.router import Routes
from meshcache.hashing import PARTITIONS
from meshcache.model import make_node_id
from meshcache.operations.region import Region
from meshcache.operations.steps import Step, Steps
from meshcache.operations.timing import Subject
from meshcache.placement.table import Table
from meshcache.store.layout import CLOSED


def advance(steps: Steps[Any], answer: object = None) -> Step:
    """Send *answer*, and return the next step that is not a `Subject`."""
    step = steps.send(answer)
    while isinstance(step, Subject):
        step = next(steps)
    return step


def away(region: Region) -> Any:
    """Return its runtime, in which another host holds everything."""
    runtime: Any = region.bind()
    runtime.config = replace(runtime.config, outage_timeout=0)
    runtime.store.shared.floors[:] = array("Q", [CLOSED]) * PARTITIONS
    other = runtime.me._replace(node_id=make_node_id(b"o" * 16), store=1)
    runtime.ownership.awaits_backups = False  # The scripted replies name none.
    engine = runtime._engine
    table = Table((other,), [other.host_id] * PARTITIONS)
    engine.cluster.router.routes = Routes(
        table.host_ids, table.host_ids, {other.host_id}, runtime.me.host_id
    )
    peer = engine.cluster.peers.update(other)
    peer.clock = 0.0, 0.0
    upstream = engine.upstreams._create(peer, other.data_address)
    engine.upstreams.by_host[other.host_id] = upstream
    return runtime
