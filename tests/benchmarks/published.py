"""Measure every figure that the manual publishes, one benchmark after the other.

    python tests/benchmarks/published.py [--traces DIR] [NAME...]

Run it as root on a quiet machine. It prints each table under its command, and redraws
the plots in `docs/images/`. Without `--traces`, the recorded traces are left out.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
LIGHT_SITE = (
    "bench_busiest_hour.py --together --caches backups redis --worker sync --page-ms 5"
)
RECYCLED_SITE = (
    f"{LIGHT_SITE} --rates 120 --max-requests 1000 --warm-up 50 --seconds 220"
)
COMMANDS = {
    "hosts": "bench_hosts.py traffic --plot docs/images/write-share.svg",
    "shops": "../../demos/shops/run.py --seconds 3",
    "shop": "bench_shop.py",
    "operations": "bench_operations.py",
    "reads": "bench_reads.py",
    "remote": "bench_remote.py --lab",
    "interfaces": "bench_interfaces.py",
    "backups": "bench_backups.py",
    "commits": "bench_commits.py",
    "busiest_hour": "bench_busiest_hour.py --plot docs/images/busiest-hour.svg",
    "round_trips": "bench_busiest_hour.py --round-trip-ms 0.7 --rates 45 60 90",
    "ordinary_load": f"{LIGHT_SITE} --cores 1 --rates 20 20 20 --round-trip-ms 0.5"
    " --warm-up 15 --seconds 20",
    "lasting_workers": f"{LIGHT_SITE} --rates 120 120 120 --warm-up 15 --seconds 15",
    "recycled_workers": RECYCLED_SITE,
    "master_imports": f"{RECYCLED_SITE} --master-imports",
    "client_side": "bench_client_side.py --seconds 2.5",
    "values": "bench_values.py",
    "handover": "bench_replication.py sync --entries 1000000 --size 100",
    "failing_host": "bench_failing_host.py",
    "deploy": "bench_deploy.py --only workers deploy",
    "stop": "bench_deploy.py --only stop --hosts 4 --keys 1500",
    "descriptors": "bench_descriptors.py",
    "gossip": "bench_gossip.py",
    "gateways": "bench_gateways.py",
    "store": "bench_store.py --only sizes --megabytes 64 640",
    "resize": "bench_store.py --only resize --megabytes 64 1000 2000",
    "arguments": "bench_arguments.py",
    "identity": "bench_identity.py",
    "footprint": "bench_footprint.py --seconds 15",
    "migration": "bench_migration.py --keys 100000 --rounds 5",
    "disk": "bench_disk.py",
    "memory": "bench_memory.py",
    "hit_ratio": "bench_hit_ratio.py {traces}",
    "three_hosts": "bench_hit_ratio.py {traces} --hosts 3 --only multi3 sprite web07",
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("names", nargs="*", help=", ".join(COMMANDS))
    parser.add_argument("--traces", type=Path, help="a directory of .txt.gz traces")
    options = parser.parse_args()
    if unknown := set(options.names) - set(COMMANDS):
        parser.error(f"unknown names: {', '.join(sorted(unknown))}")
    traces = f"--traces {shlex.quote(str(options.traces))}" if options.traces else ""
    failed = []
    for name in options.names or COMMANDS:
        if name == "three_hosts" and not traces:
            continue
        script, *arguments = shlex.split(COMMANDS[name].format(traces=traces))
        print(f"\n== {name}: {script}", *arguments, flush=True)
        command = [sys.executable, Path(__file__).parent / script, *arguments]
        started = time.monotonic()
        if subprocess.run(command, cwd=ROOT, check=False).returncode:
            failed.append(name)
        print(f"({time.monotonic() - started:.0f} s)", flush=True)
    if failed:
        print("\nfailed:", *failed)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
