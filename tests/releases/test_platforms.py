"""Platforms that lack the compiled extension."""

import json

import pytest
from click.testing import CliRunner

import meshcache
from meshcache import native
from meshcache.cli import main


@pytest.fixture
def no_extension(monkeypatch):
    monkeypatch.setattr(native, "built", False)
    monkeypatch.delenv("MESHCACHE_NATIVE", raising=False)


@pytest.mark.parametrize(("switch", "warnings"), [("no", 0), ("", 1)])
def test_a_missing_extension_is_logged_once_unless_it_is_turned_off(
    no_extension, make_node, monkeypatch, caplog, *, switch, warnings
):
    monkeypatch.setenv("MESHCACHE_NATIVE", switch)

    make_node().stop()
    make_node().stop()

    assert warnings == caplog.text.count("compiled extension is missing")


@pytest.mark.parametrize("built", [True, False])
def test_version_mentions_a_missing_extension(no_extension, monkeypatch, built):
    monkeypatch.setattr(native, "built", built)

    output = CliRunner().invoke(main, ["--version"], prog_name="meshcache").output

    assert output.startswith(f"meshcache, version {meshcache.__version__}\n")
    assert built != ("compiled extension is missing" in output)


@pytest.mark.slow
def test_status_names_the_members_without_the_extension(no_extension, node, tmp_path):
    runner = CliRunner(env={"MESHCACHE_RUNTIME_DIR": str(tmp_path)})
    status = ["status", "--cluster", node.config.cluster]

    (member,) = json.loads(runner.invoke(main, [*status, "--json"]).stdout)["members"]

    assert member["native"] is False
    assert f"compiled extension: {node.me.name}\n" in runner.invoke(main, status).stdout
