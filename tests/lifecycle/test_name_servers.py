"""Deployments that no seed connects stay apart."""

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


def test_another_deployment_at_the_address_of_a_stopped_host_stays_apart(
    make_node, tmp_path_factory, until
):
    port = find_free_port()

    def fail():
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")

    def start(number, seed):
        return make_node(
            bind=f"127.0.0.{number}:{port}",
            seeds=lambda: [f"127.0.0.{seed}:{port}"] if seed else fail(),
            secret="a secret for two deployments",
            runtime_dir=tmp_path_factory.mktemp("host"),
        )

    blue, stops = start(2, seed=2), start(3, seed=2)
    until(lambda: all(n.wait_ready(peers=1).settled for n in (blue, stops)))
    blue.cache("c").set("colour", "blue")
    stops.stop()

    green = start(3, seed=None)
    time.sleep(2)  # A lone host contacts its seeds every second.

    assert green.cache("c", outage_timeout=0).get("colour") is None
    assert 1 == len(green.members())
