"""Plant a random sample of small defects in a snapshot, and list those no test finds.

    python -m tests.mutation build/mutation

Run it again with test files after the folder, to try those on the survivors.
"""

from __future__ import annotations

import argparse
import ast
import json
import os
import random
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.mutation.mutants import SWITCH, find_mutations, plant

ROOT = Path(__file__).parents[2]
SOURCES = (
    "engine/cluster/**/*.py",
    "engine/invalidation/**/*.py",
    "engine/partitions/**/*.py",
    "engine/recovery/**/*.py",
    "engine/replication/**/*.py",
    "lifecycle/draining.py",
    "lifecycle/shutdown.py",
    "membership/machine.py",
    "membership/view.py",
    "memoized/identity/**/*.py",
    "operations/invalidations.py",
    "operations/outbox.py",
    "operations/remote/**/*.py",
    "operations/writes.py",
    "store/backups.py",
    "store/coherence/**/*.py",
    "store/recovery/**/*.py",
)
TESTS = (
    "tests/engine",
    "tests/host/test_stores.py",
    "tests/membership",
    "tests/memoized",
    "tests/native/test_coherence.py",
    "tests/native/test_invalidator.py",
    "tests/operations",
    "tests/store/test_backup_guards.py",
    "tests/store/test_copies.py",
    "tests/store/test_cursors.py",
    "tests/store/test_guards.py",
    "tests/store/test_history.py",
    "tests/store/test_outbox.py",
    "tests/store/test_recovery_guards.py",
    "tests/store/test_remote_leases.py",
    "tests/test_cache.py",
    "tests/test_cache_writes.py",
    "tests/test_replicas.py",
)


def make_snapshot(folder: Path, seed: int, size: int) -> None:
    """Copy the checkout, and plant a sample of mutations in the copy."""
    for name in ("docs", "meshcache", "tests"):
        skipped = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, folder / name, ignore=skipped)
    shutil.copy(ROOT / "pyproject.toml", folder)
    shutil.copy(ROOT / "tests/mutation/switch.py", folder / f"meshcache/{SWITCH}.py")
    trees = {
        path.relative_to(folder): ast.parse(path.read_text())
        for pattern in SOURCES
        for path in sorted((folder / "meshcache").glob(pattern))
    }
    found = [(path, each) for path in trees for each in find_mutations(trees[path])]
    sample = random.Random(seed).sample(found, size)
    print(f"{size} of {len(found)} mutations")
    records = [
        {"file": str(path), "line": mutation.node.lineno, "change": str(mutation)}
        | {"verdict": "untried", "test": "", "tried": 0, "reaching": 0}
        for path, mutation in sample
    ]
    for path, tree in trees.items():
        if here := {n: each for n, (file, each) in enumerate(sample) if file == path}:
            (folder / path).write_text(plant(tree, here))
    (folder / "mutations.json").write_text(json.dumps(records, indent=1))


def run_pytest(folder: Path, tests: list[str]) -> None:
    command = [sys.executable, "-m", "pytest", "-p", "tests.mutation.plugin"]
    options = ["-m", "not processes", "--timeout=90", "--tb=line"]
    # The sweep runs in other processes, where no mutation can be turned on.
    options.append("--deselect=tests/engine/test_sweep.py::test_no_key_is_lost")
    environment = os.environ | {"CI": "1", "PYTHONPATH": str(folder)}
    with (folder / "pytest.log").open("w") as log, TemporaryDirectory() as scratch:
        subprocess.run(
            [*command, *options, f"--basetemp={scratch}", *tests],
            cwd=folder,
            env=environment,
            stdout=log,
            check=True,
        )


def print_report(folder: Path) -> None:
    records = json.loads((folder / "mutations.json").read_text())
    left = [each for each in records if each["verdict"] != "killed"]
    for each in sorted(left, key=lambda each: (each["file"], each["line"])):
        line = "{file}:{line}: {verdict}, {tried} of {reaching} tests\n    {change}"
        print(line.format(**each))
    print(f"{len(records) - len(left)} of {len(records)} mutations were killed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="holds the snapshot and the results")
    parser.add_argument("tests", nargs="*", help="test files to copy in and to run")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--size", type=int, default=150)
    arguments = parser.parse_args()
    folder = arguments.folder.resolve()
    if not folder.exists():
        make_snapshot(folder, arguments.seed, arguments.size)
    for test in arguments.tests:
        shutil.copy(ROOT / test, folder / test)
    run_pytest(folder, arguments.tests or [*TESTS])
    print_report(folder)


if __name__ == "__main__":
    main()
