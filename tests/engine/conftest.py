"""Engines on several hosts in the simulator, and the applications on them.

An application does what `operations` does: it looks into the store of its host, and
asks its engine only about what another host holds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, Final

import pytest

from meshcache.clock import NEVER
from meshcache.codec.fields import NO_EXPIRY
from meshcache.codec.messages import Item, Lease, Verb, When
from meshcache.codec.requests import answer_of, request
from meshcache.config import Config
from meshcache.engine.effects import Complete, RunLoader
from meshcache.engine.engine import Engine
from meshcache.engine.ops import (
    ClearCache,
    EndLoad,
    Got,
    Granted,
    Here,
    LoadKey,
    WriteKeys,
)
from meshcache.engine.requests.upstreams import Upstream
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.stores import Place, enter_private
from meshcache.model import Member
from meshcache.operations.lease import UNASKED
from meshcache.operations.remote import read_one
from meshcache.operations.steps import Answer, AskHosts
from meshcache.store.changes import NOT_OURS, Clock, change
from meshcache.store.partitions import State, state_of
from meshcache.store.record import Entry
from meshcache.testing.simulator import Seat, Simulator
from meshcache.transport.memory import Conditions
from meshcache.transport.streams import Part

EPOCH_NS: Final = 1_700_000_000_000_000_000
STEADY: Final = Conditions(delay=0.001, jitter=0.004)
MAX_BYTES: Final = 2_000_000


@lru_cache
def _states(floors: bytes) -> Counter[State]:
    return Counter(map(state_of, memoryview(floors).cast("Q")))


class _Runtime(SimpleNamespace):
    """What a read asks of its node."""

    @property
    def routes(self) -> list[bytes]:
        return self.engine.routes


class World:
    """Nodes of several hosts. Confined to one thread.

    Each application operation is a generator; `do` runs one to its end, `begin` only
    begins it and appends what comes of it to a list. Nodes of the host *hidden* say
    that they live where nobody can connect to.
    """

    def __init__(
        self,
        seed: int = 1,
        conditions: Conditions = STEADY,
        skew: dict[str, float] | None = None,
        hidden: str = "",
        **settings: Any,
    ) -> None:
        self.config = Config(cluster="simulated", **settings)
        self.places: dict[str, Place] = {}
        self.skew = skew or {}
        self.hidden = hidden
        self.tickets: dict[object, Generator[Any, Any, Any]] = {}
        self.loads: Counter[bytes] = Counter()
        self.simulator = Simulator(
            seed,
            conditions=conditions,
            make=self._make,
            membership_of=lambda engine: engine.swim,
            on_effect=self._take,
        )

    def _make(self, me: Member, rng: Any) -> Engine:
        founder = me.host not in self.places
        if founder:
            store = rng.getrandbits(63) + 1
            self.places[me.host] = enter_private(MAX_BYTES, host=store)
        place = self.places[me.host]
        home = place.store.shared.host
        clock = self.simulator.clock_of(me.host, rng)
        if me.host == self.hidden:
            me = me._replace(address="sim://nowhere/control")
        offset = EPOCH_NS - int((clock - self.skew.get(me.host, 0.0)) * 1e9)
        return Engine(
            me._replace(store=home, weight=me.weight and place.weight),
            self.config,
            rng,
            self.simulator.now + clock,
            offset,
            store=place.store,
            founder=founder,
            expecting=True,
        )

    # --- who takes part -----------------------------------------------------------

    def start(self, nodes: int, hosts: int) -> None:
        """Start nodes on so many hosts, in turn, and wait until all agree."""
        self.simulator.start(nodes, hosts=hosts)
        self.find_each_other()
        self.simulator.advance_until(self.settled, within=10.0)

    def find_each_other(self) -> None:
        """Do what discovery does: tell all nodes where the others are."""
        running = self.simulator.running()
        for seat in running:
            others = {other.address for other in running}
            near = {other.address for other in running if other.host == seat.host}
            now = self.simulator.now + seat.clock
            self._apply(seat, seat.machine.seeds(sorted(others), now, near))

    def settled(self) -> bool:
        """Whether all agree, and each partition is held by the host that is to."""
        running = self.simulator.running()
        if not self.simulator.agreed():
            return False
        if len({seat.machine.table.epoch for seat in running}) > 1:
            return False
        hosts = {seat.host for seat in running}
        states = sum((self.states(host) for host in hosts), Counter())
        return (
            states[State.HELD] == PARTITIONS
            and states.keys() <= {State.HELD, State.AWAY, State.BACKUP}
            and all(seat.machine.complete for seat in running)
        )

    def states(self, host: str) -> Counter[State]:
        """Return how many partitions a host holds, copies, and so on."""
        return _states(self.places[host].store.shared.floors.tobytes())

    def held(self, host: str) -> int:
        """Return how many partitions a host holds."""
        return self.states(host)[State.HELD]

    def host_of(self, key: bytes) -> str:
        """Return the host that holds a key."""
        hosts = {seat.host for seat in self.simulator.running()}
        (found,) = (h for h in hosts if self.places[h].store.holds(key_hash(key)))
        return found

    def key_on(self, host: str, start: int = 0) -> bytes:
        """Return a key that a host holds."""
        keys = (b"c\0%d" % number for number in range(start, start + 1000))
        return next(key for key in keys if self.host_of(key) == host)

    @staticmethod
    def hash(key: bytes) -> int:
        return key_hash(key)

    def node_on(self, host: str) -> int:
        """Return a node that runs on a host."""
        return next(s.index for s in self.simulator.running() if s.host == host)

    def stop_host(self, host: str) -> None:
        """Kill all nodes of a host, and with them its store."""
        for seat in self.simulator.running():
            if seat.host == host:
                self.simulator.crash(seat.index)
        del self.places[host]

    # --- what applications do -----------------------------------------------------

    def read(self, seat: Seat, key: bytes) -> Generator[Any, Any, bytes | None]:
        store, hashed = self.places[seat.host].store, key_hash(key)
        found = store.get(key, hashed, self._now(seat))
        if found is not None or store.holds(hashed):
            return None if found is None else found.value
        steps, answer = read_one(self._runtime(seat), key, hashed), None
        while True:
            try:
                step = steps.send(answer)
            except StopIteration as end:
                return None if end.value is None else end.value.value
            if isinstance(step, AskHosts):
                yield 0.001
                answer = [self._answer(seat, part) for part in step.parts]
            else:
                answer = Answer(UNASKED, (yield step))

    def _runtime(self, seat: Seat) -> Any:
        """Return what an operation looks at of the node that it runs on."""
        engine, store = seat.machine, self.places[seat.host].store

        def silent(upstream: Upstream) -> None:
            self._apply(seat, engine.silent(upstream, self._now(seat)))

        return _Runtime(
            config=self.config,
            me=engine.me,
            engine=engine,
            moved=engine.moved,
            upstreams=engine.upstreams,
            store=store,
            generations=store.shared.generations,
            tags=store.shared.tags,
            silent=silent,
        )

    def _answer(self, reader: Seat, part: Part) -> Any:
        """Return what the node of another host answers to a read."""
        upstream = part.upstream
        (seat,) = (
            s for s in self.simulator.seats if s.data_address == upstream.address
        )
        if not seat.running or (reader.name, seat.name) in self.simulator.network._cut:
            return None
        asked = request(part.kind, 1, upstream.epoch, part.strings)
        frame = seat.machine.answers.answer(b"", asked, self._now(seat))
        assert frame is not None
        return answer_of(frame).items

    def write(
        self,
        seat: Seat,
        key: bytes,
        value: bytes,
        verb: Verb = Verb.SET,
        when: int = When.ANYTHING,
    ) -> Generator[Any, Any, Any]:
        store, hashed = self.places[seat.host].store, key_hash(key)
        item = Item(key, value, NO_EXPIRY, 1, when)
        if store.holds(hashed):
            done = yield from change(store, verb, item, hashed, self._clock(seat))
            if done is not NOT_OURS:
                self._wake()
                return done
        outcome = yield WriteKeys(verb, ((item, hashed),))
        self._wake()
        return outcome.results[0]

    def _wake(self) -> None:
        """Do what a store does after a write: tell the nodes that watch."""
        for seat in self.simulator.running():
            if seat.machine.watching:
                self._apply(seat, seat.machine.woken(self._now(seat)))

    def load(
        self, seat: Seat, key: bytes, origin: Callable[[], bytes], seconds: float = 0.1
    ) -> Generator[Any, Any, bytes]:
        """Return what is stored, or what *origin* has when the load begins."""
        store, hashed = self.places[seat.host].store, key_hash(key)
        here = store.holds(hashed)
        while True:
            if not here:
                found = yield LoadKey(key, hashed, "", 0, b"", (), 30.0)
            else:
                now = self._now(seat)
                wall = self._clock(seat).wall_ns
                asked = key, hashed, now, wall, now + 30, store.me
                found = yield from store.take(*asked)
            if isinstance(found, Entry | Got):
                return bytes(found.value)
            if isinstance(found, Lease) and not found.born:
                yield 0.01
                continue
            if isinstance(found, int | Here):
                here = not here
                continue
            break
        self.loads[key] += 1
        value = origin()
        yield seconds
        if isinstance(found, Lease):
            clock = self._clock(seat)
            done = found, key, hashed, value, NEVER, *clock, None
            yield from store.finish(*done)
            self._wake()
        elif isinstance(found, Granted) and found.lease is not None:
            at = found.store, found.lease, key, hashed
            self._tell(seat, EndLoad(None, *at, value, NO_EXPIRY))  # type: ignore[arg-type]
        return value

    def clear(self, seat: Seat, cache: str) -> Generator[Any, Any, Any]:
        store = self.places[seat.host].store
        yield from store.clear(cache.encode(), self._clock(seat).wall_ns)
        outcome = yield ClearCache(cache)
        return outcome

    # --- running them -------------------------------------------------------------

    def begin(self, index: int, make: Callable[..., Any], *args: Any) -> list[Any]:
        """Begin an operation on a node; what it returns is appended to the list."""
        seat, results = self.simulator.seats[index], []

        def whole() -> Generator[Any, Any, None]:
            results.append((yield from make(seat, *args)))

        self._go(seat, whole(), None)
        return results

    def do(self, index: int, make: Callable[..., Any], *args: Any) -> Any:
        """Do an operation on a node, and let time pass until it is done."""
        results = self.begin(index, make, *args)
        self.simulator.advance_until(lambda: bool(results), within=60.0, every=0.005)
        return results[0]

    def _go(self, seat: Seat, steps: Generator[Any, Any, Any], answer: Any) -> None:
        if not seat.running:
            return
        try:
            step = steps.send(answer)
        except StopIteration:
            return
        if isinstance(step, float):
            self.simulator.after(step, lambda: self._go(seat, steps, None))
            return
        ticket = object()
        self.tickets[ticket] = steps
        now = self._now(seat)
        self._apply(seat, seat.machine.request(ticket, step, now))

    def _take(self, seat: Seat, effect: Any, _now: float) -> None:
        if isinstance(effect, Complete):
            steps = self.tickets.pop(effect.ticket, None)
            if steps is not None:
                # Not from within the machine's own turn.
                self.simulator.after(0, lambda: self._go(seat, steps, effect.outcome))
        assert not isinstance(effect, RunLoader)

    def _tell(self, seat: Seat, op: EndLoad) -> None:
        self._apply(seat, seat.machine.request(None, op, self._now(seat)))

    def _apply(self, seat: Seat, effects: Any) -> None:
        self.simulator._apply(seat, effects)

    def _now(self, seat: Seat) -> float:
        return self.simulator.now + seat.clock

    def _clock(self, seat: Seat) -> Clock:
        wall = EPOCH_NS + int(
            (self.simulator.now + self.skew.get(seat.host, 0.0)) * 1e9
        )
        return Clock(self._now(seat), wall)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    worlds = metafunc.config.getoption("--worlds")
    if "world" in metafunc.fixturenames and worlds > 1:
        metafunc.parametrize("world", range(worlds), indirect=True)


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Callable[..., World]:
    """Make a world; with `--worlds`, each run of a test has other seeds."""
    run = getattr(request, "param", 0)
    return lambda seed=1, *args, **settings: World(seed + 1000 * run, *args, **settings)
