"""What every part of the engine needs: the clock, settings, timers and effects."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeVar, final

from meshcache.clock import NEVER
from meshcache.config import Config
from meshcache.counters import Counters, counter, gauge
from meshcache.engine.effects import Complete, Effect, Respond
from meshcache.engine.ops import Outcome, Ticket
from meshcache.engine.tasks import Timers
from meshcache.model import Member
from meshcache.store.access import LockUnavailable, StoreSteps
from meshcache.store.changes import Clock
from meshcache.wire.messages import Data
from meshcache.wire.outgoing import Reply, Route, Send
from meshcache.wire.requests import ReplyItem, encode_reply

# --- The counters and gauges of the engine ------------------------------------------


@final
@dataclass(slots=True, repr=False, eq=False)
class EngineCounters(Counters):
    """Requests, replication and invalidations between hosts."""

    served_hits: int = counter("hits served to other hosts")
    served_misses: int = counter("misses served to other hosts")
    leases: int = counter("leases granted to callers on other hosts")
    runs: int = counter("loads that this node ran for callers on other hosts")
    overloaded: int = counter("requests refused because a limit was reached")
    local: int = counter("reads left to the caller because no owner could answer")
    timeouts: int = counter("requests that a peer did not answer in time")
    lost: int = counter("requests whose peer disconnected")
    not_owner_sent: int = counter("requests refused because the key is not this host's")
    not_owner_received: int = counter(
        "requests that a peer refused as not its own; normal while hosts join or leave"
    )
    wrong_epoch: int = counter("requests meant for an earlier process at this address")
    late_answers: int = counter("replies that arrived after their request had ended")
    invalidations_sent: int = counter("invalidations of copies sent to other hosts")
    invalidations_received: int = counter(
        "invalidations of copies that came with the renewal of a lease"
    )
    invalidation_gaps: int = counter(
        "times that all copies from one host were discarded, as after a handover"
    )
    invalidation_waits: int = counter(
        "writes that waited for the lease of a host that did not answer"
    )
    pauses: int = counter(
        "times that this host was paused for long enough to doubt its entries"
    )
    restarts_discarded: int = counter(
        "times that this host discarded the entries from before its restart"
    )
    withdrawals: int = counter(
        "times that this host gave up its partitions, because it kept failing others"
    )
    withdrawn: int = gauge("1 while this host owns no partitions for that reason")
    cut_off: int = gauge(
        "1 while this host has lost all others, and so refuses conditional writes"
    )
    serving_alone: int = gauge(
        "1 while it is still alone after `witness_timeout`, and accepts them again"
    )
    partitions_moved: int = counter("partitions that came to this host or left it")
    entries_arrived: int = counter("entries that other hosts handed over to this one")
    entries_backed_up: int = counter("entries sent to backups")
    backups_restarted: int = counter("times that a backup fell too far behind")
    backups_skipped: int = counter(
        "times that writes began to skip a backup host, because it was silent"
    )
    backups_discarded: int = counter(
        "backups that were not used after their owner's death, as they lacked writes"
    )
    entries_copied: int = counter("deprecated name of `entries_backed_up`")
    copies_behind: int = counter("deprecated name of `backups_restarted`")
    entries_skipped: int = counter(
        "entries of handovers and backups that were too large for this host's memory"
    )
    backups_promoted: int = counter(
        "partitions handed over without transferring them again"
    )
    replication_bytes_sent: int = counter("bytes sent for handovers and backups")
    replication_bytes_received: int = counter(
        "bytes received for handovers and backups"
    )
    handover_bytes_remaining: int = gauge(
        "estimated bytes that this host has yet to receive"
    )
    partitions_served: int = gauge("partitions that this host serves")
    partitions_unprotected: int = gauge(
        "those of them that lack a complete and current backup; 0 with replicas=0"
    )
    backup_lag_bytes: int = gauge("estimated bytes that this host's backups lack")
    backup_lag_ms: int = gauge(
        "milliseconds for which this host's backups have been behind"
    )
    outbox_sent: int = counter("invalidations that this node sent from the outbox")
    outbox_overflows: int = counter(
        "keys that did not fit in the host's outbox; their cache was cleared"
    )
    outbox_overruns: int = counter(
        "times that this host discarded entries because it had missed more "
        "invalidations than another host's outbox holds"
    )
    outbox_pending: int = gauge("unconfirmed invalidations in the host's outbox")
    outbox_hosts_behind: int = gauge("live hosts for which this host has a backlog")
    seeds_unanswered: int = gauge(
        "1 if this node has been without an answer from its seeds since it started"
    )
    hosts_unreachable: int = gauge(
        "live hosts that this node cannot reach, or whose data port it cannot"
    )
    calls_open: int = gauge("requests of this node without an answer")
    waiting: int = gauge("requests of other hosts that wait for a load")
    readers: int = gauge("other hosts that may have copies of this host's entries")
    running: int = gauge("loads that this node runs for others")


# --- What every part of the engine needs: the clock, settings, timers and effects ---

HEARTBEAT_INTERVAL: Final = 1.0
"""Seconds between the periodic checks of all parts, which share one wake-up."""

MAX_PAUSES: Final = 32
"""The pauses that a node remembers. Together they are longer than any timeout."""

LATE_TIMER_SECONDS: Final = 0.01
TIMERS_COMPARED: Final = 16
OVERLOAD_SECONDS: Final = 10.0
"""A process counts as overloaded for this long after most of its timers ran late."""

Result = TypeVar("Result")


@final
@dataclass(slots=True, eq=False)
class Context:
    """One node's identity, time and output. Confined to the I/O thread.

    Attributes:
        now: the monotonic time of the current input.
        started_at: that of the first input.
        wall_offset_ns: wall time minus monotonic time.
        leaving: whether the node has announced its leave.
        is_real_time: whether `now` is the machine's clock, which the store reads.
        stalled_at: when a timer last ran half of `request_timeout` late.
        late_timers: a bit for each of the latest timers, set if it ran late.
        overloaded_until: until when this process counts as overloaded.
        pauses: when the latest pauses of this process began and ended.
        heartbeat: the actions to call about once a second.
        out: collects the effects of the current input.
    """

    me: Member
    config: Config
    rng: random.Random
    now: float
    started_at: float
    wall_offset_ns: int
    leaving: bool = False
    is_real_time: bool = False
    stalled_at: float = -NEVER
    late_timers: int = 0
    overloaded_until: float = -NEVER
    timers: Timers = field(default_factory=Timers)
    counters: EngineCounters = field(default_factory=EngineCounters)
    pauses: deque[tuple[float, float]] = field(
        default_factory=lambda: deque(maxlen=MAX_PAUSES)
    )
    heartbeat: list[Callable[[], object]] = field(default_factory=list)
    out: list[Effect] = field(default_factory=list)

    def advance(self, now: float) -> None:
        """Set the time of an input. A gap of over two heartbeats was a pause."""
        if now > self.now + 2 * HEARTBEAT_INTERVAL:
            self.pauses.append((self.now, now))
        self.now = now

    def record_lateness(self, seconds: float) -> None:
        """Record how late the I/O thread has woken for a timer."""
        latest = self.late_timers << 1 | (seconds > LATE_TIMER_SECONDS)
        self.late_timers = latest % (1 << TIMERS_COMPARED)
        if 2 * self.late_timers.bit_count() > TIMERS_COMPARED:
            self.overloaded_until = self.now + OVERLOAD_SECONDS

    @property
    def is_overloaded(self) -> bool:
        """Whether this process keeps waiting for a CPU or the GIL. Thread-safe.

        It then does not hold their lateness against others.
        """
        return self.now < self.overloaded_until

    @property
    def woke_at(self) -> float:
        """When the latest pause of this process ended."""
        return self.pauses[-1][1] if self.pauses else -NEVER

    def count_waited(self, since: float) -> float:
        """Return the seconds after *since* in which this node ran.

        A timeout that concludes something from silence must use this. A process that
        was paused has heard nothing, whatever the others have sent.
        """
        paused = (end - max(start, since) for start, end in self.pauses if end > since)
        return self.now - since - sum(paused)

    def send(self, member: Member, message: Data) -> None:
        """Send *message* to *member* on the data plane."""
        self.out.append(Send(member.data_address, message))

    def reply(self, route: Route, message: Data) -> None:
        """Send *message* back along *route*."""
        self.out.append(Reply(route, message))

    def respond(self, route: Route, number: int, items: Sequence[ReplyItem]) -> None:
        """Send the reply to the waiting request *number* on its TCP connection."""
        frame = encode_reply(number, self.me.epoch, items)
        self.out.append(Respond(route, number, frame))

    def complete(self, ticket: Ticket, outcome: Outcome) -> None:
        """Deliver an operation's outcome to its caller."""
        self.out.append(Complete(ticket, outcome))

    @property
    def wall_ns(self) -> int:
        """The wall time of the current input."""
        return int(self.now * 1e9) + self.wall_offset_ns

    @property
    def clock(self) -> Clock:
        """The monotonic and the wall time of the current input."""
        return Clock(self.now, self.wall_ns)

    def pass_deadline(self, deadline: float) -> float:
        """Return a write's deadline for the store. Simulated writes take no time."""
        return deadline if self.is_real_time else NEVER

    def start_heartbeat(self, find_next_probe: Callable[[], float]) -> None:
        """Call the `heartbeat` actions from now on, in one wake-up with the probes."""

        def beat(now: float) -> None:
            due, probe_at = now + HEARTBEAT_INTERVAL, find_next_probe()
            is_rare = self.config.probe_interval >= HEARTBEAT_INTERVAL
            self.timers.at(probe_at if is_rare and now < probe_at < due else due, beat)
            for action in self.heartbeat:
                action()

        self.timers.at(self.now + HEARTBEAT_INTERVAL, beat)

    def run(
        self,
        steps: StoreSteps[Result],
        done: Callable[[Result], None],
        on_blocked: Callable[[], None] = lambda: None,
    ) -> None:
        """Run a store operation, using timers to wait for its locks."""
        try:
            pause = next(steps)
        except StopIteration as end:
            done(end.value)
        except LockUnavailable:
            on_blocked()
        else:
            self.timers.at(
                self.now + pause, lambda _now: self.run(steps, done, on_blocked)
            )

    def ttl_ms(self, expires: float) -> int:
        """Return the TTL for the wire: at least 1 ms, or -1 for no expiry."""
        if expires == NEVER:
            return -1
        return max(1, int((expires - self.now) * 1000))

    def expires(self, ttl_ms: int) -> float:
        """Return the monotonic expiry time for a TTL from the wire."""
        return NEVER if ttl_ms < 0 else self.now + ttl_ms / 1000
