"""Writers and readers race on three hosts and PostgreSQL, and no read is old."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.integrations.generated_applications.databases import (
    find_program,
    run_database,
)

for module in ("sqlalchemy", "psycopg"):
    pytest.importorskip(module)

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.release]


def ask(host):
    print(file=host.stdin, flush=True)
    return Counter(json.loads(host.stdout.readline()))


def test_no_read_is_old_despite_rollbacks_lost_records_and_a_death(
    tmp_path, cluster, until
):
    if not find_program("postgres"):
        (pytest.fail if os.environ.get("CI") else pytest.skip)("needs PostgreSQL")
    published, hosts, seeds = tmp_path / "published", [], []
    published.write_bytes(bytes(64))
    with ExitStack() as stack:
        database = stack.enter_context(run_database("postgresql"))
        for number in range(3):
            (folder := tmp_path / str(number)).mkdir()
            settings = {"cluster": cluster, "runtime_dir": str(folder), "seeds": seeds}
            settings |= {"secret": "s" * 32, "bind": "127.0.0.1:0"}
            given = json.dumps([settings, database.path, str(published), number])
            command = [
                sys.executable,
                Path(__file__).with_name("racing_host.py"),
                given,
            ]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            hosts.append(
                host := stack.enter_context(subprocess.Popen(command, **pipes))
            )
            stack.callback(host.kill)
            seeds.append(json.loads(host.stdout.readline()))

        def count_all():
            return sum(map(ask, hosts), Counter())

        def has_reached(commits):
            counts = count_all()
            return counts["commits"] >= commits or counts["errors"]

        until(lambda: has_reached(100), 100)
        dead = ask(victim := hosts.pop())
        victim.kill()
        until(lambda: has_reached(160), 100)
        counts = count_all() + dead

    print(counts)
    faults = "old", "rolled back", "own changes missed", "errors"
    assert dict.fromkeys(faults, 0) == {name: counts[name] for name in faults}
    assert counts["lost"] > 0
    assert counts["loads"] < counts["reads"]
