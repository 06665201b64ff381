"""A node's report for the dashboard and the command line, as JSON.

    {
      "process": "gunicorn 4711",
      "at": seconds of this process's clock,
      "stats": `Node.stats`, without its "caches",
      "caches": the host's raw counts by cache; see `figures`,
      "dependencies": the host's rows; see `dependencies`,
      "environment": the facts for `meshcache doctor`; see `environment`,
      "hottest": [{"cache", "hash", "key", "partition", "reads"}, ...],
      "slow": the slow log; see `calls.SlowCall`,
      "arriving": "", "leaving": ""
    }

`process` is the program without its arguments, and its pid. `hottest` are the keys that
this process reads most from its near cache, with reads a second; `hash` identifies a
key without revealing it. The last two are the partitions that move between hosts:
hexadecimal, a bit for each; empty for none.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Hashable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from meshcache.clock import monotonic
from meshcache.codec.keys import decode_key
from meshcache.errors import KeyRefused
from meshcache.hashing import partition_of
from meshcache.redaction import redact_hash
from meshcache.runtime.metrics.dependencies import Rows
from meshcache.runtime.metrics.figures import Counts
from meshcache.store.near import NearEntry, Read, count_reads
from meshcache.store.partitions import State, pack, state_of
from meshcache.threads import allocate_lock

SAMPLE_SECONDS: Final = 0.1
"""Seconds for which reads are counted."""
MAX_HOT_KEYS: Final = 20
"""The number of hot keys in a report."""
MAX_PROGRAM_LENGTH: Final = 40
"""The maximum length of a program name in a report."""
MAX_KEY_LENGTH: Final = 200
"""The maximum length of a key in a report."""

_MOVES: Final = {
    State.PRECOPY: "arriving",
    State.ARRIVING: "arriving",
    State.LEAVING: "leaving",
}


def sample_hot_keys(
    caches: Iterable[tuple[str, dict[Hashable, NearEntry]]],
) -> list[dict[str, Any]]:
    """Sample reads briefly; return the most read keys of the named near caches."""
    known = list({id(entries): (name, entries) for name, entries in caches}.values())
    began = monotonic()
    found = count_reads((entries for _, entries in known), _wait)
    seconds = monotonic() - began
    found.sort(key=lambda read: -read.reads)
    return [
        _describe_hot_key(known[read.shelf][0], read, seconds)
        for read in found[:MAX_HOT_KEYS]
    ]


def _describe_hot_key(cache: str, read: Read, seconds: float) -> dict[str, Any]:
    key = _readable(read.key)
    return {
        "cache": cache,
        "hash": redact_hash(read.hashed),
        "key": key[:MAX_KEY_LENGTH],
        "partition": partition_of(read.hashed),
        "reads": round(read.reads / seconds, 1),
    }


def _wait() -> None:
    # Not `sleep`, which gevent may have replaced: this thread has no greenlets.
    gate = allocate_lock()
    gate.acquire()
    gate.acquire(timeout=SAMPLE_SECONDS)


def _readable(near_key: Hashable) -> str:
    """Return a readable form of a key, if this process knows one."""
    if type(near_key) is bytes:
        try:
            return repr(decode_key(near_key))
        except KeyRefused:
            return near_key.hex()
    return repr(near_key)


def describe_moves(floors: Sequence[int]) -> dict[str, str]:
    """Return which partitions are on their way to this host, and which leave it."""
    found: dict[str, list[int]] = {"arriving": [], "leaving": []}
    for partition, word in enumerate(floors):
        name = _MOVES.get(state_of(word))
        if name:
            found[name].append(partition)
    return {name: pack(some).hex() if some else "" for name, some in found.items()}


def encode_report(
    stats: Mapping[str, Any],
    keys: list[dict[str, Any]],
    floors: Sequence[int],
    caches: Counts,
    environment: Mapping[str, Any] | None = None,
    *,
    slow: Sequence[Mapping[str, Any]] = (),
    dependencies: Rows | None = None,
) -> bytes:
    """Return the report as JSON."""
    report = {
        "process": name_process(),
        "at": monotonic(),
        "stats": stats,
        "caches": caches,
        "dependencies": dependencies or {},
        "environment": environment or {},
        "hottest": keys,
        "slow": slow,
        **describe_moves(floors),
    }
    return json.dumps(report).encode()


def name_process() -> str:
    """Return this process's program and pid."""
    return f"{find_program_name(sys.argv)} {os.getpid()}"


def find_program_name(arguments: Sequence[str]) -> str:
    """Return the name of the program that was started with *arguments*."""
    ran = Path(arguments[0] if arguments else "")
    # `python -m uvicorn` runs uvicorn/__main__.py.
    name = ran.parent.name if ran.name == "__main__.py" else ran.name
    return name[:MAX_PROGRAM_LENGTH] if name not in {"", "-", "-c", "-m"} else "python"
