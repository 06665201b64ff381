"""Invalidations that were not confirmed are delivered later, whatever happens next."""

from __future__ import annotations

from functools import partial

import pytest

from meshcache.codec.keys import full_key
from meshcache.config.timers import BOOTSTRAP_TIMEOUT, STANDBY_SECONDS
from meshcache.engine.invalidation.replay import Replayer
from meshcache.engine.ops import Done, HandOverOutbox
from meshcache.errors import PeerUnavailable
from meshcache.hashing import PARTITIONS
from tests.engine.stalls import stop_backups, stop_replaying_deletes

KEYS = range(40)
INVALIDATIONS = {
    "delete": ("adelete_many", KEYS),
    "overwrite": ("aset_many", dict.fromkeys(KEYS, "new")),
    "tag": ("ainvalidate_tags", "red"),
    "clear": ("aclear",),
}
every_kind = pytest.mark.parametrize("kind", INVALIDATIONS)
slow = pytest.mark.slow


@pytest.fixture
def world(world):
    """Calls give up after one timeout, so that the outbox gets their records."""
    return partial(world, outage_timeout=0)


def operation(mesh, method, *args, name="c", mode="ignore", **options):
    def start(seat):
        cache = mesh.cache(seat, name, ttl=None, on_unreachable=mode)
        return getattr(cache, method)(*args, **options)

    return start


def call(mesh, node, *args, **options):
    return mesh.do(node, operation(mesh, *args, **options))


def fill(mesh, nodes=2, hosts=2):
    mesh.start(nodes, hosts)
    for name in ("c", "other"):
        call(mesh, 0, "aset_many", dict.fromkeys(KEYS, "old"), tags=["red"], name=name)
    call(mesh, 0, "aset_many", dict.fromkeys(KEYS, "old"), name="untagged")
    mesh.simulator.advance(0.2)
    return mesh


def count_old(mesh, node, name="c"):
    return list(call(mesh, node, "aget_many", KEYS, name=name).values()).count("old")


def key_on(mesh, host):
    return next(k for k in KEYS if mesh.host_of(full_key(b"c\0", k)[0]) == host)


def stats(mesh, node):
    return mesh.simulator.seats[node].machine.stats()["engine"]


def split(mesh):
    mesh.simulator.partition([0], [1])
    mesh.simulator.advance_until(
        lambda: mesh.held("host-0") == mesh.held("host-1") == PARTITIONS, within=60.0
    )


def recover(mesh):
    mesh.simulator.heal()
    mesh.simulator.advance_until(mesh.settled, within=60.0, every=0.5)
    mesh.simulator.advance(4.0)


@slow
@every_kind
def test_an_ignored_invalidation_is_delivered_after_an_outage(world, kind):
    mesh = world()
    fill(mesh).simulator.partition([0], [1])
    call(mesh, 0, *INVALIDATIONS[kind])
    assert stats(mesh, 0)["outbox_pending"] > 0
    recover(mesh)

    assert count_old(mesh, 0) == count_old(mesh, 1) == 0
    assert count_old(mesh, 1, "other") == len(KEYS)
    assert stats(mesh, 0)["outbox_pending"] == 0


@slow
@every_kind
def test_the_outbox_survives_the_issuing_worker(world, kind):
    mesh = fill(world(), nodes=3)
    mesh.simulator.partition([0, 2], [1])
    mesh.begin(0, operation(mesh, *INVALIDATIONS[kind]))
    # A broadcast is logged before it is sent, so its caller need not even return.
    mesh.simulator.advance(0.1 if kind in {"tag", "clear"} else 1.2)
    mesh.simulator.crash(0)
    recover(mesh)

    assert count_old(mesh, 1) == 0


@slow
@every_kind
def test_a_host_reads_its_pending_invalidations_as_misses(world, monkeypatch, kind):
    mesh = fill(world(), nodes=3)
    assert count_old(mesh, 2) == len(KEYS)
    monkeypatch.setattr(Replayer, "wake", lambda *_: None)
    stop_replaying_deletes(monkeypatch)
    mesh.simulator.partition([0], [1])
    call(mesh, 0, *INVALIDATIONS[kind])
    key = key_on(mesh, "host-1")

    assert call(mesh, 1, "aget", key) == "old"
    assert count_old(mesh, 2) == 0
    assert call(mesh, 2, "aget", key) is None
    assert call(mesh, 2, "aget_or_load", key, lambda: "loaded") == "loaded"
    mesh.simulator.advance(1.1)  # The sibling finds that it can reach that host.
    assert count_old(mesh, 2, "other") == len(KEYS)


@slow
def test_a_confirmed_write_cancels_the_queued_delete(world, monkeypatch):
    mesh = fill(world(), nodes=3)
    key = key_on(mesh, "host-1")
    mesh.simulator.partition([0], [1])
    with monkeypatch.context() as patch:
        patch.setattr(Replayer, "wake", lambda *_: None)
        call(mesh, 0, "aset", key, "lost")
        mesh.simulator.advance(1.1)  # The sibling finds that it can reach that host.
        call(mesh, 2, "aset", key, "retried")
    recover(mesh)

    assert call(mesh, 0, "aget", key) == "retried"


@slow
def test_conditional_writes_are_never_queued(world):
    mesh = fill(world())
    key = key_on(mesh, "host-1")
    mesh.simulator.partition([0], [1])

    assert call(mesh, 0, "aadd", key, "new") is False
    call(mesh, 0, "aincr", key)
    call(mesh, 0, "adelete", key, if_value="other")
    assert stats(mesh, 0)["outbox_pending"] == 0


@slow
def test_the_delete_of_a_destroyed_task_is_delivered(world):
    mesh = fill(world())
    key, tasks = key_on(mesh, "host-1"), []

    def start(seat):
        task = operation(mesh, "adelete", key)(seat)
        tasks.append(task.send(None))  # It waits for the network, which has nothing.
        task.close()
        yield 1.0  # The request may be executed for half of that.

    mesh.do(0, start)

    assert tasks
    assert call(mesh, 1, "aget", key) is None


@pytest.mark.release_unless(kind=["delete"])
@slow
@every_kind
def test_a_host_that_shuts_down_hands_over_its_outbox(world, kind):
    def hand_over(_seat):
        return (yield HandOverOutbox())

    mesh = fill(world(), 3, 3)
    mesh.simulator.partition([0], [1, 2])
    call(mesh, 0, *INVALIDATIONS[kind])
    mesh.simulator.heal()
    mesh.simulator.partition([0], [1])
    mesh.simulator.advance(2.5)
    assert isinstance(mesh.do(0, hand_over), Done)
    mesh.simulator.leave(0)
    mesh.simulator.advance(1.0)
    recover(mesh)

    assert count_old(mesh, 1) == 0


@slow
@pytest.mark.parametrize("issuer", [0, pytest.param(1, marks=pytest.mark.release)])
def test_a_delete_outlives_an_owner_that_never_replicates_it(
    world, monkeypatch, issuer
):
    mesh = fill(world(replicas=1), 3, 3)
    with monkeypatch.context() as patch:
        stop_backups(patch)
        call(mesh, issuer, "adelete_many", KEYS, mode="raise")
        mesh.stop_host("host-1")
    recover(mesh)

    assert count_old(mesh, 0) == 0
    assert count_old(mesh, 0, "other") == len(KEYS)


@slow
def test_a_set_that_a_paused_owner_executes_late_does_not_win(world):
    mesh = fill(world(), 3, 3)
    key = key_on(mesh, "host-1")
    mesh.simulator.pause(1, 30.0)
    call(mesh, 0, "aset", key, "timed out")
    mesh.simulator.advance(25.0)
    call(mesh, 2, "aset", key, "newest", mode="raise")
    recover(mesh)

    assert call(mesh, 0, "aget", key) in {"newest", None}


@slow
def test_a_load_that_spans_a_merge_does_not_undo_a_delete(world):
    def query():
        return "stale"

    query.seconds = 15.0
    mesh = fill(world())
    key = key_on(mesh, "host-1")
    call(mesh, 0, "adelete", key)
    split(mesh)
    loaded = mesh.begin(1, operation(mesh, "aget_or_load", key, query))
    mesh.simulator.advance(0.1)
    call(mesh, 0, "adelete", key)
    recover(mesh)
    assert not loaded
    mesh.simulator.advance(15.0)

    assert loaded
    assert call(mesh, 0, "aget", key) is None


@slow
@pytest.mark.parametrize("method", ["adelete_many", "aset_many"])
def test_keys_that_overflow_the_outbox_cost_only_their_own_cache(world, method):
    mesh = fill(world())
    mesh.simulator.partition([0], [1])
    many = dict.fromkeys([*KEYS, *(f"{n:0400}" for n in range(2500))], "new")
    call(mesh, 0, method, many)
    call(mesh, 0, "adelete_many", KEYS[:20], name="other")
    call(mesh, 0, method, many)
    assert (count_old(mesh, 0), count_old(mesh, 0, "other") > 0) == (0, True)
    recover(mesh)

    assert stats(mesh, 0)["outbox_overflows"] > 0
    assert count_old(mesh, 1) == 0
    assert [*call(mesh, 1, "aget_many", KEYS, name="other")] == [*KEYS[20:]]
    assert count_old(mesh, 1, "untagged") == len(KEYS)


@slow
def test_repeated_failures_of_few_keys_clear_nothing(world):
    mesh = fill(world())
    mesh.simulator.partition([0], [1])
    for _ in range(20):
        call(mesh, 0, "adelete_many", [0, 1, 2, *(f"{n:0400}" for n in range(100))])
    recover(mesh)

    assert [*call(mesh, 1, "aget_many", KEYS)] == [*KEYS[3:]]


@slow
@pytest.mark.parametrize(
    "kind", ["tag", pytest.param("clear", marks=pytest.mark.release)]
)
def test_a_host_whose_backlog_was_overwritten_discards_its_own_entries(world, kind):
    mesh = fill(world())
    split(mesh)
    own = count_old(mesh, 0, "untagged")
    call(mesh, 0, *INVALIDATIONS[kind])
    for _ in range(200):
        call(mesh, 0, "ainvalidate_tags", *map(str, range(100)))
    recover(mesh)

    assert stats(mesh, 1)["outbox_overruns"] == 1
    assert count_old(mesh, 0) == 0
    assert count_old(mesh, 0, "untagged") == (len(KEYS) if kind == "tag" else own)


@slow
def test_a_new_host_is_not_sent_earlier_clears(world):
    mesh = fill(world(), 1, 1)
    call(mesh, 0, "aclear")
    call(mesh, 0, "aset_many", dict.fromkeys(KEYS, "old"))
    mesh.simulator.advance(1.0)
    mesh.start(1, 2)
    recover(mesh)

    assert count_old(mesh, 1) == len(KEYS)


@slow
def test_hosts_that_have_written_every_partition_for_long_merge_key_by_key(world):
    mesh = fill(world())
    for place in mesh.places.values():
        for partition in range(PARTITIONS):
            place.store.shared.written[partition] = 2**64 - 1
    split(mesh)
    call(mesh, 0, "aset_many", dict.fromkeys(KEYS, "old"), name="sessions")
    mesh.simulator.advance(0.1)
    call(mesh, 1, "adelete_many", range(20_000))
    recover(mesh)

    assert count_old(mesh, 0) == 0
    assert count_old(mesh, 0, "sessions") == count_old(mesh, 0, "other") == len(KEYS)


# --- before the seeds have answered -----------------------------------------------


@pytest.mark.parametrize("weight", [pytest.param(0, marks=slow), 1])
def test_a_node_with_unresolved_seeds_confirms_nothing(world, weight):
    mesh = fill(world(), 1, 1)
    (seat,) = mesh.simulator.start(seeds=(), weight=weight)
    mesh.simulator.advance(2.0 if weight else 2 * BOOTSTRAP_TIMEOUT)

    for write in ("aadd", "lock", 1), ("adelete", 1), INVALIDATIONS["tag"], ("aclear",):
        with pytest.raises(PeerUnavailable):
            call(mesh, 1, *write, mode="raise")
    began = mesh.simulator.now
    assert call(mesh, 1, "aget_or_load", 1, lambda: "loaded") == "loaded"
    assert mesh.simulator.now - began < 0.1
    assert mesh.held(seat.host) == 0

    mesh.find_each_other()
    recover(mesh)
    assert count_old(mesh, 0) == 0
    assert count_old(mesh, 1, "other") == len(KEYS)
    assert bool(mesh.held(seat.host)) == bool(weight)


@pytest.mark.parametrize(
    ("seeds", "resolved", "seconds"),
    [
        ([], True, 0.0),
        (["sim://0/control"], True, 0.0),
        (["sim://refuses/control"], True, 1.0),
        (["sim://silent/control"], True, BOOTSTRAP_TIMEOUT),
        ([], False, BOOTSTRAP_TIMEOUT),
    ],
)
def test_the_first_host_starts_a_cluster(world, seeds, resolved, seconds):
    mesh = world()
    mesh.simulator.network._dark["sim://silent/control"] = "nobody"
    (seat,) = mesh.simulator.start(seeds=())
    mesh._apply(
        seat, seat.machine.update_seeds(seeds, mesh._now(seat), resolved=resolved)
    )

    waited = mesh.simulator.advance_until(lambda: seat.machine.complete, within=20.0)

    assert waited == pytest.approx(seconds, abs=0.2)
    assert call(mesh, 0, "aadd", "lock", 1, mode="raise")


@slow
def test_a_lazily_started_host_takes_partitions_only_once_it_has_lasted(world):
    mesh = world()
    mesh.lazy_hosts = {"host-0", "host-1"}
    fill(mesh, 1, 1)
    assert mesh.simulator.now < 1.0  # The first host does not wait.
    mesh.start(1, 2)
    call(mesh, 1, "aclear", mode="raise")
    mesh.simulator.advance(STANDBY_SECONDS - 1.0)
    assert mesh.held("host-0") == PARTITIONS
    assert count_old(mesh, 0) == 0

    mesh.simulator.advance(4.0)
    assert mesh.held("host-1") > PARTITIONS / 3
    assert count_old(mesh, 1, "other") == len(KEYS)
