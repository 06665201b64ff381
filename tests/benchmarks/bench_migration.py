"""What the stages of `MigratingCache` cost, beside django-redis alone.

Three hosts with backups and a Redis server run on loopback.

pages   A page of the busiest hour: a session, a counter, seven fragments of 2 KB, a
        query of 5 ms and 5 ms of CPU; one in ten saves the session. Three processes on
        Redis alone take turns with three in the shadow. The CPU is all that a process
        uses in its turn, at 13 pages a second, with its node and its threads.
writes  Paced writes, in which Redis alone and the two middle stages take turns.
sync    `meshcache_sync` of sessions, beside reading their bytes with SCAN and MGET.
faults  Not by default. What visitors notice in each stage when a worker is killed, a
        host is paused for 5 s, and Redis is away for 2 s and returns empty.
"""

from __future__ import annotations

import json
import os
import random
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, median

from django.core.cache import caches

from tests.benchmarks.sites import create_parser, parse_positive
from tests.integrations.migration.fleet import Fleet, connect

MODULE = "tests.benchmarks.bench_migration"
FRAGMENT, FRAGMENTS, VISITORS, HOUR = "x" * 2000, 500, 3000, 3600
PAGES_PER_SECOND = 13


def name_session(visitor):
    return f"django.contrib.sessions.cache{visitor:032}"


def make_session(visitor):
    return {
        "_auth_user_id": str(visitor),
        "_auth_user_backend": "django.contrib.auth.backends.ModelBackend",
        "_auth_user_hash": os.urandom(32).hex(),
    }


# --- In the workers --------------------------------------------------------------


def store_sessions(count):
    client = caches["default"].client
    script = "for i, k in ipairs(KEYS) do redis.call('SETEX', k, 86400, ARGV[i]) end"
    for start in range(0, count, 1000):
        visitors = range(start, min(count, start + 1000))
        keys = [client.make_key(name_session(n)) for n in visitors]
        values = [client.encode(make_session(n)) for n in visitors]
        client.get_client().eval(script, len(keys), *keys, *values)


def show_page(cache, rng):
    visitor = rng.randrange(VISITORS)
    session = cache.get(name_session(visitor))
    cache.incr(f"hits:{visitor}", ignore_key_check=True)
    for fragment in rng.sample(range(FRAGMENTS), 7):
        cache.get_or_set(str(fragment), FRAGMENT, HOUR)
    time.sleep(0.005)
    end = time.thread_time() + 0.005
    while time.thread_time() < end:
        for _ in range(2000):
            pass
    if rng.random() < 0.1:
        cache.set(name_session(visitor), session, HOUR)


def time_pages(count, seed):
    cache, rng, seconds = caches["default"], random.Random(seed), []
    start, cpu, span = (
        time.perf_counter(),
        time.process_time(),
        count / PAGES_PER_SECOND,
    )
    for offset in sorted(rng.uniform(0, span) for _ in range(count)):
        time.sleep(max(0, start + offset - time.perf_counter()))
        began = time.perf_counter()
        show_page(cache, rng)
        seconds.append(time.perf_counter() - began)
    time.sleep(max(0, start + span - time.perf_counter()))
    return seconds, (time.process_time() - cpu) / count


def time_writes(count):
    cache, seconds = caches["default"], {"set": [], "incr": [], "delete": []}
    cache.set_many({f"hits:{n}": 0 for n in range(count)}, HOUR)
    for n in range(count):
        for method, *arguments in (
            ("set", name_session(n), make_session(n), HOUR),
            ("incr", f"hits:{n}"),
            ("delete", name_session(n)),
        ):
            time.sleep(0.002)
            began = time.perf_counter()
            getattr(cache, method)(*arguments)
            seconds[method].append(time.perf_counter() - began)
    return seconds


def time_scan():
    client, began = caches["default"].client.get_client(), time.perf_counter()
    cursor = None
    while cursor != 0:
        cursor, keys = client.scan(cursor or 0, ":1:*", 1000)
        client.mget(keys)
    return time.perf_counter() - began


# --- The parts -------------------------------------------------------------------


def start_hosts(fleet, stage, hosts=3):
    workers = [fleet.start(host, MODULE) for host in range(hosts)]
    if stage != "redis":
        connect(workers, hosts)
    for worker in workers:
        worker("enter", stage)
    return workers


def measure_pages(stack, args):
    fleet, pool = Fleet(stack), stack.enter_context(ThreadPoolExecutor(3))
    sites = {stage: start_hosts(fleet, stage) for stage in ("redis", "shadow")}
    first = sites["shadow"][0]
    first("call", "set_many", dict.fromkeys(range(FRAGMENTS), FRAGMENT), HOUR)
    sessions = {name_session(n): make_session(n) for n in range(VISITORS)}
    first("call", "set_many", sessions, HOUR)
    seconds, cpu = ({stage: [] for stage in sites} for _ in range(2))
    for turn in range(args.rounds + 1):
        for stage, workers in sites.items():
            runs = [
                pool.submit(worker, "time_pages", 3 * PAGES_PER_SECOND, 3 * turn + host)
                for host, worker in enumerate(workers)
            ]
            for times, used in (run.result() for run in runs):
                if turn:  # The first warms up.
                    seconds[stage] += times
                    cpu[stage].append(used)
    for title, values, average in (
        ("page in shadow, median", seconds, median),
        ("page in shadow, mean", seconds, mean),
        ("CPU for a page in shadow", cpu, mean),
    ):
        yield compare(title, average(values["redis"]), average(values["shadow"]))


def compare(title, redis, ours):
    milliseconds = {"redis_ms": round(1000 * redis, 3), "ms": round(1000 * ours, 3)}
    return {"what": title, **milliseconds, "ratio": round(ours / redis, 3)}


def measure_writes(stack, args):
    worker, seconds = start_hosts(Fleet(stack), "redis-first")[0], {}
    for _ in range(args.rounds):
        for stage in ("redis", "redis-first", "mesh-first"):
            worker("enter", stage)
            for method, times in worker("time_writes", 60).items():
                seconds.setdefault((method, stage), []).extend(times)
    for (method, stage), times in seconds.items():
        if stage != "redis":
            alone = median(seconds[method, "redis"])
            yield compare(f"{method} in {stage}", alone, median(times))


def read_private_mb(pid):
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("RssAnon:")[2].split()[0]) / 1000


def measure_sync(_, args):
    for hosts, replicas in (1, 0), (3, 0), (3, 1):
        with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
            size = 64_000_000 + 450 * args.keys * (1 + replicas) // hosts
            fleet = Fleet(stack, replicas=replicas, max_bytes=size)
            start_hosts(fleet, "redis-first", hosts)
            command = fleet.start(0, MODULE)
            connect([command], hosts)
            command("enter", "redis")
            command("store_sessions", args.keys)
            scan = median(command("time_scan") for _ in range(3))
            command("enter", "redis-first")
            memory, began = [read_private_mb(command.pid)], time.perf_counter()
            run = pool.submit(command, "manage", "meshcache_sync")
            while not run.done():
                time.sleep(0.02)
                memory.append(read_private_mb(command.pid))
            seconds, (is_done, output) = time.perf_counter() - began, run.result()
            assert is_done, output
            assert f"{args.keys:,} only in Redis: copied" in output
            title = f"sync of {args.keys:,} keys, {hosts=}, {replicas=}"
            growth = round(max(memory) - memory[0], 1)
            yield compare(title, scan, seconds) | {"memory_growth_mb": growth}


def measure_faults(*_):
    for stage in ("shadow", "redis-first", "mesh-first"):
        with ExitStack() as stack:
            fleet = Fleet(stack)
            workers = [fleet.start(host) for host in (0, 1, 2, 0)]
            connect(workers)
            workers[0]("enter", "redis-first")
            workers[0]("fill")
            workers[0]("manage", "meshcache_sync")
            for worker in workers:
                worker("enter", stage)
            for fault in (kill_worker, pause_host, restart_redis):
                row = observe_fault(fleet, workers, fault)
                yield {"what": f"{fault.__name__} in {stage}", **row}


def kill_worker(_, workers):
    (victim := workers.pop()).kill()
    return victim.pid


def pause_host(_, workers):
    workers[2].send_signal(signal.SIGSTOP)
    time.sleep(5)
    workers[2].send_signal(signal.SIGCONT)
    return workers[2].pid


def restart_redis(fleet, _):
    fleet.redis.kill()
    time.sleep(2)
    fleet.redis.start()


def observe_fault(fleet, workers, fault):
    (fleet.folder / "journal").write_text("")
    for worker in workers:
        worker("start_visitors", 0.005)
    time.sleep(1)
    victim = fault(fleet, workers)
    time.sleep(4)
    for worker in workers:
        worker("stop_visitors")
    counts, longest = fleet.read_notes("count"), Counter()
    for pid, action, seconds in fleet.read_notes("slow"):
        if pid != victim:
            longest[action] = max(longest[action], round(seconds, 1))
    return {
        "logouts": workers[0]("count_logouts"),
        "wrong": dict(Counter(fleet.read_notes("wrong"))),
        "errors": dict(Counter(fleet.read_notes("error"))),
        "repeated_counts": len(counts) - len({*counts}),
        "longest_seconds": dict(longest),
        "equal": workers[0]("manage", "meshcache_sync", "--check")[0],
    }


def main():
    parts = {
        "pages": measure_pages,
        "writes": measure_writes,
        "sync": measure_sync,
        "faults": measure_faults,
    }
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=parts, action="append")
    parser.add_argument("--keys", type=parse_positive(int), default=200_000)
    parser.add_argument("--rounds", type=parse_positive(int), default=8)
    args, rows = parser.parse_args(), []
    if args.quick:
        args.keys, args.rounds = 2000, 1
    for name in args.only or ("pages", "writes", "sync"):
        with ExitStack() as stack:
            for row in parts[name](stack, args):
                rows.append(row)
                if not args.json:
                    figures = (f"{k}={v}" for k, v in row.items() if k != "what")
                    print(f"{row['what']:46}", *figures, flush=True)
    if args.json:
        print(json.dumps(rows))


if __name__ == "__main__":
    if "SITE_FOLDER" in os.environ:
        from tests.integrations.migration.worker import serve

        serve(globals())
    else:
        main()
