"""Outgoing messages. A state machine returns them, and the driver sends them.

`Send` uses this node's connection to an address. `Reply` uses the connection on which a
message arrived, so it needs no address. Delivery is not guaranteed: a full queue, a
missing peer or a closed route drops the message, and the state machine's timeout
detects that.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple, TypeAlias

from meshcache.wire.messages import Control, Data, Message

Route: TypeAlias = Hashable
"""The transport's opaque token for the connection on which a message arrived."""


class Send(NamedTuple):
    """Send *message* to the node listening at *address*.

    A data address only names the link, which connects to the node's *control_address*.
    """

    address: str
    message: Control | Data
    control_address: str = ""


class Reply(NamedTuple):
    """Send *message* back over *route*."""

    route: Route
    message: Message
