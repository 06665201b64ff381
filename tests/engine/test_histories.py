"""Long histories of 3 to 16 hosts with backups, to which everything happens.

Hosts join, leave and crash, the network splits and loses messages, and clocks are up to
two seconds apart. Applications read, load, set and delete all the while. The rules are
those of docs/explanation/consistency.md:

- No read is older than a confirmed write or delete, or than what its host has read.
  From a crash, a split or a loss until all have settled this is not promised; but what
  was confirmed meanwhile holds from then on.
- What was set is still there after hosts have come and gone, unless it was set in the
  last moment of a host that crashed. After a split, doubt may cost a load.
- After calm, all nodes give the same answers.

`TESTS_LONG=1` tries 300 histories of 20,000 operations.
"""

from __future__ import annotations

import os
import random

import pytest

from meshcache.clock import NEVER
from meshcache.codec.messages import Status, Verb
from meshcache.engine.backups.keeping import Keeping
from meshcache.engine.handover.walks import Walks
from meshcache.engine.ops import Unreached
from meshcache.operations import remote
from meshcache.store.store import Store
from meshcache.testing.invariants import InvariantBroken
from meshcache.transport.memory import Conditions

LONG = bool(os.environ.get("TESTS_LONG"))
SEEDS, OPERATIONS = (300, 20_000) if LONG else (3, 5000)
KEYS = [b"c\0%d" % number for number in range(100)]
FEWEST, MOST = 3, 16
LOSSY = Conditions(delay=0.001, jitter=0.004, loss=0.05)

SKEW = 2.0
"""Seconds between the clocks. The sides of a split change a key no more often."""

HEARD = 0.1
"""Seconds after which a host has heard of a write, and a backup has it."""

CALM = 5.0
"""Seconds from when all have met again until they give the newest values."""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class Key:
    """What is known of one key.

    Attributes:
        database: the number of its last change.
        confirmed: the changes that the cache has confirmed, each with its time.
        read: the newest that each host has read or written.
        kept: whether the last change has to be found.
        free: when it may be changed again.
    """

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.database = 0
        self.confirmed = [(-NEVER, 0)]
        self.read: dict[str, int] = {}
        self.kept = False
        self.free = 0.0

    def confirmed_by(self, time: float) -> int:
        return next(number for when, number in reversed(self.confirmed) if when < time)


class History:
    """A world, what happens to it, and the judge of what its applications see."""

    def __init__(self, world, seed: int) -> None:
        self.rng = rng = random.Random(f"{seed} history")
        skew = {f"host-{number}": rng.uniform(0, SKEW) for number in range(2 * MOST)}
        self.mesh = world(seed, skew=skew, replicas=1)
        self.simulator = self.mesh.simulator
        hosts = FEWEST + seed % (MOST - FEWEST + 1)
        self.simulator.start(hosts + 2, hosts=hosts)  # Two hosts have two nodes.
        self.mesh.find_each_other()
        self.simulator.advance_until(self.mesh.settled, within=30.0, every=0.5)
        self.keys = [Key(name) for name in KEYS]
        self.ended: set[str] = set()
        self.promised = True
        self.operations = self.judged = 0

    # --- what applications do ----------------------------------------------------

    def read(self, seat, key: Key):
        least = key.confirmed_by(self.simulator.now - HEARD)
        least, promised = max(least, key.read.get(seat.host, 0)), self.promised
        found = yield from self.mesh.read(seat, key.name)
        if found is not None and promised and self.promised:
            self.judged += 1
            if int(found) < least:
                raise InvariantBroken(f"{key.name!r}: {found!r} after {least}")
            key.read[seat.host] = max(key.read.get(seat.host, 0), int(found))
        return found

    def load(self, seat, key: Key):
        if not self.promised:
            key.free = NEVER
        yield from self.mesh.load(seat, key.name, lambda: b"%d" % key.database, 0.02)
        if not self.promised:
            key.free = self.simulator.now + SKEW

    def write(self, seat, key: Key):
        key.database += 1
        key.free, key.kept, number = NEVER, False, key.database
        verb = self.rng.choice([Verb.SET, Verb.SET, Verb.DELETE])
        done = yield from self.mesh.write(seat, key.name, b"%d" % number, verb)
        sure = not isinstance(done, Unreached) and done.status <= Status.HIT
        if sure:
            key.confirmed.append((self.simulator.now, number))
            key.read[seat.host], key.kept = number, verb is Verb.SET
        key.free = self.simulator.now + (0 if sure and self.promised else SKEW)

    def busy(self, seconds: float) -> None:
        """Let applications work."""
        end, rng = self.simulator.now + seconds, self.rng
        seats = [s for s in self.simulator.running() if s.host not in self.ended]
        while self.simulator.now < end:
            key = rng.choice(self.keys)
            (act,) = rng.choices([self.read, self.load, self.write], [18, 1, 1])
            act = act if key.free <= self.simulator.now else self.read
            self.mesh.begin(rng.choice(seats).index, act, key)
            self.operations += 1
            self.simulator.advance(rng.expovariate(OPERATIONS / 45))

    def until(self, condition) -> None:
        """Let them work until something is so."""
        for _ in range(120):
            self.busy(0.5)
            if condition():
                return
        raise InvariantBroken(f"not {condition.__name__} within a minute")

    # --- what happens ------------------------------------------------------------

    def hosts(self) -> list[str]:
        return sorted({seat.host for seat in self.simulator.running()})

    def nodes(self, hosts) -> list[int]:
        return [seat.index for seat in self.simulator.running() if seat.host in hosts]

    def join(self) -> None:
        self.simulator.start(seeds=self.nodes(self.hosts())[:1])
        self.mesh.find_each_other()

    def leave(self) -> None:
        host = self.rng.choice(self.hosts())
        seats = [self.simulator.seats[index] for index in self.nodes([host])]
        for seat in seats:
            self.mesh._apply(seat, seat.machine.retire(self.mesh._now(seat)))
        self.ended.add(host)
        self.until(lambda: not seats[0].machine.remaining)
        self.busy(1.0)
        for seat in seats:
            self.simulator.leave(seat.index)

    def crash(self) -> None:
        host, moment = self.rng.choice(self.hosts()), self.simulator.now - HEARD
        its = [key for key in self.keys if self.mesh.host_of(key.name) == host]
        self.promised = False
        self.mesh.stop_host(host)
        self.simulator.advance(HEARD)  # Its last answers arrive.
        for key in its:
            if key.confirmed_by(moment) != key.database:
                key.confirmed = [each for each in key.confirmed if each[0] < moment]
                key.read, key.kept = {}, False

    def split(self) -> None:
        hosts = self.hosts()
        some = self.rng.sample(hosts, self.rng.randint(1, len(hosts) // 2))
        self.promised = False
        self.simulator.partition(self.nodes(some), self.nodes({*hosts} - {*some}))
        self.busy(self.rng.uniform(2, 15))
        self.simulator.heal()

    def lose(self) -> None:
        self.promised = False
        self.simulator.worsen(*[self.nodes(self.hosts())] * 2, LOSSY)
        self.busy(2.0)
        self.simulator.heal()

    def happen(self, event) -> None:
        """Let something happen, and judge what is there when all have settled."""
        print(f"{self.simulator.now:6.2f}: {event.__name__}, {len(self.hosts())} hosts")
        self.busy(1.0)
        event()
        self.until(self.simulator.agreed)
        if event in {self.split, self.lose}:
            self.busy(CALM)
            self.promised = True
        self.until(self.mesh.settled)
        self.promised = True
        self.simulator.advance(1.5)  # What is under way ends.
        nodes = self.nodes(self.hosts())
        asked = [[self.mesh.begin(n, self.read, k) for n in nodes] for k in self.keys]
        self.simulator.advance_until(lambda: all(map(all, asked)), within=5.0)
        for key, answers in zip(self.keys, asked, strict=True):
            found = {answer for (answer,) in answers}
            key.kept, key.free = key.kept and event != self.split, 0.0
            if len(found) > 1:
                raise InvariantBroken(f"{key.name!r}: no agreement, {found}")
            if key.kept and found == {None}:
                raise InvariantBroken(f"{key.name!r}: {key.database} is lost")

    def run(self) -> None:
        events = [self.join, self.leave, self.crash, self.split, self.lose]
        self.rng.shuffle(events)
        for event in events:
            if len(self.hosts()) < FEWEST:
                self.happen(self.join)
            self.happen(event)
        while self.operations < OPERATIONS:
            self.busy(1.0)


@pytest.fixture
def history(world, monkeypatch):
    """Make a history by its seed; its readers go by the simulated clock."""

    def make(seed: int) -> History:
        made = History(world, seed)
        monkeypatch.setattr(remote, "monotonic", lambda: made.simulator.now)
        return made

    return make


@pytest.mark.parametrize("seed", range(SEEDS))
def test_no_history_loses_a_write_or_brings_back_what_was_replaced(history, seed):
    made = history(seed)
    made.run()

    assert made.judged > OPERATIONS / 10


def let_the_last_to_arrive_win(monkeypatch):
    merge = Store.merge

    def stamp_anew(store, carried, now, wall_ns):
        key, value, _, expires = carried
        carried = key, value, store.new_version(wall_ns), expires
        return merge(store, carried, now, wall_ns)

    monkeypatch.setattr(Store, "merge", stamp_anew)


def drop_tombstones(monkeypatch):
    store = Keeping._store
    monkeypatch.setattr(
        Keeping,
        "_store",
        lambda self, entry: store(self, entry) if entry.ttl_ms else (),
    )


def end_handovers_before_the_entries_come(monkeypatch):
    monkeypatch.setattr(Walks, "go_on", lambda _self, walk: walk.ended(True))


@pytest.mark.parametrize(
    "fault",
    [
        let_the_last_to_arrive_win,
        drop_tombstones,
        end_handovers_before_the_entries_come,
    ],
)
def test_a_broken_rule_is_noticed(history, monkeypatch, fault):
    fault(monkeypatch)

    with pytest.raises(InvariantBroken, match=r"after \d|is lost|no agreement"):
        [history(seed).run() for seed in range(3)]
