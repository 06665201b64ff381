"""What a node makes of the addresses that its host has."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.processes.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ONLY_IPV6 = """
ip link add here type veth peer name there
ip link set here up; ip link set there up
ip -6 addr add fd00:1::5/64 dev here nodad
ip -6 route add default via fd00:1::1 dev here
exec "$@"
"""
NODE = """
import meshcache
node = meshcache.start(preset="lan", secret="a secret of the cluster")
print(node.members()[0].address)
"""


def run_in_network(setup, folder, *program):
    """Return what a Python *program* prints in a network that *setup* has made."""
    shell = "unshare", "--net", "sh", "-c", setup, "sh"
    environ = {"MESHCACHE_RUNTIME_DIR": str(folder), "MESHCACHE_LINGER": "0"}
    command = [*shell, sys.executable, "-c", *program]
    return subprocess.check_output(command, env=environ, text=True)


@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
def test_an_ipv6_only_pod_needs_no_extra_settings(tmp_path):
    printed = run_in_network(ONLY_IPV6, tmp_path, NODE)

    assert "[fd00:1::5]:7946\n" == printed


TWO_NETWORKS = """
ip link set lo up
ip link add public type veth peer name private
ip link set public up; ip link set private up
ip addr add 172.18.0.5/24 dev public
ip addr add 10.1.0.5/24 dev private
ip addr add 10.2.0.254/24 dev private
ip -6 addr add fd00:1::5/64 dev private nodad
ip addr add 10.96.0.10/32 dev lo
ip addr add 100.64.0.5/32 dev private
ip route add 100.64.9.9/32 dev private src 100.64.0.5
ip route add default via 172.18.0.1
exec "$@"
"""
NAMED_SEEDS = """
import sys, meshcache
from meshcache.discovery import seeds
seeds.getaddrinfo = lambda *_, **__: [(0, 0, 0, "", (ip,)) for ip in sys.argv[1:]]
node = meshcache.start(preset="lan", secret="a secret of the cluster", seeds="dns://a")
print(node.me.address)
"""


@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("10.1.0.5 10.1.0.6", "10.1.0.5"),
        ("fd00:1::6", "[fd00:1::5]"),
        ("fd00:1::6 fd00:1::7 10.1.0.6", "10.1.0.5"),
        ("10.1.0.6 10.1.0.7 172.18.9.9", "172.18.0.5"),
        ("127.0.1.1", "172.18.0.5"),
        ("0.0.0.0", "172.18.0.5"),  # A seed that was copied from `bind`.
        ("::", "172.18.0.5"),
        ("10.1.0.5", "10.1.0.5"),
        ("10.2.0.254", "10.2.0.254"),  # The next address is the broadcast address.
        ("10.1.0.5 fd99::6", "10.1.0.5"),  # The other seed has no route.
        ("10.96.0.10", "172.18.0.5"),  # A virtual address that every host has.
        ("100.64.0.5 100.64.9.9", "100.64.0.5"),  # A tunnel with a route for each peer.
    ],
)
def test_a_host_advertises_its_address_towards_the_seeds(tmp_path, answer, expected):
    printed = run_in_network(TWO_NETWORKS, tmp_path, NAMED_SEEDS, *answer.split())

    assert f"{expected}:7946\n" == printed


SLOW_SIBLING = """
import subprocess, sys, time, meshcache
from meshcache.discovery import seeds
def resolve(*_, **__):
    time.sleep(0.5 * len(sys.argv[1:]))
    return [(0, 0, 0, "", ("100.64.9.9",))]
seeds.getaddrinfo = resolve
node = meshcache.start(preset="lan", secret="a secret of the cluster", seeds="dns://a")
print(node.me.address.rpartition(":")[0], flush=True)
if not sys.argv[1:]:
    subprocess.run([*sys.orig_argv, "second"], check=True)
"""


@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
def test_a_worker_with_a_slow_lookup_advertises_the_address_of_its_sibling(tmp_path):
    printed = run_in_network(TWO_NETWORKS, tmp_path, SLOW_SIBLING)

    assert ["100.64.0.5", "100.64.0.5"] == printed.split()


TEMPORARY_ADDRESS = """
ip link add here type veth peer name there
echo 0 > /proc/sys/net/ipv6/conf/here/accept_dad
echo 2 > /proc/sys/net/ipv6/conf/here/use_tempaddr
ip link set here up; ip link set there up
ip -6 addr add 2001:db8:1::5/64 dev here nodad mngtmpaddr
ip -6 route add default via 2001:db8:1::1 dev here
ip -6 addr show temporary | grep -q inet6 && exec "$@"
"""


@pytest.mark.skipif(why_not() is not None, reason=str(why_not()))
def test_a_host_advertises_its_lasting_ipv6_address(tmp_path):
    printed = run_in_network(TEMPORARY_ADDRESS, tmp_path, NODE)

    assert "[2001:db8:1::5]:7946\n" == printed
