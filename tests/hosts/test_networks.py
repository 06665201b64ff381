"""Hosts on networks that lose packets, drop large ones, or have several interfaces."""

from __future__ import annotations

import subprocess
import time
from contextlib import ExitStack

import pytest

from tests.hosts.test_doctor import Site

pytestmark = [pytest.mark.slow, pytest.mark.processes]

# The default route leads to a neighbour that does not exist.
PUBLIC = """
link add public type veth peer name nowhere
addr add 172.18.{host}.15/24 dev public
link set public up
link set nowhere up
neigh add 172.18.{host}.1 lladdr 02:00:00:00:00:77 dev public
route add default via 172.18.{host}.1
"""
ON_ALL_ADDRESSES = {"MESHCACHE_BIND": "0.0.0.0:7946"}
SAVE = "[node.cache('c').set(key, bytes(range(256)) * 16) for key in range(20)]"


@pytest.fixture
def site(lab):
    with ExitStack() as stack:
        yield Site(lab(2), stack)


def run_on(site, host, *command, text=None):
    command = *site.lab.network.prefix(host), *command
    options = {"check": True, "text": True, "stdout": subprocess.PIPE}
    return subprocess.run(command, input=text, **options).stdout  # noqa: PLW1510


def drop(site, host, packets):
    chain = f"type filter hook input priority 0; iifname eth0 {packets} drop;"
    run_on(site, host, "nft", f"table inet t {{ chain c {{ {chain} }}; }}")


def add_public_networks(site):
    for host in 1, 2:
        run_on(site, host, "ip", "-batch", "-", text=PUBLIC.format(host=host))


def count_connections(site, host):
    lines = run_on(site, host, "cat", "/proc/net/snmp").splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("PassiveOpens")])


def test_lost_packets_break_no_connection(site):
    site.start(1), site.start(2)
    site.run(1), site.run(2)
    time.sleep(2)
    before = count_connections(site, 2)

    # A keep-alive and its answer have no data. Every other such packet is lost.
    drop(site, 2, "meta length 52 numgen inc mod 2 == 0")
    time.sleep(8)

    assert before == count_connections(site, 2)


def test_hosts_meet_on_the_private_network_of_their_seeds(site):
    add_public_networks(site)
    site.start(1, **ON_ALL_ADDRESSES), site.start(2, **ON_ALL_ADDRESSES)
    site.run(1), site.run(2)

    assert {} == site.diagnose()
    assert 2 == site.report["hosts"]
    assert "" == site.read_log(1) + site.read_log(2)


def test_the_first_warnings_and_the_doctor_name_an_unreachable_address(site, until):
    add_public_networks(site)
    site.start(1, **ON_ALL_ADDRESSES)
    for _ in range(2):  # Its workers reach each other, and no seed tells them better.
        site.start(2, MESHCACHE_SEEDS="", **ON_ALL_ADDRESSES)

    until(lambda: site.read_log(1) and site.read_log(2), 60)

    for host in 1, 2:
        first, *_ = site.read_log(host).splitlines()
        assert "advertise=" in first
        assert "172.18.2.15:" in first
    assert "advertises 172.18.2.15:" in site.diagnose()["advertise"]


@pytest.mark.parametrize(
    "is_new", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_path_that_drops_large_packets_costs_no_write(site, is_new):
    site.start(1)
    if not is_new:
        site.start(2), site.run(1), site.run(2)
    drop(site, 1, "meta length > 1280"), drop(site, 2, "meta length > 1280")
    for host in 1, 2:  # Otherwise the filter sees packets before they are divided.
        run_on(site, host, "ip", "link", "set", "eth0", "gso_max_segs", "1")
    if is_new:
        site.start(2), site.run(1), site.run(2)

    site.run(1, SAVE)

    site.run(2, "len(node.cache('c').get_many(range(20))) == 20 or sys.exit('lost')")
    assert "" == site.read_log(1) + site.read_log(2)
