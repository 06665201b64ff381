"""Run many simulated histories, and print the failures.

    python -m tests.engine --seeds 0-999 --parallel 2

A seed fixes a history. With one seed, the faults and the traceback are printed too.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import io
import logging
import multiprocessing
import sys
import time
from functools import partial

from tests.engine.histories import FAULTS, History
from tests.engine.world import World, simulated_runtime
from tests.fleet.__main__ import parse_range


def run_history(fault, seed):
    with simulated_runtime():
        history = History(World, seed)
        history.suffer(fault) if fault else history.run()


def describe_failure(fault, seed):
    """Return what went wrong in a history, if anything, and its seconds of CPU."""
    began, failure = time.process_time(), ""
    gc.collect()
    gc.disable()  # Collecting once for each history saves a sixth of the time.
    with contextlib.redirect_stdout(io.StringIO()) as log:
        try:
            run_history(fault, seed)
        except Exception as error:  # noqa: BLE001 - reported
            failure = f"seed {seed}: {error!r}\n{log.getvalue()}"
    return failure, time.process_time() - began


def main():
    parser = argparse.ArgumentParser("python -m tests.engine", description=__doc__)
    parser.add_argument("--seeds", type=parse_range, default="0-999")
    parser.add_argument("--fault", choices=FAULTS, help="instead of random ones")
    parser.add_argument("--parallel", type=int, default=1, help="processes")
    options = parser.parse_args()
    if len(options.seeds) == 1:
        return run_history(options.fault, *options.seeds)
    logging.disable(logging.WARNING)
    failures = seconds = 0
    with multiprocessing.get_context("fork").Pool(options.parallel) as pool:
        run = partial(describe_failure, options.fault)
        for failure, spent in pool.imap_unordered(run, options.seeds):
            print(failure, end="", flush=True)
            failures, seconds = failures + bool(failure), seconds + spent
    total = len(options.seeds)
    print(f"{total - failures} of {total} histories passed in {seconds:.0f} s of CPU")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
