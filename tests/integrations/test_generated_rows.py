"""With `rows=True`, generated queries and writes give no wrong hit."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integrations.generated_applications.databases import find_program
from tests.integrations.generated_rows.defects import DEFECTS

for module in ("django", "sqlalchemy", "pymysql"):
    pytest.importorskip(module)

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(900)]

PROGRAMS = {"sqlite": None, "postgresql": "postgres", "mariadb": "mariadbd"}


def require_server(database):
    if PROGRAMS[database] and not find_program(PROGRAMS[database]):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {database}")


def run_oracle(*arguments):
    done = subprocess.run(
        [sys.executable, "-m", "tests.integrations.generated_rows", *arguments],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


def test_a_small_run_has_no_wrong_hit():
    assert "\n0 wrong up to" in "\n" + run_oracle("django", "--hits=1")


@pytest.mark.release
@pytest.mark.parametrize("orm", ["django", "sqlalchemy"])
@pytest.mark.parametrize("database", PROGRAMS)
def test_three_hosts_with_racing_writers_have_no_wrong_hit(orm, database):
    require_server(database)

    output = run_oracle(orm, f"--database={database}", "--hosts=3", "--hits=17000")

    assert "\n0 wrong up to" in "\n" + output


@pytest.mark.release
@pytest.mark.parametrize("database", PROGRAMS)
def test_the_rules_alone_give_no_wrong_hit(database):
    require_server(database)

    output = run_oracle("bare", f"--database={database}", "--hits=100000")

    assert "\n0 wrong up to" in "\n" + output


@pytest.mark.release
@pytest.mark.parametrize("defect", DEFECTS)
def test_a_planted_defect_is_found(defect):
    assert "\n1 wrong up to" in run_oracle(
        "bare", "--hits=500000", f"--defect={defect}"
    )
