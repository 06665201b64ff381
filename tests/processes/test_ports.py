"""The fixed ports pass from a killed worker to its sibling."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.conftest import find_free_port

pytestmark = [pytest.mark.slow, pytest.mark.processes]

HOLDER = """
import os, sys, meshcache
meshcache.start(**{settings!r})
if not os.fork():
    print("forked", flush=True)
sys.stdin.read()
os._exit(0)
"""


def test_ports_are_taken_over_while_a_child_of_the_holder_lives(
    make_node, cluster, tmp_path, until
):
    fixed = {"bind": f"127.0.0.1:{find_free_port()}", "data_port": find_free_port()}
    settings = fixed | {"cluster": cluster, "runtime_dir": str(tmp_path)}
    command = [sys.executable, "-c", HOLDER.format(settings=settings)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as holder:
        assert b"forked\n" == holder.stdout.readline()
        sibling = make_node(**fixed).wait_ready(peers=1)
        sibling.cache("prices", ttl=600).set("tea", 3)
        holder.kill()
        until(lambda: not sibling._runner._transport._ports.missing_port)

        job = make_node(
            seeds=[fixed["bind"]], directory=False, host_lane=False, observer=True
        )
        until(lambda: job.cache("prices", ttl=600).get("tea") == 3)
