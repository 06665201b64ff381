"""What every part of the engine needs: the clock, settings, timers and effects."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeVar, final

from meshcache.clock import NEVER
from meshcache.config import Config
from meshcache.engine.counters import EngineCounters
from meshcache.engine.effects import Complete, Effect, Respond
from meshcache.engine.ops import Outcome, Ticket
from meshcache.engine.tasks import Timers
from meshcache.model import Member
from meshcache.store.access import LockUnavailable, StoreSteps
from meshcache.store.changes import Clock
from meshcache.wire.messages import Data
from meshcache.wire.outgoing import Reply, Route, Send
from meshcache.wire.requests import Item, encode_reply

HEARTBEAT_INTERVAL: Final = 1.0
"""Seconds between the periodic checks of all parts, which share one wake-up."""

MAX_PAUSES: Final = 32
"""The pauses that a node remembers. Together they are longer than any timeout."""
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
        pauses: when the latest pauses of this process began and ended.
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
    timers: Timers = field(default_factory=Timers)
    counters: EngineCounters = field(default_factory=EngineCounters)
    pauses: deque[tuple[float, float]] = field(
        default_factory=lambda: deque(maxlen=MAX_PAUSES)
    )
    out: list[Effect] = field(default_factory=list)

    def advance(self, now: float) -> None:
        """Set the time of an input. A gap of over two heartbeats was a pause."""
        if now > self.now + 2 * HEARTBEAT_INTERVAL:
            self.pauses.append((self.now, now))
        self.now = now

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

    def respond(self, route: Route, number: int, items: Sequence[Item]) -> None:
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

    def repeat(self, interval: float, action: Callable[[], object]) -> None:
        """Call *action* every *interval* seconds from now on."""

        def run(now: float) -> None:
            self.timers.at(now + interval, run)
            action()

        self.timers.at(self.now + interval, run)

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
