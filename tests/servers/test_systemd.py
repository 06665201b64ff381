"""The units of the systemd guide, and other sandboxes, under a real systemd.

It runs as the first process of new namespaces, with no network but its own loopback.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from itertools import count
from pathlib import Path

import pytest

import meshcache

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

GUIDE = Path(__file__).parents[2] / "docs/guides/systemd.md"
UNITS, PYTHON = "/etc/systemd/system", "/srv/shop/.venv/bin/python"
SECRET = f"MESHCACHE_SECRET={'s' * 32}"
LAUNCHER = '#!/bin/sh\nPYTHONPATH=/srv/packages exec {} "$@"\n'
FILES = {
    "/etc/passwd": "root:x:0:0::/:/bin/sh\nshop:x:900:900::/:/bin/sh\n",
    "/etc/group": "root:x:0:\nshop:x:900:\n",
    "/etc/machine-id": "1" * 32 + "\n",
    "/etc/shop.env": SECRET,
    f"{UNITS}/basic.target": "[Unit]\n",
    f"{UNITS}/sysinit.target": "[Unit]\n",
    f"{UNITS}/service.d/log.conf": "[Service]\nStandardOutput=append:/log\n",
    PYTHON: LAUNCHER.format(Path(sys.executable).resolve()),
    "/srv/shop/.venv/bin/gunicorn": LAUNCHER.format(f"{PYTHON} -m gunicorn"),
    "/srv/shop/.venv/bin/meshcache": LAUNCHER.format(f"{PYTHON} -m meshcache"),
    "/srv/shop/shop/wsgi.py": """
import meshcache
def application(_, start):
    start("200 OK", [])
    return [b"runs: %d" % meshcache.Cache("shop").get("runs", 0)]
""",
    "/srv/shop/manage.py": """
import logging, meshcache
logging.basicConfig()
try:
    print("runs:", meshcache.Cache("shop").incr("runs"))
except meshcache.ConfigError as error:
    print("refused:", error)
""",
    "/srv/shop/two_hosts.py": """
import asyncio, meshcache
own = {"host_lane": False, "replicas": 1, "bind": "127.0.0.1:0"}
with meshcache.Node(**own) as one, meshcache.Node(**own) as other:
    one.wait_ready(peers=1, timeout=60)
    other.wait_ready(peers=1, timeout=60)
    asyncio.run(one.cache("c").aset_many(dict.fromkeys(range(50), bytes(100_000))))
    one.stop()
    print("found:", len(other.cache("c").get_many(range(50))))
""",
    "/srv/shop/ask.py": """
import socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 60) as server:
    server.sendall(sys.argv[2].encode())
    print(server.makefile().read())
""",
}


class Machine:
    def __init__(self, root: Path) -> None:
        self.root, self.pid, self.numbers = root, "", count()

    def write(self, name: str, text: str) -> None:
        path = self.root / name[1:]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)

    @property
    def log(self) -> str:
        return (self.root / "log").read_text()

    def run(self, *command: str, check: bool = True) -> str:
        inside = ["nsenter", "--all", "--target", self.pid, *command]
        ended = subprocess.run(
            inside, capture_output=True, text=True, timeout=120, check=False
        )
        output = ended.stdout + ended.stderr
        assert not (check and ended.returncode), output + self.log
        return output

    def ask(self, port: int, text: str) -> str:
        return self.run(PYTHON, "/srv/shop/ask.py", str(port), text, check=False)

    def run_job(self, options, *, times=1, prefix="job", script="manage.py") -> str:
        """Run a script in a new unit, which must succeed; return its output."""
        name = f"{prefix}{next(self.numbers)}"
        lines = ["[Service]", "Type=oneshot", f"Environment=MESHCACHE_CLUSTER={name}"]
        lines += "User=shop", f"ExecStart={PYTHON} /srv/shop/{script}", *options
        self.write(f"{UNITS}/{name}.service", "\n".join(lines))
        self.write("/log", "")
        for _ in range(times):
            self.run("systemctl", "start", name)
        return self.log


def create_cgroup() -> Path:
    """Return a new group below that of this process, or skip the test."""
    if sys.platform != "linux" or sys.base_prefix != "/usr" or os.geteuid():
        pytest.skip("needs root, and the Python of a Linux distribution")
    mount = re.search(r" (\S+) cgroup2 rw", Path("/proc/mounts").read_text())
    own = re.search(r"(?m)^0::(.*)", Path("/proc/self/cgroup").read_text())
    if not (mount and own and shutil.which("systemd-analyze")):
        pytest.skip("needs systemd and cgroup v2")
    parent, trial = mount[1] + own[1], ["unshare", "-fmpniuC", "--mount-proc", "true"]
    if not os.access(parent, os.W_OK) or subprocess.call(trial):
        pytest.skip("needs permission to create cgroups and namespaces")
    return Path(tempfile.mkdtemp(prefix="meshcache-", dir=parent))


@pytest.fixture(scope="module")
def machine(tmp_path_factory, until):
    pytest.importorskip("gunicorn")
    cgroup, made = create_cgroup(), Machine(tmp_path_factory.mktemp("root"))
    made.root.chmod(0o755)
    units = re.findall(r"(?s)```ini\n# (\S+)\n(.*?)```", GUIDE.read_text())
    for name, text in [*FILES.items(), *units, ("/log", "")]:
        made.write(name, text)
    enter = 'echo $$ >"$0/cgroup.procs" && exec unshare -mpniuC --kill-child sh "$@"'
    boot = Path(__file__).with_name("boot_systemd.sh"), made.root
    code = Path(meshcache.__file__).parent, sysconfig.get_path("platlib")
    process = subprocess.Popen(["sh", "-c", enter, cgroup, *boot, *code])
    try:
        first = cgroup / "init.scope/cgroup.procs"
        until(lambda: first.exists() and first.read_text(), 60)
        made.pid = min(first.read_text().split(), key=int)
        state = "systemctl", "is-system-running"
        until(lambda: made.run(*state, check=False) == "running\n", 60)
        yield made
    finally:
        process.kill()
        process.wait()
        until(lambda: "populated 0" in (cgroup / "cgroup.events").read_text(), 60)
        for folder, _, _ in os.walk(cgroup, topdown=False):
            Path(folder).rmdir()


def test_systemd_finds_the_units_of_the_guide_valid_and_hardened(machine):
    names = "shop-web.service", "shop-node.service", "shop-prices.service"

    assert "" == machine.run("systemd-analyze", "verify", *names, "shop-prices.timer")
    for name in names:
        machine.run("systemd-analyze", "security", "--threshold=15", name)


def test_the_units_of_the_guide_share_a_cache_that_outlasts_them(machine, until):
    def shows(runs):
        return f"runs: {runs}" in machine.ask(8000, "GET / HTTP/1.0\r\n\r\n")

    machine.write(
        f"{UNITS}/shop-prices.timer.d/now.conf",
        "[Timer]\nOnActiveSec=0\nAccuracySec=1ms",
    )
    machine.write("/log", "")
    machine.run("systemctl", "start", "shop-web", "shop-node")
    until(lambda: shows(0), 60)
    until(lambda: "+OK" in machine.ask(6379, "SET a tea\r\nQUIT\r\n"), 60)
    machine.run("systemctl", "start", "shop-prices.timer")
    until(lambda: shows(1), 90)

    machine.run("systemctl", "stop", "shop-*")
    machine.run("systemctl", "start", "shop-prices")
    machine.run("systemctl", "start", "shop-web", "shop-node")

    until(lambda: shows(2), 60)
    until(lambda: "tea" in machine.ask(6379, "GET a\r\nQUIT\r\n"), 60)
    machine.run("systemctl", "stop", "shop-*")
    assert not re.search("WARNING|Traceback|SIGSYS|systemd unit", machine.log)
    assert "failed" not in machine.run("systemctl", "list-units", "shop-*")


def test_hosts_exchange_entries_in_the_sandbox_of_the_guide(machine):
    assert "found: 50" in machine.run_job([], prefix="shop-", script="two_hosts.py")


def for_release(*options):
    return pytest.param(options, marks=pytest.mark.release)


IN_RUN = "RuntimeDirectory=%N", "Environment=MESHCACHE_RUNTIME_DIR=/run/%N"
SEEDS = f"Environment=MESHCACHE_SEEDS=127.0.0.1:9 {SECRET}"


@pytest.mark.parametrize(
    "options",
    [
        ("RestrictAddressFamilies=AF_INET", "SystemCallFilter=@system-service"),
        ("PrivateTmp=yes", "ProtectSystem=strict", "PrivateDevices=yes"),
        ("DynamicUser=yes", "User=", *IN_RUN, "RuntimeDirectoryPreserve=yes"),
        for_release("ProtectSystem=strict", "RemoveIPC=yes", "RemoveIPC=no"),
        for_release("PrivateNetwork=yes"),
        for_release("IPAddressDeny=any"),
        for_release("NoExecPaths=/", "ExecPaths=/usr /srv", "ProtectProc=noaccess"),
        for_release("SystemCallFilter=~@ipc @memlock @chown @setuid @timer @aio @sync"),
    ],
    ids=" ".join,
)
def test_a_harmless_option_keeps_the_entries_without_a_warning(machine, options):
    assert "runs: 1\nruns: 2\n" == machine.run_job(options, times=2)


@pytest.mark.parametrize(
    "options",
    [
        ("ProcSubset=pid",),
        ("RemoveIPC=yes",),
        ("DynamicUser=yes", "User="),
        for_release(*IN_RUN),
        for_release("PrivateTmp=yes", "InaccessiblePaths=/dev/shm"),
        for_release("TemporaryFileSystem=/dev/shm:mode=1777"),
        for_release("ProtectSystem=strict", "Environment=MESHCACHE_ARENA_DIR=/var/tmp"),
        for_release("ReadOnlyPaths=/dev/shm /tmp /var/tmp"),
    ],
    ids=" ".join,
)
def test_a_warning_names_an_option_that_loses_the_entries(machine, options):
    output = machine.run_job(options, times=2)

    assert 2 == output.count("runs: 1"), output
    assert re.search(f"WARNING.* (has|remove) {options[0].split('=')[0]}", output)


@pytest.mark.release
@pytest.mark.parametrize("option", ["PrivateNetwork=yes", "IPAddressDeny=any"])
def test_a_warning_names_an_option_that_hides_the_seeds(machine, option):
    output = machine.run_job([option, SEEDS, "SuccessExitStatus=1"])

    assert f"has {option.split('=')[0]}" in output


@pytest.mark.parametrize(
    "options",
    [
        ("SystemCallFilter=~@resources",),
        ("SystemCallFilter=~@resources", "SystemCallErrorNumber=EPERM"),
        ("RestrictAddressFamilies=AF_UNIX",),
        # The filter imitates that option, which not every build of systemd enforces.
        ("SocketBindDeny=any", "SystemCallFilter=~bind:EPERM"),
    ],
    ids=" ".join,
)
def test_an_error_names_an_option_under_which_no_node_can_run(machine, options):
    assert re.search(f"refused: .*{options[0].split('=')[0]}", machine.run_job(options))
