"""How fast gossip spreads a join or a death, and what it costs, beside memberlist.

    python tests/benchmarks/bench_gossip.py [--hosts 4 16 50] [--loss 10 30]

Each host is a network namespace with one process. meshcache has `preset=lan`, and
hashicorp/memberlist has its defaults for a LAN. Both encrypt. They run in turn:

    idle     The cluster is left alone. Bytes are counted at the interfaces, with their
             headers. meshcache's CPU time is that of a whole node, not only of gossip.
    kill     A process gets SIGKILL, so its kernel closes its connections.
    silence  A host is unplugged, so nothing at all comes back.
    join     After each of those deaths, a host starts at a new address. The time counts
             from the call that starts it, so it leaves out the imports.
    loss     Every host drops that percentage of the packets that reach it. A false
             verdict is one host's declaring another dead.

It needs root, iproute2 and nftables. memberlist is Debian's, from `apt-get install
golang-go golang-github-hashicorp-memberlist-dev`. Without it, meshcache runs alone.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

HERE = Path(__file__).resolve()
sys.path.insert(0, str(HERE.parents[2]))

import meshcache  # noqa: E402
from meshcache.engine.cluster.upstreams import VERIFY_INTERVAL  # noqa: E402
from tests.processes.namespaces import Network, why_not  # noqa: E402

GOPATH = Path("/usr/share/gocode")
SECRET = "a secret of exactly 32 bytes ..."
PORT = 7946
PATIENCE = 180.0
SETTLING = 2 * VERIFY_INTERVAL + 45.0
"""Seconds until meshcache has closed the connections of its start. A new member expects
to read, until its second check finds that it has not; then comes `link_idle`."""


class Member:
    """A child process that prints what it hears of others, one JSON object a line."""

    def __init__(self, host: int, command: list[str]) -> None:
        self.host, self.name = host, ""
        self.heard: list[dict[str, Any]] = []
        self.alive: set[str] = set()
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        for event in map(json.loads, self.process.stdout):
            self.heard.append(event)
            if event["event"] == "ready":
                self.name = event["name"]
            elif event["event"] == "join":
                self.alive.add(event["name"])
            elif event["event"] == "dead":
                self.alive.discard(event["name"])

    def is_ready(self) -> bool:
        assert self.process.poll() is None, f"a member has ended: {self.heard[-1:]}"
        return bool(self.name)

    def list_times(self, event: str, name: str) -> list[float]:
        """Return the wall-clock times at which it reported *event* about *name*."""
        wanted = event, name
        return [e["at"] / 1e9 for e in self.heard if (e["event"], e["name"]) == wanted]

    def read_cpu_seconds(self) -> float:
        stat = Path(f"/proc/{self.process.pid}/stat").read_text()
        user, system = stat.rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def read_bytes_sent(self) -> int:
        table = Path(f"/proc/{self.process.pid}/net/dev").read_text()
        return int(table.partition("eth0:")[2].split()[8])

    def end(self) -> None:
        self.process.kill()
        self.process.wait(10)
        self._reader.join(10)
        self.process.stdin.close()
        self.process.stdout.close()


class Cluster:
    """The running members of meshcache, or of memberlist if it has a *binary*."""

    def __init__(self, stack: ExitStack, addresses: int, binary: Path | None) -> None:
        self._stack, self._binary = stack, binary
        self._folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        self._unused = iter(range(1, addresses + 1))
        self.network = stack.enter_context(Network(addresses))
        self.members: list[Member] = []

    def start_member(self) -> Member:
        host = next(self._unused)
        address, seed = self.network.address(host), f"{self.network.address(1)}:{PORT}"
        if self._binary is None:
            settings = {"seeds": [seed], "runtime_dir": f"{self._folder}/{host}"}
            settings["advertise"] = address
            command = [sys.executable, HERE, "--member", json.dumps(settings)]
        else:
            command = [self._binary, "-name", address, "-host", address, "-key", SECRET]
            command += ["-port", str(PORT), "-join", seed if host > 1 else ""]
        member = Member(host, [*self.network.prefix(host), *command])
        self._stack.callback(member.end)
        self.members.append(member)
        wait_until(member.is_ready)
        return member

    def agrees(self) -> bool:
        names = {member.name for member in self.members}
        return all(names == member.alive | {member.name} for member in self.members)

    def measure_idle(self, seconds: float) -> tuple[float, float]:
        """Return a host's milliseconds of CPU time, and its bytes, for each second."""

        def read_totals() -> tuple[float, int]:
            cpu = sum(map(Member.read_cpu_seconds, self.members))
            return 1000 * cpu, sum(map(Member.read_bytes_sent, self.members))

        before, began = read_totals(), time.monotonic()
        time.sleep(seconds)
        after, share = read_totals(), (time.monotonic() - began) * len(self.members)
        return (after[0] - before[0]) / share, (after[1] - before[1]) / share

    def measure_death(self, fault: str) -> list[float]:
        """Remove the newest member, and return the seconds until each other knew."""
        victim, began = self.members.pop(), time.time()
        if fault == "kill":
            victim.process.kill()
        else:
            self.network.unplug([victim.host])
        wait_until(self.agrees)
        victim.process.kill()
        return [m.list_times("dead", victim.name)[-1] - began for m in self.members]

    def measure_join(self) -> list[float]:
        """Add a member, and return the seconds until each other knew."""
        others, new = [*self.members], self.start_member()
        wait_until(self.agrees)
        (began,) = new.list_times("start", "")
        return [member.list_times("join", new.name)[0] - began for member in others]

    def count_false_verdicts(self) -> int:
        """Return how often a running member has declared a running one dead."""
        members = self.members
        return sum(len(m.list_times("dead", o.name)) for m in members for o in members)

    @contextmanager
    def dropping(self, percent: int) -> Iterator[None]:
        def run_nft(rules: str) -> None:
            for member in self.members:
                prefix = self.network.prefix(member.host)
                subprocess.run([*prefix, "nft", rules], check=True)

        run_nft(
            "add table ip loss;"
            "add chain ip loss in { type filter hook input priority 0; };"
            f"add rule ip loss in iifname eth0 numgen random mod 100 < {percent} drop"
        )
        yield
        run_nft("delete table ip loss")


def wait_until(holds: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError(f"{holds.__qualname__} is false after {PATIENCE} s")
        time.sleep(0.1)


def run_member(settings: dict[str, Any]) -> None:
    """Run a node of meshcache that prints the same events as the Go program."""
    events = {"ALIVE": "join", "SUSPECT": "suspect", "DEAD": "dead", "LEFT": "dead"}

    def say(event: str, name: str) -> None:
        line = json.dumps({"event": event, "name": name, "at": time.time_ns()})
        os.write(1, f"{line}\n".encode())

    def report(change: meshcache.Changed) -> None:
        say(events[change.member.state.name], change.member.node_id.hex())

    logging.disable()  # The faults are intended.
    Path(settings["runtime_dir"]).mkdir()
    say("start", "")
    node = meshcache.Node(cluster="bench", preset="lan", secret=SECRET, **settings)
    node.subscribe(report)
    node.start()
    say("ready", node.me.node_id.hex())
    sys.stdin.read()
    node.stop()


def build_memberlist(folder: Path) -> Path | None:
    go = shutil.which("go")
    if go is None or not (GOPATH / "src/github.com/hashicorp/memberlist").is_dir():
        print("Go or memberlist is missing, so meshcache runs alone.", file=sys.stderr)
        return None
    binary, source = folder / "member", HERE.parent / "memberlist" / "main.go"
    environ = {"GO111MODULE": "off", "GOPATH": str(GOPATH), "GOCACHE": str(folder)}
    command = [go, "build", "-o", binary, source]
    subprocess.run(command, check=True, env=os.environ | environ)
    return binary


def measure(
    hosts: int, binary: Path | None, options: argparse.Namespace
) -> dict[str, list[float]]:
    """Take one cluster through all scenes, and return the samples of each figure."""
    samples = defaultdict[str, list[float]](list)

    def record(figure: str, value: float) -> None:
        samples[figure].append(value)
        print(f"{figure}: {value:.2f}", file=sys.stderr)

    def record_times(scene: str, seconds: list[float]) -> None:
        record(f"{scene}: the first host knows, s", min(seconds))
        record(f"{scene}: all know, s", max(seconds))
        # A member that has just seen a fault lengthens its timeouts for a while.
        time.sleep(options.pause)

    with ExitStack() as stack:
        cluster = Cluster(stack, hosts + 2 * options.rounds, binary)
        for _ in range(hosts):
            cluster.start_member()
        wait_until(cluster.agrees)
        time.sleep(options.pause if binary else options.settling)
        cpu, sent = cluster.measure_idle(options.seconds / 2)
        record("idle: CPU time of a host, ms a second", cpu)
        record("idle: bytes that a host sends a second", round(sent))
        for fault in ["kill", "silence"] * options.rounds:
            record_times(fault, cluster.measure_death(fault))
            record_times("join", cluster.measure_join())
        record("false verdicts without loss", cluster.count_false_verdicts())
        for percent in options.loss:
            before = cluster.count_false_verdicts()
            with cluster.dropping(percent):
                time.sleep(options.seconds)
            time.sleep(options.pause)  # Verdicts on the last suspicions count too.
            figure = f"false verdicts in {options.seconds:g} s of {percent} % loss"
            record(figure, cluster.count_false_verdicts() - before)
            wait_until(cluster.agrees)
    return samples


def format_samples(values: list[float]) -> str:
    if len(values) > 1:
        return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"
    return f"{values[0]:,}" if isinstance(values[0], int) else f"{values[0]:.2f}"


def format_table(columns: dict[str, dict[str, list[float]]]) -> str:
    rows = [["", *columns], ["---", *["--:"] * len(columns)]]
    rows += (
        [figure, *(format_samples(column[figure]) for column in columns.values())]
        for figure in next(iter(columns.values()))
    )
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--hosts", type=int, nargs="+", default=[4, 16, 50])
    parser.add_argument("--rounds", type=int, default=3, help="of each kind of death")
    parser.add_argument("--loss", type=int, nargs="*", default=[10, 30], help="percent")
    parser.add_argument("--seconds", type=float, default=60.0, help="of each loss")
    parser.add_argument("--pause", type=float, default=10.0, help="between two scenes")
    parser.add_argument("--settling", type=float, default=SETTLING, help="seconds")
    parser.add_argument("--only", choices=["meshcache", "memberlist"])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--member", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member:
        run_member(options.member)
        return
    if reason := why_not():
        sys.exit(reason)
    if options.quick:
        vars(options).update(hosts=[4], rounds=1, loss=[10], seconds=2.0)
        options.pause = options.settling = 1.0
    columns = {}
    with tempfile.TemporaryDirectory() as folder:
        systems = {} if options.only == "memberlist" else {"meshcache": None}
        if options.only != "meshcache" and (binary := build_memberlist(Path(folder))):
            systems["memberlist"] = binary
        for hosts in options.hosts:
            for system, binary in systems.items():
                print(f"== {system}, {hosts} hosts", file=sys.stderr)
                columns[f"{system}, {hosts} hosts"] = measure(hosts, binary, options)
    print(json.dumps(columns) if options.json else format_table(columns))


if __name__ == "__main__":
    main()
