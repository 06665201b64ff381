"""The command `meshcache_sync`, and the checks that it shares with the report."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias, cast, final

from redis import ResponseError

from meshcache.clock import monotonic
from meshcache.integrations.migration.comparison import (
    UNEQUAL,
    Comparison,
    Outcome,
    Scope,
    wait_until_settled,
)
from meshcache.integrations.migration.ledger import SILENCE_SECONDS, Process
from meshcache.integrations.migration.mirror import FAILURES, Mirror
from meshcache.integrations.migration.shadow import Shadow
from meshcache.integrations.migration.stages import (
    AFTER_SYNC,
    Refused,
    Stage,
    find_mistake,
)
from meshcache.model import State as MemberState
from meshcache.nodes import Node

Print: TypeAlias = Callable[[str], object]

HELP: Final = "Copy the cache that answers to the other one, so that both are equal."
CHECK_HELP: Final = "Only count the differences, and fail if there are any."
FORCE_HELP: Final = "Copy even if the stages were not taken in order."

_PROGRESS_INTERVAL: Final = 2.0
_MAX_NAMED: Final = 5


class Target(NamedTuple):
    """A cache that a command works on.

    Attributes:
        label: its name in the application's settings.
        pair: its two sides.
        find_scope: returns its keys, or raises `Refused`.
        keys_setting: the setting that overrides the scope.
        last_step: how to change the settings to meshcache alone.
    """

    label: str
    pair: Mirror | Shadow
    find_scope: Callable[[], Scope]
    keys_setting: str
    last_step: str


@final
class Progress:
    """Prints a running count every few seconds."""

    def __init__(self, write: Print) -> None:
        self._write, self._count = write, 0
        self._due_at = monotonic() + _PROGRESS_INTERVAL

    def __call__(self, keys: int) -> None:
        """Count some more keys."""
        self._count += keys
        if monotonic() >= self._due_at:
            self._due_at = monotonic() + _PROGRESS_INTERVAL
            self._write(f"  {self._count:,} keys read ...")


def run_sync(
    targets: Sequence[Target], write: Print, *, check: bool, force: bool
) -> None:
    """Make each cache equal on both sides, or only *check* whether it is.

    Raises:
        Refused: a cache is not equal in the end. The others were still done.
    """
    problems = []
    for target in targets:
        try:
            _sync(target, write, check=check, force=force)
        except Refused as error:
            problems.append(f"{target.label}: {error}.")
        except FAILURES as error:
            problems.append(f"{target.label}: stopped by {error!r}. Run it again.")
    if problems:
        raise Refused("\n".join(problems))
    if not check:
        write("Done. Run meshcache_report before the next deploy.")


def _sync(target: Target, write: Print, *, check: bool, force: bool) -> None:
    mirror = target.pair
    if not isinstance(mirror, Mirror):
        raise Refused(
            "the stage is shadow, in which the caches would not stay equal. Deploy "
            "redis-first to every process first"
        )
    scope, monitor = target.find_scope(), mirror.monitor
    first, second = mirror.first.name, mirror.second.name
    if check:
        write(f"{target.label}: comparing {first} with {second}")
        counts = Comparison(mirror, scope, Progress(write), repairs=False).run()
        write(describe_outcomes(mirror, counts))
        check_scope(target, counts)
        if unequal := sum(counts[each] for each in UNEQUAL):
            raise Refused(f"the caches differ in {count_things(unequal, 'key')}")
        return
    _check_site(mirror, write, force=force)
    write(f"{target.label}: copying from {first} to {second}")
    began, evictions = monitor.ledger.read_time(), count_evictions(mirror)
    mirror.mesh.open_sibling(Stage.SHADOW).cache.clear()
    mirror.mutexes.count_expired(remove=True)
    comparison = Comparison(mirror, scope, Progress(write), repairs=True)
    counts = comparison.run()
    write(describe_outcomes(mirror, counts, is_repaired=True))
    check_scope(target, counts)
    if monitor.ledger.read_last_report(Stage.SHADOW) > began and not force:
        raise Refused(
            "a process in shadow ran meanwhile, and wrote only Redis. Deploy this "
            "stage to scheduled jobs too, and run meshcache_sync again"
        )
    if not force and comparison.has_lost_keys():
        raise Refused(
            f"{second} has already lost some of the keys, so it is probably too "
            "small; meshcache_report gives their size. Pass --force to accept misses"
        )
    monitor.mark_mesh()
    monitor.ledger.record_sync(AFTER_SYNC[monitor.stage], evictions)


def _check_site(mirror: Mirror, write: Print, *, force: bool) -> None:
    """Refuse a sync that would not last, or would overwrite the better cache."""
    monitor, processes = mirror.monitor, find_processes(mirror, write)
    if strangers := describe_strangers(mirror, processes):
        raise Refused(strangers)
    if force:
        return
    if problem := next(list_site_problems(mirror, processes), None):
        raise Refused(problem)
    if mirror.first is mirror.mesh and not processes and not monitor.is_mesh_marked():
        raise Refused(
            "no process of the site is running, and this cluster has no record of a "
            "sync, so it may not have the site's entries. Run the command beside the "
            "site, or pass --force to overwrite Redis anyway"
        )


def find_processes(pair: Mirror | Shadow, write: Print) -> dict[Process, Stage]:
    """Return the site's processes and their stages.

    One in another stage must report again first, because it may have been killed. One
    outside the cluster gets the time to join.
    """
    monitor = pair.monitor
    ledger, has_explained = monitor.ledger, False
    wait_until_settled(pair.mesh)
    if monitor.is_running:
        monitor.report()
    began, end = ledger.read_time(), monotonic() + SILENCE_SECONDS + 1
    while True:
        hosts, processes, is_certain = _list_hosts(pair), {}, True
        for stage in sorted(Stage, key=lambda each: each is not monitor.stage):
            for process, seen in ledger.read_processes(stage).items():
                processes[process] = stage
                is_certain &= stage is monitor.stage or seen > began
                is_certain &= process.host_id in hosts
        if is_certain or monotonic() > end:
            return processes
        if not has_explained:
            has_explained = True
            write(f"Waiting up to {SILENCE_SECONDS} s to see which processes run ...")
        time.sleep(0.1)


def _list_hosts(pair: Mirror | Shadow) -> set[str]:
    members = pair.mesh.attach().members()
    return {"", *(m.host_id.hex() for m in members if m.state is not MemberState.DEAD)}


def describe_strangers(
    pair: Mirror | Shadow, processes: Collection[Process]
) -> str | None:
    """Return a message if some processes use another meshcache than this command."""
    hosts = _list_hosts(pair)
    if not (strangers := [each for each in processes if each.host_id not in hosts]):
        return None
    return (
        f"this command is not in one cluster with {_name_processes(strangers)}. Give "
        "all of them the same MESHCACHE_* variables, and run `meshcache doctor`"
    )


def list_site_problems(
    pair: Mirror | Shadow, processes: dict[Process, Stage]
) -> Iterator[str]:
    """Yield a message for processes in other stages, and for a skipped step."""
    monitor = pair.monitor
    for stage in Stage:
        others = [each for each in processes if processes[each] is stage]
        if others and stage is not monitor.stage:
            yield (
                f"this command is in {monitor.stage}, but {stage} is the stage of "
                f"{_name_processes(others)}. Deploy one stage to every process"
            )
    state = monitor.recover_state(monitor.ledger.read_state())
    if mistake := find_mistake(state, monitor.stage, processes.values()):
        yield mistake


def _name_processes(processes: Sequence[Process]) -> str:
    named, more = sorted(processes)[:_MAX_NAMED], len(processes) - _MAX_NAMED
    return ", ".join(map(str, named)) + (f" and {more} more" if more > 0 else "")


def check_scope(target: Target, counts: Counter[Outcome]) -> None:
    """Refuse a cache whose keys are not all in its scope."""
    if count := counts[Outcome.UNEXPECTED]:
        raise Refused(
            f"the cache has {count_things(count, 'key')} of another form than its "
            "settings give, so its keys in Redis cannot all be found. Set "
            f"{target.keys_setting} to a glob pattern that matches them and no others. "
            "If they look like the keys of another alias, give both the same LOCATION"
        )


def count_evictions(mirror: Mirror) -> int:
    """Return a number that grows when the first cache evicts a key."""
    if mirror.first is mirror.redis:
        with suppress(ResponseError):  # Some providers disable INFO.
            return int(mirror.redis.client.info("stats").get("evicted_keys", 0))
        return 0
    node = cast("Node", mirror.mesh.cache.node)
    stores = (each["stats"].get("store", {}) for each in node.reports().values())
    return max((int(each.get("evicted_unexpired", 0)) for each in stores), default=0)


def count_things(count: int, noun: str) -> str:
    """Return a number with its noun."""
    ending = "" if count == 1 else "es" if noun.endswith("s") else "s"
    return f"{count:,} {noun}{ending}"


def describe_outcomes(
    mirror: Mirror, counts: Counter[Outcome], *, is_repaired: bool = False
) -> str:
    """Return a line for each outcome."""
    first, second = mirror.first.name, mirror.second.name
    rows = {
        Outcome.EQUAL: ("equal", ""),
        Outcome.MISSING: (f"only in {first}", ": copied"),
        Outcome.DIFFERENT: ("with another value or TTL", ": copied"),
        Outcome.LEFTOVER: (f"only in {second}", ": deleted"),
        Outcome.REFUSED: (f"too large for {second}, or not serializable", ": left out"),
        Outcome.FOREIGN: ("not cached values, such as locks", ": left alone"),
    }
    return "\n".join(
        f"{counts[outcome]:11,} {text}{action if is_repaired else ''}"
        for outcome, (text, action) in rows.items()
        if counts[outcome] or outcome is Outcome.EQUAL
    )
