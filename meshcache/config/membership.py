"""Settings for membership and failure detection."""

from __future__ import annotations

from dataclasses import dataclass

from meshcache.config.setting import DefaultTimeout, count, seconds
from meshcache.config.timers import MIN_SUSPICION_SECONDS


# Sections are base classes so that one flat `Config` has all the fields while each
# table of the reference has a class to come from. They are not used on their own.
@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """Membership: SWIM (DSN 2002) with Lifeguard (arXiv 1707.00788).

    The values are memberlist's for local networks; the choice of suspicion_alpha
    follows Lifeguard, table VII. All nodes of a cluster should have the same.
    """

    probe_interval: float = seconds(
        1.0,
        0.01,
        60,
        "Time between two probes, each of one member.",
        "A shorter interval detects failures sooner, but a suspect always has 3.5s to "
        "answer. Each probe costs about two messages.",
    )
    probe_timeout: float = seconds(
        DefaultTimeout(0.5),
        0.005,
        60,
        "How long to wait for a direct probe before probing through other members.",
        "Well above a round trip, and below probe_interval.",
    )
    indirect_probes: int = count(
        3,
        0,
        16,
        "Members asked to probe one that did not answer.",
        "More helps where single links fail rather than nodes.",
    )
    suspicion_alpha: int = count(
        4,
        1,
        20,
        "The minimum suspicion time in probe intervals, multiplied by log10 "
        "of the cluster size.",
        "Raise it if processes pause for seconds. The time is never below 3.5s, "
        "which a paused host needs to stop trusting its entries.",
    )
    suspicion_beta: int = count(
        6,
        1,
        20,
        "The maximum suspicion time, as a multiple of the minimum.",
        "It applies while there is only one accuser; 1 is SWIM without Lifeguard.",
    )
    suspicion_confirmations: int = count(
        3,
        0,
        10,
        "The number of independent confirmations that reduce a suspicion to "
        "its minimum time.",
        "Fewer decide sooner; more are safer against one bad link.",
    )
    suspicion_unlinked: float = seconds(
        MIN_SUSPICION_SECONDS,
        MIN_SUSPICION_SECONDS,
        3600,
        "The minimum suspicion time after the connection to a member is lost.",
        "A member can pause for about this long without being declared dead.",
    )
    max_health: int = count(
        8,
        0,
        32,
        "The limit on how far an overloaded node extends its own probe timeouts.",
        "Keep the default, since Python processes occasionally block in long calls.",
    )
    retransmit_mult: int = count(
        4,
        1,
        20,
        "How often an update is retransmitted, multiplied by log10 of the "
        "cluster size.",
        "Higher survives more loss and costs more bytes.",
    )
    max_updates: int = count(
        16,
        1,
        90,
        "The maximum number of updates piggybacked on one message.",
        "More updates speed up a mass start; 90 of the largest fit in a control frame.",
    )
    gossip_interval: float = seconds(
        0.2,
        0.01,
        60,
        "The interval for gossiping updates that were not piggybacked on a probe.",
        "A shorter interval spreads updates sooner. Without updates, nothing is sent.",
    )
    gossip_fanout: int = count(
        3,
        1,
        64,
        "The number of members contacted in each gossip round.",
        "With 3, an update reaches all members in a few rounds.",
    )
    gossip_to_dead: float = seconds(
        DefaultTimeout(30.0),
        0,
        86_400,
        "How long members declared dead still get gossip, so that they can refute it.",
        "Set it above the longest pause from which a process may recover.",
    )
    push_pull_interval: float = seconds(
        DefaultTimeout(30.0),
        0.1,
        3600,
        "Time between two comparisons of member lists with a random member.",
        "It repairs what gossip lost; longer is cheaper in large clusters.",
    )
    reconnect_interval: float = seconds(
        DefaultTimeout(30.0),
        0.1,
        3600,
        "The interval between attempts to reach a member declared dead.",
        "It bounds how long a healed network stays split.",
    )
    seed_interval: float = seconds(
        15.0,
        0.1,
        3600,
        "The interval at which seeds are resolved and contacted again.",
        "It bounds how long separately started clusters take to merge.",
    )
    directory_interval: float = seconds(
        0.5,
        0.01,
        3600,
        "The interval between scans of the same-host discovery directory.",
        "After 10s without news, scans are 10s apart, and the exit of a sibling "
        "process is noticed by its connection.",
    )
    forget_after: float = seconds(
        86_400.0,
        1,
        2_592_000,
        "How long dead and departed members stay in the member list.",
        "Above the longest outage after which a cluster must merge without help.",
    )
    max_members: int = count(
        8192,
        1,
        65_536,
        "The maximum size of the member list, including dead members.",
        "Further members are rejected, so keep it above twice the cluster size.",
    )
