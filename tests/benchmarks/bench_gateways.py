"""Server CPU time per request for the Redis gateway, beside redis-server.

    python tests/benchmarks/bench_gateways.py [--quick] [--json]

The load comes from redis-benchmark. Times are microseconds, kernel included, and the
median of three rounds. A remote INCR counts the CPU of both the gateway and the owner.
"""

from __future__ import annotations

import argparse
import json
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from functools import partial
from statistics import median

from rivals import port_of, redis_process

NODE = """
import sys, time, meshcache
folder, port, peers = sys.argv[1:]
node = meshcache.start(runtime_dir=folder, redis=int(port), host_lane=False, linger=0)
node.wait_ready(int(peers), 60)
while not node.settled:
    time.sleep(0.05)
for expression in sys.stdin:
    print(eval(expression), flush=True)
"""


def evaluate(node, expression):
    print(expression, file=node.stdin, flush=True)
    return float(node.stdout.readline())


def read_cpu_seconds(nodes):
    return sum(evaluate(node, "time.process_time()") for node in nodes)


@contextmanager
def start_hosts(count):
    """Yield the nodes' processes by gateway port."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        nodes = {}
        for _ in range(count):
            with socket.create_server(("127.0.0.1", 0)) as probe:
                port = probe.getsockname()[1]
            command = [sys.executable, "-c", NODE, folder, str(port), str(count - 1)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            nodes[port] = stack.enter_context(subprocess.Popen(command, **pipes))
        read_cpu_seconds(nodes.values())  # Waits until they are ready.
        yield nodes


def send_load(port, requests, options):
    command = f"redis-benchmark -h 127.0.0.1 -p {port} -n {requests} {options}"
    subprocess.run(command.split(), capture_output=True, check=True)


def compare(contenders, requests, rounds):
    """Measure (port, CPU clock, options) in turn; the ratio is first to second."""
    samples = {name: [] for name in contenders}
    for name, (port, read_cpu, options) in rounds * list(contenders.items()):
        before = read_cpu()
        send_load(port, requests, options)
        samples[name].append((read_cpu() - before) / requests * 1e6)
    row = {name: median(times) for name, times in samples.items()}
    return row | {
        "ratio": median(a / b for a, b in zip(*samples.values(), strict=True))
    }


def measure_local(requests, rounds):
    with start_hosts(1) as nodes, redis_process(pinned=False) as (_, redis):

        def read_redis_cpu():
            info = redis.info("cpu")
            return info["used_cpu_sys"] + info["used_cpu_user"]

        for depth, factor in ((1, 1), (16, 4)):
            for test in ("set", "get", "incr", "mset"):
                options = f"-c 50 -r 1000 -P {depth} -t {test}"
                contenders = {
                    "meshcache": (
                        *nodes,
                        partial(read_cpu_seconds, nodes.values()),
                        options,
                    ),
                    "redis": (port_of(redis), read_redis_cpu, options),
                }
                row = compare(contenders, factor * requests, rounds)
                yield f"{test.upper()}, pipeline of {depth}", row


def measure_remote(requests, rounds):
    with start_hosts(2) as nodes:
        for port in nodes:
            send_load(port, 1, "-c 1 INCR hits")
            send_load(port, 100, "-c 1 GET hits")
        port = min(
            nodes, key=lambda p: evaluate(nodes[p], "node.stats()['reads']['host']")
        )
        read_cpu = partial(read_cpu_seconds, nodes.values())
        contenders = {
            "50 clients": (port, read_cpu, "-c 50 INCR hits"),
            "1 client": (port, read_cpu, "-c 1 INCR hits"),
        }
        yield "remote INCR", compare(contenders, requests // 2, rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    if shutil.which("redis-benchmark") is None:
        print(json.dumps({"skipped": "redis-benchmark is not installed"}))
        return
    size = (200, 1) if arguments.quick else (8000, 3)
    rows = dict([*measure_local(*size), *measure_remote(*size)])
    if arguments.json:
        print(json.dumps(rows))
        return
    for name, row in rows.items():
        print(f"{name:22}", *(f"{key} {value:7.2f}  " for key, value in row.items()))


if __name__ == "__main__":
    main()
