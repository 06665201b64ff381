"""Run pytest, and once more for the tests that only ran out of time.

    python -m tests.reruns LOG PYTEST_ARGUMENTS...

A race may give its wrong answer in one run of a hundred, so a second run would hide it.
Every failure therefore counts as a wrong answer, unless its exception is a timeout.
The names of the tests that get a second run are appended to the file LOG.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path

import pytest

TIMEOUTS = TimeoutError, subprocess.TimeoutExpired
TIMEOUT_CAUSES = *TIMEOUTS, OSError, asyncio.CancelledError


def is_timeout(error: BaseException) -> bool:
    """Return whether *error* says only that something took too long.

    The failure of pytest-timeout does not: the test may have been polling for a value.
    """
    # Not at the top, because pytest must be the first to import a plugin's package.
    from meshcache import LoadTimeout, LockTimeout

    if isinstance(error, LoadTimeout | LockTimeout):
        return False  # A value never arrived, or a lock was never released.
    # A cleanup that times out after a failed assertion replaces that exception.
    earlier = error.__context__
    while isinstance(earlier, TIMEOUT_CAUSES):
        earlier = earlier.__context__
    return isinstance(error, TIMEOUTS) and earlier is None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    call: pytest.CallInfo[None],
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Classify a failure in the worker process, which alone has the exception."""
    report = yield
    report.timed_out = call.excinfo is not None and is_timeout(call.excinfo.value)
    return report


class Failures:
    """A plugin that sorts the failed tests of all workers by their kind."""

    def __init__(self) -> None:
        self.late: set[str] = set()
        self.wrong: set[str] = set()

    def pytest_runtest_logreport(
        self, report: pytest.TestReport | pytest.CollectReport
    ) -> None:
        if report.failed:
            # Nothing has classified a worker's crash or an error in collection.
            is_late = getattr(report, "timed_out", False)
            (self.late if is_late else self.wrong).add(report.nodeid)

    pytest_collectreport = pytest_runtest_logreport


def run_tests(log: Path, arguments: list[str]) -> int:
    """Return the exit status of the last run."""
    failures = Failures()
    status = pytest.main(["-p", "tests.reruns", *arguments], plugins=[failures])
    for name in sorted(failures.wrong):
        print(f"No second run, because this failure is not a timeout: {name}")
    if status != pytest.ExitCode.TESTS_FAILED or failures.wrong or not failures.late:
        return status
    with log.open("a") as file:
        print(*sorted(failures.late), sep="\n", file=file)
    print("Running the tests that timed out again, one at a time.", flush=True)
    again = "-n", "0", "--last-failed"
    return subprocess.call([sys.executable, "-m", "pytest", *arguments, *again])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as cache:
        options = [*sys.argv[2:], "-o", f"cache_dir={cache}"]
        sys.exit(run_tests(Path(sys.argv[1]), options))
