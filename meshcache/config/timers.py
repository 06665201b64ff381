"""The timers of safety, of a start and of a stop, and the inequalities between them.

A host cannot know the settings of the others. So a timer on which another host relies
is a constant, and the settings only move the timers above it:

    HEARTBEAT_INTERVAL < TRUST_SECONDS <= EARLIEST_VERDICT < MIN_SUSPICION_SECONDS
    CONFIRMATION_SECONDS <= MIN_REFUTATION_SECONDS < EARLIEST_VERDICT
    MAX_BACKUP_DELAY < EARLIEST_VERDICT
    the default verdict_time + MAX_CLAIM_DELAY < PATIENT_TIMEOUT

A timer that must outlast a verdict grows with the settings (`Settings.detection_time`).
docs/internals/protocol.md says what each inequality prevents.

In a start or a stop, whoever waits for something waits longer than that can take:

    a call for its restarting host    BOOTSTRAP_TIMEOUT + OWNER_TIMEOUT
                                          < RESTART_TIMEOUT
    a server for such a call          RESTART_TIMEOUT < SERVER_PATIENCE
    a server for a worker's start     REBUILD_SECONDS + START_TIMEOUT < SERVER_PATIENCE
    a stopping host for a new one     START_DELAY + FIRST_PROCESS_HEAD_START
                                          < REPLACEMENT_TIMEOUT
    a server for a stop               REPLACEMENT_TIMEOUT + STOP_TIMEOUT
                                          < SERVER_PATIENCE
    a stop for its parts              REPLACEMENT_TIMEOUT + HANDOVER_STALL_TIMEOUT
                                          + SWITCH_SECONDS + CLOSE_TIMEOUT
                                          < STOP_TIMEOUT
    a handover for a dead sibling     MIN_SUSPICION_SECONDS < HANDOVER_STALL_TIMEOUT
    a script for a handover           HANDOVER_STALL_TIMEOUT < STANDBY_SECONDS

All but `START_DELAY` are limits: a check ends each wait as soon as its cause is gone.
"""

from __future__ import annotations

from typing import Final, NamedTuple

EARLIEST_VERDICT: Final = 3.0
"""The least seconds of silence after which a node declares another dead."""

MIN_SUSPICION_SECONDS: Final = EARLIEST_VERDICT + 0.5
"""The margin is for a suspicion that begins just before its suspect stops running."""

DOUBT_SECONDS: Final = 10.0
"""After a verdict, by when a host that is only out of reach has made its own."""

TRUST_SECONDS: Final = EARLIEST_VERDICT
"""How long after its last heartbeat a host may serve its entries."""

CONFIRMATION_SECONDS: Final = EARLIEST_VERDICT / 3
"""How long a witness's confirmation holds."""

MIN_REFUTATION_SECONDS: Final = CONFIRMATION_SECONDS
"""The least time to refute a verdict that another node reports without warning."""

MAX_BACKUP_DELAY: Final = 2 * EARLIEST_VERDICT / 3
"""The age after which a write is late at its backup, which may have taken over."""

MIN_DETECTION_ALLOWANCE: Final = 30.0
"""The least seconds that are allowed for membership to notice a death or a return."""

THROTTLED_SECONDS: Final = 0.12
"""A little more than the period of a CPU limit, for which a host may be paused."""


def find_first_wait(request_timeout: float) -> float:
    """Return the seconds of silence that a caller sleeps through without reacting."""
    return min(THROTTLED_SECONDS, request_timeout / 4)


SERVER_PATIENCE: Final = 30.0
"""What gunicorn allows for a request, a worker's start and a stop; Kubernetes too."""

# --- A large cluster -----------------------------------------------------------------

HOSTS_PER_TIMEOUT: Final = 16
"""The hosts whose calls a node with little CPU answers in one `request_timeout`."""

MAX_CLAIM_DELAY: Final = 1.0
"""The longest pause between two rounds of claims."""


class ScaledTimers(NamedTuple):
    """The timers that grow with the number of *hosts* that a node has peers on."""

    hosts: int
    request_timeout: float
    outage_timeout: float

    @property
    def is_large_cluster(self) -> bool:
        """Whether a node may need more than one timeout to answer every host."""
        return self.hosts > HOSTS_PER_TIMEOUT

    @property
    def allowance(self) -> float:
        """The further seconds for a call that every host may be making to one peer."""
        seconds = (self.hosts / HOSTS_PER_TIMEOUT - 1) * self.request_timeout
        return min(max(seconds, 0.0), self.outage_timeout)

    @property
    def newcomer_seconds(self) -> float:
        """For a newcomer with little CPU to call all hosts."""
        return 6 * self.allowance

    @property
    def standoff_seconds(self) -> float:
        """Until all hosts are asked again. One may have got the refused partitions."""
        return 5.0 + self.allowance

    @property
    def claim_gap(self) -> float:
        """The most seconds between two claims in a row to one host.

        A retry also waits for the other claims, and for up to three `OpenStream`.
        """
        return MAX_CLAIM_DELAY + 4 * (self.request_timeout + self.allowance)

    @property
    def offer_delay(self) -> float:
        """Until partitions are offered. Their owner normally asks for them first."""
        return 1.0 + self.allowance

    @property
    def offer_interval(self) -> float:
        """The least seconds between offers, unless a split has just ended."""
        return self.allowance


# --- A start -------------------------------------------------------------------------

START_DELAY: Final = 0.2
"""From a worker's first sign of serving to its node's start; a lifespan comes first."""

LONE_START_DELAY: Final = 2.0
"""The same if the environment names no other host, so the settings may be in code."""

WATCH_TIMEOUT: Final = 600.0
"""A process that has not begun to serve after this is taken for a script."""

REBUILD_SECONDS: Final = 15.0
"""For copying a store after a reboot or to another size. The rest is lost."""

START_TIMEOUT: Final = 10.0
"""For a node's I/O thread to open its sockets."""

FIRST_PROCESS_HEAD_START: Final = 1.0
"""Only the process that has opened an unused store may join its cluster this early."""

REFUSAL_WINDOW: Final = 1.5
"""A connection to a seed that fails within this was refused; later, it timed out."""

BOOTSTRAP_TIMEOUT: Final = 15.0
"""The silence of the seeds before a host starts a cluster. A resolver needs 10."""

PATIENT_TIMEOUT: Final = 10.0
"""Calls with at least this `outage_timeout`, the default, also wait for a restart."""

RESTART_TIMEOUT: Final = BOOTSTRAP_TIMEOUT + 5.0
"""For calls, while their restarted host decides whether its entries are valid."""

GIVE_UP_SECONDS: Final = 2 * BOOTSTRAP_TIMEOUT
"""A restarted host discards its entries if the others still do not answer or agree."""

STALE_ANSWER_TIMEOUT: Final = 40.0
"""Until DNS is believed that a host is alone. Kubernetes caches an answer for 30."""

SIBLING_TIMEOUT: Final = 3.0
"""For a lone host's readiness, while one of its processes is out of reach."""

READINESS_TIMEOUT: Final = 0.5
"""For the first probe of a new worker on a ready host. Kubernetes allows a second."""

UNREACHABLE_TIMEOUT: Final = 15.0
"""Beside other hosts, a process then leaves a store whose processes it cannot reach.

A handshake can take several seconds on a busy machine.
"""

STANDBY_SECONDS: Final = 10.0
"""For how long a script must be needed, or not, before partitions move for that."""

# --- A stop --------------------------------------------------------------------------

EXIT_DELAY: Final = 0.5
"""For a stopping server to exit, before the handover begins without it."""

REPLACEMENT_TIMEOUT: Final = 3.0
"""For a host's last process, until a new worker or a new host appears.

Such a host then has as long again to take its share.
"""

LOADING_TIMEOUT: Final = 15.0
"""For a new worker that has appeared to load the application and start its node."""

STOP_TIMEOUT: Final = 25.0
"""For a shutdown. Only a handover that makes progress can use that long."""

OWNER_TIMEOUT: Final = 2.0
"""For a host that can take the entries, while there is none."""

HANDOVER_STALL_TIMEOUT: Final = 8.0
"""For each request of a handover. A paused mover is replaced within that time."""

SWITCH_SECONDS: Final = 3.0
"""Kept for switching the owners, unless the whole stop is short."""

LEAVE_TIMEOUT: Final = 1.0
"""Kept for announcing the leave."""

JOB_LEAVE_TIMEOUT: Final = 0.02
"""The same in the process of a single job, for which the next job waits."""

CLOSE_TIMEOUT: Final = 5.0
"""For all of a shutdown after its handover."""

SOCKET_CLOSE_TIMEOUT: Final = 1.0
"""For closing the sockets after the leave."""

LOG_TIMEOUT: Final = 1.0
"""For the log handlers, before and after a shutdown."""
