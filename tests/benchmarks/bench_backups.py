"""What backups cost at an ordinary pace, by the number of hosts, beside Redis.

    python tests/benchmarks/bench_backups.py [--quick] [--json] [--hosts 3 8 16]

Each host is one worker on loopback, with default settings. One of them makes 100 calls
a second, or 40 tag invalidations or batches, with values of 1 KB. A figure is the CPU
time of all processes and all their threads in milliseconds: for `idle` that of one
process in a second, and otherwise what one call adds to it.

Redis has one replica, and gets each write together with a `WAIT`, in one round trip.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from unittest.mock import patch

from bench_hosts import Application, pace, read_cpu, start_hosts
from fleet import Worker, ask_all, serve
from rivals import port_of, redis_process

PAGE = bytes(range(250)) * 4
RATES = {"set": 100, "set_many": 40, "invalidate_tags": 40}


class Writer(Application):
    def write(self, call: str, seconds: float, *, to_redis: bool) -> None:
        def send_to_redis(values: dict[int, bytes]) -> None:
            assert self.redis.pipeline(False).mset(values).wait(1, 9000).execute()[1]

        def make_batch(number: int) -> dict[int, bytes]:
            return dict.fromkeys(range(10 * number, 10 * number + 10), PAGE)

        write = {
            ("set", False): lambda n: self.cache.set(n, PAGE),
            ("set", True): lambda n: send_to_redis({n: PAGE}),
            ("set_many", False): lambda n: self.cache.set_many(make_batch(n)),
            ("set_many", True): lambda n: send_to_redis(make_batch(n)),
            ("invalidate_tags", False): lambda n: self.cache.invalidate_tags(str(n)),
        }[call, to_redis]
        pace([(write, n) for n in range(int(seconds * RATES[call]))], RATES[call], 1)


def measure_calls(
    writer: Worker, pids: Sequence[int], seconds: float, *, to_redis: bool = False
) -> dict[str, float]:
    def spend(call: str | None) -> tuple[float, float]:
        started, before = time.monotonic(), read_cpu(pids)
        if call is None:
            time.sleep(seconds)
        else:
            writer.ask(do="write", call=call, seconds=seconds, to_redis=to_redis)
        return 1000 * (read_cpu(pids) - before), time.monotonic() - started

    writer.ask(do="write", call="set", seconds=seconds / 2, to_redis=to_redis)
    spent = {call: spend(call) for call in [*RATES][: 2 if to_redis else None]}
    used, waited = spend(None)
    return {"idle": used / waited / len(pids)} | {
        call: (total - used / waited * lasted) / int(seconds * RATES[call])
        for call, (total, lasted) in spent.items()
    }


def measure_cluster(hosts: int, replicas: int, seconds: float) -> dict[str, float]:
    with (
        patch.dict(os.environ, MESHCACHE_REPLICAS=str(replicas)),
        start_hosts(hosts, 1, script=__file__) as workers,
    ):
        pids = [worker.process.pid for worker in workers]
        ask_all(workers, do="read_all", keys=500)
        held = median(len([*Path(f"/proc/{pid}/fd").iterdir()]) for pid in pids)
        return measure_calls(workers[0], pids, seconds) | {"descriptors": held}


def measure_redis(seconds: float) -> dict[str, float]:
    with (
        redis_process(pinned=False) as (primary_pid, primary),
        redis_process(pinned=False) as (replica_pid, replica),
        start_hosts(1, 1, port_of(primary), script=__file__) as (writer,),
    ):
        primary.config_set("repl-diskless-sync-delay", 0)
        replica.config_set("repl-diskless-load", "swapdb")
        replica.replicaof("127.0.0.1", port_of(primary))
        pids = writer.process.pid, primary_pid, replica_pid
        row = measure_calls(writer, pids, seconds, to_redis=True)
    del row["idle"]  # The caller has an unused node.
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--hosts", type=int, nargs="+", default=[3, 8, 16])
    parser.add_argument("--quick", action="store_true", help="two hosts, briefly")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    seconds = 0.3 if options.quick else 8.0
    rows = {"Redis with a replica": measure_redis(seconds)}
    for hosts in [2] if options.quick else options.hosts:
        for replicas in (0, 1):
            row = measure_cluster(hosts, replicas, seconds)
            rows[f"{hosts} hosts, replicas={replicas}"] = row
    if options.json:
        print(json.dumps(rows))
        return
    for name, row in rows.items():
        print(f"{name:24}", *(f"{key} {value:.2f} " for key, value in row.items()))


if __name__ == "__main__":
    serve(Writer) if "--worker" in sys.argv else main()
