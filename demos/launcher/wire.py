"""The messages between launcher and worker: one JSON object per line, over pipes.

    launcher -> worker   Replay  Pause  Sync  ReadStatus  Invalidate  ReadAll  Stop
    worker -> launcher   Started  View  Progress  Asked  Loaded  Paused  Synced  Trouble
                         Answer

Messages that a worker sent before SIGKILL are still read, in order. End of file means
that the other side has exited.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Final, get_args

__all__ = [
    "Answer",
    "Asked",
    "Invalidate",
    "Loaded",
    "Message",
    "Pause",
    "Paused",
    "Progress",
    "ReadAll",
    "ReadStatus",
    "Replay",
    "Started",
    "Stop",
    "Sync",
    "Synced",
    "Trouble",
    "View",
    "decode",
    "encode",
]


@dataclass(frozen=True, slots=True)
class Replay:
    """Replay requests. With a limit, repeat only that many of the first ones."""

    limit: int | None


@dataclass(frozen=True, slots=True)
class Pause:
    """Pause after the current request; answered by `Paused`."""


@dataclass(frozen=True, slots=True)
class Sync:
    """Request a `Synced`, which follows all earlier messages."""


@dataclass(frozen=True, slots=True)
class ReadStatus:
    """Read the flight status through the cache. The `Answer` is that status."""


@dataclass(frozen=True, slots=True)
class Invalidate:
    """Invalidate the flight status, and then send an `Answer`."""


@dataclass(frozen=True, slots=True)
class ReadAll:
    """Read each slot's stream up to its position. The `Answer` counts the keys."""

    positions: list[int]


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of a command that is sent while the replay is paused."""

    value: str | int


@dataclass(frozen=True, slots=True)
class Stop:
    """Leave the cluster and end."""


@dataclass(frozen=True, slots=True)
class Started:
    """The node is open."""

    node: str


@dataclass(frozen=True, slots=True)
class View:
    """A node's view of the members and the partition owners.

    `owners` has one letter per partition: its owner's place in `order`, from
    `chr(48)` on. While nobody owns anything it is empty.
    """

    epoch: int
    states: dict[str, str]
    order: list[str]
    owners: str


@dataclass(frozen=True, slots=True)
class Progress:
    """Counters since the process began; `latency` is buckets by tier."""

    requests: int = 0
    failed: int = 0
    wrong: int = 0
    latency: dict[str, dict[str, int]] = field(default_factory=dict)
    slowest_read_ns: int = 0
    slowest_load_ns: int = 0
    evicted: int = 0
    is_backed_up: bool = False


@dataclass(frozen=True, slots=True)
class Asked:
    """Keys that this process asked for the first time."""

    keys: list[str]


@dataclass(frozen=True, slots=True)
class Loaded:
    """A loader ran in this process."""

    key: str


@dataclass(frozen=True, slots=True)
class Paused:
    """The replay has paused at this position of the stream."""

    position: int


@dataclass(frozen=True, slots=True)
class Synced:
    """The answer to `Sync`."""


@dataclass(frozen=True, slots=True)
class Trouble:
    """A request raised."""

    text: str


Message = (
    Replay
    | Pause
    | Sync
    | ReadStatus
    | Invalidate
    | ReadAll
    | Stop
    | Started
    | View
    | Progress
    | Asked
    | Loaded
    | Paused
    | Synced
    | Trouble
    | Answer
)
"""Anything that goes over the pipe."""

_KINDS: Final[dict[str, type[Message]]] = {
    kind.__name__: kind for kind in get_args(Message)
}


def encode(message: Message) -> str:
    """Return a message as one line."""
    return json.dumps({"is": type(message).__name__, **asdict(message)}) + "\n"


def decode(line: str) -> Message:
    """Return the message in a line."""
    fields = json.loads(line)
    return _KINDS[fields.pop("is")](**fields)
