"""The standing costs of embedding meshcache, beside those of redis-py.

Hosts are network namespaces, with `preset=lan`, backups and several workers. As many
workers as one host has use a Redis on a further host. Needs root and iproute2.

    python tests/benchmarks/bench_footprint.py [--quick] [--json] [--hosts 3]
        [--workers 4] [--seconds 20] [--rounds 5]
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.hosts.lab import Lab
from tests.processes.namespaces import why_not

WORKER = Path(__file__).with_name("footprint_worker.py")
# A node watches the members that have its hostname more closely than the others.
NAMED = "unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"'
Process = subprocess.Popen[str]


class Usage(NamedTuple):
    """What an average process has used by some time."""

    at: float
    cpu_ms: float
    wakeups: float


def read_usage(processes: list[Process]) -> Usage:
    cpu_ns = wakeups = 0
    for process in processes:
        # The id of another process's CPU clock; see clock_getcpuclockid(3).
        cpu_ns += time.clock_gettime_ns(-8 * process.pid - 6)
        for status in Path(f"/proc/{process.pid}/task").glob("*/status"):
            count = status.read_text().partition("\nvoluntary_ctxt_switches:")[2]
            wakeups += int(count.split()[0])
    count = len(processes)
    return Usage(time.monotonic(), cpu_ns / 1e6 / count, wakeups / count)


def measure_since(before: Usage, processes: list[Process]) -> Usage:
    return Usage(*(a - b for a, b in zip(read_usage(processes), before, strict=True)))


def launch(stack: ExitStack, command: list[str], env: dict[str, str]) -> Process:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    process = stack.enter_context(subprocess.Popen(command, env=env, **pipes))
    stack.callback(process.kill)
    return process


def hear(process: Process) -> dict[str, float]:
    return json.loads(process.stdout.readline())


class Site:
    """The workers of one library. *redis* is its server, or empty for meshcache."""

    def __init__(
        self, stack: ExitStack, lab: Lab, hosts: list[int], redis: str
    ) -> None:
        self._stack, self._lab, self._redis = stack, lab, redis
        self.workers = [self._start(host, len(hosts)) for host in hosts]
        self.others = self.workers[hosts.count(1) :]
        for worker in self.workers:
            hear(worker)

    def _start(self, host: int, members: int) -> Process:
        env = os.environ | self._lab.prepare_host(host) | {"REDIS_HOST": self._redis}
        command = [*NAMED, f"host-{host}", sys.executable, str(WORKER), str(members)]
        return launch(self._stack, [*self._lab.network.prefix(host), *command], env)

    def measure_memory(self) -> float:
        for worker in self.workers:
            print(file=worker.stdin, flush=True)
        return median(hear(worker)["memory"] for worker in self.workers)

    def run_job(self) -> tuple[float, float]:
        """Return the CPU time of a job's import, and the time from there to its end."""
        facts = hear(job := self._start(1, 0))
        job.wait()
        return 1000 * facts["import"], 1000 * (time.monotonic() - facts["began"])

    def recycle(self, idle: Usage, seconds: float) -> tuple[float, float]:
        """Replace a worker; return what that adds to each worker of another host."""
        before = read_usage(self.others)
        self.workers[0].communicate()
        self.workers[0] = self._start(1, len(self.workers))
        hear(self.workers[0])
        time.sleep(seconds)
        used = measure_since(before, self.others)
        share = used.at / idle.at
        return used.cpu_ms - share * idle.cpu_ms, used.wakeups - share * idle.wakeups


def compare(sites: list[Site], seconds: float, rounds: int) -> dict[str, list[float]]:
    time.sleep(seconds)
    before = [read_usage(site.others) for site in sites]
    time.sleep(seconds)
    idle = [measure_since(u, s.others) for u, s in zip(before, sites, strict=True)]
    rows = {
        "idle worker, ms of CPU a second": [u.cpu_ms / u.at for u in idle],
        "idle worker, wake-ups a second": [u.wakeups / u.at for u in idle],
    }
    costs = [
        [site.recycle(usage, seconds / 5) for _ in range(rounds)]
        for site, usage in zip(sites, idle, strict=True)
    ]
    for n, unit in enumerate(["ms of CPU", "wake-ups"]):
        means = [mean(cost[n] for cost in each) for each in costs]
        rows[f"recycled worker, {unit} in each other"] = means
    rows["private memory of a worker, MB"] = [site.measure_memory() for site in sites]
    jobs = [*zip(*([s.run_job() for s in sites] for _ in range(rounds)), strict=True)]
    for n, name in enumerate(["import, ms of CPU", "job: import, read and exit, ms"]):
        rows[name] = [median(job[n] for job in each) for each in jobs]
    return rows


def measure(options: argparse.Namespace) -> dict[str, list[float]]:
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        last = options.hosts + 1
        lab = stack.enter_context(Lab(Path(folder), last))
        settings, redis = lab.settings, lab.network.address(last)
        del settings["MESHCACHE_SEED_INTERVAL"], settings["MESHCACHE_MAX_BYTES"]
        settings["MESHCACHE_SEEDS"] = settings["MESHCACHE_SEEDS"].rpartition(",")[0]
        settings |= {"MESHCACHE_PRESET": "lan", "MESHCACHE_REPLICAS": "1"}
        server = ["redis-server", "--protected-mode", "no", "--save", ""]
        launch(stack, [*lab.network.prefix(last), *server], dict(os.environ))
        hosts = sorted([*range(1, last)] * options.workers)
        sites = [
            Site(stack, lab, hosts, ""),
            Site(stack, lab, [1] + [2] * (options.workers - 1), redis),
        ]
        return compare(sites, options.seconds, options.rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--hosts", type=int, default=3, help="at least 2")
    parser.add_argument("--workers", type=int, default=4, help="at least 2 a host")
    parser.add_argument("--seconds", type=float, default=20.0, help="of idleness")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    if options.quick:
        vars(options).update(hosts=2, workers=2, seconds=1.0, rounds=1)
    rows = measure(options)
    if options.json:
        print(json.dumps(rows))
        return
    print(f"{'':44}{'meshcache':>10}{'redis-py':>10}{'ratio':>7}")
    for name, (ours, theirs) in rows.items():
        ratio = f"{ours / theirs:.1f}" if theirs >= 1 else ""
        print(f"{name:44}{ours:10.1f}{theirs:10.1f}{ratio:>7}")


if __name__ == "__main__":
    main()
