"""Short runs of the checker. `python -m tests.fleet --long` is the full one."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.fleet.history import read_history
from tests.fleet.rules import check

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.timeout(400),
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and 127.0.0.0/8"),
]

FOUND_BY = {
    "skip_copies": "old value after set on another host",
    "skip_handover": "untouched keys lost",
    "skip_deletes": "old value after delete on the writer's host",
    "skip_tags": "old value after invalidate_tags on the writer's host",
    "abandon_cancelled": "saved key lost",
    "count_twice": "increment counted twice",
    "add_always": "add has two winners",
    "lock_per_process": "lock has two holders",
    "confuse_keys": "foreign or torn value",
    "refuse_writes": "write failed without an outage",
    "leak_descriptors": "growth of descriptors",
}
LATENESS = re.compile(
    r"call outlasted its bound:"
    r"|no recovery: not (settled|ready) after"
    r"|write failed without an outage: .*PeerTimeout"
)


def run_checker(logs, arguments):
    return subprocess.run(
        [sys.executable, "-m", "tests.fleet", "--logs", logs, *arguments.split()],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )


def was_only_late(logs):
    """Return whether the failed runs have reported timeouts, and nothing else."""
    violations = [
        f"{rule}: {text}"
        for report in logs.glob("*/report")
        for rule, text in check(read_history(report.parent))
    ]
    return bool(violations) and all(map(LATENESS.match, violations))


@pytest.mark.parametrize("replicas", [0, 1])
def test_a_fleet_keeps_its_promises_under_faults(tmp_path, replicas):
    done = run_checker(tmp_path, f"--seconds 20 --replicas {replicas}")

    reports = [path.read_text()[:4000] for path in tmp_path.glob("*/report")]
    output = "\n".join([done.stdout, done.stderr, *reports])
    assert 1 == done.stdout.count("KEPT") + len(reports), output
    if was_only_late(tmp_path):
        raise TimeoutError(output)
    assert 0 == done.returncode, output
    assert 1 == done.stdout.count("KEPT")


@pytest.mark.release
def test_planted_defects_are_reported(tmp_path):
    arguments = f"--faults replace --defects {','.join(FOUND_BY)}"
    unreported = {*FOUND_BY.values()}

    # A short run on a busy machine can make too few calls to meet every defect.
    for seconds in (0.1, 30):
        logs = tmp_path / str(seconds)
        assert 1 == run_checker(logs, f"--seconds {seconds} {arguments}").returncode
        (report,) = logs.glob("*/report")
        assert not was_only_late(logs)
        assert not (report.parent / "hosts").exists()
        lines = report.read_text().splitlines()
        if not (unreported := unreported - {line.partition(":")[0] for line in lines}):
            break

    assert set() == unreported


@pytest.mark.release
def test_sharing_the_first_load_of_a_busy_table_is_reported(tmp_path):
    """Among the other defects, `skip_tags` would break the same rule."""
    done = run_checker(tmp_path, "--seconds 0 --defects share_first_loads")

    assert 1 == done.returncode
    (report,) = tmp_path.glob("*/report")
    lines = report.read_text().splitlines()
    old = [line for line in lines if line.startswith("old value after invalidate_tags")]
    assert any(" busy[0] " in line for line in old)
