"""One load in the cluster, whatever becomes of the one who leads it, on real callers.

32 of them, threads and tasks of four processes on two hosts, ask for one cold key in
all the ways there are to fill it. Each load writes down when it begins and ends, so
that "one at a time" is read off intervals; see callers.py.

The rule about two loads of one key: the second begins when the first has ended, or its
process was killed, or the time of the caller that ran it is over; that frees its lease,
though a plain function may go on in its thread (`in_turn`). That holds where the killed
process owned the key, too: the others wait for its new owner, and one of them loads.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any
from uuid import uuid4

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(120)]

WAYS = ["closure", "caller", "owner", "aowner"]
PLACES = ["thread", "task"]
PROCESSES = 4
EACH = 4
CALLERS = PROCESSES * 2 * EACH
REQUEST_TIMEOUT = 10.0
"""Who waits for longer than a load takes has waited for this."""
LEASE = 20.0
"""Seconds for which a lease stands if nobody ends it."""
CLOCK = 0.1
"""Seconds between when a load ends, or has to, and when it has written that down."""
FOREVER = float("inf")


@dataclass
class Load:
    """One load: `until` is when the time of the caller that runs it is over."""

    pid: int
    place: str
    began: float
    until: float
    ended: float = FOREVER


@dataclass
class Fleet:
    """Processes whose callers ask for one key in one way; see callers.py."""

    agents: Any
    members: list[Any]
    eventually: Any
    way: str
    how: str = "returns"
    first: float = 0.4
    then: float = 0.2
    waits: bool = False
    key: str = field(default_factory=lambda: uuid4().hex)
    killed: dict[int, float] = field(default_factory=dict)

    # --- who asks ----------------------------------------------------------------

    @property
    def flight(self) -> list[Any]:
        return [self.way, self.key, self.how, self.first, self.then, self.waits]

    def ask(self, threads: int = EACH, tasks: int = EACH, **kwargs: float) -> None:
        """Have callers of all processes ask, and wait until they have."""
        self.begin_to_ask(threads, tasks, **kwargs)
        with self.log.open("a") as log:
            log.write(json.dumps({"key": self.key, "all": "have asked"}) + "\n")

    def begin_to_ask(self, threads: int, tasks: int, **kwargs: float) -> int:
        """Have some of them ask; a load that `waits` waits for more."""
        before = self.count("asks")
        for member in self.members:
            member.tell("ask", self.flight, threads, tasks, **kwargs)
        added = sum(member.answer() for member in self.members)
        self.eventually(lambda: self.count("asks") >= before + added)
        return added

    def lead(self, who: Any, place: str, **kwargs: float) -> None:
        """Have one caller ask, and wait until its load has begun."""
        who.ask("ask", self.flight, place == "thread", place == "task", **kwargs)
        self.eventually(self.loads)

    def kill(self, member: Any) -> None:
        self.members.remove(member)
        self.killed[member.pid] = time.monotonic()
        member.kill()

    def that_owns(self, *, it: bool) -> Any:
        """Return the process that owns the key, or one on the other host."""
        wanted = "owner" if it else "far"
        return next(m for m in self.members if m.ask("owns", self.flight) == wanted)

    # --- what came of it ---------------------------------------------------------

    @property
    def log(self) -> Any:
        return self.agents.log.with_name("flights")

    def lines(self) -> list[dict[str, Any]]:
        if not self.log.exists():
            return []
        *whole, _ = self.log.read_text().split("\n")  # One may be half written.
        found = [json.loads(line) for line in whole]
        return [line for line in found if line["key"] == self.key]

    def count(self, what: str) -> int:
        return sum(what in line for line in self.lines())

    def loads(self) -> list[Load]:
        found: list[Load] = []
        for line in self.lines():
            if line.get("load") == "begins":
                until = line["until"] or FOREVER
                ended = self.killed.get(line["pid"], FOREVER)
                found.append(Load(line["pid"], line["place"], line["at"], until, ended))
            elif line.get("load") == "ends":
                found[line["nth"]].ended = line["at"]
        return found

    def landed(self) -> list[dict[str, Any]]:
        """Wait for all callers, and return what came of each."""
        for member in self.members:
            member.tell("landed")
        return [one for member in self.members for one in member.answer(90)]

    def value(self, load: int) -> str:
        return f"load {load} of {self.key}"


def in_turn(loads: list[Load]) -> bool:
    return all(
        later.began + CLOCK >= min(load.ended, load.until)
        for load, later in pairwise(loads)
    )


def values(outcomes: list[dict[str, Any]]) -> Counter[str]:
    """Count what callers got: a value, or the name of what was raised."""
    return Counter(one.get("value") or one["raised"] for one in outcomes)


@pytest.fixture(scope="module")
def four(standing) -> list[Any]:
    # 32 callers on few cores may stall a node for longer than a request may take, and
    # then its callers rightly load by themselves; here it is the sharing that counts.
    return standing.start(PROCESSES, hosts=2, request_timeout=REQUEST_TIMEOUT)


@pytest.fixture
def fleet(standing, four, eventually) -> Any:
    return lambda *how, **more: Fleet(standing, list(four), eventually, *how, **more)


# --- a load that goes well, and one that does not --------------------------------


@pytest.mark.release_unless(way=["closure", "aowner"])
@pytest.mark.parametrize("way", WAYS)
def test_32_callers_of_a_cold_key_make_one_load(fleet, way):
    f = fleet(way)
    f.ask()

    assert {f.value(0): CALLERS} == values(f.landed())
    assert 1 == len(f.loads())


@pytest.mark.release_unless(way=["closure"])
@pytest.mark.parametrize("way", WAYS)
def test_a_leader_error_reaches_current_waiters_but_not_later_callers(fleet, way):
    f = fleet(way, "raises", 0.6, waits=True)
    f.ask()
    outcomes = f.landed()

    assert {"Broken"} == set(values(outcomes))
    assert {f.key} == {one["text"].splitlines()[0][-32:] for one in outcomes}
    assert 1 == len(f.loads())
    f.ask(1, 1)

    assert {f.value(1): 2 * PROCESSES} == values(f.landed())
    assert 2 == len(f.loads())


@pytest.mark.release_unless(way=["closure"], place=["thread"])
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    ("way", "how"), [("closure", "is stopped"), ("caller", "exits")]
)
def test_one_waiter_takes_over_from_an_interrupted_leader(fleet, way, place, how):
    f = fleet(way, how, 0.6, waits=True)
    f.lead(f.members[0], place)
    f.ask()
    got = values(f.landed())

    assert CALLERS == got.pop(f.value(1))
    assert [1] == list(got.values())
    assert set(got) < {"KeyboardInterrupt", "CancelledError", "SystemExit"}
    assert 2 == len(f.loads())
    assert in_turn(f.loads())


@pytest.mark.parametrize(
    ("way", "how"),
    [
        ("owner", "is stopped"),
        pytest.param("aowner", "is stopped", marks=pytest.mark.release),
        pytest.param("owner", "exits", marks=pytest.mark.release),
    ],
)
def test_an_interrupted_load_at_the_owner_leaves_no_waiter_blocked(fleet, way, how):
    f = fleet(way, how, 0.6, waits=True)
    owner = f.that_owns(it=True)
    # The owner's loop is the one its function was last awaited on.
    owner.ask("ask", [way, uuid4().hex, "returns", 1.5, 0.2], 0, 1)
    f.lead(f.that_owns(it=False), PLACES[way == "aowner"])
    f.ask()
    got = values(one for one in f.landed() if one["key"] == f.key)

    assert {f.value(1): CALLERS + 1} == got
    assert 2 == len(f.loads())
    assert in_turn(f.loads())
    assert owner.pid == f.loads()[0].pid


@pytest.mark.parametrize(
    "way", ["closure", pytest.param("owner", marks=pytest.mark.release)]
)
def test_a_recursive_load_raises_in_every_caller(fleet, way):
    f = fleet(way, "recurs")
    f.ask()

    assert {"RecursiveLoad": CALLERS} == values(f.landed())
    assert 1 == len(f.loads())


# --- a leader that is killed -----------------------------------------------------


@pytest.fixture
def mortal(agents, eventually) -> Any:
    """Four processes of which a test may kill some."""

    def start(*how: Any) -> Fleet:
        # It is also for so long that others wait for a new owner; as for `four`.
        members = agents.start(PROCESSES, hosts=2, request_timeout=REQUEST_TIMEOUT)
        return Fleet(agents, members, eventually, *how)

    return start


@pytest.mark.parametrize(
    ("way", "place"),
    [("closure", "thread"), pytest.param("caller", "task", marks=pytest.mark.release)],
)
def test_one_waiter_takes_over_from_a_killed_leader(mortal, way, place):
    f = mortal(way, "returns", 30)
    leader = f.that_owns(it=False)
    f.lead(leader, place)
    f.ask()
    f.kill(leader)
    outcomes = f.landed()

    assert {f.value(1): CALLERS - 2 * EACH} == values(outcomes)
    assert 2 == len(f.loads())
    assert in_turn(f.loads())
    after = max(one["at"] + one["seconds"] for one in outcomes)
    assert after < f.killed[leader.pid] + f.first


@pytest.mark.release
def test_one_waiter_takes_over_from_a_frozen_host(mortal):
    """Its connections stay open, and its own callers are the newest waiters."""
    f = mortal("closure", "returns", 50)
    frozen = [m for m in f.members if m.ask("owns", f.flight) == "far"]
    f.lead(frozen[0], "thread")
    f.members = [member for member in f.members if member not in frozen]
    f.ask()
    for member in frozen:
        member.ask("ask", f.flight, EACH, EACH)
    f.eventually(lambda: f.count("asks") == CALLERS + 1)
    time.sleep(1)  # A caller writes that it asks before it does.
    with frozen[0].stopped(), frozen[1].stopped():
        outcomes = f.landed()
        loads = f.loads()

    assert {f.value(1): CALLERS // 2} == values(outcomes)
    assert 2 == len(loads)


@pytest.mark.parametrize(
    "way", ["closure", pytest.param("owner", marks=pytest.mark.release)]
)
def test_killing_the_owner_during_its_load_costs_one_more_load(mortal, way):
    f = mortal(way, "returns", 30)
    owner = f.that_owns(it=True)
    leader = owner if way == "closure" else f.that_owns(it=False)
    f.lead(leader, "thread")
    f.ask()
    f.kill(owner)
    outcomes = f.landed()

    assert {f.value(1): CALLERS - 2 * EACH + (way == "owner")} == values(outcomes)
    first, second = f.loads()
    assert owner.pid == first.pid
    assert in_turn([first, second])
    after = max(one["at"] + one["seconds"] for one in outcomes)
    assert after < f.killed[owner.pid] + f.first


@pytest.mark.release
def test_killing_the_owner_during_a_remote_load_costs_at_most_one_more_load(mortal):
    """None, if another process of its host has lent the lease."""
    f = mortal("closure", "returns", 4)
    owner, leader = f.that_owns(it=True), f.that_owns(it=False)
    f.lead(leader, "thread")
    f.ask()
    f.kill(owner)
    outcomes = f.landed()

    theirs = [one for one in outcomes if one["pid"] == leader.pid]
    others = [one for one in outcomes if one["pid"] != leader.pid]
    # (Who has said that it asks may not have done so yet.)
    assert {f.value(0)} <= set(values(theirs)) <= {f.value(0), f.value(1)}
    (given,) = set(values(others))
    assert given in {f.value(0), f.value(1)}
    assert 2 * 2 * EACH == len(others)
    assert 1 + 2 * EACH == len(theirs)
    loads = f.loads()
    assert 1 + (given == f.value(1)) == len(loads)
    # They have waited for the load that gave them their value, and not for longer.
    after = max(one["at"] + one["seconds"] for one in others)
    assert after < max(loads[-1].ended, f.killed[owner.pid]) + REQUEST_TIMEOUT


# --- time-outs -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("way", "place"),
    [
        ("closure", "thread"),
        pytest.param("closure", "task", marks=pytest.mark.release),
        pytest.param("caller", "task", marks=pytest.mark.release),
    ],
)
def test_one_waiter_takes_over_from_a_leader_that_timed_out(fleet, way, place):
    f = fleet(way, "returns", 1.5)
    f.lead(f.members[0], place, timeout=0.5)
    f.ask(timeout=20.0)
    got = values(f.landed())

    late, second, *none = f.loads()
    assert [] == none
    assert in_turn([late, second])
    if place == "task":
        # Only a coroutine can be cancelled, so that two never run at a time.
        assert {"LoadTimeout": 1, f.value(1): CALLERS} == got
        assert late.ended <= second.began + CLOCK
    else:
        assert {f.value(0): 1, f.value(1): CALLERS} == got
        assert second.ended < late.ended


def test_a_task_that_takes_over_a_load_is_cancelled_at_its_own_timeout(fleet):
    f = fleet("closure", "returns", 30, 2.0)
    f.lead(f.members[0], "task", timeout=0.5)
    f.members[1].ask("ask", f.flight, 0, 1, timeout=1.5)
    f.eventually(lambda: len(f.loads()) == 2)
    f.ask(0, 1, timeout=20.0)
    got = values(f.landed())

    # Two lose their time with the lead, and the third has enough.
    assert {"LoadTimeout": 2, f.value(2): PROCESSES} == got
    first, second, third = f.loads()
    assert first.ended <= second.began + CLOCK
    assert second.ended <= third.began + CLOCK


@pytest.mark.parametrize(
    "way", ["closure", pytest.param("owner", marks=pytest.mark.release)]
)
def test_a_waiter_with_a_shorter_timeout_times_out_and_others_are_served(fleet, way):
    f = fleet(way, "returns", waits=True)
    f.lead(f.members[0], "task")
    count = f.begin_to_ask(1, 1, timeout=0.5)
    f.eventually(lambda: f.count("leaves") == count)  # The load goes on.
    f.ask(2, 2)
    outcomes = f.landed()
    hasty = [one for one in outcomes if one["timeout"] == 0.5]

    assert {"LoadTimeout": 2 * PROCESSES} == values(hasty)
    assert all(0.5 - CLOCK <= one["seconds"] for one in hasty)
    patient = [one for one in outcomes if one["timeout"] != 0.5]
    assert {f.value(0): 1 + 4 * PROCESSES} == values(patient)
    assert 1 == len(f.loads())


@pytest.mark.parametrize(
    "way", ["closure", pytest.param("owner", marks=pytest.mark.release)]
)
def test_no_caller_waits_longer_than_its_load_timeout(fleet, way):
    f = fleet(way, "returns", 2.5)
    f.ask(timeout=0.5)
    outcomes = f.landed()

    first, *_ = loads = f.loads()
    ran = {(load.pid, load.place) for load in loads}
    assert in_turn(loads)
    assert {"LoadTimeout", f.value(0), f.value(1)} >= set(values(outcomes))
    # Whoever runs a plain function itself is in it for as long as it takes.
    late = [one for one in outcomes if one["at"] + one["seconds"] >= first.ended]
    assert all((one["pid"], one["place"]) in ran for one in late)
    assert len(late) <= len(loads)
    # The others time out, unless a second load took over and finished in time.
    assert f.value(0) not in values(o for o in outcomes if o not in late)


# --- those who stop waiting ------------------------------------------------------


@pytest.mark.parametrize(
    "way", ["caller", pytest.param("aowner", marks=pytest.mark.release)]
)
def test_cancelling_waiters_does_not_affect_other_callers(fleet, way):
    f = fleet(way, "returns", 2.5)
    f.lead(f.members[0], "thread")
    f.ask(2, 0)
    f.ask(0, 2, cancel=0.2)
    outcomes = f.landed()

    assert {f.value(0): 1 + 2 * PROCESSES, "CancelledError": 2 * PROCESSES} == (
        values(outcomes)
    )
    assert 1 == len(f.loads())


@pytest.mark.parametrize(
    ("way", "kept"),
    [("closure", True), pytest.param("caller", False, marks=pytest.mark.release)],
)
def test_a_waiter_takes_over_when_the_loop_of_the_leader_closes(fleet, way, kept):
    f = fleet(way, "returns", 30)
    f.members[0].ask("strand", f.flight, LEASE, kept=kept)
    f.ask()
    outcomes = f.landed()

    # Its coroutine never goes on, whether something still refers to it or not. So its
    # lease passes on at once.
    assert {f.value(1): CALLERS} == values(outcomes)
    assert 2 == len(f.loads())
    assert max(one["seconds"] for one in outcomes) < LEASE
