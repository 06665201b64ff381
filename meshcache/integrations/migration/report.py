"""The command `meshcache_report`: both caches side by side, and a verdict."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import timedelta
from functools import partial
from math import ceil
from typing import Final, final

from meshcache.errors import SerializationError
from meshcache.integrations.migration.comparison import (
    Comparison,
    Outcome,
    Scope,
    wait_until_settled,
)
from meshcache.integrations.migration.figures import (
    Counts,
    find_percentile,
    list_durations,
    select_counts,
)
from meshcache.integrations.migration.mirror import FAILURES, Mirror
from meshcache.integrations.migration.shadow import SESSION_MARK, Shadow
from meshcache.integrations.migration.sides import UNREADABLE, Side, split_to_fit
from meshcache.integrations.migration.stages import (
    AFTER_SYNC,
    MESH,
    REDIS,
    Refused,
    Stage,
)
from meshcache.integrations.migration.sync import (
    Print,
    Progress,
    Target,
    check_scope,
    count_evictions,
    count_things,
    describe_outcomes,
    describe_strangers,
    find_processes,
    list_site_problems,
)

HELP: Final = "Compare Redis with meshcache, and say whether the next step is safe."
BACK_HELP: Final = "Judge the next step back to Redis."
RESET_HELP: Final = "Start the figures again, instead of reporting them."

_STEPS: Final = ("Redis alone", *Stage, "meshcache alone")
_MAX_NAMED: Final = 5
_MAX_FAILURE_SHARE: Final = 0.01
_MB: Final = 1_000_000
# The estimate of docs/how-to/memory.md.
_ENTRY_OVERHEAD: Final = 32
_MIN_ENTRY_BYTES: Final = 120
_HEADROOM: Final = 1.5
_TABLE_BYTES: Final = 2 * _MB
_VALUES_PER_STORE: Final = 8


def run_report(
    targets: Sequence[Target], write: Print, *, back: bool, reset: bool
) -> None:
    """Print the report of each cache, and whether its next step is safe.

    Raises:
        Refused: a next step is not safe.
    """
    if reset:
        for target in targets:
            try:
                target.pair.monitor.ledger.reset_counts(target.pair.monitor.stage)
            except FAILURES as error:
                raise Refused(f"{target.label}: Redis failed: {error!r}") from error
            write(f"{target.label}: the figures start again.")
        return
    reports = [_Report(target, write, back=back) for target in targets]
    for report in reports:
        report.run()
        write("")
    shortage = None if back else _report_size(reports, write)
    for report in reports:
        if shortage and report.has_sizes:
            report.problems.append(shortage)
        report.print_verdict()
    if any(report.problems for report in reports):
        raise Refused("the next step is not safe.")


def _report_size(reports: Sequence[_Report], write: Print) -> str | None:
    """Print the `max_bytes` for all caches; return a problem if the hosts have less."""
    if not (sized := [report for report in reports if report.has_sizes]):
        return None
    config, hosts = sized[0].pair.mesh.cache.node.config, sized[0].hosts
    remaining = max(1, hosts - 1)
    copies = min(1 + config.replicas, remaining)
    # Aliases with the same records have the same entries.
    sizes = {
        (each.pair.monitor.ledger.make_key(), each.pair.redis.prefix): each.total_bytes
        for each in sized
    }
    share = sum(sizes.values()) * _HEADROOM * copies / remaining + _TABLE_BYTES
    largest = max(report.largest_bytes for report in sized)
    needed = ceil(max(share, largest * _VALUES_PER_STORE) / _MB)
    write(
        f"Today's entries need MESHCACHE_MAX_BYTES={needed}MB, to fit on {remaining} "
        f"of {count_things(hosts, 'host')}{' with backups' * (copies > 1)}. "
        f"It is {config.max_bytes / _MB:.0f}MB.\n"
    )
    if share <= config.max_bytes:
        return None
    return f"meshcache would evict entries. Set MESHCACHE_MAX_BYTES={needed}MB or more"


@final
class _Report:
    """The report of one cache."""

    def __init__(self, target: Target, write: Print, *, back: bool) -> None:
        self._target, self._write, self._is_back = target, write, back
        self.pair = target.pair
        self._stage = self.pair.monitor.stage
        self._next = _STEPS[_STEPS.index(self._stage) + (-1 if back else 1)]
        if self._next is Stage.SHADOW:
            self._next = _STEPS[0]
        self.problems: list[str] = []
        self.has_sizes = False
        self.hosts = self.total_bytes = self.largest_bytes = 0
        self._entries = self._refused = 0
        self._named: list[str] = []

    def run(self) -> None:
        """Print the figures, and collect the problems."""
        self._write(f"{self._target.label}: {self._stage}")
        try:
            self._report_site()
            scope = self._target.find_scope()
            if not self._is_back:
                self._report_entries(scope)
            if isinstance(self.pair, Mirror) and self._next in AFTER_SYNC:
                self.problems += self._compare(self.pair, scope)
        except Refused as error:
            self.problems.append(str(error))
        except FAILURES as error:
            self.problems.append(f"the report was stopped by {error!r}")

    def print_verdict(self) -> None:
        """Print whether the next step is safe, and if not, why."""
        verdict = "NOT SAFE" if self.problems else "safe"
        self._write(f"{self._target.label}: the step to {self._next} is {verdict}.")
        notes = self.problems or [self._target.last_step] * (self._next == _STEPS[-1])
        for note in notes:
            lines = textwrap.wrap(f"{note}.", 84, break_on_hyphens=False)
            self._write("  - " + "\n    ".join(lines))

    def _report_site(self) -> None:
        pair, write = self.pair, self._write
        processes = find_processes(pair, write)
        self.hosts = len(wait_until_settled(pair.mesh))
        for stage, count in Counter(processes.values()).items():
            names = sorted({p.program for p in processes if processes[p] is stage})
            listed = ", ".join(map(repr, names[:_MAX_NAMED]))
            write(f"  {count_things(count, 'process')} in {stage}: {listed}")
        if not processes:
            write("  No running process has used this cache.")
        self.problems += filter(None, [describe_strangers(pair, processes)])
        self.problems += list_site_problems(pair, processes)
        if counts := pair.monitor.ledger.read_counts(self._stage):
            seconds = int(pair.monitor.ledger.read_time()) - counts["since"]
            share = pair.sample if isinstance(pair, Shadow) else 1
            span = timedelta(seconds=seconds)
            write(f"  Calls for {100 * share:g} % of the keys, in the last {span}:")
            for line in _format_table(counts):
                write(line)
            self._report_incidents(counts)

    def _report_incidents(self, counts: Counts) -> None:
        write = self._write
        for side, count in select_counts(counts, "partial_writes").items():
            write(f"  {count_things(count, 'write')} reached only {side}.")
        for side, count in select_counts(counts, "refused").items():
            write(f"  {side} refused {count_things(count, 'value')}.")
        for count in select_counts(counts, "dropped").values():
            write(f"  The background thread dropped {count_things(count, 'call')}.")
        if self._is_back:
            return
        if unsupported := sorted(select_counts(counts, "unsupported").items()):
            listed = ", ".join(f"{name} ({count:,})" for name, count in unsupported)
            self.problems.append(
                f"the site makes calls that meshcache lacks: {listed}. Move them to a "
                "cache that stays on Redis, and run meshcache_report --reset"
            )
        failures = counts.get(f"failures|{MESH}", 0)
        calls = sum(select_counts(counts, "calls", MESH).values())
        if failures > _MAX_FAILURE_SHARE * calls:
            self.problems.append(
                f"meshcache failed {count_things(failures, 'time')}. The logger "
                "meshcache.migration has the cause; when that is fixed, run "
                "meshcache_report --reset"
            )

    def _report_entries(self, scope: Scope) -> None:
        """Measure each value as meshcache stores it: Redis may have it compressed."""
        pair, progress = self.pair, Progress(self._write)
        side = pair.first if isinstance(pair, Mirror) else pair.redis
        for page in side.scan(scope.pattern):
            split_to_fit(partial(self._measure, side), [*filter(scope.is_mine, page)])
            progress(len(page))
        self.has_sizes = True
        self._write(
            f"  {side.name} has {count_things(self._entries, 'key')}: "
            f"{self.total_bytes / _MB:,.1f} MB in meshcache's format."
        )
        if self._refused:
            limit = pair.mesh.cache.node.config.max_value_bytes
            self.problems.append(
                f"meshcache cannot store {count_things(self._refused, 'value')}, such "
                f"as {', '.join(self._named)}. Values over max_value_bytes={limit} are "
                'too large: raise MESHCACHE_MAX_BYTES, or set the option "compress"'
            )

    def _measure(self, side: Side, keys: Sequence[str]) -> None:
        mesh = self.pair.mesh
        limit = mesh.cache.node.config.max_value_bytes
        overhead = len(mesh.cache.name) + _ENTRY_OVERHEAD
        for key, entry in side.read(keys).items():
            if entry is UNREADABLE:
                continue
            self._entries += 1
            try:
                size = mesh.measure(entry[0])
            except SerializationError:
                self._record_refused(key, "not serializable")
                continue
            self.total_bytes += max(_MIN_ENTRY_BYTES, len(key) + size + overhead)
            self.largest_bytes = max(self.largest_bytes, size)
            if size > limit:
                self._record_refused(key, f"{size:,} bytes")

    def _record_refused(self, key: str, reason: str) -> None:
        self._refused += 1
        if len(self._named) < _MAX_NAMED:  # A session's key is a credential.
            name = "a session" if SESSION_MARK in key else repr(key[:80])
            self._named.append(f"{name} ({reason})")

    def _compare(self, mirror: Mirror, scope: Scope) -> Iterator[str]:
        """Yield what keeps the second cache from answering."""
        ledger, first = mirror.monitor.ledger, mirror.first.name
        if unfinished := mirror.mutexes.count_expired():
            self._write(
                f"  {count_things(unfinished, 'write')} may have reached only one "
                "cache, because a process was killed or is stalled."
            )
        if ledger.read_state() not in AFTER_SYNC.values():
            yield "meshcache_sync has not run since every process was in this stage"
            return
        counts = Comparison(mirror, scope, Progress(self._write), repairs=False).run()
        self._write(describe_outcomes(mirror, counts))
        check_scope(self._target, counts)
        unequal = counts[Outcome.MISSING] + counts[Outcome.DIFFERENT]
        if (
            counts[Outcome.LEFTOVER]
            and count_evictions(mirror) > ledger.read_evictions()
        ):
            self._write(
                f"  {first} evicts keys, so those that it lacks are not held against "
                "the step."
            )
        else:
            unequal += counts[Outcome.LEFTOVER]
        if unequal:
            yield (
                f"the caches differ in {count_things(unequal, 'key')}. Run "
                "meshcache_sync. If they then differ again, a process still uses "
                f"{first} alone, or {mirror.second.name} evicts keys"
            )


def _format_table(counts: Counts) -> Iterator[str]:
    redis, mesh = _format_column(counts, REDIS), _format_column(counts, MESH)
    yield f"{REDIS:>28}{MESH:>14}"
    for title in redis:
        yield f"    {title:10}{redis[title]:>14}{mesh[title]:>14}"


def _format_column(counts: Counts, side: str) -> dict[str, str]:
    hits = counts.get(f"hits|{side}", 0)
    keys = hits + counts.get(f"misses|{side}", 0)
    column = {"hit ratio": f"{100 * hits / keys:.1f} %" if keys else "-"}
    for operation in ("read", "write"):
        durations = list_durations(counts, side, operation)
        column[f"{operation}s"] = f"{sum(count for _, count in durations):,}"
        for percent in (50, 99):
            seconds = find_percentile(durations, percent)
            text = "-" if seconds is None else f"{1000 * seconds:,.3f} ms"
            column[f"{operation} p{percent}"] = text
    return column | {"failures": f"{counts.get(f'failures|{side}', 0):,}"}
