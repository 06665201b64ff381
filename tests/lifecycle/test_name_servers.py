"""Hosts find each other again while their seeds cannot be resolved."""

from __future__ import annotations

import socket
import sys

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
