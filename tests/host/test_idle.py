"""Idle stores are named where they take up room, and are removed on request."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from meshcache import Node
from meshcache.cli import main
from meshcache.host import pressure
from meshcache.host.stores import open_store
from meshcache.logs import flush_logs

pytestmark = pytest.mark.slow

CLUSTERS = {"Old.Shop": "s" * 32, "trial": None}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Leave a lingering store of each cluster; return what starts a node."""

    def start_node(cluster):
        secret = CLUSTERS.get(cluster)
        return Node(cluster=cluster, secret=secret, max_bytes="8MB", linger=600)

    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(tmp_path))
    for cluster in CLUSTERS:
        with start_node(cluster) as node:
            node.cache("prices").set("tea", 3)
    return start_node


def clean(*arguments):
    return CliRunner().invoke(main, ["clean", *arguments], catch_exceptions=False)


@pytest.mark.parametrize(
    ("arguments", "kept"),
    [((), {*CLUSTERS}), (("Old.Shop",), {"trial"}), (("--all",), set())],
)
def test_clean_removes_only_the_lingering_stores_that_it_is_told_to(
    start, arguments, kept
):
    output = clean(*arguments).stdout

    for cluster in CLUSTERS:
        assert (cluster in kept) == (f"kept the idle store of {cluster!r}" in output)
        with start(cluster) as node:
            assert (cluster in kept) == ("tea" in node.cache("prices"))


def test_clean_leaves_a_store_that_is_in_use(start):
    with start("trial") as node:
        refused = clean("trial")
        clean("--all")
        assert node.find_store_folder().exists()

    assert 1 == refused.exit_code
    assert "'trial' has no idle store" in refused.output


@pytest.mark.usefixtures("start")
def test_the_warning_of_a_full_file_system_names_the_idle_stores(
    tmp_path, monkeypatch, caplog
):
    (user,) = tmp_path.glob("meshcache-*")
    monkeypatch.setattr(pressure, "is_reduced", lambda *_: True)
    handle = open_store(user / "shop", 8_000_000)
    try:
        pressure.manage_memory(handle)
    finally:
        handle.leave()
    flush_logs(1.0)

    for part in "'Old.Shop' (", "'trial' (", "meshcache clean":
        assert part in caplog.text
    assert "'shop'" not in caplog.text
