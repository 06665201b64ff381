"""Counters stay exact through an upgrade and a rollback in which hosts are cut off."""

from __future__ import annotations

import json
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from tests.processes.namespaces import Network, why_not
from tests.releases.test_upgrade import (
    CHECKOUT,
    PREVIOUS,
    SECRET,
    Application,
    install_cached,
    settle,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.release,
    pytest.mark.timeout(600),
]

HOSTS, COUNTERS, PORT = 3, 24, 7946
SETTINGS = {
    "secret": SECRET,
    "replicas": 1,
    "outage_timeout": 3,
    # However slow this machine is, a host that is cut off must not go on as a side.
    "witness_timeout": "never",
}


class Cluster:
    """Hosts in network namespaces, each with traffic of its own.

    Attributes:
        hosts: those that run, by their numbers, the oldest first.
        cuts: each host that was cut off, and from when until when.
        counts: the increments of the hosts that have ended; see `Traffic`.
        stored: the keys that those have stored, unless they were cut off by then.
    """

    def __init__(self, folder, stack, until):
        self._folder, self._stack, self._until = folder, stack, until
        self._network = stack.enter_context(Network(3 * HOSTS))
        self.cuts = []
        self.hosts, self.counts, self.stored = {}, [], []

    def add_host(self, release):
        network, number = self._network, max(self.hosts, default=0) + 1
        (folder := self._folder / f"host{number}").mkdir()
        settings = SETTINGS | {
            "runtime_dir": str(folder),
            "bind": f"{network.address(number)}:{PORT}",
            "seeds": [f"{network.address(other)}:{PORT}" for other in self.hosts],
        }
        log = self._folder / f"{number}.log"
        host = Application(release, log, settings, "yes", network.prefix(number))
        self._stack.enter_context(host.process)
        self._stack.callback(host.process.kill)
        assert host("meshcache.__file__").startswith(str(release / "meshcache"))
        if release == CHECKOUT:
            host("watch_backups()")
        self.hosts[number] = host
        settle(*self.hosts.values())
        host(f"globals().update(traffic=Traffic({number}, {COUNTERS}))")

    def end_traffic(self, number):
        counts, stored = self.hosts[number]("traffic.end()")
        self.counts += counts
        cuts = [(start, end) for host, start, end in self.cuts if host == number]
        self.stored += [
            key for key, at in stored if not any(a <= at <= b for a, b in cuts)
        ]

    def replace_oldest(self, release):
        self.add_host(release)
        self.end_traffic(oldest := min(self.hosts))
        self.hosts.pop(oldest).stop()
        settle(*self.hosts.values())
        self.wait_for_counts(self.hosts.values())

    def wait_for_counts(self, hosts):
        """Wait until each of *hosts* has raised every counter once more."""
        query = f"traffic.list_results({time.monotonic()})"
        query = f"len({{key for key, result in {query} if type(result) is int}})"
        for host in hosts:
            host.expect(query, COUNTERS, 60)

    def cut_off(self, number):
        """Unplug a host until it refuses to count, and the others have taken over."""
        alone, began = self.hosts[number], time.monotonic()
        others = [host for host in self.hosts.values() if host is not alone]
        self._network.unplug([number])
        alone.expect("count_alive()", 1, 60)
        settle(*others)
        self.wait_for_counts(others)
        query = f"traffic.list_results({time.monotonic()})"
        self._until(lambda: len(alone(query)) >= 4 or time.sleep(0.1), 60)
        self._network.plug([number])
        print(f"host {number} was cut off for {time.monotonic() - began:.1f} s")
        settle(*self.hosts.values())
        self.cuts.append((number, began, time.monotonic()))
        self.wait_for_counts(self.hosts.values())


def check_counter(increments, total):
    """Check one counter's increments against each other, and against its *total*."""
    done = sorted((n, began, ended) for began, ended, n in increments if type(n) is int)
    doubtful = sum(result == "in doubt" for *_, result in increments)
    results = Counter(result for result, *_ in done)
    assert [] == [result for result, times in results.items() if times > 1]
    assert len(done) <= max(results) <= total <= len(done) + doubtful
    latest_start = 0.0
    for result, began, ended in done:
        assert ended > latest_start, f"a later increment got less than {result}"
        latest_start = max(latest_start, began)


def test_counters_stay_exact_while_hosts_of_either_release_are_cut_off(
    tmp_path, pytestconfig, until
):
    if reason := why_not():
        pytest.skip(reason)
    previous = install_cached(PREVIOUS, pytestconfig)
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, stack, until)
        hosts = cluster.hosts
        for _ in range(HOSTS):
            cluster.add_host(previous)

        cluster.replace_oldest(CHECKOUT)
        cluster.cut_off(max(hosts))  # A new host, whose backups are all on old ones.
        hosts[max(hosts)].expect("any(witnessed)", True, 60)
        cluster.replace_oldest(CHECKOUT)
        cluster.cut_off(min(hosts))  # The last old host.
        cluster.replace_oldest(CHECKOUT)
        for host in hosts.values():
            host.expect("any(witnessed)", True, 60)

        cluster.replace_oldest(previous)
        cluster.cut_off(max(hosts))  # An old host, among new ones that were stable.
        cluster.replace_oldest(previous)
        cluster.cut_off(min(hosts))  # The last new host.
        cluster.replace_oldest(previous)

        for number in hosts:
            cluster.end_traffic(number)
        reader = hosts[min(hosts)]
        totals = reader(f"[cache('counters').get(key) for key in range({COUNTERS})]")
        values = reader(f"cache('values').get_many({cluster.stored})")

    outcomes = Counter(r if type(r) is str else "confirmed" for *_, r in cluster.counts)
    print(f"{dict(outcomes)}, counted: {sum(totals)}, values: {len(cluster.stored)}")
    record = {"counts": cluster.counts, "cuts": cluster.cuts, "totals": totals}
    (tmp_path / "history.json").write_text(json.dumps(record))
    for key, total in enumerate(totals):
        check_counter([each[1:] for each in cluster.counts if each[0] == key], total)
    assert [] == [key for key in cluster.stored if values.get(key) != key]
    assert outcomes["refused"]
