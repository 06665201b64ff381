"""Handovers and backups of large caches, between hosts in network namespaces.

    python tests/benchmarks/bench_replication.py [sync] [rolling] [lag]
            [--entries N] [--size BYTES] [--replicas N] [--busy N] [--quick] [--json]

sync     One of two hosts drains while a third process reads. A Redis replica then does
         a full sync of as many entries, without TLS, while a client reads the primary.
rolling  Three hosts of two workers are replaced one by one under reads, writes, deletes
         and expiry. Each gets SIGTERM once its replacement has settled.
lag      One process calls set_many without a pause, with replicas=1.

Each host owns --entries values of --size random bytes.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from time import monotonic, sleep
from typing import Any
from unittest.mock import patch

from replica_worker import Loop, batches
from rivals import Absent, port_of, redis_process

from tests.hosts.lab import Lab, Worker
from tests.processes.namespaces import why_not

WORKER = Path(__file__).with_name("replica_worker.py")


@contextmanager
def open_lab(hosts: int, max_bytes: float, replicas: int) -> Iterator[Lab]:
    with (
        patch("tests.hosts.lab.WORKER", WORKER),
        tempfile.TemporaryDirectory(dir="/dev/shm") as folder,
        Lab(Path(folder), hosts) as lab,
    ):
        lab.settings["MESHCACHE_MAX_BYTES"] = str(max(int(max_bytes), 64_000_000))
        lab.settings["MESHCACHE_REPLICAS"] = str(replicas)
        yield lab


def start_client(lab: Lab, number: int) -> Worker:
    """Start a process that owns nothing, so that all its requests are remote."""
    with patch.dict(lab.settings, MESHCACHE_OBSERVER="yes", MESHCACHE_MAX_BYTES="64MB"):
        lab.start(number)
    settle(lab)
    return lab.hosts[number].workers[0]


def settle(lab: Lab) -> None:
    deadline = monotonic() + 180
    while not all(lab.all("is_settled")):
        assert monotonic() < deadline, lab.all("stats")
        sleep(0.2)


def measure_sync(asked: argparse.Namespace) -> dict[str, Any]:
    keys = 2 * asked.entries
    with open_lab(3, 1.3 * keys * (asked.size + 100), replicas=0) as lab:
        lab.start(1, 2)
        client, leaving = start_client(lab, 3), lab.hosts[1].workers[0]
        client.do("fill", keys, asked.size)
        before = lab.all("stats")
        client.do("begin_reads", keys)
        started = monotonic()
        leaving.do("drain")
        ours = {"seconds": monotonic() - started, **client.do("finish_loops")["reads"]}
        after = lab.all("stats")
        ours["cpu"] = [round(after[n]["cpu"] - before[n]["cpu"], 2) for n in range(2)]
        ours["entries"] = after[1]["entries_arrived"]
        ours["kept"] = client.do("count", keys) / keys
    try:
        theirs = sync_redis(ours["entries"], asked.size)
    except Absent:
        return {"meshcache": ours}
    ratios = {name: ours[name] / theirs[name] for name in ("seconds", "p99_ms")}
    return {"meshcache": ours, "redis": theirs, "ratios": ratios}


def sync_redis(keys: int, size: int) -> dict[str, Any]:
    with (
        redis_process(pinned=False) as (_, primary),
        redis_process(pinned=False) as (_, replica),
    ):
        # Its fastest configuration: no wait for further replicas, and no disk.
        primary.config_set("repl-diskless-sync", "yes", "repl-diskless-sync-delay", 0)
        replica.config_set("repl-diskless-load", "swapdb")
        for batch in batches(keys):
            primary.mset(dict.fromkeys(batch, os.urandom(size)))
        reads = Loop(lambda: "hit" if primary.get(random.randrange(keys)) else "miss")
        started = monotonic()
        replica.replicaof("127.0.0.1", port_of(primary))
        while replica.info("replication")["master_link_status"] != "up":
            assert monotonic() < started + 300
            sleep(0.02)
        return {"seconds": monotonic() - started, **reads.finish()}


def measure_rolling(asked: argparse.Namespace) -> dict[str, Any]:
    keys, stored = 3 * asked.entries, asked.entries * (asked.size + 100)
    joins, stops = [], []
    with open_lab(7, 1.5 * stored * (1 + asked.replicas), asked.replicas) as lab:
        lab.start(1, 2, 3, workers=2)
        client = start_client(lab, 7)
        client.do("fill", keys, asked.size)
        settle(lab)
        client.do("begin_reads", keys)
        client.do("begin_writes")
        for old in (1,) if asked.quick else (1, 2, 3):
            started = monotonic()
            lab.start(old + 3, workers=2)
            settle(lab)
            joins.append(round(monotonic() - started, 1))
            started = monotonic()
            lab.end(old)
            stops.append(round(monotonic() - started, 1))
            shutil.rmtree(lab.folder / f"host-{old}")
        load, kept = client.do("finish_loops"), client.do("count", keys) / keys
    return {"kept": kept, "join_seconds": joins, "stop_seconds": stops, **load}


def measure_lag(asked: argparse.Namespace) -> dict[str, Any]:
    keys = 2 * asked.entries
    with open_lab(2, 1.3 * keys * (asked.size + 100), replicas=1) as lab:
        lab.start(1, 2)
        settle(lab)
        return lab.workers[0].do("sustain", keys, asked.size, 1 if asked.quick else 10)


PARTS = {"sync": measure_sync, "rolling": measure_rolling, "lag": measure_lag}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("parts", nargs="*", default=list(PARTS))
    parser.add_argument("--entries", type=int, default=250_000)
    parser.add_argument("--size", type=int, default=4000)
    parser.add_argument("--replicas", type=int, default=0, help="for rolling")
    parser.add_argument("--busy", type=int, default=0, help="programs that use a core")
    parser.add_argument("--quick", action="store_true", help="5,000 entries")
    parser.add_argument("--json", action="store_true")
    asked = parser.parse_args()
    asked.entries = 5000 if asked.quick else asked.entries
    with ExitStack() as stack:
        for _ in range(asked.busy):
            busy = subprocess.Popen([sys.executable, "-c", "sum(range(10**11))"])
            stack.callback(stack.enter_context(busy).kill)
        reason = why_not()
        results = {name: reason or PARTS[name](asked) for name in asked.parts}
    print(json.dumps(results, indent=None if asked.json else 2))


if __name__ == "__main__":
    main()
