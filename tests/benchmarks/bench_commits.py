"""What a commit under `@depends_on()` costs by the number of hosts, and a silent one.

    python tests/benchmarks/bench_commits.py [--quick] [--json] [--hosts 3 16 50]

Each host is one worker on loopback, with default settings. One of them commits ten
times a second to SQLite in memory, through SQLAlchemy. Each commit changes three tables
that a memoized function has read. The same commits to tables that nothing has read are
the baseline, which also has the CPU time that idle hosts use meanwhile.

Then another host is stopped with SIGSTOP, and the commits go on.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from statistics import median
from typing import Any

from bench_hosts import Application, read_cpu, start_hosts
from fleet import serve

RATE = 10
TABLES = 3
SLOW_SECONDS = 0.1


class Shop(Application):
    def open_database(self) -> None:
        import sqlalchemy as sa
        from sqlalchemy import orm

        from meshcache.integrations.sqlalchemy import depends_on

        base, engine = orm.declarative_base(), sa.create_engine("sqlite://")

        def create_model(name: str) -> Any:
            columns = {
                "id": sa.Column(sa.Integer, primary_key=True),
                "price": sa.Column(sa.Integer),
            }
            return type(name, (base,), {"__tablename__": name, **columns})

        self.rows = {
            kind: [create_model(f"{kind}{n}")(price=0) for n in range(TABLES)]
            for kind in ("read", "unread")
        }
        base.metadata.create_all(engine)
        self.session = session = orm.Session(engine, expire_on_commit=False)
        session.add_all([*self.rows["read"], *self.rows["unread"]])
        session.commit()
        queries = [sa.select(type(row).price) for row in self.rows["read"]]

        @depends_on()
        @self.cache.memoize(name="total", identity="code")
        def find_total() -> int:
            return sum(map(session.scalar, queries))

        self.find_total = find_total
        self.check_total()

    def check_total(self) -> None:
        assert sum(row.price for row in self.rows["read"]) == self.find_total()

    def commit(self, kind: str, seconds: float) -> list[float]:
        """Return the seconds that each commit has taken."""
        times, end = [], time.monotonic() + seconds
        while (started := time.monotonic()) < end:
            for row in self.rows[kind]:
                row.price += 1
            self.session.commit()
            times.append(time.monotonic() - started)
            time.sleep(max(1 / RATE - times[-1], 0))
        return times


def measure(hosts: int, seconds: float) -> dict[str, float]:
    with start_hosts(hosts, 1, script=__file__) as workers:
        writer, pids = workers[0], [worker.process.pid for worker in workers]

        def commit(kind: str) -> tuple[list[float], float]:
            before = read_cpu(pids)
            times = writer.ask(do="commit", kind=kind, seconds=seconds)
            return times, read_cpu(pids) - before

        writer.ask(do="open_database")
        commit("read")  # It opens the connections.
        (plain, plain_cpu), (times, cpu) = commit("unread"), commit("read")
        writer.ask(do="check_total")
        workers[-1].process.send_signal(signal.SIGSTOP)
        waits = [each for each in commit("read")[0] if each > SLOW_SECONDS]
    return {
        "cpu_ms": 1000 * (cpu - plain_cpu) / len(times),
        "median_ms": 1000 * median(times),
        "baseline_median_ms": 1000 * median(plain),
        "silent_longest_s": max(waits, default=0.0),
        "silent_slow_commits": len(waits),
        "silent_total_s": sum(waits),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--hosts", type=int, nargs="+", default=[3, 16, 50])
    parser.add_argument("--quick", action="store_true", help="two hosts, briefly")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    seconds = 0.3 if options.quick else 15.0
    rows = {n: measure(n, seconds) for n in ([2] if options.quick else options.hosts)}
    if options.json:
        print(json.dumps(rows))
        return
    for hosts, row in rows.items():
        print(f"{hosts} hosts:", *(f"{key} {value:.2f} " for key, value in row.items()))


if __name__ == "__main__":
    serve(Shop) if "--worker" in sys.argv else main()
