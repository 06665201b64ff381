"""Time the steps of a call, and find out what a slow one has waited for.

The runners in `steps` report each step, except the caller's own loader. A step that is
answered at once costs two readings of the clock. Only after a longer one is the call
examined: the step says what was awaited, and the operation's frames, as in a traceback,
have its cache and key. So the operations carry nothing for the slow log, but they must
keep the names of the variables that `_find_subject` reads.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from time import perf_counter
from types import FrameType, GeneratorType
from typing import Any, Final, NamedTuple, TypeAlias, cast, final

from meshcache.engine import ops
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.hashing import partition_of
from meshcache.model import host_id_of
from meshcache.runtime.metrics.calls import SLOW_SECONDS, SlowCall
from meshcache.runtime.metrics.figures import shorten_name
from meshcache.runtime.runtime import Runtime
from meshcache.transport.streams import POLL_INTERVAL, PeerRequest
from meshcache.wire import requests as kinds
from meshcache.wire.messages import Verb

NOTABLE_SECONDS: Final = 0.002
"""A shorter step is added to the call's time, but is not examined."""

_REQUESTS: Final[dict[int, tuple[str, str]]] = {
    kinds.READ: ("read", "owner"),
    kinds.READ_COPY: ("read", "owner"),
    kinds.READ_WAIT: ("read", "handover"),
    kinds.READ_BACKUP: ("read", "backup"),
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

_LOCAL_WAITS: Final = "Store.", "wait_until_caught_up", "await_cluster"
"""The functions whose delays wait for a store's lock, or for this host to be ready."""

_Wait: TypeAlias = tuple[str, bytes | None]
"""What a step has waited for, and on which host."""


class _Subject(NamedTuple):
    """What a call is about."""

    operation: str
    verb: str
    cache: str
    hashes: list[int]
    readers: set[bytes]


@final
class CallTimer:
    """The waits of one call. `_last` and `_waits` are set along with `_subject`."""

    __slots__ = (
        "_last",
        "_operation",
        "_runtime",
        "_seconds",
        "_steps",
        "_subject",
        "_waits",
    )

    _last: _Wait | None
    _waits: defaultdict[_Wait, float]

    def __init__(self, runtime: Runtime, steps: Any) -> None:
        self._runtime = runtime
        self._steps = steps
        self._seconds = 0.0
        self._operation = ""
        self._subject: _Subject | None = None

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
                self._charge_request(parts, seconds)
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
                self._charge_request([part], seconds)
            yield reply

    def _add_other(self, step: object, outcome: object, seconds: float) -> None:
        """Count a delay, a wait for a lease, or a call into the engine."""
        if isinstance(step, ops.RouteToBackups):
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
        if self._seconds < SLOW_SECONDS or (subject := self._subject) is None:
            return
        runtime = self._runtime
        cause, host_id = max(self._waits, key=self._waits.__getitem__)
        owned = (h for h in subject.hashes if self._find_owner(h) == host_id)
        hashed = next(owned, subject.hashes[0] if subject.hashes else None)
        members = [m for m in runtime.members() if m.host_id == host_id]
        member = min(members, key=lambda m: (m.state, m.address), default=None)
        call = SlowCall(
            self._seconds,
            subject.verb or subject.operation,
            subject.cache,
            None if hashed is None else f"{hashed:016x}",
            cause,
            member and f"{member.host} at {member.address}",
            member and member.host_id.hex(),
        )
        runtime.calls.add_slow(call)

    def _charge(self, wait: _Wait, seconds: float) -> None:
        subject = self._get_subject()
        self._operation = self._operation or subject.operation
        self._waits[wait] += seconds
        self._last = wait

    def _charge_request(self, parts: Sequence[PeerRequest], seconds: float) -> None:
        wait = self._blame_request(parts, seconds)
        self._charge(wait, seconds)
        if wait[0] == "owner" and all(part.is_answered for part in parts):
            self._last = None  # It has answered, so it is not the cause of a retry.

    def _get_subject(self) -> _Subject:
        if self._subject is None:
            self._waits, self._last = defaultdict(float), None
            self._subject = _find_subject(_list_frames(self._steps))
        return self._subject

    def _find_owner(self, hashed: int) -> bytes:
        return self._runtime.routes[partition_of(hashed)]

    def _blame_request(self, parts: Sequence[PeerRequest], seconds: float) -> _Wait:
        silent = [part for part in parts if part.silent_since]
        if not silent and seconds > 3 * POLL_INTERVAL and parts[0].kind != kinds.LOAD:
            # The caller would have noticed a silence, had it been running.
            return "local", self._runtime.me.host_id
        part = min(silent or parts, key=lambda each: each.is_idle)
        host_id = cast("Upstream", part.upstream).peer.member.host_id
        return _REQUESTS[part.kind][1], host_id

    def _blame_step(self, step: object, outcome: object) -> _Wait | None:
        """Return what a step has waited for; None if the caller chose to wait."""
        if isinstance(step, float):
            return self._blame_delay()
        if isinstance(step, ops.SelectUpstreams):
            silent = outcome.addresses if isinstance(outcome, ops.Unresponsive) else ()
            host_id = next(iter(silent or step.hosts))
            role = "reader" if host_id in self._get_subject().readers else "backup"
            return "owner" if step.timeout is None else role, host_id
        if isinstance(step, ops.FindKeys):
            return "owner", step.host_id
        if isinstance(step, ops.Broadcast):
            return (self._subject and self._last) or ("owner", None)
        causes = {
            ops.FetchArriving: ("handover", self._runtime.me.host_id),
            ops.RouteToBackups: ("backup", None),
        }
        if isinstance(step, ops.Awaited):
            return causes.get(type(step))
        return "load", self._runtime.me.host_id

    def _blame_delay(self) -> _Wait | None:
        frame = _list_frames(self._steps)[0]
        if frame.f_code.co_qualname.startswith(_LOCAL_WAITS):
            return "local", self._runtime.me.host_id
        module = frame.f_globals["__name__"].removeprefix("meshcache.operations.")
        if not module.startswith(("remote.", "outages", "steps")):
            return None  # For example, it polls for a lock.
        # A delay before a retry continues the wait. Without one, hosts did answer.
        hashes = self._get_subject().hashes
        return self._last or (
            "handover",
            self._find_owner(hashes[0]) if hashes else b"",
        )


def _list_frames(steps: Any) -> list[FrameType]:
    """Return the frames of an operation, the innermost first."""
    frames = []
    if steps.gi_running:
        frame: FrameType | None = sys._getframe()  # noqa: SLF001
        while frame is not None and steps.gi_frame not in frames:
            frames.append(frame)
            frame = frame.f_back
        return frames
    while isinstance(steps, GeneratorType) and steps.gi_frame is not None:
        frames.insert(0, steps.gi_frame)
        steps = steps.gi_yieldfrom
    return frames


def _as_list(value: Any) -> Sequence[Any]:
    """Return the items of a variable, without consuming an application's iterator."""
    return value if type(value) in {list, tuple} else [value]


def _find_subject(frames: list[FrameType]) -> _Subject:
    """Read the variables `region`, `verb`, `keys`, `hashed`, `op` and `outdated`."""
    names: dict[str, Any] = {}
    for frame in frames:
        if frame.f_globals["__name__"] != __name__:
            own = frame.f_locals
            names = {**getattr(own.get("self"), "__dict__", {}), **own, **names}
    outdated = [x for x in _as_list(names.get("outdated")) if hasattr(x, "holders")]
    pairs = (key for key in _as_list(names.get("keys")) if type(key) is tuple and key)
    located = [pair[-1] for pair in pairs if type(pair[0]) is bytes]
    others = names.get("hashed"), getattr(names.get("op"), "hashed", None)
    hashes = [each.hashed for each in outdated] or [*located, *others]
    region, verb = names.get("region") or names.get("_region"), names.get("verb")
    if "records" in names and not outdated:
        operation = "invalidate"
    elif outdated or verb is not None:
        operation = "write"
    else:
        is_load = any(".loads." in frame.f_globals["__name__"] for frame in frames)
        operation = "load" if is_load else "read"
    return _Subject(
        operation,
        verb.name.lower() if isinstance(verb, Verb) else "",
        shorten_name(getattr(region, "name", "")),
        [each for each in hashes if type(each) is int and 0 <= each < 2**64],
        {host_id_of(store) for each in outdated for store in each.holders.stores},
    )
