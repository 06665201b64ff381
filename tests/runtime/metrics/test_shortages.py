"""The operator is told when a host lacks CPU, and the network is not blamed for it."""

from __future__ import annotations

import json
import socket

import pytest

from meshcache.host import cgroups, cpu
from meshcache.model import Member, State
from meshcache.runtime.metrics.calls import (
    SlowCall,
    collect_slow_calls,
    describe_delays,
)
from meshcache.runtime.metrics.incidents import IncidentLog
from meshcache.runtime.metrics.shortages import describe_throttling

MEMBER = Member(bytes(16), 1, 0, State.ALIVE, "a:1", "a:2", "tasks", 1, 7)


class Kernel:
    """The files of a container whose pod has a CPU limit, with a period of 50 ms."""

    def __init__(self, root, is_v2):
        self.root, self.pod = root, root / ("pod" if is_v2 else "cpu/pod")
        (self.pod / "app").mkdir(parents=True)
        (self.pod / "app/cpu.stat").write_text("usage_usec 1\n")
        if is_v2:
            (root / "cgroup").write_text("0::/pod/app\n")
            (self.pod / "cpu.max").write_text("10000 50000\n")
        else:
            (root / "cgroup").write_text("3:cpuset:/\n2:cpu,cpuacct:/pod/app\n")
            (self.pod / "cpu.cfs_period_us").write_text("50000\n")
        self.now, self.throttled, self.queued_ns = 0, 9000, 10**12
        self.monitor = cpu.CpuMonitor()
        self.run(5)

    def run(self, seconds, throttled=0.0, queue_ms=0.1):
        """Let time pass with a share of throttled periods; return the shortages."""
        for _ in range(seconds // 5):
            self.now += 5
            self.throttled += round(100 * throttled)
            self.queued_ns += round(5e6 * queue_ms)
            (self.pod / "cpu.stat").write_text(f"nr_throttled {self.throttled}\n")
            (self.root / "schedstat").write_text(f"1 {self.queued_ns} {self.now}\n")
            self.monitor.poll(self.now)
        return self.monitor.list_shortages(self.now)


@pytest.fixture(params=["v1", "v2"])
def kernel(request, tmp_path, monkeypatch):
    monkeypatch.setattr(cgroups, "MEMBERSHIPS", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "MOUNT", tmp_path)
    monkeypatch.setattr(cpu, "SCHEDULER_STATS", tmp_path / "schedstat")
    return Kernel(tmp_path, request.param == "v2")


def test_only_recent_and_lasting_throttling_is_reported(kernel):
    assert [] == kernel.run(60, throttled=0.4)
    assert describe_throttling(kernel.run(60, queue_ms=9)) is None
    assert describe_throttling(kernel.run(10, throttled=1)) is None
    assert "for 20 s of" in describe_throttling(kernel.run(10, throttled=0.6))
    assert describe_throttling(kernel.run(50)) is None


def test_unreadable_counters_show_no_shortage(kernel):
    (kernel.root / "schedstat").unlink()
    (kernel.pod / "cpu.stat").write_text("something else entirely\n")

    kernel.monitor.poll(100.0)

    assert [] == kernel.monitor.list_shortages(100.0)


def test_a_host_warns_once_while_it_stays_at_its_limit(kernel, caplog):
    incidents = IncidentLog()
    for _ in range(30):
        incidents.check_cpu(kernel.run(5, throttled=1), kernel.now)

    (message,) = caplog.messages
    assert "observer=True" in message


def test_a_slow_call_shows_what_the_awaited_host_measured_then(kernel):
    kernel.run(20, throttled=1, queue_ms=50)
    kernel.run(20, queue_ms=5)
    facts = {"host_id": "07", "shortages": kernel.run(20)}
    call = SlowCall(1.0, "read", "c", None, "owner", "tasks", "07")._asdict()
    slow = [call | {"age": age} for age in (1, 30, 50, 70)]
    slow += [slow[2] | {"host_id": "08"}, slow[2] | {"waited_for": "load"}]
    reports = [{"process": "web", "slow": slow}, {"environment": facts}]

    calls = collect_slow_calls(json.loads(json.dumps(reports)))

    causes = [each["short_of_cpu"] for each in calls]
    limit = "at its limit"
    assert [None, "queued for a CPU", limit, None, limit, None] == causes
    delays = describe_delays(calls, [b"\7", b"\x08"])
    assert "short of CPU during 2 of them" in delays["07"]
    assert "CPU" not in delays["08"]


@pytest.mark.parametrize("weight", [0, 1])
def test_doctor_names_a_throttled_host_once_unless_it_is_an_observer(kernel, weight):
    pytest.importorskip("click")
    from meshcache.cli.checks import check_speed

    report = {"environment": {"shortages": kernel.run(20, throttled=1)}}
    reports = {b"first": report, b"second": report, b"silent": {}}
    workers = [MEMBER._replace(node_id=each, weight=weight) for each in reports]

    assert ["cpu"] * weight == [each.check for each in check_speed(workers, reports)]


@pytest.fixture
def silent():
    """The address of a listener whose process never gets to answer."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("closed", [[], ["address"], ["data_address"]])
def test_the_firewall_is_blamed_only_for_a_closed_port(silent, closed, caplog, until):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        refusing = dict.fromkeys(closed, f"127.0.0.1:{unused.getsockname()[1]}")
        host = MEMBER._replace(address=silent, data_address=silent)._replace(**refusing)

        IncidentLog().check_links({host.host_id: "host 'tasks'"}, lambda: [host])
        until(lambda: caplog.messages)

    assert bool(closed) == ("firewall" in caplog.messages[0])
    assert bool(closed) != ("short of CPU" in caplog.messages[0])


@pytest.mark.slow
def test_doctor_does_not_blame_tls_for_a_late_handshake(silent):
    from meshcache.cli.checks import check_host
    from meshcache.transport.keys import Keyring

    host = MEMBER._replace(address=silent, data_address=silent)

    assert ["slow host"] == [
        each.check for each in check_host([host], Keyring(bytes(32)))
    ]
