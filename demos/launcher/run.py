"""Set up a run of the demo, and report its result."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

from airports.database import build
from rich.console import Console

from launcher.checks import broken, check
from launcher.control import Fleet
from launcher.draw import verdict
from launcher.job import Job
from launcher.scenario import Scenario
from launcher.screen import screen_on
from launcher.timeline import Timeline

if TYPE_CHECKING:
    from collections.abc import Callable

    from launcher.scenario import Plan
    from launcher.summary import Summary

__all__ = ["run"]

_STATUS_FILE: Final = "flight-status"
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - a folder of its own is made there


def run(plan: Plan, script: Path, *, as_json: bool) -> int:
    """Run the demo as planned and report on it; return the exit code.

    `script` is what a worker is started with, under `--worker` and its job.
    """
    # With --json standard output belongs to the one object at the end.
    console = Console(stderr=as_json)
    shared = _SHARED_MEMORY if os.access(_SHARED_MEMORY, os.W_OK) else None
    # Unique, so that demos on one machine do not meet.
    cluster = f"demo-{os.getpid()}-{secrets.token_hex(4)}"
    dashboard = f"{_find_command()} dashboard --cluster {cluster}"
    with (
        TemporaryDirectory(
            prefix="meshcache-demo-", dir=shared, ignore_cleanup_errors=True
        ) as stores,
        screen_on(console, dashboard) as screen,
    ):
        fleet = Fleet(_commands(plan, script, cluster, Path(stores)))
        timeline = Timeline(fleet, screen, plan.nodes, plan.hosts)
        scenario = Scenario(plan, fleet, timeline, Path(stores, _STATUS_FILE))
        try:
            scenario.run()
            timeline.close()
        finally:
            fleet.close()
    return _report(scenario.summary(), fleet, console, as_json=as_json)


def _find_command() -> str:
    """Return how to run this installation's `meshcache` from the current folder."""
    script = Path(sys.executable).with_name("meshcache")
    if not script.exists():
        return f"{shlex.quote(sys.executable)} -m meshcache"
    if script.parent.parent.is_relative_to(Path.cwd()):
        script = script.relative_to(Path.cwd())
    return shlex.quote(str(script))


def _commands(
    plan: Plan, script: Path, cluster: str, stores: Path
) -> Callable[[int], list[str]]:
    database = str(build())

    def command(slot: int) -> list[str]:
        store = stores / f"host-{slot % plan.hosts + 1}"
        store.mkdir(mode=0o700, exist_ok=True)
        job = Job(
            cluster,
            database,
            slot,
            plan.nodes,
            str(store),
            plan.rate,
            plan.trace,
            str(stores / _STATUS_FILE),
        )
        return [sys.executable, str(script), "--worker", job.write()]

    return command


def _report(summary: Summary, fleet: Fleet, console: Console, *, as_json: bool) -> int:
    promises = check(summary)
    console.print()
    console.print(verdict(promises))
    if as_json:
        names = [promise.name for promise in broken(promises)]
        print(json.dumps(summary.as_json() | {"broken": names}, indent=2))
    for promise in broken(promises):
        print(f"failed check: {promise.name}: {promise.detail}", file=sys.stderr)
    for worker in fleet.crashed:
        print(f"{worker.label} said:\n{worker.last_words}", file=sys.stderr)
    return 1 if broken(promises) else 0
