"""Serialization of keys and values. `meshcache.wire` has the protocol between nodes."""

import sys

from meshcache.wire import (
    fields,
    frames,
    gateways,
    handover,
    messages,
    reports,
    requests,
)
from meshcache.wire import outgoing as mail

__all__: list[str] = []

# Release 0.1 documents these modules as part of this package.
sys.modules.update(
    {
        f"{__name__}.fields": fields,
        f"{__name__}.frames": frames,
        f"{__name__}.gateways": gateways,
        f"{__name__}.handover": handover,
        f"{__name__}.mail": mail,
        f"{__name__}.messages": messages,
        f"{__name__}.reports": reports,
        f"{__name__}.requests": requests,
    }
)
