"""Hosts that can reach each other form one cluster, without `advertise`.

The rows are those of the table in docs/internals/membership.md. All networks are
subnets on one switch, and a default route leads to a neighbour that does not exist.
"""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.hosts.test_doctor import Site
from tests.hosts.test_networks import PUBLIC, run_on
from tests.releases.test_upgrade import PREVIOUS, install_cached

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ADDRESSES = {
    "lan": "10.213.0.{}",
    "vpn": "10.214.0.{}",
    "other": "10.215.0.{}",
    "six": "[fd00:1::{}]",
}
SETUP = {
    "lan": """
        neigh add 10.213.0.254 lladdr 02:00:00:00:00:77 dev eth0
        route add default via 10.213.0.254
    """,
    "vpn": "addr add 10.214.0.{host}/24 dev eth0",
    "other": "addr add 10.215.0.{host}/24 dev eth0",
    "six": "addr add fd00:1::{host}/64 dev eth0 nodad",
    "public": PUBLIC,
    "nat": PUBLIC.format(host=0),
    "rejecting": "route add unreachable 10.214.0.0/24",
}


class Layout(NamedTuple):
    """The `SETUP` of three hosts, and their seeds, each separated by `|`."""

    setups: str
    seeds: str


def on_all(text):
    return "|".join([text] * 3)


TWO_WITH_VPN = "lan vpn|lan vpn|lan"
VPN_SEEDS = "vpn1 vpn2|vpn1 vpn2|"
LAYOUTS = {
    "one network": Layout(on_all("lan"), on_all("lan1 lan2")),
    "no default route": Layout(on_all(""), on_all("lan1 lan2")),
    "closed public network": Layout(on_all("public"), on_all("lan1 lan2")),
    "same address behind NAT": Layout(on_all("nat"), on_all("lan1 lan2")),
    "VPN for all": Layout(on_all("lan vpn"), on_all("vpn1 vpn2")),
    "VPN for two": Layout(TWO_WITH_VPN, VPN_SEEDS + "lan1 lan2"),
    "VPN for two, one seed": Layout(TWO_WITH_VPN, VPN_SEEDS + "lan1"),
    "VPN for two, all seeds": Layout(TWO_WITH_VPN, VPN_SEEDS + "vpn1 vpn2 lan1 lan2"),
    "VPN for two, rejected": Layout(TWO_WITH_VPN + " rejecting", VPN_SEEDS + "lan1"),
    "VPN for two, by IPv6": Layout("lan six|lan six|lan", "six1 six2|six1 six2|lan1"),
    "two VPNs": Layout("lan vpn|lan vpn other|lan other", "vpn2|vpn1 other3|other2"),
    "VPN for two, closed third": Layout("lan vpn|lan vpn|public", VPN_SEEDS + "lan1"),
}
QUICK = {"VPN for two, one seed", "two VPNs"}

JOINED = "node.wait_ready(2, 25)"
SETTLE = "[time.sleep(0.05) for _ in range(400) if not node.settled]"
THINGS = "node.cache('things')"


def make_variables(seeds):
    found = (ADDRESSES[seed[:-1]].format(seed[-1]) for seed in seeds.split())
    return {"MESHCACHE_BIND": "0.0.0.0:7946", "MESHCACHE_SEEDS": ",".join(found)}


@pytest.fixture
def site(lab):
    with ExitStack() as stack:
        yield Site(lab(3), stack)


def set_up(site, layout):
    for host, names in enumerate(layout.setups.split("|"), 1):
        commands = "\n".join(SETUP[name].format(host=host) for name in names.split())
        run_on(site, host, "ip", "-batch", "-", text=commands + "\n")


def start(site, layout, hosts=(1, 2, 3), release=None):
    imports = {"PYTHONPATH": str(release), "PYTHONSAFEPATH": "1"} if release else {}
    for host in hosts:
        seeds = layout.seeds.split("|")[host - 1]
        site.start(host, "import time", **make_variables(seeds), **imports)


def expect(site, host, condition):
    site.run(host, f"({condition}) or sys.exit({condition!r})")


def check_cluster(site):
    """Each host must read what another has written, and see the third one's delete."""
    for step in JOINED, SETTLE:
        for host in 1, 2, 3:
            site.run(host, step)
    for writer, reader, deleter in (1, 2, 3), (2, 3, 1), (3, 1, 2):
        expect(
            site, writer, "len({m.host_id for m in node.members() if m.routable}) == 3"
        )
        site.run(writer, f"{THINGS}.set_many(dict.fromkeys(range(60), {writer}))")
        expect(
            site, reader, f"sum({THINGS}.get_many(range(60)).values()) == 60*{writer}"
        )
        site.run(deleter, f"{THINGS}.delete_many(range(60))")
        expect(site, reader, f"not {THINGS}.get_many(range(60))")


@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=() if n in QUICK else pytest.mark.release) for n in LAYOUTS],
)
def test_the_hosts_of_a_layout_form_one_cluster(site, name):
    set_up(site, LAYOUTS[name])
    start(site, LAYOUTS[name])

    check_cluster(site)

    assert "advertise" not in "".join(map(site.read_log, (1, 2, 3)))


def test_the_manual_lists_these_layouts():
    page = Path(__file__).parents[2] / "docs/internals/membership.md"
    table = page.read_text().partition("| layout |")[2].partition("\n\n")[0]

    assert [*LAYOUTS] == re.findall(r"^\| ([^|]+) \|", table, re.MULTILINE)


JOB = "import meshcache; meshcache.Cache('things').delete_many(range(60))"


def test_the_first_call_of_a_job_reaches_hosts_at_their_second_addresses(site):
    layout = LAYOUTS["VPN for two, one seed"]
    set_up(site, layout)
    start(site, layout, (1, 2))
    site.run(1), site.run(2), site.run(1, SETTLE)
    site.run(1, f"{THINGS}.set_many(dict.fromkeys(range(60), 1))")

    subprocess.run(
        [*site.lab.network.prefix(3), sys.executable, "-c", JOB],
        env=site.get_environment(3) | make_variables("lan1"),
        check=True,
    )

    expect(site, 1, f"not {THINGS}.get_many(range(60))")


@pytest.mark.release
@pytest.mark.parametrize("name", ["closed public network", "VPN for all"])
def test_the_previous_release_joins_hosts_with_two_addresses(site, pytestconfig, name):
    set_up(site, LAYOUTS[name])
    start(site, LAYOUTS[name], (1,), install_cached(PREVIOUS, pytestconfig))
    start(site, LAYOUTS[name], (2, 3))

    check_cluster(site)
