"""How long a node's calls have waited: histograms, and a log of the slow ones.

`operations/timing.py` measures the calls, and finds out what they waited for.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final, NamedTuple, final

from meshcache.clock import NEVER, monotonic
from meshcache.counters import Counters, counter
from meshcache.host.cpu import Shortage
from meshcache.logs import Logger
from meshcache.model import Member
from meshcache.runtime.metrics.hosts import label_hosts
from meshcache.runtime.metrics.shortages import explain_wait, read_shortages

OPERATIONS: Final = "read", "write", "load", "invalidate"
BOUNDS: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.01, 0.025, 0.1, 0.5),
    *(2.5, 10.0, 30.0),
)
"""The upper bounds of the histograms' buckets, in seconds."""

BUCKETS: Final = *map(str, BOUNDS), "+Inf"
HISTOGRAM_KEYS: Final = {
    operation: [f"{operation}_{column}" for column in (*BUCKETS, "micros")]
    for operation in OPERATIONS
}
"""The keys in `stats()["calls"]`: the calls in each bucket, and their total time."""

SLOW_SECONDS: Final = 0.1
MAX_SLOW_CALLS: Final = 16
"""The log keeps this many for each cause, so that slow loads push out no others."""

DELAY_SECONDS: Final = 0.5
DELAY_WINDOW: Final = 300.0
"""A host keeps others waiting if it has cost them that much within this window."""

WARNING_INTERVAL: Final = 60.0
_CPU_HINT: Final = ", and shows whether that host was short of CPU."
_LOSS_HINT: Final = ". Check that hosts get SIGTERM, and time to stop."
_HOST_CAUSES: Final = frozenset({"owner", "reader", "backup"})

_log = Logger("meshcache.slow")


@dataclass(slots=True, repr=False, eq=False)
class SlowCounters(Counters):
    """Calls that waited for 0.1 s or more, by what they waited for longest."""

    owner: int = counter("slow calls that waited for the host that owns their key")
    reader: int = counter("slow writes that waited for a host to drop its copy")
    backup: int = counter("slow calls that waited for the host with the key's backup")
    handover: int = counter("slow calls that waited for their key to change hosts")
    load: int = counter("slow calls that waited for another caller's load")
    local: int = counter(
        "slow calls that waited for their own process or host, which was stalled"
    )
    joining: int = counter("slow calls that waited for their host to join the cluster")


class SlowCall(NamedTuple):
    """An entry of the slow log. *waited_for* is a field of `SlowCounters`.

    The *host* of a wait for a load is the one on which the loader ran.
    """

    seconds: float
    operation: str
    cache: str
    hash: str | None
    waited_for: str
    host: str | None
    host_id: str | None


@final
class CallLog:
    """The calls of one running node. Thread-safe.

    Attributes:
        listener: receives the operation and the seconds of each call of this process.
    """

    listener: ClassVar[Callable[[str, float], None] | None] = None

    def __init__(self) -> None:
        self._histograms = {name: [0] * (len(BUCKETS) + 1) for name in OPERATIONS}
        self._counts = SlowCounters().as_dict()
        self._slow: dict[str, deque[tuple[float, SlowCall]]] = {
            cause: deque(maxlen=MAX_SLOW_CALLS) for cause in self._counts
        }
        self._warned_at = -NEVER

    def count(self, operation: str, seconds: float) -> None:
        """Add a call to the histogram of its operation."""
        row = self._histograms[operation]
        # The GIL is not released within an addition that calls nothing.
        bucket, micros = bisect_left(BOUNDS, seconds), int(seconds * 1e6)
        row[bucket] += 1
        row[-1] += micros
        if CallLog.listener is not None:
            CallLog.listener(operation, seconds)

    def add_slow(self, call: SlowCall) -> None:
        """Add a call to the slow log, and warn now and then of one that a host held."""
        cause, now = call.waited_for, monotonic()
        self._counts[cause] += 1
        self._slow[cause].append((now, call))
        is_due = now >= self._warned_at + WARNING_INTERVAL
        if is_due and call.seconds >= DELAY_SECONDS and cause in _HOST_CAUSES:
            self._warned_at = now
            host, hint = f"host {call.host!r}", _CPU_HINT
            if not call.host:
                host, hint = "a host that was starting or has left since", _LOSS_HINT
            _log.warning(
                "A call (%s in %r) waited %.1f s for its key's %s, %s. This is "
                "logged at most once a minute; `meshcache status --slow` lists "
                "others%s",
                *(call.operation, call.cache, call.seconds, cause, host, hint),
            )

    def list_slow(self) -> list[dict[str, Any]]:
        """Return the slow log, with the age of each entry in seconds."""
        calls = [each for kept in self._slow.values() for each in kept.copy()]
        return [{"age": monotonic() - at, **call._asdict()} for at, call in calls]

    def stats(self) -> dict[str, dict[str, int]]:
        """Return the sections `calls` and `slow` of `Node.stats`."""
        calls: dict[str, int] = {}
        for operation, row in self._histograms.items():
            calls.update(zip(HISTOGRAM_KEYS[operation], row, strict=True))
        return {"calls": calls, "slow": self._counts.copy()}


def collect_slow_calls(
    reports: Iterable[Mapping[str, Any]], members: Iterable[Member] = ()
) -> list[dict[str, Any]]:
    """Return the slow logs in members' reports as one, newest first.

    A `host` among the *members* gets its label. `short_of_cpu` says why the host that a
    call waited for lacked CPU then, if it did.
    """
    found: list[dict[str, Any]] = []
    earlier: dict[object, dict[str, Any]] = {}
    by_host: dict[str, list[Shortage]] = {}
    for report in reports:
        found += (c | {"process": report["process"]} for c in report.get("slow", ()))
        # Each process of a host reports the calls of those that have stopped.
        for call in report.get("environment", {}).get("earlier_slow", ()):
            earlier[identify_call(call)] = call
        if shortages := read_shortages(report):
            by_host.setdefault(report["environment"]["host_id"], []).extend(shortages)
    labels = label_hosts(members)
    calls: list[dict[str, Any]] = [
        call | {"host": labels.get(call["host_id"], call.get("host"))}
        for call in (*found, *earlier.values())
    ]
    for call in calls:
        shortages = by_host.get(call["host_id"], [])
        call["short_of_cpu"] = explain_wait(shortages, call["age"], call["seconds"])
    return sorted(calls, key=lambda call: call["age"])


def identify_call(call: Mapping[str, Any]) -> tuple[object, ...]:
    """Return what is equal in all reports of one slow call."""
    return call["process"], call["seconds"], call["hash"]


def select_slow_calls(calls: list[dict[str, Any]], limit: int) -> list[dict[str, Any]]:
    """Return at most *limit* of them, in their order, with the newest of each cause."""
    counts = Counter[tuple[str, str | None]]()
    ranked = []
    for place, call in enumerate(calls):
        counts[cause := (call["waited_for"], call["host_id"])] += 1
        ranked.append((counts[cause], place))
    return [calls[place] for place in sorted(p for _, p in sorted(ranked)[:limit])]


def describe_omissions(reports: Iterable[Mapping[str, Any]], shown: int) -> str:
    """Return a sentence if members have had more slow calls than are *shown*."""
    total = sum(sum(each["stats"].get("slow", {}).values()) for each in reports)
    if total <= shown:
        return ""
    return (
        f"Showing {shown:,} of {total:,} slow calls, newest first. A process keeps its "
        f"last {MAX_SLOW_CALLS} for each cause."
    )


def describe_delays(
    calls: Iterable[Mapping[str, Any]], live_hosts: Iterable[bytes]
) -> dict[str, str]:
    """Return a sentence about each live host that keeps others waiting, by its id."""
    by_host: dict[str, list[Mapping[str, Any]]] = {h.hex(): [] for h in live_hosts}
    for call in calls:
        if call["waited_for"] in _HOST_CAUSES and call["age"] < DELAY_WINDOW:
            by_host.get(call["host_id"], []).append(call)
    found = {}
    for host_id, held in by_host.items():
        if (seconds := sum(call["seconds"] for call in held)) >= DELAY_SECONDS:
            ((role, _),) = Counter(call["waited_for"] for call in held).most_common(1)
            found[host_id] = (
                f"{held[0]['host']} has kept {len(held)} call(s) waiting for "
                f"{seconds:.1f} s in the last five minutes, as their key's {role}"
            )
            if causes := [*filter(None, (call["short_of_cpu"] for call in held))]:
                found[host_id] += (
                    f"; it was short of CPU during {len(causes)} of them ({causes[0]})"
                )
    return found
