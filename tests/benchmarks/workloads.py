"""Request sequences for the hit ratio benchmark: recorded traces and generated ones.

The parameters in `CLUSTERS` are statistics of Twitter's production caches, from
github.com/twitter/cache-trace (March 2020, CC BY 4.0; Yang, Yue and Rashmi, OSDI 2020).
The requests are generated, and are independent draws: they have no temporal locality.
"""

from __future__ import annotations

import gzip
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import NamedTuple

MIB = 2**20
HOUR, DAY = 3600, 86_400
BATCHES = 5000
MAX_VALUE_PER_MIB = 2000
"""Limits the value size for a short trace, so that about 500 entries fit."""
SIZE_SIGMA = 0.5
"""Only mean value sizes are published. Sizes here are log-normal with this spread."""


class Item(NamedTuple):
    key: str
    size: int
    ttl: int
    """Seconds; 0 for no expiry."""


class Batch(NamedTuple):
    """Concurrent requests. Missing reads are loaded once, before the writes."""

    reads: Sequence[Item]
    writes: Sequence[Item] = ()
    deletes: Sequence[Item] = ()


class Workload(NamedTuple):
    name: str
    memory: int
    batches: list[Batch]


class Cluster(NamedTuple):
    """Published statistics, followed by the scale at which they are replayed."""

    key_bytes: int
    value_bytes: int
    zipf_alpha: float
    read_write_delete: tuple[int, int, int]
    ttl_weights: dict[float, int]
    simulated_seconds: int
    requests: int = 1_000_000
    keys: int = 1_000_000
    memory: int = 16 * MIB


# `add` and `cas` count as writes, `gets` as a read. The scale is chosen so that entries
# both expire and are evicted during a run.
CLUSTERS = {
    4: Cluster(
        67,
        2439,
        1.1004,
        (93, 7, 0),
        {60: 39, 300: 24, 600: 12, HOUR: 13, 4 * HOUR: 9, DAY: 3},
        simulated_seconds=1800,
        requests=500_000,
        memory=32 * MIB,
    ),
    14: Cluster(96, 414, 1.2959, (65, 13, 22), {DAY: 1}, 2 * DAY, memory=8 * MIB),
    19: Cluster(
        42,
        101,
        0.735,
        (75, 25, 0),
        {tenths * HOUR / 10: 1 for tenths in range(66, 76)},
        simulated_seconds=14 * HOUR,
        keys=300_000,
    ),
    29: Cluster(36, 799, 1.2323, (86, 13, 0), {HOUR: 67, 2 * HOUR: 33}, 4 * HOUR),
    37: Cluster(
        72,
        20_134,
        0.4251,
        (63, 37, 0),
        {20: 91, 300: 6, 600: 1, 2 * HOUR: 2},
        simulated_seconds=360,
        requests=100_000,
        keys=26_000,
        memory=64 * MIB,
    ),
    52: Cluster(
        20, 273, 1.2117, (93, 6, 0), {DAY: 65, 14 * DAY: 27, DAY / 2: 7}, 2 * DAY
    ),
}


def generate_workload(number: int, seconds: float, fraction: float = 1.0) -> Workload:
    """Return a *fraction* of a cluster's requests, with TTLs scaled to *seconds*."""
    cluster, rng = CLUSTERS[number], Random(number)
    ranks = range(1, int(cluster.keys * fraction) + 1)
    weights = list(accumulate(rank**-cluster.zipf_alpha for rank in ranks))
    ttls = [
        max(1, round(ttl * seconds / cluster.simulated_seconds))
        for ttl, weight in cluster.ttl_weights.items()
        for _ in range(weight)
    ]

    @cache
    def make_item(rank: int) -> Item:
        spread = rng.lognormvariate(-(SIZE_SIGMA**2) / 2, SIZE_SIGMA)
        size = max(1, round(cluster.value_bytes * spread))
        return Item(str(rank).rjust(cluster.key_bytes, "k"), size, rng.choice(ttls))

    batches, count = [], cluster.requests // BATCHES
    for _ in range(int(BATCHES * fraction)):
        groups: list[list[Item]] = [[], [], []]
        chosen = rng.choices(groups, cluster.read_write_delete, k=count)
        drawn = rng.choices(ranks, cum_weights=weights, k=count)
        for group, rank in zip(chosen, drawn, strict=True):
            group.append(make_item(rank))
        batches.append(Batch(*groups))
    return Workload(f"cluster {number}", cluster.memory, batches)


def read_trace(path: Path) -> list[str]:
    """Return the keys of a trace with one key per line, plain or gzipped."""
    opener = gzip.open if path.suffix == ".gz" else open
    with opener(path, "rt", encoding="utf-8") as lines:
        return [line.rstrip("\n") for line in lines]


def load_workloads(
    path: Path, shares: Sequence[float], memory: int
) -> Iterator[Workload]:
    """Yield a trace with values sized so that each share of its keys fills memory."""
    trace = read_trace(path)
    keys, step = dict.fromkeys(trace), max(10, len(trace) // BATCHES)
    limit = MAX_VALUE_PER_MIB * memory // MIB
    sizes = (int(memory / share / len(keys)) for share in shares)
    for size in dict.fromkeys(min(size, limit) for size in sizes):
        items = {key: Item(f"key:{index}", size, 0) for index, key in enumerate(keys)}
        reads = [items[key] for key in trace]
        batches = [Batch(reads[at : at + step]) for at in range(0, len(reads), step)]
        name = f"{path.name.split('.')[0]} {memory / size / len(keys):.0%}"
        yield Workload(name, memory, batches)
