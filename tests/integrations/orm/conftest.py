"""Database servers that the tests of this folder share."""

from __future__ import annotations

import gc
import os
import tempfile
import warnings
from pathlib import Path

import pytest

from tests.integrations.generated_applications.databases import RUNNERS, find_program
from tests.integrations.generated_applications.layouts import run_replica


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Leave the tests on MariaDB to a release, since it is slow to set up."""
    for item in items:
        if item.path.parent == Path(__file__).parent:
            values = item.callspec.params.values() if hasattr(item, "callspec") else ()
            if "mariadb" in [*item.fixturenames, *values]:
                item.add_marker(pytest.mark.release)


def run_server(kind, program, driver):
    if not find_program(program):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {kind}")
    pytest.importorskip(driver)
    with tempfile.TemporaryDirectory() as folder, RUNNERS[kind](folder) as database:
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            gc.collect()  # PyMySQL leaves a socket open if the server is not up yet.
        yield database


@pytest.fixture(scope="package")
def postgresql():
    yield from run_server("postgresql", "postgres", "psycopg")


@pytest.fixture(scope="package")
def mariadb():
    yield from run_server("mariadb", "mariadbd", "pymysql")


@pytest.fixture(scope="package")
def replica(postgresql):
    with run_replica(postgresql) as database:
        yield database
