"""Real nodes that can know that their cluster is elsewhere."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from threading import Thread
from uuid import uuid4

import pytest
from click.testing import CliRunner

from meshcache import Cache, Node, PeerUnavailable
from meshcache.cli import main
from meshcache.engine.cluster import joining
from meshcache.lifecycle import member
from tests.lifecycle.test_joining import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

WRITES = {
    "set": lambda cache: cache.set("tea", 1),
    "delete": lambda cache: cache.delete("tea"),
    "incr": lambda cache: cache.incr("visits"),
    "tags": lambda cache: cache.invalidate_tags("drinks"),
    "clear": lambda cache: cache.clear(),
}


@pytest.fixture
def make_host(monkeypatch, tmp_path):
    """Return a function that makes a node, which would soon start a cluster alone."""
    monkeypatch.setattr(joining, "BOOTSTRAP_TIMEOUT", 1.0)
    common = {"cluster": uuid4().hex, "secret": uuid4().hex, "bind": "127.0.0.1:0"}
    common |= {"outage_timeout": 1, "reconnect_max": 0.2, "handshake_timeout": 2}
    nodes = []

    def make(machine=None, **settings):
        (folder := tmp_path / (machine or uuid4().hex)).mkdir(0o700, exist_ok=True)
        nodes.append(Node(**common | {"runtime_dir": folder} | settings))
        return nodes[-1]

    yield make
    for node in nodes:
        node.stop(2.0)


def check_excluded(node, cause):
    cache = Cache("prices", node=node)
    assert cache.get_or_load("tea", lambda: 1) == 1
    time.sleep(1.5)
    assert cache.get_or_load("tea", lambda: 2) == 2
    began = time.monotonic()  # The outage has lasted too long, so nothing waits.
    for write in 5 * [*WRITES.values()]:
        with pytest.raises(PeerUnavailable, match=cause):
            write(cache)
    assert time.monotonic() < began + 10


def export_settings(monkeypatch, host, seed):
    """Give commands the environment of a host."""
    for name in ("cluster", "secret", "runtime_dir", "bind"):
        monkeypatch.setenv(f"MESHCACHE_{name.upper()}", str(getattr(host.config, name)))
    monkeypatch.setenv("MESHCACHE_SEEDS", seed)


def test_a_host_that_its_seed_rejects_is_outside_until_that_seed_has_gone(make_host):
    stranger = make_host(secret=uuid4().hex).start()
    host = make_host(seeds=stranger.me.address).start()

    check_excluded(host, f"the seed {stranger.me.address} has another secret")
    assert not host.ready

    stranger.stop()
    wait_until(lambda: host.ready)
    assert Cache("prices", node=host).add("coffee", 1)


def test_commands_do_not_wait_for_an_excluded_host(make_host, monkeypatch):
    stranger = make_host(secret=uuid4().hex).start()
    host = make_host("web", seeds=stranger.me.address).start()
    export_settings(monkeypatch, host, stranger.me.address)
    # The test's own timeout ends a wait that goes on.
    monkeypatch.setattr(member, "DEADLINE_GRACE", 3600)

    status = CliRunner().invoke(main, ["status", "--timeout", "3600"])
    delete = CliRunner().invoke(main, ["delete", "prices", "tea"])

    assert status.exit_code == 0
    assert host.me.address in status.output
    assert delete.exit_code == 1
    assert "outside its cluster, because a seed has another secret" in delete.output


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarting"])
def test_commands_use_a_lone_host_whose_seed_has_gone_to_a_stranger(
    make_host, free_port, monkeypatch, restarts
):
    seed = f"127.0.0.1:{free_port()}"
    host = make_host("lone", seeds=seed, linger=60).wait_ready()
    Cache("prices", node=host).set_many({"tea": 1, "coffee": 2})
    make_host(secret=uuid4().hex, bind=seed).start()
    export_settings(monkeypatch, host, seed)
    if restarts:
        host.stop()
        host.start()

    delete = CliRunner().invoke(main, ["delete", "prices", "tea"])

    assert delete.exit_code == 0, delete.output
    assert Cache("prices", node=host).get_many(["tea", "coffee"]) == {"coffee": 2}


def test_a_first_host_beside_a_stranger_serves_once_a_second_one_joins(make_host):
    stranger = make_host(secret=uuid4().hex).start()
    first = make_host(seeds=stranger.me.address).start()
    assert not first.ready

    second = make_host(seeds=[stranger.me.address, first.me.address]).start()

    wait_until(lambda: first.ready and second.ready)
    Cache("prices", node=first).set("tea", 1)
    assert Cache("prices", node=second).get("tea") == 1


def test_a_lone_host_restarts_although_its_seed_has_gone_to_a_stranger(
    make_host, free_port
):
    seed = f"127.0.0.1:{free_port()}"
    host = make_host("lone", seeds=seed, linger=60).wait_ready()
    Cache("prices", node=host).set("tea", 1)
    host.stop()
    make_host(secret=uuid4().hex, bind=seed).start()

    wait_until(lambda: host.start().ready)

    assert Cache("prices", node=host).get("tea") == 1


def test_an_old_worker_with_the_previous_secret_excludes_no_new_one(
    make_host, free_port
):
    address = f"127.0.0.1:{free_port()}"
    settings = {"seeds": address, "bind": address}
    make_host("machine", secret=uuid4().hex, **settings).wait_ready()

    new = make_host("machine", outage_timeout=20, **settings).start()

    assert Cache("prices", node=new).add("tea", 1)


def test_another_program_at_a_seed_excludes_nobody(make_host):
    def hang_up():
        with suppress(OSError):
            for _ in range(1000):
                server.accept()[0].close()

    with socket.create_server(("127.0.0.1", 0)) as server:
        (thread := Thread(target=hang_up)).start()
        try:
            host = make_host(seeds=f"127.0.0.1:{server.getsockname()[1]}")
            assert host.wait_ready(timeout=30)
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join()


def test_a_job_fails_until_a_host_runs_and_then_delivers(make_host, free_port):
    seed = f"127.0.0.1:{free_port()}"
    job = make_host(seeds=seed)

    check_excluded(job, "no seed has answered this job")

    site = make_host(bind=seed).start()
    wait_until(lambda: not job.stats()["engine"]["outbox_pending"])
    Cache("prices", node=job).set("coffee", 1)
    assert Cache("prices", node=site).get("coffee") == 1


def test_a_job_fails_if_the_name_of_its_seeds_lists_no_host(make_host):
    def look_up():
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    with pytest.raises(PeerUnavailable, match="no seed has answered this job"):
        Cache("prices", node=make_host(seeds=look_up)).delete("tea")


def test_a_script_that_is_a_seed_starts_the_cluster(make_host, free_port):
    mine, other = (f"127.0.0.1:{free_port()}" for _ in range(2))
    script = make_host(seeds=[mine, other], bind=mine, outage_timeout=10)

    assert Cache("prices", node=script).add("tea", 1)


def test_a_job_on_the_machine_of_a_stopped_host_invalidates_its_store(
    make_host, free_port
):
    settings = {"seeds": f"127.0.0.1:{free_port()}", "linger": 60, "outage_timeout": 10}
    with make_host("machine", **settings).wait_ready() as site:
        Cache("prices", node=site).set_many({"tea": 1, "coffee": 2})

    job = make_host("machine", **settings)
    Cache("prices", node=job).delete("tea")
    job.stop()

    prices = Cache("prices", node=site.start().wait_ready())
    assert prices.get_many(["tea", "coffee"]) == {"coffee": 2}


@pytest.mark.parametrize("observer", [False, True], ids=["job", "observer"])
def test_a_wait_for_silent_seeds_is_not_blamed_on_a_host_that_has_left(
    make_host, free_port, caplog, observer
):
    seed = f"127.0.0.1:{free_port()}"
    job = make_host(
        seeds=seed, observer=observer, outage_timeout=2, request_timeout=0.3
    )

    assert Cache("prices", node=job).get("tea") is None

    assert {"joining"} == {cause for cause, n in job.stats()["slow"].items() if n}
    assert "SIGTERM" not in caplog.text
    assert "its key may exist: this process has found no host" in caplog.text
