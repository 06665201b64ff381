"""Count what ends the results of each function: tables, inner calls and tags.

A store does not say why it lacks an entry. But every host learns of every invalidated
tag, so a process can tell what became of its own results. A miss only adds its result
to a queue. Whoever collects the figures later compares those with the host's marks.

The counts have only the names of tables, functions and scopes. A tag's name, a call's
arguments and a scope's value can be a user's data, so they are left out.
"""

from __future__ import annotations

from _thread import RLock
from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeAlias, final

from meshcache.clock import version_at
from meshcache.codec.families import find_family
from meshcache.hashing import split_region
from meshcache.host.counters import MAX_DEPENDENCIES
from meshcache.model import Member, NodeId
from meshcache.runtime.loading.held import ANY_TABLE
from meshcache.runtime.metrics.counters import ReadCounters
from meshcache.runtime.metrics.figures import shorten_name
from meshcache.runtime.sources import Kind, Source, find_source
from meshcache.store.accounts import OTHER_NAME, fit_name, hash_name
from meshcache.store.shared import Shared

MAX_RESULTS: Final = 4096
MAX_TAGS: Final = 65_536
"""A process follows its newest results, up to so many and with so many tags in all."""

_MAX_DELAY: Final = version_at(10 * 10**9)
"""By how much an invalidation can be older than one that has arrived before it."""

_ANY_TABLE: Final = Source(Kind.TABLE, ANY_TABLE)
_ANY_TAG: Final = Source(Kind.TAG, "")

Rows: TypeAlias = Mapping[str, int]
"""Counts by the result of `_make_key`, which can be added across processes and hosts.

A row with a function has the results that it has lost to a source. One without has the
invalidations of a table. That of a scope only shows that the function has it.
"""


class _Result(NamedTuple):
    region: str
    counters: ReadCounters
    hashed: int
    version: int
    expires: float
    declared: tuple[int, ...]
    tags: array[int]


@final
class DependencyLog:
    """The dependencies of the results that one running node has loaded. Thread-safe."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._new: deque[_Result] = deque()
        self._new_tags = 0
        self._followed: list[_Result] = []
        self._checked = 0
        self._rows: dict[str, int] = {}

    def follow(  # noqa: PLR0917 - a miss pays for keywords
        self,
        region: str,
        counters: ReadCounters,
        hashed: int,
        version: int,
        expires: float,
        declared: tuple[int, ...],
        tags: tuple[int, ...],
    ) -> None:
        """Follow a result, which has more *tags* than the *declared* ones."""
        if len(self._new) < MAX_RESULTS and self._new_tags < MAX_TAGS:
            self._new_tags += len(tags)
            entry = hashed, version, expires, declared, array("Q", tags)
            self._new.append(_Result(region, counters, *entry))

    def count_invalidation(self, table: str) -> None:
        """Count a commit that has written a table which loads have read."""
        self._add(_make_key("", Source(Kind.TABLE, table)), 1)

    def add_scopes(self, region: str, names: Iterable[str]) -> None:
        """Record that a function's results vary with these scopes."""
        for name in names:
            self._add(_make_key(region, Source(Kind.SCOPE, name)), 0)

    def _add(self, key: str, count: int) -> None:
        rows = self._rows
        if key not in rows and len(rows) >= MAX_DEPENDENCIES:
            key = OTHER_NAME
        rows.setdefault(key, 0)
        rows[key] += count  # The GIL is not released within an addition.

    def collect(self, shared: Shared, now: float) -> Rows:
        """Count the results that have been invalidated since; return all counts."""
        with self._lock:
            new = [self._new.popleft() for _ in range(len(self._new))]
            self._new_tags = 0
            self._add_sources(new)
            newest = max(shared.tag_version, shared.clear_version)
            if new or newest != self._checked:
                results = [r for r in (*self._followed, *new) if r.expires > now]
                self._followed = _keep_newest(self._count_losses(results, shared))
                self._checked = newest
            return self._rows.copy()

    def _add_sources(self, results: list[_Result]) -> None:
        by_region = defaultdict[str, set[int]](set)
        for result in results:
            by_region[result.region].update(result.tags)
        for region, tags in by_region.items():
            # Each result under `depends_on` has the tag of any table.
            usual = None, _ANY_TABLE, Source(Kind.CALL, region)
            for source in {*map(find_source, tags)}.difference(usual):
                assert source is not None
                self._add(_make_key(region, source), 0)

    def _count_losses(self, results: list[_Result], shared: Shared) -> list[_Result]:
        """Return the results that are still valid."""
        # Marks are exact only for recent versions, and older ones have been checked.
        floor = max(self._checked - _MAX_DELAY, 0)
        tags = set[int]().union(*(result.tags for result in results))
        marked = {tag for tag in tags if shared.tags.covers(floor, (tag,))}
        valid = []
        for result in results:
            version = max(result.version, floor)
            suspects = marked.intersection(result.tags)
            if dead := {t for t in suspects if shared.tags.covers(version, (t,))}:
                self._count_loss(result, dead)
            elif not shared.covers_key(version, result.region.encode() + b"\0"):
                valid.append(result)
        return valid

    def _count_loss(self, result: _Result, dead: set[int]) -> None:
        """Count a result for each cause, apart from its own invalidations."""
        names = result.region, split_region(result.region)[0]
        dead.difference_update(result.declared, (find_family(n).whole for n in names))
        if dead:
            result.counters.invalidations()
        for source in {find_source(tag) or _ANY_TAG for tag in dead}:
            self._add(_make_key(result.region, source), 1)


def _keep_newest(results: list[_Result]) -> list[_Result]:
    """Return the last result of each key, for as many keys as the bounds allow."""
    kept, tags = dict[int, _Result](), 0
    for result in reversed(results):
        if len(kept) >= MAX_RESULTS or tags >= MAX_TAGS:
            break
        if kept.setdefault(result.hashed, result) is result:
            tags += len(result.tags)
    return [*reversed(kept.values())]


@lru_cache(maxsize=MAX_DEPENDENCIES)
def _make_key(region: str, source: Source) -> str:
    if source.kind is Kind.TABLE:
        encoded = source.name.encode(errors="replace")
        name = fit_name(encoded, hash_name(encoded))
    else:
        name = shorten_name(source.name)
    return f"{source.kind}\0{shorten_name(region)}\0{name}".rstrip("\0")


# --- The figures that the rows stand for --------------------------------------------


def collect_host_rows(
    members: Iterable[Member], reports: Mapping[NodeId, Mapping[str, Any]]
) -> dict[bytes, Rows]:
    """Return each host's rows, from the greatest that its members have reported."""
    hosts: dict[bytes, dict[str, int]] = {}
    for member in members:
        for key, count in (
            reports.get(member.node_id, {}).get("dependencies", {}).items()
        ):
            rows = hosts.setdefault(member.host_id, {})
            rows[key] = max(count, rows.get(key, 0))
    return {**hosts}


def summarize_dependencies(parts: Iterable[Rows]) -> dict[str, Any]:
    """Add up rows, and return their figures with the greatest first.

    - `losses`: each `function` with the `kind` and `name` of something that it depends
      on, and how many `results` it has lost to that
    - `tables`: each `table`, its `invalidations`, and the `functions` that read it
    - `scopes`: each `function` and its `scopes`
    - `is_cut`: whether a host has had no room for some of them
    """
    totals = Counter[str]()
    for rows in parts:
        totals.update(rows)
    is_cut = totals.pop(OTHER_NAME, None) is not None
    losses: list[dict[str, Any]] = []
    tables: dict[str, dict[str, Any]] = {}
    scopes: dict[str, list[str]] = {}
    for key, count in sorted(totals.items()):
        kind, function, name, *_ = f"{key}\0\0".split("\0")
        if kind == Kind.SCOPE:
            scopes.setdefault(function, []).append(name)
        elif function:
            loss = {"function": function, "kind": kind, "name": name, "results": count}
            losses.append(loss)
        if kind == Kind.TABLE:
            empty = {"table": name, "invalidations": 0, "functions": []}
            table = tables.setdefault(name, empty)
            if function:
                table["functions"].append(function)
            else:
                table["invalidations"] = count
    return {
        "losses": sorted(losses, key=lambda loss: -loss["results"]),
        "tables": sorted(
            tables.values(), key=lambda t: (-t["invalidations"], t["table"])
        ),
        "scopes": [{"function": f, "scopes": names} for f, names in scopes.items()],
        "is_cut": is_cut,
    }


def nest_dependencies(rows: Rows) -> dict[str, Any]:
    """Return the figures as nested dicts of numbers, like the rest of `Node.stats`."""
    found = summarize_dependencies([rows])
    losses: dict[str, dict[str, dict[str, int]]] = {}
    for loss in found["losses"]:
        kinds = losses.setdefault(loss["function"], {})
        kinds.setdefault(loss["kind"], {})[loss["name"]] = loss["results"]
    return {
        "losses": losses,
        "tables": {each["table"]: each["invalidations"] for each in found["tables"]},
        "scopes": {
            s["function"]: dict.fromkeys(s["scopes"], 1) for s in found["scopes"]
        },
        "is_cut": int(found["is_cut"]),
    }


def describe_cause(loss: Mapping[str, Any]) -> str:
    """Return the words for what one of the `losses` is due to."""
    if loss["kind"] == Kind.CALL:
        return f"an invalidated call of {loss['name']}"
    if loss["kind"] == Kind.TAG:
        return "an invalidated tag, or a clear"
    if loss["name"] == ANY_TABLE:
        return "a write to unknown tables, or a lost record of tables"
    return f"a write to the table {loss['name']}"
