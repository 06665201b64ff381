"""A store in a container that is short of memory, or only seems to be."""

from __future__ import annotations

import os
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshcache import Node
from meshcache.errors import ValueTooLarge
from meshcache.host import cgroups, memory, pressure
from meshcache.host.pressure import lift_caps
from meshcache.host.resize import resize_if_needed
from meshcache.host.room import fit_size
from meshcache.host.stores import open_private_store, open_store
from meshcache.store import reserves
from meshcache.store.layout import MAIN, Ring
from tests.host.test_stores import opened, read, write

V1 = "4:memory:/", "memory", "memory.limit_in_bytes", "memory.usage_in_bytes"
V2 = "0::/", "", "memory.max", "memory.current"


@pytest.mark.parametrize(
    ("version", "stat", "available"),
    [
        (V2, "file 800\ninactive_file 500\nactive_file 300", 750),
        (V2, "file 800\nshmem 800\ninactive_file 0", 0),
        (V2, "inactive_file 800\nfile_dirty 200\nfile_writeback 100", 750),
        (V1, "inactive_file 1\ntotal_inactive_file 800\ntotal_dirty 100", 750),
        (V2, "slab_reclaimable 300\nslab_unreclaimable 500", 250),
        (V1, "hierarchical_memory_limit 500\ntotal_inactive_file 800", 300),
        (V2, "unreadable", 0),
    ],
)
def test_page_cache_is_available_even_if_it_is_dirty(
    tmp_path, monkeypatch, version, stat, available
):
    line, folder, limit, usage = version
    (tmp_path / folder).mkdir(exist_ok=True)
    for name, text in {limit: "1000", usage: "950", "memory.stat": stat}.items():
        (tmp_path / folder / name).write_text(text)
    (tmp_path / "cgroup").write_text(line)
    monkeypatch.setattr(cgroups, "MEMBERSHIPS", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "MOUNT", tmp_path)
    assert available == memory.read_free_memory(tmp_path)


@pytest.mark.parametrize(
    ("hard", "soft"), [("max", "1000"), ("2000", "1000"), ("1000", "max")]
)
def test_the_lower_of_both_limits_counts(tmp_path, monkeypatch, hard, soft):
    files = {"memory.max": hard, "memory.high": soft, "memory.current": "100"}
    for name, text in (files | {"cgroup": V2[0]}).items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(cgroups, "MEMBERSHIPS", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "MOUNT", tmp_path)
    assert 800 == memory.read_free_memory(tmp_path)


@pytest.mark.parametrize("version", [V1, V2])
@pytest.mark.parametrize(("charged", "is_tmpfs"), [(0, True), (3, True), (0, False)])
def test_a_surviving_store_counts_once_against_the_limit(
    tmp_path, monkeypatch, version, charged, is_tmpfs
):
    line, folder, limit, usage = version
    store, mib = tmp_path / "user" / "shop.10", 2**20
    store.mkdir(parents=True)
    (store / "0").write_bytes(os.urandom(4 * mib))
    (tmp_path / folder).mkdir(exist_ok=True)
    stat = f"shmem {charged * mib}"
    files = {limit: 10 * mib, usage: (1 + charged) * mib, "memory.stat": stat}
    for name, text in files.items():
        (tmp_path / folder / name).write_text(str(text))
    (tmp_path / "cgroup").write_text(line)
    monkeypatch.setattr(cgroups, "MEMBERSHIPS", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "MOUNT", tmp_path)
    monkeypatch.setattr(memory, "_is_in_memory", lambda _: is_tmpfs)

    assert (4 if is_tmpfs else 8) == round(memory.read_free_memory(store) / mib)


def test_a_store_grows_when_there_is_room_and_never_shrinks_for_lack_of_it(
    tmp_path, monkeypatch
):
    path, sizes = tmp_path / "user" / "cluster", []
    monkeypatch.setattr(reserves, "_declared", {})
    monkeypatch.setattr(memory, "read_free_space", lambda _: free)
    free = 10_000_000
    place = opened(open_store(path, 20_000_000, linger=60))
    write(place, b"c\0key", b"kept")
    for free in (0, 10_000_000, 30_000_000, 0):  # noqa: B007 - the patch reads it
        sizes.append(place.store.shared.max_bytes // 10**6)
        resize_if_needed(place)
    place.leave()
    place = opened(open_store(path, 20_000_000))

    assert (8, 20, 20_000_000) == (sizes[0], sizes[-1], place.store.shared.max_bytes)
    assert (sorted(sizes), b"kept") == (sizes, read(place, b"c\0key"))
    place.leave()


def test_a_store_takes_nearly_all_room_if_its_reservations_need_that(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(reserves, "_declared", {1: 32_000_000})
    monkeypatch.setattr(memory, "read_free_space", lambda _: 64 << 20)

    assert 65_000_000 == fit_size(tmp_path, 256_000_000, 0)


@pytest.mark.slow
def test_a_reduced_store_still_takes_a_value_of_an_eighth(monkeypatch, make_node):
    monkeypatch.setattr(memory, "read_free_space", lambda _: 64 << 20)
    node = make_node(max_bytes="512MB", max_value_bytes="10MB", near_entries=0)

    node.cache("reports").set("large", bytes(6_000_000))

    assert bytes(6_000_000) == node.cache("reports").get("large")


@pytest.mark.slow
def test_a_host_gets_its_share_of_the_keys_once_its_memory_is_free(
    tmp_path, monkeypatch, make_node, until
):
    def read_free_space(folder):
        return free if folder.is_relative_to(short) else 10**9

    free, short = 30_000_000, tmp_path / "short"
    short.mkdir()
    monkeypatch.setattr(memory, "read_free_space", read_free_space)
    settings = {"secret": "a secret for two", "directory": False, "max_bytes": "128MB"}
    first = make_node(seeds="127.0.0.1:1", **settings)
    second = make_node(seeds=first.me.address, runtime_dir=short, **settings)
    until(lambda: [1, 8] == sorted(m.weight for m in first.members()), 30)
    until(lambda: first.settled and second.settled, 30)
    values = {key: key for key in range(500)}
    second.cache("things").set_many(values)

    free = 10**9

    def count_second_keys():
        return sum(
            first.owner("things", key).node_id == second.me.node_id for key in values
        )

    until(lambda: count_second_keys() > 150, 30)
    assert [8, 8] == [member.weight for member in first.members()]
    assert values == first.cache("things").get_many(values)


def test_a_store_keeps_its_size_if_the_room_is_a_little_short(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "read_free_space", lambda _: (128 << 20) - 4096)

    assert 128 << 20 == fit_size(tmp_path, 128 << 20, 0)


def test_a_value_that_a_reduced_store_refuses_names_the_real_limit(
    monkeypatch, make_node
):
    monkeypatch.setattr(memory, "read_free_space", lambda _: 16 << 20)
    node = make_node(max_bytes="64MB")

    with pytest.raises(ValueTooLarge, match="raise the size of the file system at"):
        node.cache("reports").set("large", bytes(5_000_000))


@pytest.fixture
def container(monkeypatch):
    """A limit of 40 MB, of which a test sets what is `free`."""
    state = SimpleNamespace(free=0)

    def find_limit(_store):
        return memory.Limit(40_000_000, state.free, Path("usage"))

    monkeypatch.setattr(memory, "find_tightest_limit", find_limit)
    return state


def test_a_private_store_is_smaller_than_its_container(container):
    assert 32_000_000 == open_private_store(100_000_000).store.shared.max_bytes


def test_a_private_store_grows_only_while_its_container_has_memory(container):
    def count_kept():
        keys = [b"c\0%d" % number for number in range(2000)]
        for key in keys:
            write(handle, key, bytes(4000))
        return sum(read(handle, key) is not None for key in keys)

    handle = opened(open_private_store(20_000_000))

    assert 0 < count_kept() < 600  # The first step of each ring.
    assert "the container's memory limit (now 40MB)" == pressure.find_limit(handle)

    container.free = 30_000_000
    for _ in range(10):
        pressure.lift_caps(handle)

    assert (2000, None) == (count_kept(), pressure.find_limit(handle))


def test_a_file_system_without_a_size_sets_no_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(
        os, "statvfs", lambda _: os.statvfs_result([4096] * 2 + [0] * 8)
    )

    assert 64_000_000 == fit_size(tmp_path, 64_000_000, 0)


def fill(place, name, count):
    keys = [b"%s\0%05d" % (name, number) for number in range(count)]
    for key in keys:
        write(place, key, key * 500)
    return keys


def stored(place, keys):
    return [key for key in keys if read(place, key) == key * 500]


@pytest.mark.slow
def test_a_cap_is_lifted_without_loss_each_time_pressure_ends(tmp_path, monkeypatch):
    place = opened(open_store(tmp_path / "user" / "cluster", 32_000_000))
    header = place.store.headers[0]
    for name, count in (b"a", 500), (b"b", 3000):
        with monkeypatch.context() as patch:
            patch.setattr(memory, "read_free_memory", lambda _: 0)
            survivors = stored(place, fill(place, name, count))
            assert 0 < len(survivors) < count
            head, size = header[MAIN + Ring.HEAD], header[MAIN + Ring.SIZE]
            lift_caps(place)
            assert size == header[MAIN + Ring.SIZE]

        lift_caps(place)
        assert head < header[MAIN + Ring.TAIL], "a backup must start over"
        keys = survivors + fill(place, name.upper(), 1200)
        assert keys == stored(place, keys)
    place.leave()


@pytest.mark.slow
def test_a_running_node_recovers_by_itself(tmp_path, monkeypatch, caplog):
    with Node(cluster="pressure", runtime_dir=tmp_path, linger=0) as node:
        cache = node.cache("pages", near_ttl=0)

        def count_kept():
            for key in range(3000):
                cache.set(key, bytes(10_000))
            return len(cache.get_many(range(3000)))

        with monkeypatch.context() as patch:
            patch.setattr(memory, "read_free_memory", lambda _: 0)
            assert count_kept() < 1000
        deadline = time.monotonic() + 30
        while count_kept() < 3000:
            assert time.monotonic() < deadline
            time.sleep(0.2)
    assert 1 == sum("cannot grow" in message for message in caplog.messages)


@pytest.mark.slow
def test_writes_of_another_host_stop_at_the_limit_right_after_the_application_grew(
    tmp_path, monkeypatch, make_node
):
    line, folder, limit, usage = V1
    group, mb = tmp_path / folder, 10**6
    group.mkdir()
    stat = f"inactive_file 1\ntotal_inactive_file {300 * mb}\n"
    for name, text in {limit: 400 * mb, usage: 360 * mb, "memory.stat": stat}.items():
        (group / name).write_text(str(text))
    (tmp_path / "cgroup").write_text(line)
    monkeypatch.setattr(cgroups, "MEMBERSHIPS", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "MOUNT", tmp_path)
    settings = {"secret": "a secret for two hosts", "directory": False}
    with Node(
        cluster="pod", runtime_dir=tmp_path, seeds="127.0.0.1:1", **settings
    ) as pod:
        writer = make_node(
            cluster="pod", seeds=pod.me.address, observer=True, **settings
        )
        cache = writer.wait_ready(peers=1, timeout=30).cache("pages")
        cache.set_many(dict.fromkeys(range(200), b"small"))

        # The application takes the place of the page cache, so the usage stays.
        (group / "memory.stat").write_text("inactive_file 1\ntotal_inactive_file 0\n")
        for key in range(1500):
            cache.set(key, os.urandom(10_000))

        assert cache.get(1499)
        assert pod.stats()["caches"]["pages"]["entries"] < 800


@pytest.mark.slow
def test_writes_of_another_host_leave_the_main_rings_their_part_of_scarce_memory(
    tmp_path, monkeypatch, make_node
):
    def read_free_space(folder):
        taken = sum(512 * file.stat().st_blocks for file in folder.glob("[0-9]"))
        return max(50_000_000 - taken, 0) if (folder / "shared").exists() else 10**9

    monkeypatch.setattr(memory, "read_free_space", read_free_space)
    settings = {"cluster": "pod", "secret": "a secret for two", "directory": False}
    place = {"runtime_dir": tmp_path, "seeds": "127.0.0.1:1", "max_bytes": "256MB"}
    with Node(**place, **settings) as pod:
        writer = make_node(
            seeds=pod.me.address, observer=True, host_lane=False, **settings
        )
        cache = writer.wait_ready(peers=1, timeout=30).cache("pages")
        for key in range(7000):  # The first ones open the connection.
            cache.set(key, os.urandom(10 if key < 1000 else 5000))

        headers = pod.cache("pages").region.bind().store.headers
        assert all(header[MAIN + Ring.ROOM] > 5_000_000 for header in headers)
