"""A mocked value stays in its test, whatever runs that."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SHOP = """
import os
import meshcache

if settings := os.environ.get("SETTINGS_IN_CODE"):
    meshcache.start(**eval(settings))
notes = meshcache.Cache("notes")

def fetch():
    return "real"

@meshcache.memoize(ttl=3600, identity="code")
def rate():
    return fetch()

@meshcache.memoize_many(ttl=3600, identity="code")
def rates(keys):
    return dict.fromkeys(keys, fetch())
"""
TESTS = """
import os, subprocess, sys, unittest
from unittest import mock
import shop

class Rates(unittest.TestCase):
    def check(self, answer):
        with mock.patch("shop.fetch", return_value=answer):
            shop.rate(), shop.rates([1])
        self.assertEqual((answer, {1: answer}), (shop.rate(), shop.rates([1])))
        shop.notes.set("note", answer)

    def test_1(self):
        self.check("first")

    def test_2(self):
        self.check("second")

    def test_3(self):
        shop.notes.set("for the child", 1)
        code = "import shop; assert shop.notes.get('for the child')"
        if not {"SETTINGS_IN_CODE", "DJANGO_SETTINGS_MODULE"} & os.environ.keys():
            subprocess.run([sys.executable, "-c", code], check=True)
        self.check("third")

if __name__ == "__main__":
    unittest.main()
"""
PYTEST = "-m pytest -p meshcache.testing.plugin -p no:cacheprovider"
RUNNERS = {
    "pytest": PYTEST,
    "xdist": f"{PYTEST} -p xdist.plugin -n 2 --dist each",
    "unittest": "-m unittest",
    "script": "test_shop.py",
    "django": "-m django test",
}


@pytest.fixture
def run(tmp_path, node):
    """Run Python in a project whose development server is *node*."""
    folder, temporary = tmp_path / "project", tmp_path / "temporary"
    folder.mkdir()
    temporary.mkdir()
    (folder / "shop.py").write_text(SHOP)
    (folder / "test_shop.py").write_text(TESTS)
    (folder / "settings.py").write_text("SECRET_KEY = 'a'")
    environ = os.environ | {
        "MESHCACHE_CLUSTER": node.config.cluster,
        "MESHCACHE_RUNTIME_DIR": str(node.config.runtime_dir),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "TMPDIR": str(temporary),
    }

    def run_python(runner, *arguments, **variables):
        if "django" in runner:
            variables["DJANGO_SETTINGS_MODULE"] = "settings"
        done = subprocess.run(
            [sys.executable, *runner.split(), *arguments],
            cwd=folder,
            env=environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert [] == [*temporary.glob("meshcache-tests-*")]
        return done

    return run_python


@pytest.mark.parametrize("runner", RUNNERS)
def test_a_mocked_value_reaches_neither_another_test_nor_the_server(run, node, runner):
    done = run(RUNNERS[runner])

    assert 0 == done.returncode, done.stdout + done.stderr
    assert "3 tests" in done.stderr or "passed" in done.stdout
    assert node.cache("notes").get("note") is None


@pytest.mark.parametrize("runner", ["pytest", "script"])
def test_settings_in_code_do_not_lead_to_the_server(run, node, runner):
    settings = {"runtime_dir": node.config.runtime_dir, "seeds": [node.me.address]}

    done = run(RUNNERS[runner], SETTINGS_IN_CODE=repr(settings))

    assert 0 == done.returncode, done.stdout + done.stderr
    assert node.cache("notes").get("note") is None


@pytest.mark.parametrize("source", ["variable", "code"])
def test_a_chosen_arena_dir_does_not_lead_to_the_server(run, node, source):
    folder = str(node.config.arena_dir or node.config.runtime_dir)
    variables = {
        "variable": {"MESHCACHE_ARENA_DIR": folder},
        "code": {"SETTINGS_IN_CODE": repr({"arena_dir": folder})},
    }

    done = run(RUNNERS["unittest"], **variables[source])

    assert 0 == done.returncode, done.stdout + done.stderr
    assert node.cache("notes").get("note") is None


def test_a_run_does_without_a_gateway_whose_port_is_taken(run):
    with socket.create_server(("127.0.0.1", 0)) as server:
        done = run(
            RUNNERS["unittest"],
            MESHCACHE_REDIS=f"127.0.0.1:{server.getsockname()[1]}",
            SETTINGS_IN_CODE=repr({"linger": 0}),
        )

    assert 0 == done.returncode, done.stderr
    assert "3 tests" in done.stderr


@pytest.mark.release_unless(runner=["pytest", "unittest"])
@pytest.mark.parametrize("runner", ["pytest", "unittest", "django"])
def test_one_variable_shares_the_cache(run, node, runner):
    run(RUNNERS[runner], "-k", "test_1", MESHCACHE_ISOLATE_TESTS="no")

    assert "first" == node.cache("notes").get("note")


@pytest.mark.parametrize(
    "program",
    [
        "import pytest, unittest, unittest.mock",
        "import unittest; unittest.main('test_shop', 'Rates.test_1', ['a'], exit=0)",
    ],
)
def test_a_program_that_is_no_run_of_tests_shares_the_cache(run, node, program):
    run("-c", f"{program}; import shop; shop.notes.set('served', shop.rate())")

    assert {"served": "real"} == node.cache("notes").get_many(["served", "note"])


@pytest.mark.parametrize(
    ("ending", "is_run"),
    [("def main(): pass\nmain()", False), ("unittest.main('test_shop')", True)],
)
def test_a_script_is_no_run_of_tests_by_its_name_and_imports_alone(
    run, node, tmp_path, *, ending, is_run
):
    script = tmp_path / "project" / "ab_test.py"
    script.write_text(f"import unittest.mock, shop\nshop.notes.set('a', 1)\n{ending}")

    assert 0 == run(script.name).returncode
    assert is_run == (node.cache("notes").get("a") is None)


def test_a_test_that_listens_is_not_taken_for_a_host_of_a_cluster(run, tmp_path):
    (tmp_path / "project" / "test_live.py").write_text(
        "import socket, time, unittest, shop\n"
        "class Live(unittest.TestCase):\n"
        "    def test(self):\n"
        "        with socket.create_server(('127.0.0.1', 0)):\n"
        "            time.sleep(1)\n"
    )

    assert run("-m unittest test_live").stderr.startswith(".\n")


@pytest.mark.parametrize(
    "tests",
    [
        "unittest.main('test_shop', 'Rates.test_1', ['a'], exit=False)",
        "import shop; pytest.main(['-p', 'meshcache.testing.plugin', '-k', 'test_1'])",
    ],
    ids=["unittest", "pytest"],
)
def test_a_program_keeps_its_settings_when_it_runs_tests(run, node, tests):
    program = f"import pytest, unittest; {tests}; import shop; shop.notes.set('a', 1)"

    run(
        "-c",
        program,
        SETTINGS_IN_CODE=repr({"cluster": node.config.cluster}),
        MESHCACHE_CLUSTER="",
    )

    assert {"a": 1} == node.cache("notes").get_many(["a", "note"])


PROGRAM_WITH_TESTS = """
import os, meshcache, pytest, shop
shop.notes.set("note", "mine")
node, me, environ = meshcache.node(), meshcache.node().me, dict(os.environ)
arguments = ["-p", "meshcache.testing.plugin", "-k", "test_1 or test_2"]
assert pytest.main(arguments) == 0
assert node is meshcache.node() and node.state.name == "RUNNING"
assert (me.node_id == node.me.node_id) == (not node.config.redis)
assert environ.items() - os.environ.items() == set()
assert not any("MESHCACHE" in name for name in os.environ.keys() - environ.keys())
assert (shop.notes.get("note"), shop.rate()) == ("mine", "real")
"""


@pytest.mark.parametrize("gateway", [None, "127.0.0.1:0"])
def test_a_programs_node_outlasts_its_call_of_pytest(run, gateway):
    settings = {"cluster": "program", "linger": 60, "redis": gateway}

    run("-c", PROGRAM_WITH_TESTS, SETTINGS_IN_CODE=repr(settings), MESHCACHE_LINGER="")


def test_the_plugin_needs_no_stash_which_pytest_6_lacks(run):
    arguments = ["-p", "meshcache.testing.plugin", "-k", "test_1 or test_2"]

    run("-c", f"import pytest; del pytest.StashKey; exit(pytest.main({arguments}))")
