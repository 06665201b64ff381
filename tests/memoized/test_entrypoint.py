"""A file that an entrypoint writes before `exec` is older than the program."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PROGRAM = """
import logging, pathlib, sys, time

if sys.argv[1:]:  # An edit while the program runs, before it imports meshcache.
    time.sleep(0.05)
    pathlib.Path("config.toml").write_text("factor = 3")
    time.sleep(0.5)

from meshcache.memoized.identity.imports import import_times

print(import_times.is_after_start(pathlib.Path("config.toml").stat().st_ctime))
"""
ENTRYPOINT = 'sleep 0.1; echo "factor = 2" > config.toml; exec "$@"'


@pytest.mark.parametrize("is_edited", [False, True])
def test_only_an_edit_after_exec_is_newer_than_the_program(tmp_path, is_edited):
    program = sys.executable, "-c", PROGRAM, *["edit"][:is_edited]
    command = "sh", "-c", ENTRYPOINT, "entrypoint", *program

    assert f"{is_edited}\n" == subprocess.check_output(command, cwd=tmp_path, text=True)
