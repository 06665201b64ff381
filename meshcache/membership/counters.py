"""The counters of the membership machine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from meshcache.counters import Counters, counter

__all__ = ["MembershipCounters"]


@final
@dataclass(slots=True)
class MembershipCounters(Counters):
    """Totals since the node started. Confined to the driver thread."""

    probes: int = counter("probes begun, in turn or because a connection was lost")
    acks: int = counter("probes answered, directly or through a helper")
    timeouts: int = counter("probes without a direct answer in time")
    indirect_probes: int = counter("helpers asked")
    failures: int = counter("probes without any answer")
    late_acks: int = counter(
        "of these, answered after all when they had ended: a network or a member "
        "slower than probe_interval"
    )
    relayed: int = counter("probes made for others")
    nacks_sent: int = counter("'your target is silent', said and heard")
    nacks: int = counter("'your target is silent', said and heard")
    refutations: int = counter("accusations of this node, answered")
    accusations: int = counter(
        "suspicions that this node raised or confirmed by its own probe"
    )
    suspicions: int = counter("members that became suspect here, by any member's word")
    false_suspicions: int = counter("suspects that came back")
    deaths: int = counter("members taken for dead here, by any member's word")
    verdicts: int = counter("of these, by this node's own suspicion running out")
    links_lost: int = counter(
        "connections to living members that were refused, broke or fell silent"
    )
    displaced: int = counter(
        "of these, because a newer process answers at their address"
    )
    resurrections: int = counter("dead members that came back by their own word")
    push_pulls: int = counter("exchanges of the whole list begun")
    mismatches: int = counter("of these, because the checksums differed")
    reconnects: int = counter("dead members tried again")
    seed_contacts: int = counter("seeds tried")
    visits: int = counter("strangers pinged where they say that they live")
    updates_sent: int = counter("news sent, once for each message they rode on")
    updates_merged: int = counter("news believed")
    stale_dropped: int = counter("news older than what is known")
    misaddressed: int = counter("probes meant for another process at this address")
    conflicts: int = counter(
        "reports of this node that only another holder of its id can make; should be 0"
    )
    refused: int = counter(
        "members not taken in because the table is full, or too many come at once"
    )
    forgotten: int = counter("dead and departed members dropped after their time")
    late: int = counter("ticks so late that this node distrusted itself")
