"""What cannot work on Windows says so in one line."""

import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

from meshcache.cli import main

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name != "nt", reason="`.ci/windows` runs it under Wine"),
]

ARGUMENTS = {"set": ["users", "7", "Ada"], "clear": ["--all"]} | {
    name: ["users", "7"] for name in ("get", "delete", "explain")
}
APPLICATION = """
import meshcache

@meshcache.memoize(ttl=60)
def load_user(user_id):
    print("query")

for _ in range(2):
    meshcache.start(redis=0, seeds="127.0.0.1:1").wait_ready()
    load_user(7), load_user(7), load_user.invalidate(7)
    meshcache.stop()
print(len(meshcache.start().reports()), "member")
"""


def run_python(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_each_process_has_its_own_cache_and_warns_once(tmp_path):
    (tmp_path / "application.py").write_text(APPLICATION)

    done = run_python(tmp_path / "application.py")

    assert ["query", "query", "1 member"] == done.stdout.splitlines(), done.stderr
    (warning,) = done.stderr.splitlines()
    assert "within this process only" in warning


@pytest.mark.parametrize("name", sorted(main.commands.keys() - {"metrics"}))
def test_a_command_that_needs_other_processes_asks_for_wsl(name):
    done = CliRunner().invoke(main, [name, *ARGUMENTS.get(name, [])])

    (line,) = done.output.splitlines()
    assert (1, True) == (done.exit_code, "needs WSL" in line)


@pytest.mark.parametrize("command", ["--version", "--help", "metrics", "doctor --help"])
def test_the_other_commands_work(command):
    done = run_python("-m", "meshcache", *command.split())

    assert (0, "") == (done.returncode, done.stderr)
    assert done.stdout


@pytest.mark.parametrize("command", ["demos/launch.py", "-m pytest"])
def test_the_demo_and_the_test_suite_ask_for_wsl(command):
    done = run_python(*command.split())

    (line,) = (done.stdout + done.stderr).strip().splitlines()
    assert (True, True) == (done.returncode != 0, "WSL" in line)
