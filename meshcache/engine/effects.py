"""What the engine wants done. The driver does it, in order, and reports nothing back.

Two kinds: something for the driver to do (`Send`, `Reply`, `RunLoader`), and something
to tell the application (`Complete`, `Changed`, `Retabled`, `MakeReport`, `Outbid`) or
its operators (`Unreached`).
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from meshcache.codec.mail import Reply, Route, Send
from meshcache.engine.ops import Outcome, Ticket
from meshcache.membership.effects import Changed, Outbid, Unreached
from meshcache.placement.table import Table

__all__ = [
    "Changed",
    "Complete",
    "Effect",
    "MakeReport",
    "Outbid",
    "Reply",
    "Respond",
    "Retabled",
    "RunLoader",
    "Send",
    "Unreached",
]


class Complete(NamedTuple):
    """The operation of this ticket has its outcome."""

    ticket: Ticket
    outcome: Outcome


class Respond(NamedTuple):
    """Send a frame about request `number` on the TCP connection that it came from."""

    route: Route
    number: int
    frame: bytes


class RunLoader(NamedTuple):
    """Run a registered loader in the pool and answer with `RunEnded`."""

    run: int
    loader: str
    loader_version: int
    key: bytes
    args: bytes
    chain: tuple[int, ...]


class Retabled(NamedTuple):
    """The partition table has changed, or what this host holds."""

    table: Table


class MakeReport(NamedTuple):
    """Somebody wants to know what this node counts; `ReportMade` tells."""


Effect: TypeAlias = (
    Send
    | Reply
    | Respond
    | Complete
    | RunLoader
    | Changed
    | Retabled
    | MakeReport
    | Outbid
    | Unreached
)
