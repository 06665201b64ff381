"""Check real processes under faults against docs/guarantees.md.

    python -m tests.fleet --seeds 1-3 --replicas 1 --faults reload,crash
    python -m tests.fleet --long --parallel 4

Each run has three hosts of two workers, and prints one verdict. A seed fixes the faults
and the calls, but not their timing. The exit status is 1 if a promise was violated.
The faults `flap` and `only_send` need root and nftables, and are left out otherwise.
"""

from __future__ import annotations

import argparse
import multiprocessing
import signal
import sys
import tempfile
from contextlib import contextmanager
from multiprocessing.connection import wait
from pathlib import Path

from tests.fleet.defects import DEFECTS
from tests.fleet.faults import FAULTS
from tests.fleet.runs import Run, execute, judge
from tests.fleet.worker import die_with_parent

Process = multiprocessing.get_context("fork").Process


def parse_range(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def parse_names(known):
    def parse(text):
        names = tuple(known if text == "all" else text.split(","))
        if not {*names} <= {*known}:
            raise argparse.ArgumentTypeError(f"choose from all, {', '.join(known)}")
        return names

    return parse


def parse_options():
    parser = argparse.ArgumentParser(
        "python -m tests.fleet",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--seeds", type=parse_range, default="1", help="a number or a range")
    add("--replicas", type=parse_range, default="0", help="0, 1 or 0-1")
    add("--seconds", type=float, default=60, help="for how long faults begin")
    add(
        "--full",
        action="store_true",
        help="keep stores of 2 MB full, as every fifth seed does",
    )
    add("--busy", type=int, default=0, help="programs that compete for the CPU")
    add(
        "--faults",
        type=parse_names(FAULTS),
        default=(*FAULTS,),
        help=", ".join(FAULTS),
    )
    add("--defects", type=parse_names(DEFECTS), default=(), help=", ".join(DEFECTS))
    add(
        "--long",
        action="store_true",
        help="seeds 1-20, each with replicas 0 and 1; "
        "then five seeds beside two busy programs",
    )
    add("--parallel", type=int, default=1, help="runs at a time")
    add(
        "--logs",
        type=Path,
        default=Path(tempfile.gettempdir(), "meshcache-fleet"),
        help="where failed runs are kept (%(default)s)",
    )
    add("--recheck", type=Path, metavar="FOLDER", help="check a kept run again")
    return parser.parse_args()


def plan_rounds(options):
    """Return lists of runs, each with the number of busy programs beside them."""

    def make(seed, replicas):
        is_full = options.full or seed % 5 == 0
        common = options.faults, options.defects
        return Run(seed, options.seconds, replicas, is_full, *common)

    if not options.long:
        runs = [make(seed, n) for seed in options.seeds for n in options.replicas]
        return [(runs, options.busy)]
    quiet = [make(seed, n) for seed in range(1, 21) for n in (0, 1)]
    return [(quiet, 0), ([make(seed, seed % 2) for seed in range(21, 26)], 2)]


def spin():
    die_with_parent()
    while True:
        pass


@contextmanager
def busy_programs(count):
    programs = [Process(target=spin) for _ in range(count)]
    for program in programs:
        program.start()
    try:
        yield
    finally:
        for program in programs:
            program.kill()
            program.join()


def exit_with_verdict(run, logs):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # To clean up.
    die_with_parent(signal.SIGTERM)
    sys.exit(not execute(run, logs))


def count_failures(runs, options):
    """Give each run a process of its own, from which it forks its workers."""
    processes = [
        Process(target=exit_with_verdict, args=(r, options.logs)) for r in runs
    ]
    for process in processes:
        while (
            len(running := [p for p in processes if p.is_alive()]) >= options.parallel
        ):
            wait([each.sentinel for each in running], timeout=1)
        process.start()
    for process in processes:
        process.join()
    return sum(process.exitcode != 0 for process in processes)


def main():
    options = parse_options()
    if options.recheck:
        is_kept, verdict = judge(options.recheck)
        print(verdict)
        return int(not is_kept)
    failures = total = 0
    for runs, busy in plan_rounds(options):
        with busy_programs(busy):
            failures += count_failures(runs, options)
        total += len(runs)
    print(f"{total - failures} of {total} runs kept every promise")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
