"""What it costs to use a value that lies on another host, beside Redis.

    python tests/benchmarks/bench_remote.py [--quick] [--json] [--only SERIES] [--lab]
        [--backups]

This process is a host of its own, and so are four others, which hold all keys that are
asked for. They have default options and a secret, so their traffic is encrypted. Every
read is the first of its key, so it goes to the owner and leaves a copy. All talk over
loopback, or with `--lab` from a network namespace each, which needs root and iproute2.

All figures are multiples of redis-py with one Redis in plain text. Two more peers get
the same calls: valkey-glide with that server, and redis-py with one that uses TLS.

The sides take turns, a batch of calls each, round after round. `ratio` is of the
medians of their times within a round. `cpu` is of the processor time of everybody who
takes part, kernel included: the caller with all its threads, and Redis or the hosts.
Either is the median over all rounds; below 1 is cheaper. `p99` is of the slowest
hundredth of all calls.

At the end the hosts compute, each in a loop of Python that never waits, and Redis has
the same four beside it.

With `--backups`, only writes are measured. The hosts have `replicas=1`. Redis has a
replica, and each write is sent together with a `WAIT` for it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count, islice
from pathlib import Path
from select import select
from statistics import median, quantiles
from subprocess import Popen, call
from typing import Any, NamedTuple
from uuid import uuid4

from bench_reads import MANY, Measure, awaited, in_flight, machine, timed
from msgpack import packb, unpackb
from rivals import (
    HERE,
    Absent,
    Place,
    on_core,
    port_of,
    redis_process,
    running,
    shared_memory,
)

import meshcache

HOSTS = 4
LOOPBACK = (HERE,) * (1 + HOSTS)
ROUNDS = 25
QUICK_ROUNDS = 3
VALUE = {"id": 7, "name": "Ada Lovelace", "email": "ada@example.org", "tags": ["a", 1]}
FEW = 10
WRITES = {"set", "aset", "set_many", "incr"}
OURS, REDIS = "meshcache", "redis-py"


class Client(NamedTuple):
    """A cache's operations on keys of strings, and its processes beside this one."""

    pids: Sequence[int]
    get: Callable[[str], Any]
    aget: Callable[[str], Any]
    get_many: Callable[[list[str]], list[Any]]
    load: Callable[[str], Any]
    set: Callable[[str], Any]
    aset: Callable[[str], Any]
    set_many: Callable[[list[str]], Any]
    incr: Callable[[str], Any]


class Job(NamedTuple):
    """An operation of `Client`, and how often a round calls it, each time on new keys.

    Attributes:
        batch: the keys of one call; 0 for a single key.
        is_stored: whether the keys exist.
        is_copied: whether the other hosts have just read them.
    """

    name: str
    operation: str
    calls: int
    batch: int = 0
    is_stored: bool = True
    is_copied: bool = False


JOBS = [
    Job("get", "get", 300),
    Job("aget", "aget", 300),
    Job("64 in flight", "aget", 1280),
    Job(f"get_many({FEW})", "get_many", 100, FEW),
    Job(f"get_many({MANY})", "get_many", 40, MANY),
    Job("cold fill", "load", 100, is_stored=False),
    Job("set", "set", 100),
    Job("set, read by all", "set", 100, is_copied=True),
    Job("aset", "aset", 100),
    Job("incr", "incr", 100, is_stored=False),
    Job(f"set_many({FEW})", "set_many", 100, FEW),
    Job(f"set_many({MANY})", "set_many", 20, MANY),
    Job("owners compute", "get", 300),
]
Round = tuple[list[float], float]
"""The times of a round's calls, and the processor time of one."""


def cpu_of(pids: Sequence[int]) -> float:
    """Return the processor seconds of this process and of *pids*."""
    # As `clock_getcpuclockid` makes it.
    others = (time.clock_gettime(~pid << 3 | 2) for pid in pids)
    return time.process_time() + sum(others)


def slowest(rounds: Sequence[Round]) -> float:
    """Return what one call of a hundred takes at least."""
    times = sorted(time for times, _ in rounds for time in times)
    return times[len(times) * 99 // 100]


def compare(ours: Sequence[Round], theirs: Sequence[Round]) -> dict[str, Any]:
    """Return one side's figures as multiples of those of redis-py."""
    pairs = list(zip(ours, theirs, strict=True))
    ratios = [median(a[0]) / median(b[0]) for a, b in pairs]
    low, ratio, high = quantiles(ratios, method="inclusive")
    return {
        "ratio": ratio,
        "ratio_low": low,
        "ratio_high": high,
        "cpu": median(a[1] / b[1] for a, b in pairs),
        "p99": slowest(ours) / slowest(theirs),
        "us": median(median(a[0]) for a in ours) * 1e6,
        "redis_us": median(median(b[0]) for b in theirs) * 1e6,
        "cpu_us": median(a[1] for a in ours) * 1e6,
        "redis_cpu_us": median(b[1] for b in theirs) * 1e6,
    }


def work() -> None:
    """Be another host, until whoever started it closes its end of the pipe.

    It reads the keys on each line. After an empty line it computes.
    """
    with meshcache.Node() as node:
        while keys := sys.stdin.readline().split():
            print(len(node.cache("bench").get_many(keys)), flush=True)
        while not select([sys.stdin], [], [], 0)[0]:
            sum(range(10_000))


def hosts(
    stack: ExitStack, places: Sequence[Place], replicas: int = 0
) -> tuple[meshcache.Node, list[Popen[str]]]:
    """Start a node here and on the other hosts; return it, and their processes."""
    runtime_dir = stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
    alike = {"cluster": uuid4().hex, "secret": uuid4().hex, "runtime_dir": runtime_dir}
    alike["replicas"] = str(replicas)
    node = stack.enter_context(
        meshcache.Node(bind=f"{places[0].address}:0", host_lane=False, **alike)
    )
    others = []
    for address, prefix in places[1:]:
        settings = alike | {"bind": f"{address}:0", "host_lane": "0"}
        environ = {f"MESHCACHE_{name.upper()}": to for name, to in settings.items()}
        command = [*prefix, sys.executable, __file__, "--worker"]
        others.append(stack.enter_context(running(command, environ)))
    node.wait_ready(peers=HOSTS, timeout=60)
    end = time.monotonic() + 60
    while replicas and not node.settled and time.monotonic() < end:
        time.sleep(0.1)
    return node, others


def wrap_cache(cache: meshcache.Cache, pids: Sequence[int]) -> Client:
    return Client(
        pids,
        cache.get,
        cache.aget,
        lambda keys: [*cache.get_many(keys).values()],
        lambda key: cache.get_or_load(key, lambda: VALUE),
        lambda key: cache.set(key, VALUE),
        lambda key: cache.aset(key, VALUE),
        lambda keys: cache.set_many(dict.fromkeys(keys, VALUE)),
        cache.incr,
    )


def wrap_redis(plain: Any, aio: Any, server: int) -> Client:
    """Wrap a blocking and an asyncio client, of redis-py or of valkey-glide."""

    async def aget(key: str) -> object:
        return unpackb(await aio.get(key))

    return Client(
        [server],
        lambda key: unpackb(plain.get(key)),
        aget,
        lambda keys: [*map(unpackb, plain.mget(keys))],
        lambda key: plain.get(key) or plain.set(key, packb(VALUE)),
        lambda key: plain.set(key, packb(VALUE)),
        lambda key: aio.set(key, packb(VALUE)),
        lambda keys: plain.mset({key: packb(VALUE) for key in keys}),
        plain.incr,
    )


def wait_for_replica(client: Client, plain: Any, aio: Any, replica: int) -> Client:
    """Make the writes of a redis-py client return only when the replica has them."""

    def confirm(pipeline: Any) -> Any:
        return pipeline.wait(1, 0).execute()

    begin = partial(plain.pipeline, transaction=False)
    return client._replace(
        pids=[*client.pids, replica],
        set=lambda key: confirm(begin().set(key, packb(VALUE))),
        aset=lambda key: confirm(aio.pipeline(False).set(key, packb(VALUE))),
        set_many=lambda keys: confirm(begin().mset({k: packb(VALUE) for k in keys})),
        incr=lambda key: confirm(begin().incr(key)),
    )


class Bench:
    """The hosts, the servers and their clients.

    Attributes:
        skipped: why a peer is missing, by its name.
    """

    def __init__(
        self, stack: ExitStack, places: Sequence[Place], *, backups: bool
    ) -> None:
        self.stack, self.place = stack, places[1]
        self.replica_place = places[2] if backups else None
        self.runner = stack.enter_context(asyncio.Runner())
        self.skipped: dict[str, str] = {}
        node, self.others = hosts(stack, places, int(backups))
        pids = [process.pid for process in self.others]
        self.clients = {OURS: wrap_cache(node.cache("bench"), pids)}
        self.clients[REDIS], port = self.start_redis(tls=False)
        peers = {
            "valkey-glide": partial(self.connect_glide, port),
            "redis-py, TLS": lambda: self.start_redis(tls=True)[0],
        }
        for name, connect in () if backups else peers.items():
            try:
                self.clients[name] = connect()
            except (Absent, ImportError) as error:
                self.skipped[name] = str(error)
        self.names = names = (f"user:{number}" for number in count())
        self.keys = (key for key in names if node.owner("bench", key) != node.me)

    def start_redis(self, *, tls: bool) -> tuple[Client, int]:
        """Return a client of a new server, and its port."""
        server, plain = self.stack.enter_context(redis_process(at=self.place, tls=tls))
        from redis.asyncio import Redis

        port = port_of(plain)
        aio = Redis(host=self.place.address, port=port, ssl=tls, ssl_cert_reqs="none")
        self.stack.callback(lambda: self.runner.run(aio.aclose()))
        client = wrap_redis(plain, aio, server)
        if self.replica_place:
            pid, replica = self.stack.enter_context(
                redis_process(at=self.replica_place)
            )
            plain.config_set("repl-diskless-sync-delay", 0)
            replica.config_set("repl-diskless-load", "swapdb")
            replica.replicaof(self.place.address, port)
            assert (
                1 == plain.pipeline(False).set("linked", 1).wait(1, 4000).execute()[1]
            )
            client = wait_for_replica(client, plain, aio, pid)
        return client, port

    def connect_glide(self, port: int) -> Client:
        import glide
        import glide_sync

        def create(package: Any) -> Any:
            addresses = [package.NodeAddress(self.place.address, port)]
            options = package.GlideClientConfiguration(addresses, request_timeout=5000)
            return package.GlideClient.create(options)

        plain, aio = create(glide_sync), self.runner.run(create(glide))
        self.stack.callback(plain.close)
        self.stack.callback(lambda: self.runner.run(aio.close()))
        return wrap_redis(plain, aio, *self.clients[REDIS].pids)

    def prepare(self, job: Job, side: str) -> Iterator[Any]:
        """Return the argument of each call of a round."""
        unused = self.keys if side == OURS else self.names
        keys = [*islice(unused, job.calls * (job.batch or 1))]
        if job.is_stored:
            self.clients[side].set_many(keys)
        for process in self.others if job.is_copied and side == OURS else ():
            print(*keys, file=process.stdin, flush=True)
            assert len(keys) == int(process.stdout.readline())
        if not job.batch:
            return iter(keys)
        return iter(
            [keys[at : at + job.batch] for at in range(0, len(keys), job.batch)]
        )

    def run_round(self, job: Job, side: str) -> Round:
        client, arguments = self.clients[side], self.prepare(job, side)
        operation, last = getattr(client, job.operation), None

        def call() -> Any:
            nonlocal last
            return operation(last := next(arguments))

        if job.name == "64 in flight":
            measure: Measure = in_flight(self.runner, call)
        elif job.operation in {"aget", "aset"}:
            measure = awaited(self.runner, call)
        else:
            measure = timed(call)
        pids = () if job.name == "owners compute" else client.pids
        before = cpu_of(pids)
        times = measure(job.calls)
        spent = (cpu_of(pids) - before) / job.calls
        stored = client.get_many(last if job.batch else [last])
        assert job.operation == "incr" or stored == [VALUE] * (job.batch or 1)
        return times, spent

    def compete(self, job: Job, rounds: int) -> dict[str, Any]:
        """Let all sides take turns, after a round that does not count."""
        if job.name == "owners compute":
            for process in self.others:
                print(file=process.stdin, flush=True)
        spent: dict[str, list[Round]] = {side: [] for side in self.clients}
        for number in range(1 + rounds):
            for side in [*spent][:: -1 if number % 2 else 1]:
                spent[side].append(self.run_round(job, side))
        redis = spent.pop(REDIS)[1:]
        rows = {side: compare(each[1:], redis) for side, each in spent.items()}
        return rows.pop(OURS) | {"peers": rows}


def run(
    *,
    quick: bool = False,
    only: str = "",
    places: Sequence[Place] = LOOPBACK,
    backups: bool = False,
) -> dict[str, Any]:
    """Measure everything whose name has *only* in it; plain data, fit for JSON."""
    on_core(0)
    with ExitStack() as stack:
        try:
            bench = Bench(stack, places, backups=backups)
        except Absent as error:
            return {"machine": machine(), "series": {}, "skipped": {REDIS: str(error)}}
        rounds = QUICK_ROUNDS if quick else ROUNDS
        jobs = [job for job in JOBS if not backups or job.operation in WRITES]
        series = {j.name: bench.compete(j, rounds) for j in jobs if only in j.name}
    return {"machine": machine(), "series": series, "skipped": bench.skipped}


def show(result: dict[str, Any]) -> None:
    names = f"{'ratio':>7}{'middle half':>15}{'cpu':>7}{'p99':>7}{'us':>9}{'redis':>9}"
    print(" " * 18 + names)
    for name, ours in result["series"].items():
        peers = {f"  {peer}": row for peer, row in ours["peers"].items()}
        for label, row in ({name: ours} | peers).items():
            spread = f"{row['ratio_low']:.2f}-{row['ratio_high']:.2f}"
            print(
                f"{label:18}{row['ratio']:7.2f}{spread:>15}{row['cpu']:7.2f}"
                f"{row['p99']:7.2f}{row['us']:9.1f}{row['redis_us']:9.1f}"
                f"   CPU {row['cpu_us']:.0f} and {row['redis_cpu_us']:.0f} us"
            )
    for rival, why in result["skipped"].items():
        print(f"without {rival}: {why}")


def again_in_lab() -> int:
    """Make the hosts, and run this very command on the first; return its exit code."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
    from tests.processes.namespaces import Network

    with Network(1 + HOSTS) as network:
        places = [(network.address(n), network.prefix(n)) for n in range(1, HOSTS + 2)]
        command = sys.executable, *sys.argv, "--places", json.dumps(places)
        return call([*network.prefix(1), *command])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="fewer rounds")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--only", default="", metavar="SERIES", help="part of a name")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--lab", action="store_true", help="hosts are namespaces")
    parser.add_argument("--backups", action="store_true", help="replicated writes")
    parser.add_argument("--places", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work()
        return
    if options.lab and not options.places:
        sys.exit(again_in_lab())
    places = [Place(*each) for each in options.places or LOOPBACK]
    result = run(
        quick=options.quick, only=options.only, places=places, backups=options.backups
    )
    print(json.dumps(result, indent=2)) if options.json else show(result)


if __name__ == "__main__":
    main()
