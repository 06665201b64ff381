"""One run: start a fleet, inject faults, and check what its processes recorded."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections import Counter
from itertools import islice
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from meshcache.engine.cluster.stability import IDLE_DELAY
from tests.fleet.faults import FAULTS, NEED_A_FIREWALL, NEED_BACKUPS
from tests.fleet.firewall import enter_namespace
from tests.fleet.fleet import Fleet, NoRecovery
from tests.fleet.history import read_history
from tests.fleet.rules import OUTBOX_SECONDS, check, find_splits, list_reads

WARM_UP_SECONDS = 3.0
QUIET_SHARE = 0.25
"""So many faults follow a quiet spell, and meet nodes that are idle."""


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


def inject_faults(fleet, kinds):
    """Inject each fault soon after the fleet is ready, and then let that settle."""
    start = monotonic()
    try:
        for index, kind in enumerate(kinds):
            if index:
                fleet.await_ready()
                time.sleep(fleet.rng.random() ** 3)
            FAULTS[kind](fleet, fleet.rng.sample(fleet.hosts, len(fleet.hosts)))
        fleet.settle()
    finally:
        fleet.record_fault(",".join(kinds), start)
    fleet.record_census()
    time.sleep(fleet.rng.uniform(0.5, 2.5))
    fleet.record_usage()


def choose_faults(run, fleet):
    """Yield the faults in random order, as long as the run can have them."""
    impossible = NEED_A_FIREWALL * (not fleet.has_firewall)
    impossible += NEED_BACKUPS * (not run.replicas)
    kinds = [kind for kind in run.faults if kind not in impossible]
    while kinds:
        yield from fleet.rng.sample(kinds, len(kinds))


def drive_fleet(run, fleet, folder):
    fleet.add_hosts()
    fleet.settle()
    fleet.record_census()
    (folder / "started").touch()
    time.sleep(WARM_UP_SECONDS)
    fleet.record_usage()
    end, kinds = monotonic() + run.seconds, choose_faults(run, fleet)
    while monotonic() < end and (some := [*islice(kinds, 1 + run.replicas)]):
        if fleet.rng.random() < QUIET_SHARE:
            time.sleep(IDLE_DELAY + 3)
        inject_faults(fleet, some)
    time.sleep(OUTBOX_SECONDS + 1)
    fleet.record_census()
    fleet.record_usage()


def record_run(run, folder):
    fleet = Fleet(run, folder, has_firewall=enter_namespace())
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
