"""A stopped host keeps the right entries, or says why it has none."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from itertools import count
from uuid import uuid4

import pytest

from meshcache import Cache, Node, PeerUnavailable, clock
from meshcache.engine.cluster import joining
from meshcache.host import memory, preparation, resize, seals
from meshcache.host.files import map_existing
from meshcache.host.stores import remove_idle_stores
from meshcache.lifecycle.servers.workers import watcher
from meshcache.lifecycle.stores import open_host_store
from meshcache.store import reserves
from meshcache.store.shared import Shared

pytestmark = pytest.mark.slow

SESSIONS = {key: f"user {key}" for key in range(300)}
PRICES = ["deleted", "tagged", "replaced"]


class Machine:
    """A directory on disk, and a boot id that the test can change."""

    def __init__(self, folder, caplog):
        self.disk, self.boot_id, self.caplog = folder / "disk", folder / "boot", caplog
        self.disk.mkdir()
        self.reboot()

    def reboot(self):
        self.boot_id.write_text(uuid4().hex)

    def node(self, **settings):
        return Node(**{"cluster": "shop", "runtime_dir": self.disk} | settings)

    @property
    def folder(self):
        return next(self.disk.glob("*/shop*.11"))

    def populate(self, **settings):
        with self.node(**{"max_bytes": "8MB"} | settings) as node:
            node.cache("sessions").set_many(SESSIONS, ttl=1000, tags=["all"])
            prices = node.cache("prices")
            for key in PRICES:
                prices.set(key, "old", tags=[key])
            node.cache("pages").set("cleared", "old")
            prices.delete("deleted")
            prices.invalidate_tags("tagged")
            prices.set("replaced", "new", ttl=None)
            node.cache("pages").clear()

    def read(self, **settings):
        """Start the application, and return its sessions. No old value may be back."""
        with self.node(**settings) as node:
            assert "old" not in node.cache("prices").get_many(PRICES).values()
            assert "cleared" not in node.cache("pages")
            self.size = node.stats()["store"]["max_bytes"]
            return node.cache("sessions").get_many(SESSIONS)

    def take_warnings(self):
        found = [text for text in self.caplog.messages if text.startswith("Discarded")]
        self.caplog.clear()
        return found

    def expect_discard(self, reason):
        assert {} == self.read()
        (warning,) = self.take_warnings()
        assert "about 30" in warning
        assert reason in warning


@pytest.fixture
def machine(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("MESHCACHE_LINGER", "600")
    made = Machine(tmp_path, caplog)
    monkeypatch.setattr(memory, "identify_kernel", made.boot_id.read_bytes)
    return made


@pytest.fixture(params=["resize", "reboot"])
def change(request, machine):
    """Return a function that brings a rebuild about, with the next start's settings."""
    if request.param == "reboot":
        return lambda: machine.reboot() or {}
    return lambda: {"max_bytes": "12MB"}


def move_clock(monkeypatch, seconds):
    monkeypatch.setattr(preparation, "read_wall_time", lambda: time.time() + seconds)


def test_each_size_keeps_the_entries_and_no_size_changes_nothing(machine):
    machine.populate()
    for size in (300_000_000, 64_000_000, 2_000_000):
        assert machine.read(max_bytes=size, max_value_bytes="1MB") == SESSIONS
        assert (SESSIONS, size) == (machine.read(), machine.size)
    assert [] == machine.take_warnings()


def test_a_store_with_only_the_records_of_a_migration_outlasts_a_reboot(machine):
    with machine.node() as node:
        node.cache("c (shadow)").set("key", 1)
    machine.reboot()

    with machine.node() as node:
        assert 1 == node.cache("c (shadow)").get("key")


def test_tags_counters_and_locks_work_after_a_rebuild(machine, change):
    machine.populate()
    with machine.node() as node:
        node.cache("c").incr("visits", 41)
        assert (lock := node.cache("c").lock("job", ttl=500)).acquire()

    with machine.node(**change()) as node:
        cache, sessions = node.cache("c"), node.cache("sessions")
        assert 42 == cache.incr("visits")
        assert not cache.lock("job").acquire(blocking=False)
        with cache.lock("next") as later:
            assert lock.token < later.token
        for number in range(3000):
            cache.invalidate_tags(f"other {number}")
        assert sessions.get_many(SESSIONS) == SESSIONS
        sessions.invalidate_tags("all")
        assert {} == sessions.get_many(SESSIONS)


def test_a_full_store_loses_at_most_a_tenth_that_is_not_read(machine, change):
    with machine.node(max_bytes="8MB", near_entries=0) as node:
        node.cache("sessions").set_many(SESSIONS)
        for first in range(0, 12_000, 500):
            node.cache("c").set_many(
                dict.fromkeys(range(first, first + 500), bytes(900))
            )
            assert node.cache("sessions").get_many(SESSIONS) == SESSIONS
        stored = node.stats()["caches"]["c"]["entries"]

    with machine.node(**change()) as node:
        assert node.cache("sessions").get_many(SESSIONS) == SESSIONS
        assert 0.9 * stored <= len(node.cache("c").get_many(range(12_000))) <= stored


def test_a_smaller_store_keeps_reserved_entries_and_counts_the_rest(
    machine, monkeypatch
):
    monkeypatch.setattr("meshcache.store.reserves._declared", {})
    with machine.node(max_bytes="16MB") as node:
        node.cache("sessions", reserve="1MB").set_many(SESSIONS)
        node.cache("c").set_many(dict.fromkeys(range(9000), bytes(900)))

    with machine.node(max_bytes="4MB") as node:
        assert node.cache("sessions").get_many(SESSIONS) == SESSIONS
        kept = len(node.cache("c").get_many(range(9000)))

    assert 2000 < kept
    (warning,) = machine.take_warnings()
    assert f"about {9000 - kept} entries" in warning


def test_a_crashed_member_of_a_cluster_restarts_with_another_size(
    machine, tmp_path, until
):
    secret = {"secret": "s" * 20, "max_bytes": "16MB"}
    with machine.node(runtime_dir=tmp_path, **secret) as other:
        settings = secret | {"seeds": other.me.address}
        first = machine.node(**settings).wait_ready(1, 30)
        until(lambda: first.settled)
        other.cache("sessions").set_many(SESSIONS)
        first._detach_runner().stop(1)  # It leaves without a handover.
        first.stop()
        other.cache("sessions").delete_many(range(100))

        # Without backups, its keys are misses until it has them back.
        with machine.node(**settings | {"max_bytes": "48MB"}) as second:
            second.wait_ready(1, 30)
            until(lambda: second.settled)
            found = second.cache("sessions").get_many(SESSIONS)

    assert {key: SESSIONS[key] for key in range(100, 300)} == found


def test_ttls_count_the_time_of_a_reboot(machine, monkeypatch):
    machine.populate()
    with machine.node() as node:
        node.cache("c").set("short", 1, ttl=200)
        ttl = node.cache("sessions").get_entry(1).ttl
    machine.reboot()
    move_clock(monkeypatch, 300)

    with machine.node() as node:
        assert "short" not in node.cache("c")
        assert 300 < ttl - node.cache("sessions").get_entry(1).ttl < 330
        assert node.cache("prices").get_entry("replaced").ttl is None
    machine.reboot()
    assert machine.read() == SESSIONS
    assert [] == machine.take_warnings()


@pytest.mark.parametrize(("seconds", "reason"), [(700, "linger"), (-60, "gone back")])
def test_a_reboot_that_is_long_or_sets_the_clock_back_discards(
    machine, monkeypatch, seconds, reason
):
    machine.populate()
    machine.reboot()
    move_clock(monkeypatch, seconds)

    machine.expect_discard(reason)


def test_a_power_cut_discards_a_store_that_was_sealed_earlier(machine):
    machine.populate()
    pages = {p: p.read_bytes() for p in machine.folder.glob("[0-9s]*")}
    with machine.node() as node:
        node.cache("sessions").delete(1)
        node._runtime.handle.may_be_on_disk = False
    for path, data in pages.items():  # No changed page has reached the disk.
        path.write_bytes(data)
    machine.reboot()

    machine.expect_discard("rebooted")


def test_a_seal_does_not_cover_later_changes(machine):
    machine.populate()
    seal = (machine.folder / seals.COHERENCE_FILE).read_bytes()
    with machine.node() as node:
        node.cache("sessions").delete(1)
    (machine.folder / seals.COHERENCE_FILE).write_bytes(seal)
    machine.reboot()

    machine.expect_discard("have changed")


def test_a_host_that_has_met_another_starts_empty_after_a_reboot(machine, until):
    machine.populate()
    with machine.node() as node, machine.node(host_lane=False) as other:
        # `wait_ready` can return before the store has recorded the other host.
        until(lambda: node.wait_ready(1, 30).settled and other.settled, 30)
    machine.reboot()

    machine.expect_discard("never met another")


@pytest.mark.parametrize("pause", [0.0, 0.25])
def test_a_reboot_undoes_no_write_of_a_host_that_left_at_once(
    machine, monkeypatch, pause
):
    """With the *pause*, it has left before the store records it."""
    machine.populate()
    with machine.node() as node:
        router = node._runtime._engine.router
        recompute = router._recompute

        def recompute_slowly():
            for seconds in recompute():
                yield seconds + pause * (len(router.table.members) - 1)

        monkeypatch.setattr(router, "_recompute", recompute_slowly)
        with machine.node(host_lane=False) as other:
            other.wait_ready(1, 30), node.wait_ready(1, 30)
            other.cache("sessions").delete_many(range(100))
            other.cache("sessions").set_many(dict.fromkeys(range(100, 300), "new"))
    machine.reboot()

    assert machine.read() in ({}, dict.fromkeys(range(100, 300), "new"))


LAN = {"secret": "s" * 20, "directory": False, "seeds": "127.0.0.1:1"}


@pytest.mark.parametrize("is_older", [True, False])
def test_a_rebooted_host_keeps_its_entries_only_beside_a_newer_one(
    machine, tmp_path, free_port, until, is_older
):
    machine.populate(**LAN)
    machine.reboot()
    address = f"127.0.0.1:{free_port()}"
    other = machine.node(**LAN | {"runtime_dir": tmp_path, "bind": address})
    if is_older:
        other.start().cache("sessions").clear()

    # A lookup that fails keeps it from deciding before it has met the other host.
    seeds = [lambda: [address] if other.state.name == "RUNNING" else 1 / 0]
    with machine.node(**LAN | {"seeds": seeds}) as node, other:
        until(lambda: node.wait_ready(1, 30).settled and other.settled, 30)
        found = other.cache("sessions").get_many(SESSIONS)

        assert is_older == node.stats()["engine"]["restarts_discarded"]
    assert ({} if is_older else SESSIONS) == found


def test_a_call_waits_for_a_restart_beside_a_silent_seed(machine):
    machine.populate(**LAN)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        seed = f"127.0.0.1:{silent.getsockname()[1]}"

        assert machine.read(**LAN | {"seeds": seed}) == SESSIONS


@pytest.mark.parametrize("was_killed", [False, True])
def test_a_new_server_does_not_inherit_the_search_for_a_seed(machine, was_killed):
    """Its predecessor began to wait long ago, and was ended in mid-wait."""
    machine.populate(**LAN)
    shared = Shared(map_existing(machine.folder / "shared"))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        settings = LAN | {"seeds": f"127.0.0.1:{silent.getsockname()[1]}"}
        machine.node(**settings).start().stop()
        shared.is_restarting = shared.resumed_at_ms = shared.server_wait_at_ms = 2
        shared.processes[4] = was_killed
        began = clock.monotonic()

        with machine.node(**settings) as node:
            assert began <= node._runtime._engine.joining.began_at


def test_a_store_that_was_alone_does_not_wait_for_seeds_that_refuse(
    machine, monkeypatch
):
    machine.populate(**LAN)
    monkeypatch.setattr(joining, "BOOTSTRAP_TIMEOUT", 600.0)
    monkeypatch.setattr(joining.Joining, "_is_on_this_machine", lambda *_: False)

    assert machine.read(**LAN) == SESSIONS


@pytest.mark.parametrize("secrets", [(None, "b" * 20), ("a" * 20, None), "ab"])
def test_the_rollback_of_a_secret_undoes_no_delete(machine, secrets):
    old, new = ({"secret": each and each.ljust(20, "x")} for each in secrets)
    machine.populate(**old)
    machine.populate(cluster="shops", **old)
    node = machine.node(**new)
    Cache("sessions", node=node.start()).delete(1)
    node.stop()

    (warning,) = machine.take_warnings()
    assert "another secret" in warning
    assert {} == machine.read(**old)
    assert machine.read(cluster="shops", **old) == SESSIONS


@pytest.mark.parametrize("other", ["script", "job that starts", "unnamed application"])
def test_a_process_without_the_secret_only_warns(machine, monkeypatch, caplog, other):
    name = {"cluster": "default"} if other == "unnamed application" else {}
    with monkeypatch.context() as site:
        site.setattr("meshcache.lifecycle.member.is_in_server", lambda: not name)
        machine.populate(secret="a" * 20, **name)
    node = machine.node(**name)
    Cache("rates", node=node if other == "script" else node.start()).set("tax", 19)
    node.stop()

    assert 1 == caplog.text.count("rollback would serve old values")
    assert machine.read(secret="a" * 20, **name) == SESSIONS


def test_an_application_that_reads_before_it_starts_is_no_job(machine):
    machine.populate(secret="a" * 20)
    Cache("sessions", node=(node := machine.node(secret="b" * 20))).get(1)
    node.start().stop()

    assert {} == machine.read(secret="a" * 20)


def test_a_host_that_has_handed_over_waits_for_the_taker(
    machine, tmp_path, free_port, until
):
    seeds = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    first, second = (LAN | {"seeds": seeds, "bind": seed} for seed in seeds)
    taker = machine.node(**second | {"runtime_dir": tmp_path})
    with taker, machine.node(**first) as node:
        until(lambda: node.wait_ready(1, 30).settled, 30)
        node.cache("sessions").set_many(SESSIONS)
    machine.node(**first, observer=True).start().stop()

    with machine.node(**first) as node, ThreadPoolExecutor(1) as pool:
        found = pool.submit(node.cache("sessions").get_many, SESSIONS)
        assert not wait([found], timeout=2).done
        with taker:
            assert SESSIONS == found.result()


def test_an_observer_with_seeds_keeps_no_store_open_through_a_restart(
    machine, free_port
):
    seed = f"127.0.0.1:{free_port()}"
    settings = LAN | {"seeds": seed, "outage_timeout": 0.2}
    with machine.node(**settings, bind=seed) as worker:
        worker.wait_ready().cache("sessions").set_many(SESSIONS)
        observer = machine.node(**settings, bind="127.0.0.1:0", observer=True).start()
        assert SESSIONS == observer.wait_ready(1).cache("sessions").get_many(SESSIONS)
        facts = worker.reports()[observer.me.node_id]["environment"]

    with observer, machine.node(**settings, bind=seed) as worker:
        assert worker.me.store != observer.me.store
        assert SESSIONS == worker.wait_ready().cache("sessions").get_many(SESSIONS)
        assert not facts["private_fallback"]


@pytest.mark.release
def test_an_observer_with_seeds_delivers_what_its_stopped_host_has_missed(
    machine, free_port, until
):
    seed = f"127.0.0.1:{free_port()}"
    settings = LAN | {"seeds": seed, "outage_timeout": 0.2, "request_timeout": 0.3}
    with machine.node(**settings, bind=seed) as worker:
        for key in "deleted", "tagged", "kept":
            worker.wait_ready().cache("prices").set(key, "old", tags=[key])
        observer = machine.node(**settings, bind="127.0.0.1:0", observer=True)
        prices = observer.wait_ready(1).cache("prices")

    with observer:
        with pytest.raises(PeerUnavailable):
            prices.delete("deleted")
        with pytest.raises(PeerUnavailable):
            prices.invalidate_tags("tagged")
        with machine.node(**settings, bind=seed) as worker:
            read = worker.wait_ready().cache("prices").get_many
            until(lambda: {"kept": "old"} == read(["deleted", "tagged", "kept"]), 20)


def test_a_server_with_another_secret_discards_before_its_first_write(machine):
    """Other hosts may take the writes, and it may be killed after its own first."""
    machine.populate(secret="a" * 20)
    machine.read(secret="b" * 20)

    assert {} == machine.read(secret="a" * 20)


def test_a_script_that_only_reads_with_another_secret_discards_nothing(machine):
    machine.populate(secret="a" * 20)
    Cache("sessions", node=(node := machine.node())).get(1)
    node.stop()

    assert machine.read(secret="a" * 20) == SESSIONS


@pytest.mark.parametrize("name", ["shared", "2"])
def test_a_truncated_store_is_discarded(machine, name):
    machine.populate()
    os.truncate(machine.folder / name, 8192)

    machine.expect_discard("damaged")


def test_a_store_that_another_cluster_has_removed_is_reported_to_its_own(machine):
    machine.populate()
    assert remove_idle_stores(machine.folder.parent, now=time.time() + 700)
    assert [] == machine.take_warnings()

    machine.expect_discard("linger")


def test_a_rebuild_ends_on_time(machine, monkeypatch):
    machine.populate()
    machine.reboot()
    monkeypatch.setattr(preparation, "REBUILD_SECONDS", 0)

    machine.expect_discard("delayed the start")


@pytest.mark.parametrize(
    "settings",
    [
        {"observer": True, "max_bytes": "2MB", "linger": 0},
        {"host_lane": False},
        {"replicas": 1, "max_bytes": "20MB"},
        pytest.param(
            {"observer": True, "seeds": "127.0.0.1:1", "request_timeout": 0.1},
            marks=pytest.mark.release,
        ),
        pytest.param(
            {
                "observer": True,
                "seeds": [lambda: 1 / 0],
                "request_timeout": 0.1,
                "outage_timeout": 0,
            },
            marks=pytest.mark.release,
        ),
    ],
    ids=["observer", "private", "replicas", "refusing seed", "failing seed"],
)
def test_a_job_between_stop_and_start_deletes_for_good(machine, settings):
    machine.populate()
    with machine.node() as node:
        for key in PRICES:
            node.cache("prices").set(key, "old", tags=[key])
        node.cache("pages").set("cleared", "old")

    job = machine.node(**settings)
    prices = job.cache("prices")
    for write in (
        lambda: prices.delete("deleted"),
        lambda: prices.invalidate_tags("tagged"),
        lambda: prices.set("replaced", "new"),
        job.cache("pages").clear,
    ):
        with suppress(PeerUnavailable):
            write()
    job.stop(1)

    assert machine.read() == SESSIONS


def test_an_observer_that_outlives_the_workers_deletes_for_good(machine):
    machine.populate()
    with machine.node() as worker, machine.node(observer=True) as job:
        job.wait_ready(1)
        worker.cache("prices").set("deleted", "old")
        worker.stop()
        assert job.cache("prices").delete("deleted")

    assert machine.read() == SESSIONS


@pytest.mark.parametrize("method", ["get", "delete", "invalidate_tags"])
@pytest.mark.parametrize("is_site", [False, True])
def test_only_a_job_warns_if_its_invalidations_have_reached_no_seed(
    machine, caplog, monkeypatch, method, is_site
):
    monkeypatch.setattr(watcher, "is_running", True)  # As after any `Cache(...)`.
    monkeypatch.setattr(watcher, "has_served", is_site)
    with machine.node(seeds="127.0.0.1:1", request_timeout=0.2) as job:
        getattr(job.wait_ready().cache("prices"), method)("tea")

    assert (method != "get" and not is_site) == ("none of its seeds" in caplog.text)


def run_until_line(call, number):
    """Fork, and kill the child at its nth new line; return whether it got that far."""
    files, seen = {preparation.__file__, seals.__file__}, set()

    def trace(frame, _event, _argument):
        if frame.f_code.co_filename not in files:
            return None
        seen.add((frame.f_code, frame.f_lineno))
        if len(seen) == number:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace

    if not (pid := os.fork()):
        try:
            sys.settrace(trace)
            call()
            os._exit(0)
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in {0, -signal.SIGKILL}
    return bool(code)


@pytest.mark.release_unless(change=["resize"], stride=[47])
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("stride", [47, 1])
def test_a_kill_at_each_step_leaves_all_entries_or_none(machine, change, stride):
    machine.populate()
    saved = shutil.copytree(machine.disk, machine.disk.with_name("saved"))
    outcomes = set()
    for number in count(1, stride):
        shutil.rmtree(machine.disk)
        shutil.copytree(saved, machine.disk)
        config = machine.node(**change()).config
        was_killed = run_until_line(lambda c=config: open_host_store(c).leave(), number)

        found = machine.read(**change())

        assert (found, len(machine.take_warnings())) in ((SESSIONS, 0), ({}, 1)), number
        outcomes.add(bool(found))
        if not was_killed:
            break
    assert found
    assert {True, False} == outcomes


@pytest.mark.processes
@pytest.mark.parametrize(
    "free",
    [0, *(pytest.param(n << 18, marks=pytest.mark.release) for n in (1, 4, 8, 16))],
)
def test_a_full_disk_revives_nothing(machine, change, free):
    mount = ["mount", "-t", "tmpfs", "-o", "size=20m", "tmpfs", machine.disk]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a file system")
    try:
        machine.populate()
        filler = machine.disk / "filler"
        filler.write_bytes(bytes(shutil.disk_usage(machine.disk).free - free))
        with machine.node(**change()) as node:
            node.cache("sessions").delete(0)
        filler.unlink()

        found = machine.read()

        assert 0 not in found
        assert found.items() <= SESSIONS.items()
        assert len(found) == len(SESSIONS) - 1 or machine.take_warnings()
    finally:
        subprocess.run(["umount", "--lazy", machine.disk], check=True)


def test_a_volume_that_cannot_be_written_is_named_with_the_remedy(
    machine, monkeypatch, caplog
):
    def refuse(*_):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(os, "mkdir", refuse)
    machine.read()

    assert f"`chown {os.geteuid()} {machine.disk}`" in caplog.text


def test_a_second_user_of_a_volume_is_warned(machine, caplog):
    (machine.disk / f"meshcache-{os.geteuid() + 1}").mkdir()
    machine.read()

    assert "does not share the cache" in caplog.text


def test_a_resize_that_waits_for_the_cpu_loses_nothing(machine, monkeypatch, until):
    machine.populate()
    monkeypatch.setattr(preparation, "_has_room", lambda *_: False)
    waits = count()  # A second passes between any two looks at the clock.
    monkeypatch.setattr(resize, "monotonic", lambda: clock.monotonic() + next(waits))
    with machine.node(max_bytes="12MB") as node:
        until(lambda: node.stats()["store"]["max_bytes"] == 12_000_000)

    assert (SESSIONS, []) == (machine.read(), machine.take_warnings())


def test_a_rebuild_that_has_no_time_still_copies_what_is_reserved(
    machine, change, monkeypatch
):
    monkeypatch.setattr(reserves, "_declared", {})
    reserves.declare_reservation("sessions", 1_000_000)
    machine.populate()
    monkeypatch.setattr(preparation, "REBUILD_SECONDS", 0)

    assert SESSIONS == machine.read(**change())
    (warning,) = machine.take_warnings()
    assert "delayed the start" in warning
