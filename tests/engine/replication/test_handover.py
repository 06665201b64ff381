"""The handover of partitions and their entries between hosts."""

from __future__ import annotations

import pytest

from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.ownership import Ownership
from meshcache.engine.replication.backfill import Backfill
from meshcache.engine.replication.follower import FlowControl
from meshcache.engine.replication.source import Departures, StreamSource
from meshcache.engine.roles import TERM_SECONDS
from meshcache.hashing import PARTITIONS
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.placement.placement import Placement
from meshcache.store.entries import Entries
from meshcache.store.layout import LEAVING_BIT, Words
from meshcache.store.partitions import State, state_of, unpack
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.shared import Role
from meshcache.store.store import Store
from meshcache.wire.messages import Status, Verb, When
from meshcache.wire.requests import AWAY, READ, READ_WAIT, decode_reply, encode_request
from tests.engine.stalls import claim_without_copying

pytestmark = pytest.mark.slow

KEYS = [b"c\0%d" % number for number in range(300)]


def filled(mesh, nodes, hosts, value=b"value"):
    """Start a mesh, and store something under each key."""
    mesh.start(nodes, hosts=hosts)
    for number, key in enumerate(KEYS):
        done = mesh.do(number % nodes, mesh.write, key, value)
        assert Status.HIT is done.status


def join(mesh, hosts):
    """Start a node on one more host."""
    (seat,) = mesh.simulator.start(1, hosts=hosts)
    mesh.find_each_other()
    return seat


def arriving(mesh, host):
    floors = mesh.places[host].store.shared.floors
    return sum(state_of(word) is State.ARRIVING for word in floors)


def values(mesh, index):
    return [mesh.do(index, mesh.read, key) for key in KEYS]


@pytest.fixture
def slow_handover(monkeypatch):
    """Let a part have few entries, and the next one take its time."""
    create = FlowControl.__init__

    def create_slow(flow, context, bandwidth):
        create(flow, context, bandwidth)
        flow.node = context, bandwidth

    def allowed(flow):
        context, bandwidth = flow.node
        return 100 * (context.now >= bandwidth.snapshots_resume_at)

    def charge(flow, size):
        context, bandwidth = flow.node
        if size:
            bandwidth.snapshots_resume_at = context.now + 0.05

    monkeypatch.setattr(FlowControl, "__init__", create_slow)
    monkeypatch.setattr(FlowControl, "snapshot_bytes", property(allowed))
    monkeypatch.setattr(FlowControl, "charge", charge)


@pytest.fixture
def taken_first(monkeypatch, slow_handover):
    """Let partitions be taken over before they are copied, as those that change are."""
    claim_without_copying(monkeypatch)


def test_a_joining_host_receives_its_share(world):
    mesh = world()
    filled(mesh, 2, hosts=2)
    join(mesh, hosts=3)
    mesh.simulator.advance_until(mesh.settled, within=10.0)

    assert 4500 < mesh.held("host-2") < 6500
    for index in range(3):
        assert [b"value"] * len(KEYS) == values(mesh, index)


def test_a_node_waits_to_meet_listed_hosts_before_opening_partitions(world):
    """Another process of its host has, and has entered them into the common store."""
    mesh = world()
    filled(mesh, 4, hosts=2)
    hosts = {mesh.places[f"host-{n}"].store.shared.host: 1 for n in range(2)}
    (seat,) = mesh.simulator.start(1, seeds=(), hosts=5)
    assert [] == list(seat.machine.manager.update_hosts(hosts, ()))
    mesh.simulator.advance(3.0)
    mesh.find_each_other()
    mesh.simulator.advance_until(
        lambda: mesh.held(seat.host) and mesh.settled(), within=10.0
    )

    assert {b"value"} == set(values(mesh, seat.index))


def test_a_partition_is_copied_before_it_is_taken_over(world, slow_handover):
    mesh = world()
    filled(mesh, 1, hosts=1)
    seat = join(mesh, hosts=2)
    while not mesh.settled():
        states = mesh.states("host-1")
        assert not states[State.ARRIVING]
        found = {mesh.do(n, mesh.read, key) for n in (0, 1) for key in KEYS[::50]}
        assert {b"value"} == found
        mesh.simulator.advance(0.005)

    assert mesh.held(seat.host) > 7000
    assert [b"value"] * len(KEYS) == values(mesh, 1)


def test_a_read_follows_a_moving_partition_without_the_engine(world):
    """It is given up before it is taken over, and nobody has it for a moment."""
    mesh = world()
    filled(mesh, 2, hosts=2)
    join(mesh, hosts=3)
    found = []
    while not mesh.settled():
        found += [mesh.begin(0, mesh.read, key) for key in KEYS[::15]]
        mesh.simulator.advance(0.001)
    mesh.simulator.advance(1.0)

    assert len(found) > 5 * len(KEYS)
    assert {(b"value",)} == {(*one,) for one in found}
    assert not mesh.requests[READ_WAIT]


def test_entries_read_during_a_handover_are_copied(world, slow_handover):
    """It went from what is read seldom to what is read often, which was copied."""
    mesh = world()
    filled(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    while not mesh.settled():
        key = mesh.simulator.rng.choice(KEYS)
        mesh.begin(0, mesh.read, key)
        mesh.simulator.advance(0.002)

    assert [b"value"] * len(KEYS) == values(mesh, 1)


def test_a_key_loaded_during_a_handover_is_loaded_once(world, slow_handover):
    mesh = world()
    filled(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    keys = []
    while not mesh.settled():
        keys.append(b"c\0new %d" % len(keys))
        mesh.do(0, mesh.load, keys[-1], lambda: b"loaded", 0.0)
        mesh.simulator.advance(0.005)
    for key in keys:
        mesh.do(1, mesh.load, key, lambda: b"again", 0.0)

    assert len(keys) == mesh.loads.total() > 50


def test_a_redirect_names_the_current_owner(world, slow_handover):
    mesh = world()
    filled(mesh, 2, hosts=2)
    joins = join(mesh, hosts=3)

    def holder(index, key):
        engine = mesh.simulator.seats[index].machine
        asked = encode_request(READ, 1, engine.me.epoch, [key])
        (item,) = decode_reply(engine.request_handler.answer(b"", asked, 0)).items
        hosts = {p.store.shared.host: host for host, p in mesh.places.items()}
        return hosts.get(item[2]) if item[0] == AWAY else "itself"

    assert "host-1" == holder(0, mesh.key_on("host-1"))
    copied = {
        key: {holder(n, key) for n in range(3)} for key in some_copied(mesh, joins.host)
    }
    for key, named in copied.items():
        if "itself" in named:  # Else it has just been given up.
            assert {"itself", mesh.host_of(key)} == named
    assert "itself" in set().union(*copied.values())


def test_a_release_whose_reply_is_lost_is_requested_again(
    world, slow_handover, monkeypatch
):
    """Nobody answered for it until all else had been copied."""
    read, unheard = StreamSource.read, []

    def lose_the_first(self, route, request):
        if request.release and not unheard:
            unheard.extend(unpack(request.release))
            list(self._read(request))
        else:
            read(self, route, request)

    monkeypatch.setattr(StreamSource, "read", lose_the_first)
    mesh = world()
    filled(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    mesh.simulator.advance_until(lambda: bool(unheard), within=20.0)
    store = mesh.places["host-1"].store
    mesh.simulator.advance_until(
        lambda: all(store.shared.floors[p] < LEAVING_BIT for p in unheard),
        within=mesh.config.request_timeout + 0.5,
    )

    assert [b"value"] * len(KEYS) == values(mesh, 1)


def some_copied(mesh, host="host-1"):
    """Return keys that are on a host which has not taken them over yet."""
    store = mesh.places[host].store

    def copied():
        ahead = [key for key in KEYS if not store.accepts_writes(mesh.hash(key))]
        return [key for key in ahead if store.get_any_state(key, mesh.simulator.now)]

    mesh.simulator.advance_until(lambda: len(copied()) > 3, within=9.0, every=0.001)
    return copied()


def test_writes_during_a_precopy_reach_the_new_owner(world, slow_handover):
    mesh = world()
    filled(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    changed, deleted, *_ = some_copied(mesh)
    mesh.do(0, mesh.write, changed, b"new")
    mesh.do(0, mesh.write, deleted, b"", Verb.DELETE)
    mesh.simulator.advance_until(mesh.settled, within=60.0)

    for index in (0, 1):
        assert b"new" == mesh.do(index, mesh.read, changed)
        assert mesh.do(index, mesh.read, deleted) is None


def test_an_unfinished_precopy_of_a_dead_owner_is_dropped(world, slow_handover):
    """What was written there since, nobody knows."""
    mesh = world()
    filled(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    copied = some_copied(mesh)
    for key in copied:
        mesh.do(0, mesh.write, key, b"new")
    mesh.stop_host("host-0")
    mesh.simulator.advance_until(mesh.settled, within=60.0)

    assert {None} == {mesh.do(1, mesh.read, key) for key in copied}


def test_a_key_that_has_not_arrived_is_fetched_on_demand(world, taken_first):
    mesh = world()
    filled(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    mesh.simulator.advance_until(lambda: arriving(mesh, "host-1") > 0, within=5.0)
    for number, key in enumerate(KEYS[-30:]):
        assert b"value" == mesh.do(number % 2, mesh.read, key)
    assert arriving(mesh, "host-1")


def test_a_counter_that_eviction_is_moving_is_fetched_too(
    world, taken_first, monkeypatch
):
    mesh = world()
    filled(mesh, 1, hosts=1, value=b"\x05")
    join(mesh, hosts=2)
    mesh.simulator.advance_until(lambda: arriving(mesh, "host-1") > 0, within=5.0)
    source, target = (mesh.places[host].store for host in ("host-0", "host-1"))
    key = [key for key in KEYS if target.accepts_writes(mesh.hash(key))][-1]
    hashed = mesh.hash(key)
    assert target.get(key, hashed, 0.0) is None
    entries = Entries(source.shared, source.headers[hashed >> source.shift].obj)
    slot, offset = entries.find(key, hashed)
    entries.words[Words.RELOCATING], entries.offsets[slot] = hashed | 1, 0
    with_segment_lock = Store.with_segment_lock

    def finish_the_move_first(*arguments):
        entries.offsets[slot] = offset
        return with_segment_lock(*arguments)

    monkeypatch.setattr(Store, "with_segment_lock", finish_the_move_first)

    assert b"\x06" == mesh.do(1, mesh.write, key, b"\0", Verb.INCR).number


def test_writes_during_a_backfill_win(world, taken_first):
    mesh = world()
    filled(mesh, 1, hosts=1, value=b"\x05")
    join(mesh, hosts=2)
    mesh.simulator.advance_until(lambda: arriving(mesh, "host-1") > 0, within=5.0)
    theirs = [
        key
        for key in KEYS
        if mesh.places["host-1"].store.accepts_writes(mesh.hash(key))
    ]
    changed, deleted, counted, added = theirs[-4:]
    mesh.do(0, mesh.write, changed, b"new")
    assert Status.HIT is mesh.do(1, mesh.write, deleted, b"", Verb.DELETE).status
    assert b"\x06" == mesh.do(1, mesh.write, counted, b"\0", Verb.INCR).number
    add = added, b"no", Verb.SET, When.NOTHING
    assert Status.MISS is mesh.do(0, mesh.write, *add).status
    mesh.simulator.advance_until(mesh.settled, within=60.0)

    expected = [b"new", None, b"\x06", b"\x05"]
    for index in (0, 1):
        found = [mesh.do(index, mesh.read, key) for key in theirs[-4:]]
        assert expected == found


def test_a_sibling_continues_a_handover_after_its_node_dies(world, taken_first):
    mesh = world()
    filled(mesh, 1, hosts=1)
    seats = [join(mesh, hosts=2) for _ in range(3)]
    here = [seat.index for seat in seats if seat.host == "host-1"]
    mesh.simulator.advance_until(lambda: arriving(mesh, "host-1") > 0, within=5.0)
    movers = [
        i
        for i in here
        if mesh.simulator.seats[i].machine.replication.arrivals.backfills.running
    ]
    assert 1 == len(movers)
    mesh.simulator.crash(movers[0])
    mesh.simulator.advance_until(mesh.settled, within=60.0)

    (left,) = set(here) - set(movers)
    assert [b"value"] * len(KEYS) == values(mesh, left)


@pytest.mark.parametrize("replicas", [0, 1])
@pytest.mark.parametrize("is_merging", [False, True])
def test_a_paused_mover_discards_nothing_that_its_sibling_has_fetched(
    world, taken_first, monkeypatch, replicas, is_merging
):
    """It is paused before the reply to its claim, or in a wait for a lock after it."""
    mesh = world(replicas=replicas, request_timeout=10)  # The reply still counts.
    filled(mesh, 1, hosts=1)
    simulator, mover = mesh.simulator, join(mesh, hosts=2)
    find_keeper, waits = Backfill.find_keeper, []

    def find_after_wait(backfill, state):
        waits.append(simulator.now)
        yield 0.01
        return (yield from find_keeper(backfill, state))

    monkeypatch.setattr(Backfill, "find_keeper", find_after_wait)
    simulator.advance_until(
        lambda: waits if is_merging else mesh.states("host-0")[State.LEAVING],
        within=10.0,
        every=0.0001,
    )
    seconds = TERM_SECONDS[Role.HANDOVER] + 1.0
    simulator.pause(mover.index, seconds)
    mesh.add_worker("host-1")
    simulator.advance(seconds - 0.01)
    assert arriving(mesh, "host-1")
    assert 50 < mesh.places["host-1"].store.stats(1)["entries"]

    simulator.advance_until(mesh.settled, within=60.0)
    assert [b"value"] * len(KEYS) == values(mesh, 0)


def test_partitions_released_during_a_batch_are_fetched_too(
    world, taken_first, monkeypatch
):
    """The answer to the part knew nothing of it, and was taken for the end of all."""
    give, walk, owners = (
        Departures._release,
        StreamSource.read,
        Ownership.host_ids,
    )
    half, asked = PARTITIONS // 2, []

    def give_half(self, message):
        asked.append(message)
        return give(self, message)

    def half_known(self):
        known = owners(self)
        return known if len(asked) != 1 else known[:half] + [b""] * half

    def walk_late(self, route, message):
        when = self._context.now + (0.5 if len(asked) == 1 else 0.0)
        self._context.timers.at(when, lambda _now: walk(self, route, message))

    monkeypatch.setattr(Departures, "_release", give_half)
    monkeypatch.setattr(Ownership, "host_ids", half_known)
    monkeypatch.setattr(StreamSource, "read", walk_late)
    mesh = world()
    filled(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    mesh.simulator.advance_until(mesh.settled, within=10.0)

    assert len(asked) > 1
    assert [b"value"] * len(KEYS) == values(mesh, 1)


def test_a_late_host_update_keeps_the_precopies_of_a_sibling():
    """Both hear that a host has gone, and one of them has to wait for a lock."""
    store, gone = open_private_store(2_000_000).store, 7
    me = store.shared.host
    recovery = RecoveryState(store, map_recovery(store, None), 0.0)
    first, second = (PartitionManager(store, Placement(), recovery) for _ in range(2))
    for one in (first, second):
        list(one.update_hosts({me: 1, gone: 1}, ()))
        one.ownership.host_ids()
    store._guard.try_lock()
    late = second.update_hosts({me: 1}, {gone})
    next(late)
    store._guard.free()
    list(first.update_hosts({me: 1}, {gone}))
    list(first.start_precopies(range(PARTITIONS)))
    list(late)

    assert {State.PRECOPY} == {state_of(word) for word in store.shared.floors}


def test_a_retiring_host_hands_over_its_entries(world):
    mesh = world()
    filled(mesh, 3, hosts=3)
    seat = mesh.simulator.seats[0]
    mesh._apply(seat, seat.machine.retire(mesh._now(seat)))
    assert 4500 < seat.machine.remaining < 6500
    mesh.simulator.advance_until(lambda: not seat.machine.remaining, within=10.0)
    assert 0 == mesh.held("host-0")
    assert [b"value"] * len(KEYS) == values(mesh, 0)
    mesh.simulator.leave(0)
    mesh.simulator.advance_until(mesh.settled, within=10.0)

    for index in (1, 2):
        assert [b"value"] * len(KEYS) == values(mesh, index)


@pytest.mark.parametrize("dumb", [0, pytest.param(2, marks=pytest.mark.release)])
def test_a_handover_asks_a_sibling_of_a_silent_node(world, monkeypatch, dumb):
    """All was taken over at once, and readers waited for what had not come."""
    mesh, serve = world(), StreamSource.open
    filled(mesh, 4, hosts=2)

    def serve_but_one(self, route, message):
        here = self._context is mesh.simulator.seats[dumb].machine.context
        if not here:
            serve(self, route, message)

    monkeypatch.setattr(StreamSource, "open", serve_but_one)
    for index in (0, 2):
        seat = mesh.simulator.seats[index]
        mesh._apply(seat, seat.machine.retire(mesh._now(seat)))
    while mesh.simulator.seats[0].machine.remaining:
        mesh.simulator.advance(0.001)
        assert not mesh.states("host-1")[State.ARRIVING]

    assert [b"value"] * len(KEYS) == values(mesh, 1)


@pytest.mark.release
def test_all_hosts_are_replaced_and_nothing_is_loaded_again(world):
    mesh = world()
    mesh.start(3, hosts=3)
    for key in KEYS:
        mesh.do(0, mesh.load, key, lambda: b"loaded", 0.0)
    for old in range(3):
        seat = mesh.simulator.seats[old]
        mesh._apply(seat, seat.machine.retire(mesh._now(seat)))
        mesh.simulator.advance_until(lambda s=seat: not s.machine.remaining, within=9.0)
        mesh.simulator.leave(old)
        mesh.simulator.advance_until(lambda s=seat: not s.running, within=9.0)
        join(mesh, hosts=10)
        mesh.simulator.advance_until(mesh.settled, within=20.0)
        index = mesh.simulator.running()[-1].index
        for key in KEYS:
            mesh.do(index, mesh.load, key, lambda: b"again", 0.0)

    assert len(KEYS) == mesh.loads.total()


def test_both_sides_of_a_split_converge_on_the_newest_value(world):
    mesh = world()
    filled(mesh, 2, hosts=2, value=b"old")
    mesh.simulator.partition([0], [1])
    alone = [lambda i=i: 16_384 == mesh.held(f"host-{i}") for i in (0, 1)]
    mesh.simulator.advance_until(lambda: all(held() for held in alone), within=60.0)
    for number, key in enumerate(KEYS):
        mesh.do(number % 2, mesh.write, key, b"first")
        mesh.simulator.advance(0.01)
        if number % 3:
            mesh.do(1 - number % 2, mesh.write, key, b"second")
        else:
            mesh.do(1 - number % 2, mesh.write, key, b"", Verb.DELETE)
    mesh.simulator.heal()
    mesh.simulator.advance_until(mesh.settled, within=60.0)

    for index in (0, 1):
        found = values(mesh, index)
        assert [] == [k for k, v in enumerate(found) if v in {b"old", b"first"}]
        assert len(KEYS) / 2 < found.count(b"second")


def test_a_host_that_joins_a_healing_split_revives_no_deleted_key(world, slow_handover):
    """What one half has deleted is still with the other."""
    mesh = world()
    filled(mesh, 2, hosts=2, value=b"old")
    mesh.simulator.partition([0], [1])
    alone = [lambda i=i: 16_384 == mesh.held(f"host-{i}") for i in (0, 1)]
    mesh.simulator.advance_until(lambda: all(held() for held in alone), within=60.0)
    for index in (0, 1):
        for key in KEYS:
            mesh.do(index, mesh.write, key, b"old")
    for number, key in enumerate(KEYS):
        mesh.do(number % 2, mesh.write, key, b"", Verb.DELETE)
    mesh.simulator.heal()
    mesh.simulator.start(1, hosts=10)
    mesh.find_each_other()
    mesh.simulator.advance_until(mesh.settled, within=60.0)

    assert mesh.held("host-2") > 4000
    for index in (0, 1, 2):
        assert {None} == set(values(mesh, index))


def test_releasing_an_incomplete_partition_reports_an_unknown_history(world):
    """Only the mover knows what was removed where the partition comes from."""
    mesh = world()
    mesh.start(1, hosts=1)
    manager, wall = mesh.simulator.seats[0].machine.manager, 1_800_000_000 * 10**9

    def done(steps):
        while True:
            try:
                next(steps)
            except StopIteration as end:
                return end.value

    done(manager.release([5], 1, wall))
    done(manager.drop([5]))
    removed = manager.store.new_version(wall)
    done(manager.receive([5], removed + 2))

    assert [5] == done(manager.release([5], 1, wall))
    assert removed < manager.recovery.lineage.get(5).horizon


def test_the_role_of_a_departed_node_is_released(world):
    mesh = world()
    mesh.start(2, hosts=2)
    mesh.places["host-0"].store.shared.write_role(Role.HANDOVER, 12345, 0.0)
    assert not mesh.simulator.seats[0].machine.complete
    mesh.simulator.advance(2.0)

    assert mesh.simulator.seats[0].machine.complete


def test_partitions_reassigned_during_a_handover_are_not_copied(world, slow_handover):
    mesh = world()
    filled(mesh, 1, hosts=1)
    second = join(mesh, hosts=2).host
    mesh.simulator.advance_until(lambda: mesh.held(second), within=10.0)
    join(mesh, hosts=3)
    mesh.simulator.advance_until(mesh.settled, within=60.0, every=0.5)

    assert 0 == mesh.states(second)[State.PRECOPY]
    assert [b"value"] * len(KEYS) == values(mesh, 0)


@pytest.mark.parametrize(
    "caller",
    [
        "mover",
        pytest.param("sibling", marks=pytest.mark.release),
        pytest.param("third host", marks=pytest.mark.release),
    ],
)
def test_a_key_that_cannot_be_fetched_is_not_taken_for_absent(
    world, taken_first, caller
):
    mesh = world()
    filled(mesh, 2, hosts=2)
    mover = join(mesh, hosts=3)
    sibling = mesh.add_worker(mover.host)
    store = mesh.places[mover.host].store

    def find_awaited():
        return [
            key
            for key in KEYS
            if store.accepts_writes(hashed := mesh.hash(key))
            and mesh.places["host-0"].store.get_any_state(key, 0.0)
            and not store.get(key, hashed, 0.0)
        ]

    mesh.simulator.advance_until(find_awaited, within=10.0, every=0.001)
    mesh.simulator.block(0, 2.0)
    mesh.simulator.advance(0.01)
    index = {"mover": mover.index, "sibling": sibling.index, "third host": 1}[caller]
    key = find_awaited()[-1]
    added = mesh.do(index, mesh.write, key, b"again", Verb.SET, When.NOTHING)
    mesh.simulator.advance_until(mesh.settled, within=30.0)

    assert getattr(added, "status", None) is not Status.HIT
    assert mesh.do(1, mesh.read, key) == b"value"
