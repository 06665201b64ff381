"""By default, an application answers as without its cache, and keeps its hits."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.generated_applications.databases import find_program
from tests.integrations.generated_applications.plans import list_parts

for module in ("django", "sqlalchemy", "fastapi", "httpx", "aiosqlite"):
    pytest.importorskip(module)

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(600)]

ORMS = "django", "sqlalchemy"
SERVERS = {"postgresql": "postgres", "mariadb": "mariadbd"}


def run_oracle(orm, parts, options):
    module = "tests.integrations.generated_applications"
    done = subprocess.run(
        [sys.executable, "-m", module, orm, *parts, *options.split()],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )

    assert 0 == done.returncode, done.stdout + done.stderr
    assert len(parts) == done.stdout.count(" passed: ")


@pytest.mark.parametrize("orm", ORMS)
def test_answers_are_right_and_no_load_is_needless(orm):
    run_oracle(orm, [*list_parts(orm), "all"], "--seeds 0")


@pytest.mark.release
@pytest.mark.parametrize(
    ("orm", "part"), [(orm, part) for orm in ORMS for part in list_parts(orm)]
)
def test_each_part_passes_with_more_seeds(orm, part):
    run_oracle(orm, [part], "--seeds 1-5")


@pytest.mark.release
@pytest.mark.parametrize("orm", ORMS)
@pytest.mark.parametrize("database", SERVERS)
def test_all_parts_pass_on_a_database_server(orm, database):
    if not find_program(SERVERS[database]):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {database}")
    parts = [*list_parts(orm), "all"]

    run_oracle(orm, parts, f"--seeds 0-1 --database {database}")


@pytest.mark.release
@pytest.mark.parametrize("orm", ORMS)
@pytest.mark.parametrize(
    ("program", "layout"), [("pgbouncer", "--pooler"), ("postgres", "--lag 10")]
)
def test_all_parts_pass_behind_a_pooler_and_with_a_replica(orm, program, layout):
    if not find_program(program):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {program}")

    run_oracle(orm, ["all"], f"--seeds 0 --database postgresql {layout}")


@pytest.mark.release
@pytest.mark.parametrize("orm", ORMS)
def test_all_parts_pass_on_three_hosts_of_which_one_dies(orm):
    run_oracle(orm, ["all"], "--seeds 0-3 --length 30 --hosts 3")


def run_given(orm, options):
    module = "tests.integrations.generated_applications.given"
    done = subprocess.run(
        [sys.executable, "-m", module, orm, *options.split()],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )

    assert 0 == done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("orm", ORMS)
def test_data_without_a_query_is_followed_and_no_load_is_needless(orm):
    run_given(orm, "--seeds 1 --length 1")


@pytest.mark.release
@pytest.mark.parametrize("orm", ORMS)
@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
@pytest.mark.parametrize("hosts", [1, 3])
def test_data_without_a_query_is_followed_in_each_layout(orm, database, hosts):
    if database != "sqlite" and not find_program(SERVERS[database]):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {database}")

    run_given(orm, f"--seeds 0-3 --database {database} --hosts {hosts}")
