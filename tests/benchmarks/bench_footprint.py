"""The standing costs of embedding meshcache, beside those of redis-py.

Hosts are network namespaces, with `preset=lan`, backups and several workers. Four
more workers use a Redis on a further host. Needs root and iproute2.

The oldest worker of a host is replaced, as by `--max-requests`. A young one would cost
less, because it sends no backups and no other host has chosen it for its requests.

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
SETTLING_PERIODS = 3
"""The links that only the start has needed stay open for `link_idle`, 30 s."""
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
        workers = [self._start(host, len(hosts)) for host in hosts]
        self.siblings = workers[: hosts.count(1)]
        self.others = workers[hosts.count(1) :]
        for worker in workers:
            hear(worker)

    def _start(self, host: int, members: int) -> Process:
        env = os.environ | self._lab.prepare_host(host) | {"REDIS_HOST": self._redis}
        command = [*NAMED, f"host-{host}", sys.executable, str(WORKER), str(members)]
        return launch(self._stack, [*self._lab.network.prefix(host), *command], env)

    def _ask(self, command: str) -> list[dict[str, float]]:
        for worker in self.siblings + self.others:
            print(command, file=worker.stdin, flush=True)
        return [*map(hear, self.siblings + self.others)]

    def keep_connected(self) -> None:
        self._ask("connect")

    def measure_memory(self) -> float:
        return median(facts["memory"] for facts in self._ask("memory"))

    def run_job(self) -> tuple[float, float]:
        """Return the CPU time of a job's import, and the time from there to its end."""
        facts = hear(job := self._start(1, 0))
        job.wait()
        return 1000 * facts["import"], 1000 * (time.monotonic() - facts["began"])

    def replace_oldest(self) -> None:
        self.siblings.pop(0).communicate()
        self.siblings.append(self._start(1, 1))
        hear(self.siblings[-1])


class Period(NamedTuple):
    """What the workers that stayed have used, on the first host and on the others."""

    sibling: Usage
    other: Usage


def measure_period(
    sites: list[Site], seconds: float, *, recycles: bool = False
) -> list[Period]:
    for site in sites:
        site.keep_connected()
    groups = [(site.siblings[1:], site.others) for site in sites]
    before = [[*map(read_usage, each)] for each in groups]
    for site in sites if recycles else ():
        site.replace_oldest()
    time.sleep(seconds)
    pairs = zip(before, groups, strict=True)
    return [Period(*map(measure_since, *pair)) for pair in pairs]


def subtract_idle(periods: list[Usage], idle: Usage) -> Usage:
    """Return what an average period has used beyond an idle one of its length."""
    used = Usage(*map(mean, zip(*periods, strict=True)))
    return Usage(*(a - b * used.at / idle.at for a, b in zip(used, idle, strict=True)))


def describe(site: Site, idle: Usage, periods: list[Period]) -> dict[str, float]:
    sibling = subtract_idle([each.sibling for each in periods], idle)
    other = subtract_idle([each.other for each in periods], idle)
    total = sibling.cpu_ms * (len(site.siblings) - 1) + other.cpu_ms * len(site.others)
    return {
        "idle worker, ms of CPU a second": idle.cpu_ms / idle.at,
        "idle worker, wake-ups a second": idle.wakeups / idle.at,
        "recycled worker, ms of CPU in each other": other.cpu_ms,
        "recycled worker, wake-ups in each other": other.wakeups,
        "recycled worker, ms of CPU in each sibling": sibling.cpu_ms,
        "recycled worker, ms of CPU in all that stay": total,
    }


def compare(sites: list[Site], seconds: float, rounds: int) -> dict[str, list[float]]:
    for _ in range(SETTLING_PERIODS):
        measure_period(sites, seconds)
    idle = measure_period(sites, seconds)
    periods = [measure_period(sites, seconds, recycles=True) for _ in range(rounds)]
    columns = [
        describe(site, idle[n].other, [each[n] for each in periods])
        for n, site in enumerate(sites)
    ]
    rows = {name: [column[name] for column in columns] for name in columns[0]}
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
        settings["MESHCACHE_PRESET"] = "lan"
        server = ["redis-server", "--protected-mode", "no", "--save", ""]
        launch(stack, [*lab.network.prefix(last), *server], dict(os.environ))
        hosts = sorted([*range(1, last)] * options.workers)
        sites = [
            Site(stack, lab, hosts, ""),
            Site(stack, lab, [1, 1, 2, 2], redis),
        ]
        return compare(sites, options.seconds, options.rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--hosts", type=int, default=3, help="at least 2")
    parser.add_argument("--workers", type=int, default=4, help="at least 2 a host")
    parser.add_argument("--seconds", type=float, default=20.0, help="of each period")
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
