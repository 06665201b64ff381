"""Count each lost result once, against what has invalidated it.

A store does not say why it lacks an entry. But every host has a mark for each
invalidated tag, so a process can tell what became of its own results. It compares them
with the marks when the figures are collected.

A mark shows only the last invalidation of its tag. So a result under `depends_on` is
also compared when its key is loaded again, before further writes hide the cause. If
several causes remain, the most frequent is the likeliest to have come first.

`arguments` deletes a key, which leaves no mark. Such a loss shows only as a load of a
key whose last result has neither a mark nor an expired TTL.

The counts have only the names of tables, caches, functions and scopes. A key, a tag's
name, a call's arguments and a scope's value can be a user's data, so they are left out.
"""

from __future__ import annotations

from _thread import RLock
from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, TypeAlias, final

from meshcache.clock import NEVER, monotonic, time_ns, version_at
from meshcache.codec.families import find_family, get_shared_bits
from meshcache.hashing import split_region
from meshcache.host.counters import MAX_DEPENDENCIES
from meshcache.model import Member, NodeId
from meshcache.runtime.loading.held import ANY_TABLE
from meshcache.runtime.metrics.counters import ReadCounters
from meshcache.runtime.metrics.figures import shorten_name
from meshcache.runtime.sources import Kind, Source, find_arguments, find_source
from meshcache.store.accounts import OTHER_NAME, fit_name, hash_name
from meshcache.store.shared import Shared

MAX_RESULTS: Final = 4096
MAX_TAGS: Final = 65_536
"""A process follows its newest results, up to so many and with so many tags in all."""

_MAX_DELAY: Final = version_at(10 * 10**9)
"""By how much an invalidation can be older than one that has arrived before it."""

_ANY_TABLE: Final = Source(Kind.TABLE, ANY_TABLE)
_ANY_TAG: Final = Source(Kind.TAG, "")
_CLEAR: Final = Source(Kind.CLEAR, "")
_RANKS: Final = {kind: rank for rank, kind in enumerate(Kind)}
_CAUSES: Final = {
    Kind.TABLE: "a write to the table {}",
    Kind.ARGUMENTS: "a write to the table {} (by arguments), or another removal",
    Kind.KEY: "a write to keys of the cache {}",
    Kind.CALL: "an invalidated call of {}",
    Kind.TAG: "an invalidated tag",
    Kind.CLEAR: "a clear",
}

Rows: TypeAlias = Mapping[str, int]
"""Counts by the result of `_make_key`, which can be added across processes and hosts.

A row with a function has the results that it has lost to a source. One without has the
invalidations of a table. That of a scope only shows that the function has it.
"""


_Fields: TypeAlias = tuple[str, ReadCounters, int, float, tuple[int, ...]]
"""Those of a `_Result` before its tags."""


@final
@dataclass(slots=True, eq=False)
class _Result:
    """A result that has more *tags* than the *declared* ones.

    Attributes:
        is_new: whether the rows may lack its sources.
        follows_delete: whether `arguments` has deleted the last result of its key.
    """

    region: str
    counters: ReadCounters
    version: int
    expires: float
    declared: tuple[int, ...]
    tags: Sequence[int]
    is_new: bool = True
    follows_delete: bool = False


@final
class DependencyLog:
    """The dependencies of the results that one running node has loaded. Thread-safe.

    A load takes no lock. Whoever removes a result from the log counts its loss.
    """

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        self._lock = RLock()
        self._results: dict[int, _Result] = {}
        self._replaced: deque[_Result] = deque(maxlen=MAX_RESULTS)
        self._queued: deque[tuple[int, _Fields, Sequence[int]]] = deque()
        self._new_tags = 0
        self._has_new = False
        self._checked = 0
        self._writes = Counter[Source]()
        self._last_marks: dict[Source, int] = {}
        self._rows: dict[str, int] = {}

    def follow(
        self, hashed: int, fields: _Fields, tags: Sequence[int], *, is_refresh: bool
    ) -> None:
        """Follow a result under `depends_on`, and count the last one of its key."""
        result = _Result(*fields, array("Q", tags))
        if (last := self._results.pop(hashed, None)) is not None:
            self._new_tags -= len(last.tags)
            if is_refresh:
                self._replaced.append(last)
            else:
                result.follows_delete = self._count_missing(last)
        if self._new_tags < MAX_TAGS and len(self._results) < 2 * MAX_RESULTS:
            self._new_tags += len(tags)
            self._results[hashed] = result
            self._has_new = True

    def follow_later(self, hashed: int, fields: _Fields, tags: Sequence[int]) -> None:
        """Queue any other result for `collect`, so that its miss pays less."""
        if len(self._queued) < MAX_RESULTS and self._new_tags < MAX_TAGS:
            self._new_tags += len(tags)
            self._queued.append((hashed, fields, array("Q", tags)))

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

    def collect(self) -> Rows:
        """Count the results that have been invalidated since; return all counts."""
        with self._lock:
            newest = max(self._shared.tag_version, self._shared.clear_version)
            if self._has_new or self._queued or newest != self._checked:
                self._has_new = False
                self._new_tags = 0
                replaced = self._take_queues()
                self._add_sources([*replaced, *self._results.copy().values()])
                self._count_losses(replaced)
                self._drop_oldest()
                self._checked = newest
            return self._rows.copy()

    def _take_queues(self) -> list[_Result]:
        """Follow the queued results; return those that newer ones have replaced."""
        replaced = [self._replaced.popleft() for _ in range(len(self._replaced))]
        for _ in range(len(self._queued)):
            hashed, fields, tags = self._queued.popleft()
            if (last := self._results.pop(hashed, None)) is not None:
                replaced.append(last)
            self._results[hashed] = _Result(*fields, tags)
        return replaced

    def _add_sources(self, results: list[_Result]) -> None:
        by_region = defaultdict[str, set[int]](set)
        for result in results:
            if result.is_new:
                result.is_new = False
                by_region[result.region].update(result.tags)
        for region, tags in by_region.items():
            # Each result under `depends_on` has the tag of any table.
            usual = None, _ANY_TABLE, Source(Kind.CALL, region)
            tags.difference_update(_list_clear_tags(region))
            for source in {*map(find_source, tags)}.difference(usual):
                assert source is not None
                self._add(_make_key(region, source), 0)

    def _count_losses(self, replaced: list[_Result]) -> None:
        followed = self._results.copy()
        results = [*replaced, *followed.values()]
        tags = set[int]().union(*(result.tags for result in results))
        for region in {result.region for result in results}:
            tags.update(_list_clear_tags(region))
        marks = self._read_marks(tags, 0)
        for result in replaced:
            self._count_loss(result, self._select_marks(result, marks))
        now = monotonic()
        for hashed, result in followed.items():
            own = self._select_marks(result, marks)
            if (own or result.expires <= now) and self._remove(hashed, result):
                self._count_loss(result, own)

    def _remove(self, hashed: int, result: _Result) -> bool:
        """Stop following a result; return False if a load has just replaced it."""
        found = self._results.pop(hashed, None)
        if found is not None and found is not result:
            self._results.setdefault(hashed, found)
        return found is result

    def _drop_oldest(self) -> None:
        tags = 0
        for kept, (hashed, result) in enumerate(reversed(self._results.copy().items())):
            if kept >= MAX_RESULTS or tags >= MAX_TAGS:
                self._remove(hashed, result)
            tags += len(result.tags)

    def _read_marks(self, tags: Iterable[int], version: int) -> dict[int, int]:
        """Return the mark of each tag that has been invalidated since *version*."""
        # Marks are exact only for recent versions, and older ones have been checked.
        version = max(version, self._checked - _MAX_DELAY)
        table = self._shared.tags
        read_bound = table.read_bound
        return {
            tag: table.find_mark(tag) or read_bound(tag) - 1
            for tag in tags
            if version < read_bound(tag) and table.covers(version, (tag,))
        }

    def _list_tags(self, result: _Result) -> Sequence[int]:
        """Return the tags of a result, and after a clear those that date it."""
        if self._shared.covers_key(result.version, result.region.encode() + b"\0"):
            return *result.tags, *_list_clear_tags(result.region)
        return result.tags

    def _select_marks(
        self, result: _Result, marks: Mapping[int, int]
    ) -> dict[int, int]:
        tags = marks.keys() & self._list_tags(result)
        return {tag: marks[tag] for tag in tags if marks[tag] >= result.version}

    def _count_missing(self, result: _Result) -> bool:
        """Count a result whose key was found empty; return whether it was deleted."""
        if marks := self._read_marks(self._list_tags(result), result.version):
            self._count_loss(result, marks)
            return False
        source = find_arguments(result.region, result.tags)
        if source is None or result.expires <= monotonic():
            return False
        self._count_write(source, result.version)
        self._add(_make_key(result.region, source), 1)
        return True

    def _count_loss(self, result: _Result, marks: Mapping[int, int]) -> None:
        """Count a result for the likeliest of the invalidations that have hit it."""
        end = _find_last_version(result)
        by_mark = defaultdict[int, set[Source]](set)
        for tag, mark in marks.items():
            if mark <= end and (source := _find_cause(result, tag)) is not None:
                by_mark[mark].add(source)
        causes = []
        for mark in sorted(by_mark):
            causes.append(min(by_mark[mark], key=lambda s: (_RANKS[s.kind], s.name)))
            self._count_write(causes[-1], mark)
        if not causes:
            return
        if result.follows_delete:  # Another delete would have left no trace.
            causes += filter(None, [find_arguments(result.region, result.tags)])
        cause = max(causes, key=self._writes.__getitem__)
        self._add(_make_key(result.region, cause), 1)
        # A cache has already counted its own clears, deletes and declared tags.
        is_gained = not marks.keys() <= {*result.declared}
        if is_gained and cause.kind not in {Kind.CLEAR, Kind.ARGUMENTS}:
            result.counters.invalidations()

    def _count_write(self, source: Source, mark: int) -> None:
        if mark > self._last_marks.get(source, 0):
            if len(self._last_marks) >= MAX_DEPENDENCIES:
                self._last_marks.clear()
                self._writes.clear()
            self._last_marks[source] = mark
            self._writes[source] += 1


@lru_cache(maxsize=MAX_DEPENDENCIES)
def _list_clear_tags(region: str) -> tuple[int, int]:
    """Return the tags that a clear of a function, and of its cache, invalidates."""
    return find_family(region).whole, find_family(split_region(region)[0]).whole


def _find_last_version(result: _Result) -> float:
    """Return the version of the moment at which a result has expired, if it has."""
    seconds = monotonic() - result.expires
    return version_at(time_ns() - int(seconds * 1e9)) if seconds > 0 else NEVER


def _find_cause(result: _Result, tag: int) -> Source | None:
    """Return what an invalidated tag stands for; None for the call's `invalidate`."""
    of_function, of_cache = _list_clear_tags(result.region)
    if tag == of_cache:
        return _CLEAR
    if tag == of_function:
        return find_arguments(result.region, result.tags) or _CLEAR
    if tag in result.declared and get_shared_bits(tag) == get_shared_bits(of_function):
        return find_arguments(result.region, result.tags)
    return find_source(tag) or _ANY_TAG


@lru_cache(maxsize=MAX_DEPENDENCIES)
def _make_key(region: str, source: Source) -> str:
    if source.kind in {Kind.TABLE, Kind.ARGUMENTS}:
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
    if (loss["kind"], loss["name"]) == _ANY_TABLE:
        return "a write to unknown tables, or a lost record of tables"
    return _CAUSES.get(loss["kind"], "an unknown cause").format(loss["name"])
