"""Deploys on machines so busy that workers stall for longer than a request may take.

`TESTS_LONG=1` runs 100 seeds.
"""

from __future__ import annotations

import os
import random
from itertools import count

import pytest

from meshcache.codec.keys import full_key
from meshcache.engine.replication.claims import Claims
from meshcache.engine.tasks import Future
from meshcache.store.partitions import State
from tests.engine.stalls import claim_without_copying

pytestmark = pytest.mark.slow

SEEDS = range(100) if os.environ.get("TESTS_LONG") else (3, 5)
NAMES = range(600)
KEYS = [full_key(b"c\0", name) for name in NAMES]
LONGEST_STALL = 2.8


class Deploy:
    """Three hosts of two workers, and the events that change them."""

    def __init__(self, world, seed, replicas):
        self.rng, self.mesh = random.Random(seed), world(seed, replicas=replicas)
        self.simulator, self.numbers = self.mesh.simulator, count(3)
        self.hosts = ["host-0", "host-1", "host-2"]
        self.stopped = set()
        self.mesh.start(6, hosts=3)
        self.mesh.do(0, self.fill)
        self.simulator.advance(0.5)

    async def fill(self, seat):
        cache = self.mesh.cache(seat, "c", ttl=None)
        assert not await cache.aset_many(dict.fromkeys(NAMES, "value"))

    def list_workers(self, host):
        running = self.simulator.running()
        return [s for s in running if s.host == host and s.index not in self.stopped]

    def work(self, seconds):
        """Let time pass, and stall workers, mostly while partitions move."""
        rng, end = self.rng, self.simulator.now + seconds
        while self.simulator.now < end:
            self.simulator.advance(rng.expovariate(100))
            seat = rng.choice(self.simulator.running())
            is_moving = self.mesh.states(seat.host).keys() & {
                State.LEAVING,
                State.PRECOPY,
                State.ARRIVING,
            }
            if rng.random() < (0.3 if is_moving else 0.005) and not seat.paused_until:
                self.simulator.pause(seat.index, LONGEST_STALL * rng.random() ** 2)

    def stop_worker(self, seat):
        while seat.paused_until:
            self.work(0.05)
        self.mesh.stop_worker(seat)
        self.stopped.add(seat.index)

    def join(self):
        self.hosts.append(f"host-{next(self.numbers)}")
        for _ in range(2):
            self.mesh.add_worker(self.hosts[-1])
            self.work(self.rng.random() * 0.1)

    def stop(self):
        host = self.hosts.pop(self.rng.randrange(len(self.hosts)))
        *others, last = self.list_workers(host)
        for seat in others:
            self.stop_worker(seat)
        while last.paused_until:
            self.work(0.05)
        self.mesh.drain_host(host, [last])

    def reload(self):
        host = self.rng.choice(self.hosts)
        old = self.list_workers(host)
        for _ in range(2):
            self.mesh.add_worker(host)
        self.work(self.rng.random() * 0.3)
        for seat in old:
            self.stop_worker(seat)

    def kill_worker(self):
        host = self.rng.choice(self.hosts)
        self.simulator.crash(self.rng.choice(self.list_workers(host)).index)
        self.mesh.add_worker(host)

    def crash(self):
        self.mesh.stop_host(self.hosts.pop(self.rng.randrange(len(self.hosts))))

    def settle(self):
        for _ in range(240):
            self.work(0.25)
            running = self.simulator.running()
            if {seat.host for seat in running} == {*self.hosts} and self.mesh.settled():
                return
        pytest.fail(f"not settled: {[self.mesh.states(h) for h in self.hosts]}")

    def count_lost(self):
        stores = [self.mesh.places[host].store for host in self.hosts]
        return sum(not any(s.get(*key, 0.0) for s in stores) for key in KEYS)

    def overlap_events(self):
        """Apply two events, the second during the first."""
        for _ in range(2):
            events = [self.reload, self.kill_worker]
            events += [self.join] * 2 * (len(self.hosts) < 5)
            events += [self.stop] * 2 * (len(self.hosts) > 2)
            event = self.rng.choice(events)
            print(f"{self.simulator.now:6.2f}: {event.__name__} {self.hosts}")
            event()
            self.work(self.rng.random() * 1.5)


@pytest.mark.release_unless(seed=[3], replicas=[1])
@pytest.mark.parametrize("replicas", [0, 1])
@pytest.mark.parametrize("seed", SEEDS)
def test_overlapping_events_on_busy_hosts_lose_nothing(world, seed, replicas):
    deploy = Deploy(world, seed, replicas)
    for _ in range(2):
        deploy.overlap_events()
        deploy.settle()
        assert 0 == deploy.count_lost()
    if replicas:
        deploy.crash()
        deploy.settle()

    assert 0 == deploy.count_lost()


@pytest.mark.release
def test_a_mover_that_was_paused_leaves_the_join_to_its_sibling(world, monkeypatch):
    """It handles the answers to its claims after a sibling has taken over."""
    claim_without_copying(monkeypatch)
    deploy = Deploy(world, 1, replicas=0)
    mesh, simulator = deploy.mesh, deploy.simulator
    for seat in simulator.running():
        simulator.slow(seat.index, 0.1)
    workers = [mesh.add_worker("host-3") for _ in range(2)]
    late, claim = [], Claims.claim_from_all

    def hold_first(*arguments):
        answers = yield from claim(*arguments)
        if not late and mesh.states("host-3")[State.ARRIVING]:
            late.append(Future())
            yield from late[0].wait()
        return answers

    monkeypatch.setattr(Claims, "claim_from_all", hold_first)

    def find_mover():
        return [s for s in workers if s.machine.replication.mover_role.is_held]

    simulator.advance_until(lambda: bool(late), within=10.0, every=0.002)
    (mover,) = find_mover()
    simulator.pause(mover.index, 60.0)
    simulator.advance_until(lambda: find_mover() != [mover], within=10.0, every=0.002)
    mover.paused_until = simulator.now
    simulator.pause(mover.index, 0.001)
    backfills = mover.machine.replication.arrivals.backfills.running
    simulator.advance_until(lambda: not backfills, within=10.0, every=0.002)
    late[0].set(None)
    simulator.advance(6.0)
    simulator.heal()
    simulator.advance_until(mesh.settled, within=60.0)

    stores = [place.store for place in mesh.places.values()]
    assert len(KEYS) == sum(any(s.get(*key, 0.0) for s in stores) for key in KEYS)
