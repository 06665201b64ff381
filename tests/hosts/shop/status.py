"""What a worker of the shop knows of its cluster."""

from __future__ import annotations

import os

import meshcache


def read_status():
    node = meshcache.node()
    states = [
        m.state.name for m in node.members() if m.state <= meshcache.State.SUSPECT
    ]
    return {"pid": os.getpid(), "settled": node.settled, "states": states}
