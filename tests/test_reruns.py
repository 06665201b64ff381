"""CI gives a second run to a test that ran out of time, and to no other."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

import meshcache
from tests.reruns import is_timeout

PLANTED = """
import os
from pathlib import Path

import meshcache

def is_first_run(name):
    mark = Path(__file__).with_name(name)
    is_first = not mark.exists()
    mark.touch()
    return is_first

def test_late():
    if is_first_run("late"):
        raise TimeoutError("the server did not start")

def test_stale(tmp_path, monkeypatch):
    with meshcache.Node(cluster=f"planted{os.getpid()}", runtime_dir=tmp_path) as node:
        cache = node.cache("prices")
        cache.set("tea", "old")
        if is_first_run("stale"):
            monkeypatch.setattr(type(cache), "set", lambda *_: True)
        cache.set("tea", "new")
        assert "new" == cache.get("tea")

def test_crash():
    if is_first_run("crash"):
        os._exit(1)
"""


def run_planted(folder, *names):
    """Run tests that fail only the first time, as `.ci/run` runs its long tests."""
    (planted := folder / "test_planted.py").write_text(PLANTED)
    return subprocess.run(
        [
            *(sys.executable, "-m", "tests.reruns", folder / "log"),
            *("-p", "xdist", "-n", "1", *(f"{planted}::test_{name}" for name in names)),
        ],
        cwd=folder,
        env=os.environ
        | {
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTHONPATH": str(Path(__file__).parents[1]),
        },
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("stale", "assert 'new' == 'old'"),
        pytest.param("crash", "crashed while running", marks=pytest.mark.release),
    ],
    ids=["stale read", "crash"],
)
def test_a_failure_of_the_first_run_alone_fails_ci(tmp_path, name, message):
    done = run_planted(tmp_path, "late", name)

    assert message in done.stdout
    assert 1 == done.returncode
    assert not (tmp_path / "log").exists()


@pytest.mark.slow
@pytest.mark.processes
def test_a_timeout_gets_a_second_run_and_is_named(tmp_path):
    done = run_planted(tmp_path, "late")

    assert 0 == done.returncode, done.stdout + done.stderr
    assert "test_planted.py::test_late\n" == (tmp_path / "log").read_text()


def test_an_expired_wait_for_a_value_is_a_wrong_answer(node, until):
    with pytest.raises(AssertionError) as caught:
        until(lambda: node.cache("prices").get("tea"), patience=0)

    assert not is_timeout(caught.value)


def test_an_expired_wait_for_peers_is_a_timeout(node):
    with pytest.raises(meshcache.NotReady) as caught:
        node.wait_ready(peers=1, timeout=0.01)

    assert is_timeout(caught.value)


def test_a_lock_that_stays_held_is_a_wrong_answer():
    assert not is_timeout(meshcache.LockTimeout("still held"))


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [(AssertionError, False), (KeyError, False), (asyncio.CancelledError, True)],
)
def test_a_timeout_in_a_cleanup_does_not_hide_an_earlier_failure(earlier, expected):
    error = subprocess.TimeoutExpired("server", 10)
    error.__context__ = earlier()

    assert expected == is_timeout(error)
