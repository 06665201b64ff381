"""The envelope of a frame that is relayed through a host's fixed port.

    caller -- FORWARD --> port holder -- DELIVER --> worker
    caller <-- REPLY ---- port holder <-- RETURN --- worker
    caller <-- CLOSED --- port holder                the worker does not listen

    "MR" | kind (1) | bulk (1) | port (2) | data port (2) | tunnel (8)
         | length of origin (1) | origin | frame

Numbers are little-endian. A worker echoes an empty frame, which opens a tunnel.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct, error
from typing import Final, NamedTuple

MAGIC: Final = b"MR"
_HEADER: Final = Struct("<2sB?HHQB")


class RelayKind(IntEnum):
    """The leg of the path that an envelope is on."""

    FORWARD = 1
    DELIVER = 2
    RETURN = 3
    REPLY = 4
    CLOSED = 5


class RelayEnvelope(NamedTuple):
    """The routing header of a relayed frame.

    Attributes:
        kind: the leg of the path.
        tunnel: the caller's number for its link to the worker.
        bulk: whether the frame belongs to the data plane.
        port: the worker's advertised port; in a `REPLY`, the port holder's.
        data_port: in a `REPLY`, where the port holder serves reads and writes.
        origin: the caller's connection to the port holder, on the legs within the host.
    """

    kind: RelayKind
    tunnel: int
    bulk: bool = False
    port: int = 0
    data_port: int = 0
    origin: bytes = b""

    def wrap(self, frame: bytes = b"") -> bytes:
        """Return *frame* with this header in front."""
        kind, tunnel, bulk, port, data_port, origin = self
        header = _HEADER.pack(MAGIC, kind, bulk, port, data_port, tunnel, len(origin))
        return b"".join((header, origin, frame))


def unwrap_frame(wrapped: bytes) -> tuple[RelayEnvelope, bytes] | None:
    """Return the envelope and the frame inside it; None if there is no valid header."""
    try:
        magic, kind, bulk, port, data_port, tunnel, size = _HEADER.unpack_from(wrapped)
        kind = RelayKind(kind)
    except (error, ValueError):
        return None
    end = _HEADER.size + size
    if magic != MAGIC or end > len(wrapped):
        return None
    origin = wrapped[_HEADER.size : end]
    return RelayEnvelope(kind, tunnel, bulk, port, data_port, origin), wrapped[end:]
