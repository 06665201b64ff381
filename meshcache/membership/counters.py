"""The counters of the membership machine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

from meshcache.counters import Counters, counter


@final
@dataclass(slots=True)
class MembershipCounters(Counters):
    """Failure detection and gossip.

    Totals since the node started. Confined to the I/O thread.
    """

    probes: int = counter("probes started, on schedule or after a lost connection")
    acks: int = counter("probes answered, directly or through a helper")
    timeouts: int = counter("probes without a direct answer in time")
    indirect_probes: int = counter("requests to other members to probe a silent one")
    failures: int = counter("probes without any answer")
    late_acks: int = counter(
        "failed probes that were answered later than probe_interval"
    )
    relayed: int = counter("probes sent on behalf of other members")
    nacks_sent: int = counter("negative acknowledgements sent for indirect probes")
    nacks: int = counter("negative acknowledgements received for indirect probes")
    refutations: int = counter("suspicions of this node that it refuted")
    accusations: int = counter(
        "suspicions that this node raised or confirmed by its own probe"
    )
    suspicions: int = counter("members marked suspect, on any member's report")
    false_suspicions: int = counter("suspects that turned out to be alive")
    deaths: int = counter("members marked dead, on any member's report")
    verdicts: int = counter(
        "members marked dead because this node's suspicion timed out"
    )
    links_lost: int = counter(
        "connections to living members that were refused, broke or fell silent"
    )
    displaced: int = counter("members replaced by a newer process at the same address")
    resurrections: int = counter("members marked dead that rejoined")
    push_pulls: int = counter("exchanges of the full member list started")
    mismatches: int = counter("full exchanges started because checksums differed")
    reconnects: int = counter("attempts to contact dead members")
    seed_contacts: int = counter("attempts to contact seeds")
    visits: int = counter("pings to verify the address of an unknown member")
    updates_sent: int = counter("gossip updates sent, counted once per message")
    updates_merged: int = counter("gossip updates accepted")
    stale_dropped: int = counter("gossip updates dropped as outdated")
    misaddressed: int = counter("probes meant for another process at this address")
    conflicts: int = counter(
        "signs that another process uses this node's id; should be 0"
    )
    refused: int = counter(
        "members refused because the table was full or too many joined at once"
    )
    forgotten: int = counter("dead and departed members removed from the table")
    late: int = counter(
        "timer ticks so late that this node distrusted its own timeouts"
    )
