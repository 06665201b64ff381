"""Check the summary of a run against the cache's guarantees."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from launcher.summary import Summary

__all__ = [
    "CONVERGE_S",
    "DETECT_S",
    "READ_S",
    "REJOIN_S",
    "Promise",
    "broken",
    "check",
]

CONVERGE_S: Final = 20.0
DETECT_S: Final = 15.0
REJOIN_S: Final = CONVERGE_S  # Both include the start of the processes.
READ_S: Final = 1.0
"""The single timeout that a read may wait for when a peer fails."""

_BUSY_S: Final = 0.5  # what a machine with fewer cores than workers may add


class Promise(NamedTuple):
    """One check: its name, whether it passed, and the measurements."""

    name: str
    kept: bool
    detail: str


def check(run: Summary) -> list[Promise]:
    """Return the result of every check that applies to a run."""
    promises = [_converged(run), _loaded_once(run), _answered(run), _in_time(run)]
    promises += [_invalidated(run)]
    if run.kill:
        promises += [_costs_nothing(run)] if run.nodes > run.hosts else []
        if run.hosts > 1:
            promises += [_noticed(run), _owned_again(run), _backed_up(run)]
        promises += [_rejoined(run)]
    return [*promises, _nobody_left(run)]


def broken(promises: list[Promise]) -> list[Promise]:
    """Return the checks that failed."""
    return [promise for promise in promises if not promise.kept]


def _converged(run: Summary) -> Promise:
    return _within(
        f"all {run.nodes} processes find each other", run.converged_s, CONVERGE_S
    )


def _loaded_once(run: Summary) -> Promise:
    loads, keys = run.loads_before_kill, run.distinct_keys
    if loads is None:
        return Promise("every key is loaded once", kept=False, detail="not reached")
    kept = loads == keys > 0 and not run.not_once
    detail = f"{loads:,} loads of {keys:,} distinct keys"
    if run.not_once:
        detail += f" ({', '.join(run.not_once)})"
    return Promise("every key is loaded once", kept, detail)


def _answered(run: Summary) -> Promise:
    kept = run.requests > 0 and run.failed == run.wrong == 0
    detail = f"{run.failed:,} failed and {run.wrong:,} wrong of {run.requests:,}"
    if run.troubles:
        detail += f" ({run.troubles[-1]})"
    return Promise("every read succeeds", kept, detail)


def _in_time(run: Summary) -> Promise:
    limit = READ_S + run.slowest_load_s + _BUSY_S
    return Promise(
        "slowest read",
        run.slowest_read_s <= limit,
        f"{run.slowest_read_s:.2f} s, allowed {limit:.2f} s",
    )


def _costs_nothing(run: Summary) -> Promise:
    name = "a killed process costs no key"
    if run.moved_by_process is None or run.loads_by_process is None:
        return Promise(name, kept=False, detail="not reached")
    kept = run.moved_by_process == run.loads_by_process == 0
    detail = (
        f"{run.moved_by_process:,} partitions moved,"
        f" {run.loads_by_process:,} keys loaded again"
    )
    return Promise(name, kept, detail)


def _invalidated(run: Summary) -> Promise:
    name = "an invalidation reaches every host"
    cached, fresh = run.cached_before_invalidation, run.fresh_after_invalidation
    if cached is None or fresh is None:
        return Promise(name, kept=False, detail="not reached")
    detail = f"{fresh} of {run.nodes} processes read the new value"
    if cached != run.nodes:
        detail += f", but only {cached} had the old one"
    return Promise(name, cached == fresh == run.nodes, detail)


def _backed_up(run: Summary) -> Promise:
    name = "a killed host costs no key"
    keys, loads = run.keys_read_after_kill, run.loads_by_host
    if keys is None or loads is None:
        return Promise(name, kept=False, detail="not reached")
    detail = f"{keys:,} keys read, {loads:,} loaded again"
    return Promise(name, keys == run.distinct_keys and not loads, detail)


def _noticed(run: Summary) -> Promise:
    return _within("a killed host is noticed by all", run.detected_s, DETECT_S)


def _owned_again(run: Summary) -> Promise:
    name = "its partitions move to other hosts"
    if run.partitions_moved is None:
        return Promise(name, kept=False, detail="not reached")
    kept = run.partitions_moved > 0 and run.partitions_orphaned == 0
    detail = f"{run.partitions_moved:,} moved, {run.partitions_orphaned:,} ownerless"
    return Promise(name, kept, detail)


def _rejoined(run: Summary) -> Promise:
    return _within("restarted processes rejoin", run.rejoined_s, REJOIN_S)


def _nobody_left(run: Summary) -> Promise:
    trouble = [f"{label} ended too early" for label in run.crashed]
    trouble += [f"{label} had to be killed" for label in run.forced]
    trouble += [f"process {pid} still runs" for pid in run.left_behind]
    return Promise(
        "every process shuts down",
        not trouble,
        ", ".join(trouble) or "none left behind",
    )


def _within(name: str, took_s: float | None, limit_s: float) -> Promise:
    if took_s is None:
        return Promise(name, kept=False, detail=f"not within {limit_s:.0f} s")
    detail = f"{took_s:.2f} s, allowed {limit_s:.0f} s"
    return Promise(name, took_s <= limit_s, detail)
