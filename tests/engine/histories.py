"""Random histories of faults in a simulated cluster, checked against a database.

Applications on every node change a database and then set, delete, invalidate a tag or
clear. They also read and load, through their near caches. The checker enforces
docs/explanation/consistency.md in both directions:

- No stale value. No read is older than a confirmed invalidation, also during a fault.
  The exceptions are splits, and the backups of a silent owner. After recovery, that
  includes invalidations that raised or were ignored. No value outlives its TTL, and all
  nodes agree.
- No lost value. A key that was stored before a fault, and not changed since, is still
  there after it, unless its only copy was on a host that crashed, its owner has
  evicted it, or the other side of a split has loaded it again.

Untouched keys share their partitions with keys that change and with evicted ones, so
any doubt that costs a whole partition is noticed.
"""

from __future__ import annotations

import random
from collections import defaultdict
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import count
from types import coroutine
from typing import NamedTuple

from meshcache.clock import NEVER
from meshcache.codec.keys import full_key
from meshcache.errors import PeerUnavailable
from meshcache.hashing import PARTITIONS, partition_of
from meshcache.testing.invariants import InvariantBroken
from meshcache.testing.network import Conditions
from tests.engine.world import Loader

FAULTS = (
    "join",
    "leave",
    "crash",
    "crash_worker",
    "restart",
    "restart_all",
    "freeze",
    "outage",
    "split",
    "split_and_crash",
    "split_and_join",
    "split_and_flood",
    "late_discovery",
    "lose_messages",
)
SPLITS = frozenset(f for f in FAULTS if f.startswith(("split", "outage", "late")))
MIN_HOSTS = 3
OPERATIONS_PER_SECOND = 25
LOSSY = Conditions(delay=0.001, jitter=0.004, loss=0.05)
SHORT_TTL = 3.0

MAX_SKEW = 2.0
"""Seconds between the hosts' clocks. In a fault, a key changes no more often."""

PROPAGATION = 0.1
"""Seconds in which a write reaches its backup."""

RECOVERY = 3.0
"""Seconds after the cluster has settled from which reads are checked again."""


@coroutine
def pause(seconds: float):
    yield seconds


@cache
def find_names(cache_name: str, per_partition: int) -> list[int]:
    """Return keys of a cache that all lie in the same 32 partitions."""
    found, names = defaultdict(int), []
    for name in count():
        partition = partition_of(full_key(cache_name.encode() + b"\0", name)[1])
        if partition % 512 == 0 and found[partition] < per_partition:
            found[partition] += 1
            names.append(name)
        if len(names) == 32 * per_partition:
            break
    return names


class Change(NamedTuple):
    """A database change whose invalidation has returned or raised."""

    number: int
    at: float
    host: str
    action: str
    confirmed: bool


@dataclass(eq=False)
class Key:
    """A cache key and its row in the database, which counts its changes."""

    cache: str
    name: int
    tags: tuple[str, ...] = ()
    ttl: float | None = None
    database: int = 0
    changes: list[Change] = field(default_factory=list, repr=False)
    must_survive: bool = False
    busy_until: float = 0.0
    loaded_at: float = -NEVER

    @property
    def full(self) -> bytes:
        return full_key(self.cache.encode() + b"\0", self.name)[0]


def make_keys() -> tuple[list[Key], list[Key]]:
    """Return the keys that applications change, and those that they leave alone."""
    users = find_names("users", 4)
    changing = [Key("users", name) for name in users[:24]]
    changing += [Key("users", name, ttl=SHORT_TTL) for name in users[24:32]]
    changing += [Key("users", n, (f"tag{i % 8}",)) for i, n in enumerate(users[32:48])]
    changing += [Key("pages", name) for name in range(2)]
    return changing, [Key("users", n, ("kept",) * (n % 2)) for n in users[48:]]


class History:
    """A cluster, its applications, the faults that it suffers, and the checker."""

    def __init__(self, world, seed: int, *, hosts: int = 0, replicas: int = -1) -> None:
        self.rng = rng = random.Random(f"{seed} history")
        self.replicas = int(seed % 4 != 3) if replicas < 0 else replicas
        hosts = hosts or (12 if seed % 100 == 98 else rng.choice([3, 3, 3, 3, 4, 4, 5]))
        skew = {f"host-{number}": rng.uniform(0, MAX_SKEW) for number in range(32)}
        self.mesh = world(seed, skew=skew, replicas=self.replicas)
        self.simulator = self.mesh.simulator
        self.simulator.start(hosts + 1, hosts=hosts)  # One host has two workers.
        self.mesh.find_each_other()
        self.simulator.advance_until(self.mesh.settled, within=30.0, every=0.5)
        self.changing, self.untouched = make_keys()
        self.keys = self.changing + self.untouched
        self.draining: set[str] = set()
        self.fault_began, self.is_split = NEVER, False
        self.checked_reads = self.reads_in_faults = 0
        self.excused: set[Key] = set()

    @property
    def in_fault(self) -> bool:
        return self.fault_began != NEVER

    # --- applications ------------------------------------------------------------

    def cache(self, seat, name: str):
        mode = "ignore" if seat.index % 2 else "raise"
        return self.mesh.cache(seat, name, on_unreachable=mode)

    async def read(self, seat, key: Key, *, load: bool = False):
        began, in_fault = self.simulator.now, self.in_fault
        cached = self.cache(seat, key.cache)

        def query():
            key.loaded_at = self.simulator.now
            key.must_survive &= not (self.in_fault and self.is_split)
            return [key.database, self.simulator.now]

        if load:
            options = {"ttl": key.ttl, "tags": key.tags}
            found = await cached.aget_or_load(key.name, Loader(query, 0.02), **options)
        else:
            found = await cached.aget(key.name)
        if not in_fault and not self.in_fault:
            self.check_read(seat, key, found, began)
        elif key not in self.excused:
            self.reads_in_faults += 1
            self.check_read(seat, key, found, began, confirmed_only=True)

    async def load(self, seat, key: Key):
        await self.read(seat, key, load=True)

    async def change(self, seat, key: Key, action: str = ""):
        """Change the database, and then invalidate the cache in one of four ways."""
        bulk = ["tag"] if key.tags else ["clear"] if key.cache == "pages" else []
        action = action or self.rng.choice(["set", "set", "delete", *bulk, *bulk])
        keys = [key]
        if action in bulk:
            keys = [k for k in self.keys if (k.cache, k.tags) == (key.cache, key.tags)]
        margin = MAX_SKEW * self.in_fault
        if any(
            max(k.busy_until, k.loaded_at + margin) > self.simulator.now for k in keys
        ):
            return
        for each in keys:
            each.database += 1
            each.busy_until, each.must_survive = NEVER, False
        confirmed = await self.invalidate(self.cache(seat, key.cache), key, action)
        now, calm = self.simulator.now, confirmed and not self.in_fault
        for each in keys:
            each.changes.append(
                Change(each.database, now, seat.host, action, confirmed)
            )
            each.busy_until = now if calm and action not in bulk else now + MAX_SKEW
        key.must_survive = calm and action == "set" and key.ttl is None

    async def race(self, seat, key: Key):
        """Have another node read a key directly before and after it is changed."""
        other = self.rng.choice(self.simulator.running()).index
        self.begin_read(other, key)
        await pause(0.01)
        await self.change(seat, key)
        self.simulator.after(1e-6, lambda: self.begin_read(other, key))

    def begin_read(self, index: int, key: Key) -> None:
        seat = self.simulator.seats[index]
        if seat.paused_until <= self.simulator.now and seat.host not in self.draining:
            self.mesh.begin(index, self.read, key)

    async def invalidate(self, cached, key: Key, action: str) -> bool:
        """Return whether the cache confirmed the invalidation."""
        counters = cached.region.counters.reader()
        ignored = counters()["unwritten"]
        try:
            if action == "set":
                value = [key.database, self.simulator.now]
                await cached.aset(key.name, value, key.ttl, tags=key.tags)
            elif action == "delete":
                await cached.adelete(key.name)
            elif action == "tag":
                await cached.ainvalidate_tags(*key.tags)
            else:
                await cached.aclear()
        except PeerUnavailable:
            return False
        return counters()["unwritten"] == ignored

    async def flood(self, seat):
        """Load several times as much as a store holds."""
        for name in find_names("flood", 4) * 4:
            page = Loader(lambda: bytes(20_000), 0.0)
            await self.cache(seat, "flood").aget_or_load(name, page, ttl=0.5)

    def work(self, seconds: float) -> None:
        """Let the applications run."""
        end, rng = self.simulator.now + seconds, self.rng
        acts = self.read, self.load, self.change, self.race
        while self.simulator.now < end:
            seat = rng.choice(self.simulator.running())
            (act,) = rng.choices(acts, [5, 2, 1, 1])
            if not seat.paused_until and seat.host not in self.draining:
                self.mesh.begin(seat.index, act, rng.choice(self.changing))
            self.simulator.advance(rng.expovariate(OPERATIONS_PER_SECOND))

    def work_until(self, condition) -> None:
        for _ in range(120):
            self.work(0.5)
            if condition():
                return
        raise InvariantBroken(f"not {condition.__name__} within a minute")

    # --- the checker -------------------------------------------------------------

    def check_read(
        self, seat, key: Key, found, began: float, *, confirmed_only: bool = False
    ) -> None:
        if found is None:
            return
        self.checked_reads += 1
        number, stored_at = found
        where = f"{seat.host} at {began:.2f}"
        # A TTL starts when the write is executed, at the latest when its call ends.
        ends = [c.at for c in key.changes if (c.number, c.action) == (number, "set")]
        started = max([stored_at + self.mesh.config.request_timeout, *ends])
        if key.ttl and began > started + key.ttl:
            raise InvariantBroken(f"expired: {where} read {found} of {key}")
        for change in key.changes:
            lag = NEVER if confirmed_only else RECOVERY
            if change.confirmed or (change.host == seat.host and not confirmed_only):
                lag = 0.0
            if number < change.number and change.at + lag < began:
                raise InvariantBroken(f"stale: {where} read {found} of {key}: {change}")

    async def read_all(self, seat) -> dict[Key, object]:
        began, found = self.simulator.now, {}
        for name in ("users", "pages"):
            keys = [key for key in self.keys if key.cache == name]
            values = await self.cache(seat, name).aget_many([k.name for k in keys])
            found |= {key: values.get(key.name) for key in keys}
        for key, value in found.items():
            self.check_read(seat, key, value, began)
        return found

    def check_all(self) -> None:
        views = [self.mesh.do(node, self.read_all) for node in self.nodes(self.hosts())]
        for key in self.keys:
            found = [view[key] for view in views]
            if len({value[0] for value in found if value}) > 1:
                raise InvariantBroken(f"stale: nodes disagree on {key}: {found}")
            if key.must_survive and None in found:
                raise InvariantBroken(f"lost: {key} {key.changes[-2:]}: {found}")

    # --- faults ------------------------------------------------------------------

    def hosts(self) -> list[str]:
        return sorted({seat.host for seat in self.simulator.running()})

    def nodes(self, hosts) -> list[int]:
        return [seat.index for seat in self.simulator.running() if seat.host in hosts]

    def held_by(self, host: str) -> list[Key]:
        store = self.mesh.places[host].store
        return [
            key for key in self.keys if store.accepts_writes(self.mesh.hash(key.full))
        ]

    def cut_off(self, size: int) -> tuple[list[str], list[str]]:
        some = self.rng.sample(self.hosts(), size)
        others = [host for host in self.hosts() if host not in some]
        self.simulator.partition(self.nodes(some), self.nodes(others))
        return some, others

    def join(self) -> None:
        self.simulator.start(seeds=self.nodes(self.hosts())[:1])
        self.mesh.find_each_other()

    def leave(self) -> None:
        host = self.rng.choice(self.hosts())
        seats = [self.simulator.seats[index] for index in self.nodes([host])]
        for seat in seats:
            self.mesh._apply(seat, seat.machine.retire(self.mesh._now(seat)))
        self.draining.add(host)
        self.work_until(lambda: not seats[0].machine.remaining)
        self.work(1.0)
        for seat in seats:
            self.simulator.leave(seat.index)

    def crash(self, host: str = "") -> None:
        """Kill a host, and excuse what the documentation says that it takes along."""
        backed_up = self.replicas and not host
        host = host or self.rng.choice(self.hosts())
        owned, recent = self.held_by(host), self.simulator.now - PROPAGATION
        self.excused.update(owned if self.replicas else ())
        self.mesh.stop_host(host, silent=self.rng.random() < 0.5)
        self.simulator.advance(PROPAGATION)  # Its last replies arrive.
        for key in owned:
            overwrites = [c for c in key.changes if c.action == "set" and c.at > recent]
            key.changes = [c for c in key.changes if c not in overwrites]
            key.must_survive &= bool(backed_up) and not overwrites

    def restart(self) -> None:
        """Kill a host, and start it with its store, before or after that is noticed."""
        host = self.rng.choice(self.hosts())
        self.excused.update(self.held_by(host) if self.replicas else ())
        self.mesh.stop_host(host, silent=self.rng.random() < 0.5)
        self.work(self.rng.choice([0.3, 2, 15]))
        self.mesh.add_worker(host)

    def restart_all(self) -> None:
        hosts = self.hosts()
        for host in hosts:
            self.mesh.stop_host(host)
        self.simulator.advance(self.rng.uniform(0, 20))
        for host in hosts:
            self.mesh.add_worker(host)
            self.work(self.rng.uniform(0, 1))

    def crash_worker(self) -> None:
        index = self.rng.choice(self.nodes(self.hosts()))
        host = self.simulator.seats[index].host
        if len(self.nodes([host])) == 1:
            self.mesh.add_worker(host)
            self.work(2.0)
        self.simulator.crash(index)

    def freeze(self) -> None:
        seconds = self.rng.uniform(1, 20)
        host = self.rng.choice(self.hosts())
        self.excused.update(self.held_by(host) if self.replicas else ())
        for index in self.nodes([host]):
            for key in self.changing:  # Callers may wake before the engine does.
                self.simulator.after(seconds, partial(self.begin_read, index, key))
            self.simulator.pause(index, seconds)
        self.work(seconds)

    def outage(self) -> None:
        self.cut_off(1)
        self.work(self.rng.uniform(0.5, 4))

    def split(self) -> None:
        self.cut_off(self.rng.randint(1, len(self.hosts()) // 2))
        self.work(self.rng.uniform(4, 18))

    def split_and_crash(self) -> None:
        _, others = self.cut_off(1)
        self.work(14)
        self.crash(self.rng.choice(others))
        self.work(self.rng.uniform(0, 10))

    def split_and_join(self) -> None:
        alone, _ = self.cut_off(1)
        self.work(10)
        (seat,) = self.simulator.start(seeds=())
        self.simulator.partition([seat.index], self.nodes(alone))
        self.mesh.find_each_other()
        self.work(5)

    def split_and_flood(self) -> None:
        (host,), others = self.cut_off(1)
        recent = self.simulator.now - PROPAGATION
        owned, store = self.held_by(host), self.mesh.places[host].store
        for key in owned:  # The flood may evict the only copy.
            key.must_survive &= bool(self.replicas)
            key.must_survive &= all(change.at < recent for change in key.changes)
        self.work_until(lambda: self.held_by(host) == self.keys)
        self.work_until(lambda: sum(map(self.mesh.held, others)) == PARTITIONS)
        self.mesh.do(self.nodes([host])[0], self.flood)
        self.work(3)
        for key in owned:  # An owner cannot tell its own eviction from a delete.
            key.must_survive &= store.get_any_state(key.full, 0.0) is not None

    def late_discovery(self) -> None:
        self.simulator.start(seeds=())
        self.work(self.rng.choice([3, 20]))
        self.mesh.find_each_other()

    def lose_messages(self) -> None:
        self.simulator.worsen(*[self.nodes(self.hosts())] * 2, LOSSY)
        self.work(3.0)

    def suffer(self, fault: str) -> None:
        """Go through one fault under traffic, and check everything after recovery."""
        print(f"{self.simulator.now:6.2f}: {fault}, {self.hosts()}")
        for key in self.keys:
            key.busy_until = 0.0  # Its writer may have been killed.
            if not key.must_survive:
                node = self.rng.choice(self.nodes(self.hosts()))
                self.mesh.begin(node, self.change, key, "set")
        self.work(1.0)
        if fault not in {"join", "leave"}:
            self.fault_began = self.simulator.now
        self.is_split = fault in SPLITS
        is_excused = self.is_split or (self.replicas and fault == "lose_messages")
        self.excused = set(self.keys if is_excused else ())
        getattr(self, fault)()
        self.simulator.heal()
        print(f"{self.simulator.now:6.2f}: healed")
        self.work_until(self.mesh.settled)
        print(f"{self.simulator.now:6.2f}: settled")
        self.simulator.advance(RECOVERY)
        self.fault_began = NEVER
        self.check_all()

    def run(self) -> None:
        """Go through one random fault; two in a row for every fifth seed."""
        faults = 2 if self.simulator.seed % 5 == 2 else 1
        for fault in self.rng.sample(FAULTS, faults):
            if len(self.hosts()) < MIN_HOSTS:
                self.suffer("join")
            self.suffer(fault)
