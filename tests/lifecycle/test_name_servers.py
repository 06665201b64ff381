"""Hosts find each other again while their seeds cannot be resolved."""

from __future__ import annotations

import socket
import sys
import time

import pytest

from tests.conftest import find_free_port

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8"),
]


def test_a_host_that_was_never_listed_restarts_while_the_name_server_is_down(
    make_node, tmp_path_factory, until
):
    port, is_down = find_free_port(), False

    def look_up():
        if is_down:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
        return [f"127.0.0.2:{port}"]

    def start(number):
        return make_node(
            bind=f"127.0.0.{number}:{port}",
            seeds=look_up,
            secret="a secret for two hosts",
            runtime_dir=tmp_path_factory.mktemp("host"),
        )

    stays, restarts = start(2), start(3)
    until(lambda: all(n.wait_ready(peers=1).settled for n in (stays, restarts)))
    sessions = dict.fromkeys(range(100), "logged in")
    stays.cache("sessions").set_many(sessions)

    is_down = True
    restarts.stop()

    assert sessions == start(3).cache("sessions").get_many(sessions)


def test_a_job_that_exits_does_not_lead_to_another_cluster_on_its_machine(
    make_node, tmp_path_factory, until
):
    port = find_free_port()

    def start(bind, seed, **options):
        return make_node(
            bind=bind,
            seeds=lambda: [f"{seed}:{port}"],
            secret="a secret for two clusters",
            runtime_dir=tmp_path_factory.mktemp("host"),
            **options,
        )

    blue = start(f"127.0.0.2:{port}", "127.0.0.2")
    green = start(f"127.0.0.3:{port}", "127.0.0.3")
    blue.cache("pages").set("home", "blue")
    job = start("127.0.0.3:0", "127.0.0.2", observer=True)
    job.wait_ready(peers=1)
    until(lambda: len(blue.members()) == 2)

    job.stop()
    time.sleep(2)  # A new seed is contacted at once.

    assert 1 == len(green.members())
    assert None is green.cache("pages").get("home")


@pytest.mark.parametrize("lookup_seconds", [0.0, 0.2])
def test_another_deployment_at_the_address_of_a_stopped_host_stays_apart(
    make_node, tmp_path_factory, until, lookup_seconds
):
    port = find_free_port()

    def start(number, seed):
        return make_node(
            bind=f"127.0.0.{number}:{port}",
            seeds=lambda: time.sleep(lookup_seconds) or [f"127.0.0.{seed}:{port}"],
            secret="a secret for two deployments",
            runtime_dir=tmp_path_factory.mktemp("host"),
        )

    blue, stops = start(2, seed=2), start(3, seed=2)
    until(lambda: all(n.wait_ready(peers=1).settled for n in (blue, stops)))
    blue.cache("c").set("colour", "blue")
    stops.stop()

    green = start(3, seed=3)
    counters = blue._runtime._engine.swim.counters
    enough = counters.seed_contacts + 2
    until(lambda: counters.seed_contacts >= enough or len(green.members()) > 1, 30)

    assert green.cache("c").get("colour") is None
    assert 1 == len(green.members())
