"""One run: start a fleet, inject faults, and check what its processes recorded."""

from __future__ import annotations

import importlib
import os
import shutil
import tempfile
import time
from collections import Counter
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from tests.fleet.faults import FAULTS
from tests.fleet.fleet import Fleet, NoRecovery
from tests.fleet.history import read_history
from tests.fleet.rules import OUTBOX_SECONDS, check, find_splits, list_reads

WARM_UP_SECONDS = 3.0
PRELOADED = "ssl", "meshcache.runtime.cluster", "meshcache.transport.certificates"
"""What each node would import when it starts."""


class Run(NamedTuple):
    """It injects each of its faults before it repeats one, until the time is over."""

    seed: int = 1
    seconds: float = 60.0
    replicas: int = 0
    is_full: bool = False
    faults: tuple[str, ...] = (*FAULTS,)
    defects: tuple[str, ...] = ()

    @property
    def name(self):
        return f"seed{self.seed}-replicas{self.replicas}" + "-full" * self.is_full


def inject_fault(fleet, kind):
    start = monotonic()
    try:
        FAULTS[kind](fleet, fleet.rng.sample(fleet.hosts, len(fleet.hosts)))
        fleet.settle()
    finally:
        fleet.record_fault(kind, start)
    fleet.record_census()
    time.sleep(fleet.rng.uniform(0.5, 2.5))
    fleet.record_usage()


def drive_fleet(run, fleet, folder):
    fleet.add_hosts()
    fleet.settle()
    fleet.record_census()
    (folder / "started").touch()
    time.sleep(WARM_UP_SECONDS)
    fleet.record_usage()
    end, kinds = monotonic() + run.seconds, []
    while monotonic() < end:
        kinds = kinds or fleet.rng.sample(run.faults, len(run.faults))
        inject_fault(fleet, kinds.pop())
    time.sleep(OUTBOX_SECONDS + 1)
    fleet.record_census()
    fleet.record_usage()


def record_run(run, folder):
    for module in PRELOADED:
        importlib.import_module(module)
    fleet = Fleet(run, folder)
    try:
        drive_fleet(run, fleet, folder)
    except NoRecovery as error:
        fleet.journal.write("problem", "no recovery", str(error))
        fleet.dump_stacks()
    finally:
        fleet.journal.write("run", run.replicas, run.is_full, monotonic())
        fleet.close()
        shutil.rmtree(folder / "hosts")  # The stores would linger.


def summarize(history):
    failed = Counter(call.outcome for call in history.calls)
    del failed["ok"], failed["refused"], failed["killed"]
    return (
        f"{len(history.calls)} calls, {len(list_reads(history))} values, "
        f"{len(history.faults)} faults, {len(find_splits(history))} splits, "
        f"failed {dict(failed)}"
    )


def judge(folder):
    """Return whether a recorded run has kept every promise, and the verdict's text.

    The details of violations go to the file "report".
    """
    history = read_history(folder)
    violations = check(history)
    lines = [f"{rule}: {text}" for rule, text in violations]
    events = sorted(history.faults + history.outages, key=lambda event: event.start)
    (folder / "report").write_text("\n".join([*lines, *map(str, events), ""]))
    counts = dict(Counter(rule for rule, _ in violations))
    verdict = f"VIOLATED {counts}" if violations else "KEPT"
    return not violations, f"{verdict}; {summarize(history)}"


def execute(run, logs):
    """Print the verdict of a run, and return whether it has kept every promise."""
    with tempfile.TemporaryDirectory(prefix="fleet-", dir="/dev/shm") as name:
        folder = Path(name)
        record_run(run, folder)
        is_kept, verdict = judge(folder)
        verdict += f", load {os.getloadavg()[0]:.1f}"
        if not is_kept:
            kept = shutil.copytree(folder, logs / f"{run.name}-{folder.name[6:]}")
            verdict += f"; see {kept}/report"
    print(f"{run.name}: {verdict}", flush=True)
    return is_kept
