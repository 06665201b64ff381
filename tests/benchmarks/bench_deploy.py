"""What readers notice while hosts are replaced, and while a host joins a full cluster.

    python tests/benchmarks/bench_deploy.py [--quick] [--json] [--only deploy|join]
        [--rounds 3] [--pause 6] [--crowded]

Hosts are network namespaces with two workers each; that needs root and iproute2. Each
worker reads 150 keys a second, at random, from when its host is ready until it ends.

**deploy**: three hosts hold 2,000 results of a memoized function. One shuts down,
and after a pause a new one starts, with an empty store; after another pause the next.
Each replacement is followed by as long a time in which nothing happens (`quiet`).

**join**: two hosts hold a million entries of 100 bytes, and a third one joins. Quiet
are the times before and after that.

All hosts share this machine's processors, and two interpreters that start would take
both from all others, whatever they import. So until its nodes run, a new host gets only
the time that is left over; with `--crowded` it competes from the first moment. The
quiet times of a deploy have such a start then, too: of a host that joins nobody.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from rivals import shared_memory

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.hosts.lab import Host, Lab, Worker
from tests.processes.namespaces import why_not

WORKERS = 2
RATE = 150
PATIENCE = 120.0
SHARES = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999, "worst": 1.0}


class Reads:
    """The reads of one kind of times."""

    def __init__(self, keys: int, how: str) -> None:
        self._what = keys, RATE, how
        self._took: list[float] = []
        self._failed = 0

    @contextmanager
    def by(self, workers: Sequence[Worker]) -> Iterator[None]:
        """Have *workers* read until the end of the block."""
        for worker in workers:
            worker.do("read", *self._what)
        yield
        self._failed += sum(worker.do("end_reading")["failed"] for worker in workers)
        for worker in workers:
            self._took += worker.do("times")

    def row(self) -> dict[str, float]:
        """Return how many there were, and what they took in milliseconds."""
        took = sorted(self._took)
        return {"reads": len(took), "failed": self._failed} | {
            name: round(1000 * took[int(share * (len(took) - 1))], 3)
            for name, share in SHARES.items()
        }


@contextmanager
def three_hosts() -> Iterator[Lab]:
    """Yield a lab whose stores lie in memory."""
    with (
        tempfile.TemporaryDirectory(dir=shared_memory()) as folder,
        Lab(Path(folder), 3) as lab,
    ):
        del lab.settings["MESHCACHE_SEED_INTERVAL"]
        yield lab


def start(lab: Lab, *numbers: int, aside: bool = False) -> None:
    """Start hosts, and wait until they have their share, as a readiness probe does."""
    lab.start(*numbers, workers=WORKERS, aside=aside)
    end = time.monotonic() + PATIENCE
    while not all(w.do("ready") for n in numbers for w in lab.hosts[n].workers):
        if time.monotonic() > end:
            raise TimeoutError(f"hosts {numbers} are not ready after {PATIENCE} s")
        time.sleep(0.25)


def stranger(lab: Lab) -> None:
    """Start and end the processes of a host, which never start a node."""
    host = Host(lab, 1, WORKERS)
    for worker in host.workers:
        worker.do("nothing")
    host.end()


def deploy(
    keys: int, replacements: int, pause: float, *, aside: bool
) -> dict[str, Any]:
    """Replace one host after another."""
    quiet, during = Reads(keys, "load"), Reads(keys, "load")
    with three_hosts() as lab:
        start(lab, 1, 2, 3)
        lab.workers[0].do("load_all", keys)
        with Reads(keys, "load").by(lab.workers):  # Until near caches are as usual.
            time.sleep(5 * pause)
        for step in range(replacements):
            print(f"\rhost {step + 1} of {replacements}", end="", file=sys.stderr)
            number, began = 1 + step % 3, time.monotonic()
            stay = [w for w in lab.workers if w not in lab.hosts[number].workers]
            with during.by(stay):
                lab.end(number)
                shutil.rmtree(lab.folder / f"host-{number}")
                time.sleep(pause)
                start(lab, number, aside=aside)
                with during.by(lab.hosts[number].workers):
                    time.sleep(pause)
            with quiet.by(lab.workers):
                end = 2 * time.monotonic() - began
                if not aside:
                    stranger(lab)
                time.sleep(max(0.0, end - time.monotonic()))
        print(file=sys.stderr)
        lab.workers[0].do("load_all", keys)
        again = lab.loads().total() - keys
    return {"quiet": quiet.row(), "during": during.row(), "keys loaded again": again}


def join(keys: int, pause: float, *, aside: bool) -> dict[str, Any]:
    """Let a third host take its share."""
    quiet, during = Reads(keys, "get"), Reads(keys, "get")
    with three_hosts() as lab:
        lab.settings["MESHCACHE_MAX_BYTES"] = "256MB"
        start(lab, 1, 2)
        stay = lab.workers
        stay[0].do("fill", keys)
        with quiet.by(stay):
            time.sleep(2 * pause)
        with during.by(stay):
            began = time.monotonic()
            start(lab, 3, aside=aside)
            took = time.monotonic() - began
        with quiet.by(stay):
            time.sleep(2 * pause)
        share = lab.hosts[3].workers[0].do("entries")
    rows = {"quiet": quiet.row(), "during": during.row()}
    return rows | {"entries moved": share, "seconds": round(took, 1)}


def show(name: str, result: dict[str, Any]) -> None:
    """Print a table, in milliseconds."""
    quiet, during = result.pop("quiet"), result.pop("during")
    ratio = {share: round(during[share] / quiet[share], 2) for share in SHARES}
    print(f"{name:8}" + "".join(f"{column:>9}" for column in quiet))
    for title, row in {"quiet": quiet, "during": during, "ratio": ratio}.items():
        print(f"{title:8}" + "".join(f"{row.get(column, ''):>9}" for column in quiet))
    print("; ".join(f"{what}: {number}" for what, number in result.items()))


def main() -> None:
    """Measure what was asked for."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="few keys, one host")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--only", choices=("deploy", "join"))
    parser.add_argument("--rounds", type=int, default=3, help="deploys of all hosts")
    parser.add_argument("--pause", type=float, default=6.0, help="seconds after a step")
    parser.add_argument("--crowded", action="store_true", help="starts compete too")
    options = parser.parse_args()
    reason = why_not()
    if reason is not None:
        sys.exit(reason)
    quick, results = options.quick, {}
    aside = not (options.crowded or quick)  # On a busy machine no time is left over.
    pause = 0.2 if quick else options.pause
    if options.only != "join":
        sizes = (200, 1) if quick else (2000, 3 * options.rounds)
        results["deploy"] = deploy(*sizes, pause, aside=aside)
    if options.only != "deploy":
        results["join"] = join(5000 if quick else 1_000_000, pause, aside=aside)
    if options.json:
        print(json.dumps(results))
        return
    for name, result in results.items():
        show(name, result)


if __name__ == "__main__":
    main()
