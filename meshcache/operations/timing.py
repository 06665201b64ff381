"""Time the steps of a call, and find out what a slow one has waited for.

The runners in `steps` report each step, except the caller's own loader. A step that is
answered at once costs two readings of the clock, and only a longer one is examined.
The step says what was awaited. The operation says what the call is about, by yielding a
`Subject` before it waits. A call that stays on this host yields none, so its wait for a
store's lock is logged without a cache or a key.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from time import perf_counter
from types import GeneratorType
from typing import Any, Final, TypeAlias, cast, final

from meshcache.clock import ChosenDelay, LocalDelay
from meshcache.config.timers import find_first_wait
from meshcache.engine import ops
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.hashing import partition_of
from meshcache.model import host_id_of
from meshcache.redaction import redact_hash
from meshcache.runtime.metrics.calls import SLOW_SECONDS, SlowCall
from meshcache.runtime.metrics.figures import shorten_name
from meshcache.runtime.runtime import Runtime
from meshcache.store.remote_leases import abbreviate_id, find_holder
from meshcache.transport.streams import POLL_INTERVAL, PeerRequest
from meshcache.wire import requests as kinds
from meshcache.wire.messages import LoadLease, Verb

NOTABLE_SECONDS: Final = 0.002
"""A shorter step is added to the call's time, but is not examined."""

_REQUESTS: Final[dict[int, tuple[str, str]]] = {
    kinds.READ: ("read", "owner"),
    kinds.READ_COPY: ("read", "owner"),
    kinds.READ_WAIT: ("read", "handover"),
    kinds.READ_CURRENT: ("read", "backup"),
    kinds.TAKE: ("load", "owner"),
    kinds.TAKE_COPY: ("load", "owner"),
    kinds.FILL: ("load", "owner"),
    kinds.FAIL: ("load", "owner"),
    kinds.LOAD: ("load", "load"),
    kinds.WRITE: ("write", "owner"),
    kinds.WRITE_WAIT: ("write", "handover"),
    kinds.DROP: ("write", "reader"),
    kinds.BAR: ("write", "owner"),
    kinds.REPLICATE: ("write", "backup"),
    kinds.INVALIDATE: ("invalidate", "owner"),
}
"""For each kind of request, the operation that sends it and what it waits for."""

Wait: TypeAlias = tuple[str, bytes | None]
"""What a step has waited for, as a field of `SlowCounters`, and on which host."""


@final
@dataclass(slots=True)
class Subject:
    """A step that takes no time, and says what the following steps are about.

    It holds only plain values, so compiled code can make one too.

    Attributes:
        operation: one of `runtime.metrics.calls.OPERATIONS`.
        cache: the name of the cache.
        hashes: those of the keys.
        verb: that of a write, if it is known.
    """

    operation: str
    cache: str
    hashes: Sequence[int] = ()
    verb: int | None = None


def log_slow_call(
    runtime: Runtime, subject: Subject, seconds: float, waits: Mapping[Wait, float]
) -> None:
    """Add a call of *seconds* to the slow log, under the longest of its *waits*."""
    cause, host_id = max(waits, key=waits.__getitem__)
    owned = (h for h in subject.hashes if runtime.routes[partition_of(h)] == host_id)
    hashed = next(owned, subject.hashes[0] if subject.hashes else None)
    members = [m for m in runtime.members() if m.host_id == host_id]
    member = min(members, key=lambda m: (m.state, m.address), default=None)
    call = SlowCall(
        seconds,
        subject.operation if subject.verb is None else Verb(subject.verb).name.lower(),
        shorten_name(subject.cache),
        None if hashed is None else redact_hash(hashed),
        cause,
        member and f"{member.host} at {member.address}",
        member and member.host_id.hex(),
    )
    runtime.calls.add_slow(call)


@final
class CallTimer:
    """The waits of one call.

    Attributes:
        subject: the latest that the operation has yielded.
    """

    __slots__ = (
        "_blamed",
        "_last",
        "_longest",
        "_operation",
        "_runtime",
        "_seconds",
        "_waits",
        "subject",
    )

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._seconds = self._longest = 0.0
        self._operation = ""
        self._waits: dict[Wait, float] = {}
        self._last: Wait | None = None
        self._blamed: Subject | None = None
        self.subject: Subject | None = None

    def add(self, step: object, answer: Any, seconds: float) -> Any:
        """Count a step that has ended, and return its *answer* for the operation."""
        parts = getattr(step, "parts", None)
        if parts is None:
            self._add_other(step, answer, seconds)
        elif parts:
            self._seconds += seconds
            self._operation = self._operation or _REQUESTS[parts[0].kind][0]
            if type(answer) is GeneratorType:
                return self._time_replies(parts, answer)
            if seconds >= NOTABLE_SECONDS:
                self._charge_request(parts, answer and answer[0], seconds)
        return answer

    def _time_replies(
        self, parts: Sequence[PeerRequest], replies: Iterator[object]
    ) -> Iterator[object]:
        """Time replies that a thread waits for one by one, while it uses them."""
        for part in parts:
            began, reply = perf_counter(), next(replies)
            seconds = perf_counter() - began
            self._seconds += seconds
            if seconds >= NOTABLE_SECONDS:
                self._charge_request([part], reply, seconds)
            yield reply

    def _add_other(self, step: object, outcome: object, seconds: float) -> None:
        """Count a delay, a wait for a lease, or a call into the engine."""
        if isinstance(step, ops.GuessBackups | ops.SkipBackup):
            self._operation = self._operation or "write"
        is_failure = isinstance(outcome, ops.Unresponsive) and outcome.addresses
        if seconds < NOTABLE_SECONDS and not is_failure:
            self._seconds += seconds
        elif wait := self._blame_step(step, outcome):
            self._seconds += seconds
            self._charge(wait, seconds)

    def finish(self) -> None:
        """Add the call to its histogram and, if it was slow, to the slow log."""
        if self._operation:
            self._runtime.calls.count(self._operation, self._seconds)
        if self._seconds >= SLOW_SECONDS and self._waits:
            subject = self._blamed or Subject(self._operation, "")
            log_slow_call(self._runtime, subject, self._seconds, self._waits)

    def _charge(self, wait: Wait, seconds: float) -> None:
        cause, host_id = wait
        is_for_owner = cause in {"owner", "handover"} and not host_id
        if is_for_owner and not self._runtime.upstreams.has_cluster:
            wait = "joining", self._runtime.me.host_id  # No key has an owner yet.
        if self.subject is not None and seconds >= self._longest:
            self._blamed, self._longest = self.subject, seconds
        if not self._operation and self.subject is not None:
            self._operation = self.subject.operation
        elif not self._operation:  # Only writers wait for a store's lock.
            self._operation = "write" if wait[0] == "local" else "read"
        self._waits[wait] = self._waits.get(wait, 0.0) + seconds
        self._last = wait

    def _charge_request(
        self, parts: Sequence[PeerRequest], reply: Any, seconds: float
    ) -> None:
        wait = self._blame_request(parts, seconds)
        if wait[0] == "load":
            wait = self._blame_loader(reply[0][3] if reply else None)
        self._charge(wait, seconds)
        if wait[0] == "owner" and all(part.is_answered for part in parts):
            self._last = None  # It has answered, so it is not the cause of a retry.

    def _blame_request(self, parts: Sequence[PeerRequest], seconds: float) -> Wait:
        silent = [part for part in parts if part.silent_since]
        noticed = find_first_wait(self._runtime.config.request_timeout) + POLL_INTERVAL
        if not silent and seconds > noticed and parts[0].kind != kinds.LOAD:
            # The caller would have noticed a silence, had it been running.
            return "local", self._runtime.me.host_id
        part = min(silent or parts, key=lambda each: each.is_idle)
        host_id = cast("Upstream", part.upstream).peer.member.host_id
        return _REQUESTS[part.kind][1], host_id

    def _blame_step(self, step: object, outcome: object) -> Wait | None:  # noqa: PLR0911
        """Return what a step has waited for; None if the caller chose to wait."""
        if getattr(step, "cause", None) == "joining":  # It may have joined by now.
            return "joining", self._runtime.me.host_id
        if isinstance(delay := getattr(step, "delay", step), float):
            return self._blame_delay(delay)
        if isinstance(step, ops.FindWitness) and self._runtime.is_overloaded:
            return "local", self._runtime.me.host_id
        if isinstance(step, ops.SelectUpstreams):
            silent = outcome.addresses if isinstance(outcome, ops.Unresponsive) else ()
            host_id = next(iter(silent or step.hosts))
            role = "backup" if step.is_for_backups else "owner"
            return "reader" if step.is_for_readers else role, host_id
        if isinstance(step, ops.FindKeys):
            return "owner", step.host_id
        if isinstance(step, ops.Broadcast) or hasattr(step, "batch"):
            return self._last or ("owner", None)
        silent_backup = step.silent if isinstance(step, ops.SkipBackup) else 0
        causes = {
            ops.SkipBackup: ("backup", host_id_of(silent_backup)),
            ops.FetchArriving: ("handover", self._runtime.me.host_id),
            ops.GuessBackups: ("local", self._runtime.me.host_id),
            ops.FindWitness: ("backup", None),
        }
        if isinstance(step, ops.Awaited):
            return causes.get(type(step))
        if isinstance(lease := getattr(step, "lease", None), LoadLease):
            store, me = self._runtime.store, self._runtime.me.node_id
            hashed = cast("Any", step).hashed
            return self._blame_loader(find_holder(store, lease, hashed, me))
        return "load", self._runtime.me.host_id

    def _blame_loader(self, holder: int | None) -> Wait:
        """Return a wait for the load of a member, which may run on any host."""
        for member in self._runtime.members():
            if abbreviate_id(member.node_id) == holder:
                return "load", member.host_id
        return self._last if self._last and self._last[0] == "load" else ("load", None)

    def _blame_delay(self, delay: float) -> Wait | None:
        if isinstance(delay, ChosenDelay):
            return None
        if not self._runtime.settled and (
            isinstance(delay, LocalDelay) or self._last is None
        ):
            return "joining", self._runtime.me.host_id
        if isinstance(delay, LocalDelay):
            return "local", self._runtime.me.host_id
        # A delay before a retry continues the wait. Without one, hosts did answer.
        if self._last is not None:
            return self._last
        if self.subject is None or not self.subject.hashes:
            return "handover", b""
        return "handover", self._runtime.routes[partition_of(self.subject.hashes[0])]
