"""With `replicas=1`: every way to remove a key reaches its backup before it returns."""

from __future__ import annotations

import json
from time import monotonic
from uuid import uuid4

import pytest
from click.testing import CliRunner

from meshcache.cli import main
from meshcache.hashing import PARTITIONS
from meshcache.runtime.metrics.replication import measure_unprotected
from meshcache.store.partitions import State

pytestmark = pytest.mark.slow

WRITERS = "owner", "backup", "third"
REMOVALS = {
    "delete": lambda do, cache, key: do(cache, "delete", key),
    "delete if_value": lambda do, cache, key: do(cache, "delete", key, if_value="old"),
    "delete_many": lambda do, cache, key: do(cache, "delete_many", [key]),
    "set": lambda do, cache, key: do(cache, "set", key, "new", 0),
    "set in the past": lambda do, cache, key: do(cache, "set", key, "new", -5),
    "set if_version": lambda do, cache, key: do(
        cache, "set", key, "new", 0, if_version=cache.get_entry(key).version
    ),
    "set_many": lambda do, cache, key: do(cache, "set_many", {key: "new"}, 0),
    "touch": lambda do, cache, key: do(cache, "touch", key, 0),
    "invalidate_tags": lambda do, cache, _: do(cache, "invalidate_tags", "tag"),
    "clear": lambda do, cache, _: do(cache, "clear"),
}


@pytest.fixture(scope="module")
def hosts(make_standing):
    return make_standing(*3 * [{"host_lane": False, "replicas": 1}])


def read_replica(node, name, key):
    """Return the entry that *node* would serve if the key's owner died now."""
    region = node.cache(name).region
    runtime = region.bind()
    full, _ = region.locate_key(runtime, key)
    return runtime.store.get_any_state(full, monotonic())


def find_roles(hosts, name, key, until):
    """Wait until *key* is backed up; return the node that has each role for it."""
    (owner,) = (node for node in hosts if node.owner(name, key).name == node.me.name)
    others = [node for node in hosts if node is not owner]
    until(lambda: any(read_replica(node, name, key) for node in others))
    third, backup = sorted(others, key=lambda n: bool(read_replica(n, name, key)))
    return {"owner": owner, "backup": backup, "third": third}


@pytest.fixture(scope="module")
def filled(hosts):
    """The names of caches with one key each, so that all are backed up at once."""
    names = [f"filled{number}" for number in range(2 * len(WRITERS) * len(REMOVALS))]
    for name in names:
        hosts[0].cache(name).set("key", "old", tags="tag")
    return names


@pytest.mark.release_unless(do=["sync"], writer=["third"])
@pytest.mark.release_unless(do=["async"], remove=[REMOVALS["delete"]])
@pytest.mark.parametrize("writer", WRITERS)
@pytest.mark.parametrize("remove", REMOVALS.values(), ids=REMOVALS)
def test_a_removal_returns_after_the_backup_has_it(  # noqa: PLR0917
    hosts, filled, until, do, remove, writer
):
    name = filled.pop()
    roles = find_roles(hosts, name, "key", until)

    remove(do, roles[writer].cache(name), "key")

    assert read_replica(roles["backup"], name, "key") is None
    assert "key" not in roles["owner"].cache(name)


def test_explain_names_the_backup_on_every_node(hosts, name, until):
    def list_replicas(node):
        return [[m.name for m in node.explain(name, key).replicas] for key in keys]

    keys = range(12)
    before = list_replicas(hosts[0])
    hosts[0].cache(name).set_many(dict.fromkeys(keys, "old"))

    backups = [[find_roles(hosts, name, k, until)["backup"].me.name] for k in keys]

    assert backups == before
    for node in hosts:
        assert backups == list_replicas(node)


def test_explain_names_no_backup_without_replicas_or_other_hosts(make_pair, make_node):
    first, _ = make_pair(host_lane=False, replicas=0)

    assert () == first.explain("cache", "key").replicas
    assert () == make_node().explain("cache", "key").replicas
    assert () == make_node(replicas=1).explain("cache", "key").replicas


@pytest.mark.parametrize("is_deploy", [True, False], ids=["deploy", "scale-down"])
def test_a_lone_host_reports_missing_backups_unless_it_has_replaced_the_other(
    make_node, until, is_deploy
):
    def measure(node):
        return measure_unprotected(node.members(), node.reports())

    old = make_node(host_lane=False).wait_ready()
    new = make_node(host_lane=False).wait_ready(peers=1)
    until(lambda: measure(new) == 0, 30)
    leaver, survivor = (old, new) if is_deploy else (new, old)

    leaver.stop()

    until(lambda: measure(survivor) == (None if is_deploy else 1), 30)


def test_a_host_drops_the_backups_that_a_reload_turns_off(make_node, tmp_path, until):
    def start(host, **settings):
        (tmp_path / host).mkdir(0o700, exist_ok=True)
        return make_node(runtime_dir=tmp_path / host, secret=secret, **settings)

    def has_backups():
        return State.BACKUP in map(shared.get_state, range(PARTITIONS))

    secret = uuid4().hex
    holder = start("holder")
    old, shared = start("owner", seeds=holder.me.address), holder._runtime.store.shared
    until(lambda: has_backups() and holder.settled and old.settled, 30)
    start("owner", seeds=holder.me.address, replicas=0).wait_ready(peers=2, timeout=30)

    old.stop()

    until(lambda: not has_backups(), 30)


def test_the_command_names_the_backup_without_being_told_of_replicas(
    hosts, name, until, monkeypatch
):
    hosts[0].cache(name).set("key", "old")
    backup = find_roles(hosts, name, "key", until)["backup"]
    config = hosts[0].config
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(config.runtime_dir))

    arguments = ["explain", name, "key", "--json", "--cluster", config.cluster]
    result = CliRunner().invoke(main, arguments, catch_exceptions=False)

    (replica,) = json.loads(result.stdout)["replicas"]
    assert backup.me.name in str(replica)


def test_the_command_lists_a_key_with_a_backup_once(hosts, name, until, monkeypatch):
    hosts[0].cache(name).set("key", "old")
    find_roles(hosts, name, "key", until)
    config = hosts[0].config
    monkeypatch.setenv("MESHCACHE_RUNTIME_DIR", str(config.runtime_dir))

    arguments = ["keys", name, "--json", "--cluster", config.cluster]
    result = CliRunner().invoke(main, arguments, catch_exceptions=False)

    assert [name] == [row["cache"] for row in json.loads(result.stdout)]
