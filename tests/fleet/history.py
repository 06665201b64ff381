"""What happened in a run, and the journals in which its processes record that.

Every process appends lines of JSON to its own file, so that a killed one loses nothing
and blocks nobody. All times are those of the machine's monotonic clock.
"""

from __future__ import annotations

import json
import math
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

TAGS = 3
"""A key is in the group `key % TAGS`, which in the cache "tagged" is also its tag."""


@dataclass
class Call:
    """One call of a cache. `cache` names a shape if that is not "object".

    `outcome` is "ok", "refused", "cancelled", "killed" or an error.
    """

    id: str
    worker: str
    kind: str
    cache: str
    keys: list[int]
    start: float
    end: float = math.inf
    outcome: str = "killed"
    result: Any = None
    owners: list[str | None] = field(default_factory=list)
    """For a write, the host to which each key was assigned."""
    held: Hold | None = None
    left: float | None = None
    """When it was cancelled. It ends once the background has finished it."""

    @property
    def host(self) -> str:
        return host_of(self.worker)


class Value(NamedTuple):
    """A value that a read returned. It was set by a call, loaded, or is corrupt."""

    key: int
    set_by: str | None = None
    loaded_at: float | None = None
    is_edited: bool = False


class Hold(NamedTuple):
    start: float
    end: float
    token: int


class Fault(NamedTuple):
    """It lasts until the fleet has settled, and then consists of `workers`."""

    kind: str
    start: float
    end: float
    workers: list[str]


class Outage(NamedTuple):
    """A worker is "paused" or "killed", or has "crashed" with all of its host.

    It is "down" while all hosts are stopped, "cut" while its host's packets are
    dropped, and "closed" while only the connections to its host are. A cut has also
    "halved" the cluster if that had only one other host with partitions. One that keeps
    the GIL is "stuck", and for its own calls also "paused".
    """

    kind: str
    worker: str
    start: float
    end: float

    @property
    def host(self) -> str:
        return host_of(self.worker)


class Death(NamedTuple):
    """The worker `judge` has declared `worker` dead."""

    time: float
    worker: str | None
    judge: str = ""


class Census(NamedTuple):
    """The untouched keys that were missing, and the host of each untouched key."""

    time: float
    missing: list[int]
    owners: list[str | None]


class Usage(NamedTuple):
    """What a worker of a settled fleet uses."""

    time: float
    worker: str
    threads: int
    descriptors: int
    kilobytes: int


@dataclass
class History:
    replicas: int = 0
    is_full: bool = False
    end: float = math.inf
    calls: list[Call] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    deaths: list[Death] = field(default_factory=list)
    censuses: list[Census] = field(default_factory=list)
    usage: list[Usage] = field(default_factory=list)
    problems: list[tuple[str, str]] = field(default_factory=list)
    """Violations that need no rule, such as a worker's exit status."""


def host_of(worker: str) -> str:
    """Return "h2" for "h2w5"."""
    return worker.partition("w")[0]


class Journal:
    def __init__(self, folder: Path, name: str) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self.descriptor = os.open(folder / f"{name}.journal", flags, 0o600)

    def write(self, event: str, *fields: object) -> None:
        os.write(self.descriptor, json.dumps([event, *fields]).encode() + b"\n")


def read_events(folder: Path) -> dict[str, list[list[Any]]]:
    events: dict[str, list[list[Any]]] = {}
    for path in folder.glob("*.journal"):
        # What follows the last line break was being written when the process died.
        for line in path.read_text().split("\n")[:-1]:
            event, *fields = json.loads(line)
            events.setdefault(event, []).append(fields)
    return events


def read_history(folder: Path) -> History:
    events = read_events(folder)

    def rows(event):
        return events.get(event, ())

    replicas, is_full, run_end = events["run"][0]
    workers = {node: worker for worker, node, _ in rows("node")}
    hosts = {store: host_of(worker) for worker, _, store in rows("node")}
    calls = {fields[0]: Call(*fields) for fields in rows("begin")}
    for name, end, outcome, result, owners in rows("end"):
        if end > run_end:  # The workers were being killed.
            continue
        call = calls[name]
        call.end, call.outcome, call.result = end, outcome, result
        call.owners = [*map(hosts.get, owners)]
    for name, time in rows("left"):
        calls[name].left = time
    for name, *fields in rows("held"):
        hold = Hold(*fields)
        calls[name].held = hold if hold.start < run_end else None
    return History(
        replicas,
        is_full,
        run_end,
        calls=sorted(calls.values(), key=lambda call: call.start),
        faults=[Fault(*fields) for fields in rows("fault")],
        outages=[Outage(*fields) for fields in rows("outage")],
        deaths=[Death(at, workers.get(node), by) for at, node, by in rows("death")],
        censuses=[
            Census(time, missing, [*map(hosts.get, owners)])
            for time, missing, owners in rows("census")
        ],
        usage=[Usage(*fields) for fields in rows("usage")],
        problems=[(rule, text) for rule, text in rows("problem")],
    )
