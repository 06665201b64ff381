"""`meshcache doctor` names each fault that is planted on a host in a namespace."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

APPLICATION = """
import logging, sys, meshcache
logging.basicConfig()
node = meshcache.start()
for expression in sys.stdin:
    try:
        eval(expression)
    except meshcache.PeerUnavailable:
        pass
    print(flush=True)
"""
WRITE = "node.cache('c').set_many(dict.fromkeys(range(40), 1))"
RSA_ONLY_POLICY = """
openssl_conf = all
[all]
ssl_conf = tls
[tls]
system_default = policy
[policy]
SignatureAlgorithms = rsa_pss_rsae_sha256
"""


class Site:
    """Two hosts. The first is healthy, and the doctor runs there."""

    def __init__(self, lab, stack):
        self.lab, self.stack, self.processes = lab, stack, {}

    def get_environment(self, host):
        folder = self.lab.folder / f"host{host}"
        folder.mkdir(mode=0o700, exist_ok=True)
        return {
            **{k: v for k, v in os.environ.items() if "MESHCACHE" not in k},
            **self.lab.settings,
            "MESHCACHE_BIND": f"{self.lab.network.address(host)}:7946",
            "MESHCACHE_DATA_PORT": "7947",
            "MESHCACHE_RUNTIME_DIR": str(folder),
        }

    def start(self, host, prelude="", **environ):
        with (self.lab.folder / f"{host}.log").open("a") as log:
            self.processes[host] = process = subprocess.Popen(
                [
                    *self.lab.network.prefix(host),
                    sys.executable,
                    "-c",
                    prelude + APPLICATION,
                ],
                env=self.get_environment(host) | environ,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def run(self, host, expression="node.wait_ready(1, 60)"):
        print(expression, file=self.processes[host].stdin, flush=True)
        assert self.processes[host].stdout.readline(), self.read_log(host)

    def read_log(self, host):
        return (self.lab.folder / f"{host}.log").read_text()

    def block(self, port):
        rule = f"type filter hook input priority 0; tcp dport {port} ct state new drop;"
        command = "nft", f"table inet t {{ chain c {{ {rule} }}; }}"
        subprocess.run([*self.lab.network.prefix(2), *command], check=True)

    def diagnose(self, *options):
        command = sys.executable, "-m", "meshcache", "doctor", "--json", *options
        result = subprocess.run(
            [*self.lab.network.prefix(1), *command],
            env=self.get_environment(1),
            stdout=subprocess.PIPE,
            check=False,
        )
        self.report = json.loads(result.stdout)
        problems = self.report["problems"]
        assert bool(problems) == result.returncode
        return {problem["check"]: problem["message"] for problem in problems}


@pytest.fixture
def site(lab, request):
    with ExitStack() as stack:
        made = Site(lab(2), stack)
        made.start(1, **getattr(request, "param", {}))
        yield made


def test_a_healthy_cluster_is_quiet_and_a_dead_host_is_logged_once(site, until):
    site.start(2)
    site.run(2), site.run(1), site.run(1, WRITE)
    assert {} == site.diagnose()
    assert site.report["fits_without_largest_host"] is True
    assert "" == site.read_log(1) + site.read_log(2)

    site.processes[2].kill()
    until(lambda: "is dead" in site.read_log(1), 60)
    # After the promotion, the last host has nowhere to keep backups.
    until(lambda: {*site.diagnose()} == {"backups", "control port"}, 60)
    assert 1 == site.read_log(1).count("is dead or unreachable;")


@pytest.mark.release
def test_doctor_reports_blocked_ports(site):
    site.start(2)
    site.run(2)
    site.block(7947)
    # The first host may notice it too, and the second then withdraws.
    assert {"data port"} == site.diagnose().keys() - {"link", "health"}
    site.block(7946)
    assert ":7946" in site.diagnose()["control port"]


@pytest.mark.release
def test_doctor_reports_a_wrong_secret_and_an_unresolvable_seed(site):
    site.start(2, MESHCACHE_SECRET="not the secret of the others")
    site.run(1, "0"), site.run(2, "0")
    problems = site.diagnose(
        f"--seed={site.lab.network.address(2)}:7946", "--seed=cache.invalid:7946"
    )

    assert {"secret", "dns"} <= problems.keys()


@pytest.mark.parametrize(
    "native", ["yes", pytest.param("no", marks=pytest.mark.release)]
)
def test_doctor_reports_an_incompatible_openssl_policy(site, tmp_path, native):
    (policy := tmp_path / "openssl.cnf").write_text(RSA_ONLY_POLICY)
    site.start(2, OPENSSL_CONF=str(policy), MESHCACHE_NATIVE=native)
    site.run(2)
    problems = site.diagnose()
    for host in (1, 2, 1, 2):
        site.run(host, WRITE)

    assert "handshake failure" in problems["tls"]
    assert ("extension" in problems) == (native == "no")
    for host in (1, 2):
        assert 1 == site.read_log(host).count("TLS handshake")
        assert "handshake failure" in site.read_log(host)


@pytest.mark.parametrize("site", [{"MESHCACHE_REPLICAS": "0"}], indirect=True, ids=[""])
def test_doctor_reports_differing_settings_clock_skew_and_low_memory(site, tmp_path):
    """The tmpfs is real. The clock, the cgroup files and the version are stand-ins."""
    for name in ("small", "meshcache-9.9.dist-info"):
        (tmp_path / name).mkdir()
    (tmp_path / name / "METADATA").write_text("Name: meshcache\nVersion: 9.9\n")
    (tmp_path / "max").write_text("100000000")
    (tmp_path / "used").write_text("0")
    # `ip netns exec` gives the process its own mount namespace.
    prelude = f"""
import pathlib, subprocess, sys, time
folder = pathlib.Path({str(tmp_path)!r})
subprocess.call(["mount", "-ttmpfs", "-osize=100m,mode=700", "x", folder / "small"])
sys.path.insert(0, str(folder))
time.time_ns = lambda real=time.time_ns: real() + 30 * 10**9
import meshcache.host.memory
meshcache.host.memory._limits = lambda: [(folder, "max", "used")]
"""
    site.start(
        2,
        prelude,
        MESHCACHE_REPLICAS="1",
        MESHCACHE_MAX_BYTES="256MB",
        MESHCACHE_ARENA_DIR=str(tmp_path / "small"),
    )
    site.run(2)
    problems = site.diagnose()

    assert "lack a complete backup" in problems.pop("backups")
    assert {"release", "replicas", "clock", "shared memory", "container"} == set(
        problems
    )
    assert all(site.lab.network.address(2) in text for text in problems.values())
