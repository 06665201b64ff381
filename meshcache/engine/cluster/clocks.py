"""The deadlines of writes, on their owner's clock.

A write that waits in the socket of a paused process, or in the network, must not be
executed after its caller has sent it elsewhere or given up. So it carries a deadline,
and its caller does neither before that time.

An owner that refuses a write replies with its time, which had passed when the reply
arrived. A deadline that is computed from that is therefore never too late. The first
request to a node has no changes and a deadline in the past, only to learn the time.

That reading ages, and after some minutes gives deadlines that have already passed.
The refusal brings a new one, and does not count against the owner.
"""

from __future__ import annotations

from typing import Final

from meshcache.clock import NEVER
from meshcache.engine.cluster.peers import Peer

MIN_CLOCK_RATE: Final = 0.999
"""How slowly another clock may run. NTP slews each by at most 0.05 %."""


def translate_time(peer: Peer, time: float) -> float:
    """Return the least that a peer's clock can show at a later *time* of this node."""
    if peer.clock is None:
        return -NEVER
    theirs, ours = peer.clock
    return theirs + MIN_CLOCK_RATE * (time - ours)


def record_time(peer: Peer, theirs: float, now: float) -> None:
    """Use the time in a peer's reply, unless an earlier reply was faster."""
    if translate_time(peer, now) < theirs < NEVER:
        peer.clock = theirs, now
