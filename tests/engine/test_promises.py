"""Each headline promise in its shortest form, on three simulated hosts.

These stay among the quick tests, although some take over a quarter of a second.
"""

from __future__ import annotations

from tests.engine.calls import KEYS, OLD, bind, call, settle, start
from tests.engine.world import Loader


def test_all_hosts_together_load_a_key_once(world):
    mesh, loaded = start(world), []

    def load(key):
        loaded.append(key)
        return -key

    calls = [
        (key, mesh.begin(node, bind(mesh, "aget_or_load", key, loader)))
        for key in range(6)
        for loader in [Loader(lambda key=key: load(key), 0.2)]
        for node in (0, 1, 2, 0, 1, 2)
    ]
    mesh.simulator.advance_until(lambda: all(got for _, got in calls), within=5.0)

    assert all([-key] == got for key, got in calls)
    assert [*range(6)] == sorted(loaded)


def test_no_host_reads_the_old_value_once_a_write_has_returned(world):
    mesh = start(world)
    # A host that sees values change asks for fewer copies, so new values come last.
    for method in "adelete_many", "ainvalidate_tags", "aclear", "aset_many":
        old = {f"{method} {key}": "old" for key in KEYS}
        keys, new = [*old], dict.fromkeys(old, "new")
        call(mesh, "host-0", "aset_many", old, tags=["tag"])
        assert all(old == call(mesh, host, "aget_many", keys) for host in mesh.places)
        requests = mesh.requests.total()
        assert old == call(mesh, "host-2", "aget_many", keys)
        assert requests == mesh.requests.total(), "the reader has no copies"

        arguments = {
            "aset_many": [new],
            "adelete_many": [keys],
            "ainvalidate_tags": ["tag"],
        }
        call(mesh, "host-1", method, *arguments.get(method, ()))
        expected = new if method == "aset_many" else {}
        for host in ("host-2", "host-1", "host-0"):
            assert expected == call(mesh, host, "aget_many", keys), method


def test_a_host_that_shuts_down_hands_its_entries_over(world):
    mesh = start(world)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.drain_host("host-2")
    mesh.simulator.advance_until(lambda: len(mesh.simulator.running()) == 2, within=20)
    mesh.stop_host("host-2")

    assert OLD == call(mesh, "host-1", "aget_many", KEYS)


def test_with_a_replica_the_death_of_a_host_loses_no_entry(world):
    mesh = start(world, replicas=1)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.simulator.advance(0.2)
    mesh.stop_host("host-2", silent=True)
    settle(mesh)

    assert OLD == call(mesh, "host-1", "aget_many", KEYS)


def test_a_restarted_host_keeps_its_entries_except_those_deleted_meanwhile(world):
    mesh = start(world)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.stop_host("host-2")
    settle(mesh)
    absent = sorted(OLD.keys() - call(mesh, "host-1", "aget_many", KEYS))
    deleted = absent[::2]
    assert len(absent) > len(deleted) > 0
    call(mesh, "host-0", "adelete_many", deleted)
    mesh.add_worker("host-2")
    settle(mesh)

    kept = {key: "old" for key in KEYS if key not in deleted}
    assert kept == call(mesh, "host-2", "aget_many", KEYS)
