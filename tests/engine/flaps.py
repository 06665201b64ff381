"""Flap one host's link in a simulated cluster with the default settings.

    python -m tests.engine.flaps --seeds 0-199
    python -m tests.engine.flaps --seeds 17

The link fails four times, and is back for up to two seconds in between. Most cuts end
just when the flapping host has declared another one dead. The healthy hosts write and
read throughout, and must always read the last confirmed value. `Scene.check_cut` also
asks all the time whether they would, if the flapping host vanished for good. A read
may miss only after its whole `outage_timeout`, and is then reported.

A seed fixes the whole run, and its remainder chooses one of the `LAYOUTS`. What the
flapping host confirms to its own callers may be lost, and a merge can then drop other
keys of the same partitions. So those callers keep to partitions that are not checked.
"""

from __future__ import annotations

import argparse
import logging
import sys
from contextlib import suppress
from itertools import permutations
from typing import NamedTuple

from meshcache.errors import PeerUnavailable
from meshcache.hashing import partition_of
from tests.engine.sweep import LOW_RATE, Scene
from tests.engine.world import World, simulated_runtime
from tests.simulation.network import Conditions

CUTS = 4
LONGEST_CUT = 8.0
RETURN_RATE = 40
"""Calls a second just after the link is back, which is when most can go wrong."""


class Layout(NamedTuple):
    """A cluster. If it *has_zones*, host-0 is in one, and the rest in another."""

    hosts: int
    has_zones: bool = False
    has_own_traffic: bool = False


LAYOUTS = [
    Layout(hosts, has_zones, has_own_traffic)
    for has_own_traffic in (False, True)
    for hosts, has_zones in [(2, False), (3, False), (4, False), (3, True), (4, True)]
]


class FlappingScene(Scene):
    """A cluster of one `Layout`, in which the host `victim` keeps failing."""

    def __init__(self, world, seed: int, layout: Layout) -> None:
        def make_world(seed: int, replicas: int | None) -> World:
            mesh = world(seed, replicas=replicas)
            if layout.has_zones:
                mesh.zones = {f"host-{n}": "ab"[n > 0] for n in range(layout.hosts)}
            return mesh

        super().__init__(make_world, None, seed, hosts=layout.hosts, replicas=None)
        self.layout = layout
        self.is_flapping = True
        self.victim = self.failing = self.rng.choice(["host-0", *self.hosts()])
        self.idle = {self.victim}
        self.keys = self.untouched + self.changing + self.tagged
        checked = {partition_of(key.hash) for key in self.keys}
        self.alone = [k for k in self.alone if partition_of(k.hash) not in checked]
        self.sides = self.nodes({*self.hosts()} - self.idle), self.nodes(self.idle)

    def begin_competing(self) -> None:
        """Let the flapping host's application write, if it has one."""
        if self.layout.has_own_traffic:
            self.mesh.begin(self.rng.choice(self.sides[1]), self.write_own_key)

    async def write_own_key(self, seat) -> None:
        cache, key = self.cache(seat), self.rng.choice(self.alone)
        with suppress(PeerUnavailable):
            if self.rng.random() < 0.3:
                await cache.adelete(key.name)
            else:
                await cache.aset(key.name, 1)

    def cut(self, *, one_way: bool, hold: bool) -> None:
        """Fail the link for a random time, or until the victim's list has changed."""
        simulator, shared = self.simulator, self.store(self.victim).shared
        is_timed, listed = self.rng.random() < 0.4, shared.host_count
        seconds = self.rng.uniform(1, LONGEST_CUT) if is_timed else LONGEST_CUT
        end = simulator.now + seconds
        simulator.partition(*self.sides, one_way=one_way, hold=hold)
        while simulator.now < end and (is_timed or shared.host_count == listed):
            self.work(0.1, LOW_RATE // 2)

    def heal(self) -> None:
        """Bring the link back for a moment, with delays that stretch each step."""
        simulator = self.simulator
        simulator.heal()
        self.mesh.find_each_other()
        for ends in permutations(self.sides):
            simulator.worsen(*ends, Conditions(jitter=self.rng.uniform(0, 0.08)))
        began, seconds = simulator.now, self.rng.uniform(0.2, 2.2)
        while simulator.now < began + seconds:
            self.work(0.02, RETURN_RATE if simulator.now < began + 1 else LOW_RATE)


def flap(world, seed: int) -> int:
    """Play one seed, and check every key. Return how many reads have timed out."""
    scene = FlappingScene(world, seed, LAYOUTS[seed % len(LAYOUTS)])
    one_way, hold = scene.rng.random() < 0.6, scene.rng.random() < 0.5
    for _ in range(CUTS):
        scene.cut(one_way=one_way, hold=hold)
        scene.heal()
    scene.recover()
    return scene.timeouts


def main() -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.engine.flaps", description=__doc__
    )
    parser.add_argument("--seeds", default="0-9", help="a number, or a range like 0-9")
    parser.add_argument("--step", type=int, default=1, help="10 keeps to one layout")
    options, failures = parser.parse_args(), 0
    first, _, last = options.seeds.partition("-")
    seeds = range(int(first), int(last or first) + 1, options.step)
    logging.disable(logging.WARNING)
    with simulated_runtime():
        for seed in seeds:
            try:
                if timeouts := flap(World, seed):
                    print(f"{seed}: {timeouts} reads timed out", flush=True)
            except Exception as error:
                if len(seeds) == 1:
                    raise
                print(f"{seed}: {error!r:.300}", flush=True)
                failures += 1
    print(f"{len(seeds) - failures} of {len(seeds)} seeds passed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
