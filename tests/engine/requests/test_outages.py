"""Calls wait for a host that is briefly away, and once for one that stays away."""

from __future__ import annotations

from contextlib import suppress

import pytest

from meshcache.config.timers import THROTTLED_SECONDS
from meshcache.engine.replication.backup_sender import BackupSender
from meshcache.errors import PeerUnavailable
from meshcache.wire.requests import DROP
from tests.engine.invalidation.test_outbox import (
    KEYS,
    call,
    count_old,
    fill,
    key_on,
    operation,
    stats,
)
from tests.engine.stalls import stop_takeovers

pytestmark = pytest.mark.slow

READS = {
    "get": lambda key: (("aget", key), "old"),
    "get_many": lambda key: (("aget_many", [key]), {key: "old"}),
    "contains": lambda key: (("acontains", key), True),
}
WRITES = {
    "set": lambda key: (("aset", key, "new"), "new"),
    "delete": lambda key: (("adelete", key), None),
    "add": lambda key: (("aadd", key, "new"), "old"),
    "touch": lambda key: (("atouch", key, 0), None),
    "tag": lambda _: (("ainvalidate_tags", "red"), None),
    "clear": lambda _: (("aclear",), None),
}


def timed(mesh, node, *arguments, **options):
    started = mesh.simulator.now
    return call(mesh, node, *arguments, **options), mesh.simulator.now - started


def count(mesh, node, counter):
    cache = mesh.cache(
        mesh.simulator.seats[node], "c", ttl=None, on_unreachable="ignore"
    )
    return cache.region.counters.as_dict()[counter]


def find_upstream_seat(mesh, node):
    (upstream,) = mesh.simulator.seats[node].machine.upstreams.by_host.values()
    return next(s for s in mesh.simulator.seats if s.data_address == upstream.address)


@pytest.mark.parametrize("kind", READS)
def test_a_read_waits_for_a_paused_host(world, kind):
    mesh = fill(world())
    arguments, expected = READS[kind](key_on(mesh, "host-1"))
    mesh.simulator.pause(1, 2.5)

    assert expected == call(mesh, 0, *arguments)


@pytest.mark.release_unless(kind=["set", "tag"])
@pytest.mark.parametrize("kind", WRITES)
def test_a_write_waits_for_a_paused_host(world, kind):
    mesh = fill(world())
    key = key_on(mesh, "host-1")
    arguments, expected = WRITES[kind](key)
    mesh.simulator.pause(1, 2.5)

    call(mesh, 0, *arguments, mode="raise")

    assert [expected] * 2 == [call(mesh, node, "aget", key) for node in (0, 1)]


@pytest.mark.release_unless(kind=["delete", "clear"])
@pytest.mark.parametrize("kind", WRITES)
def test_a_write_whose_failure_is_ignored_does_not_wait_out_a_pause(world, kind):
    mesh = fill(world())
    arguments, _ = WRITES[kind](key_on(mesh, "host-1"))
    mesh.simulator.pause(1, 3.0)

    _, seconds = timed(mesh, 0, *arguments, mode="ignore")

    assert seconds < 1.5
    assert 1 == count(mesh, 0, "unwritten")


def test_an_increment_that_meets_a_pause_counts_once(world):
    mesh = fill(world())
    key = key_on(mesh, "host-1")
    call(mesh, 0, "aset", key, 1)
    mesh.simulator.pause(1, 2.5)

    assert [2, 3] == [call(mesh, 0, "aincr", key, mode="raise") for _ in range(2)]


def test_a_load_does_not_wait_for_a_paused_host(world):
    mesh = fill(world())
    key = key_on(mesh, "host-1")
    mesh.simulator.pause(1, 2.5)

    value, seconds = timed(mesh, 0, "aget_or_load", key, lambda: "loaded")

    assert "loaded" == value
    assert seconds < 1.2


@pytest.mark.parametrize(
    "method", ["aget", pytest.param("adelete", marks=pytest.mark.release)]
)
def test_a_sibling_answers_for_a_silent_worker(world, method):
    mesh = fill(world(), nodes=4)
    key = key_on(mesh, "host-1")
    mesh.simulator.pause(find_upstream_seat(mesh, 0).index, 3.0)

    found, seconds = timed(mesh, 0, method, key)

    assert found
    # A write is sent again only when it has expired.
    assert seconds < (THROTTLED_SECONDS + 0.12 if method == "aget" else 0.6)


def test_a_sibling_drops_the_copies_for_a_silent_worker(world):
    mesh = fill(world(), nodes=4)
    mesh.simulator.advance(1.5)
    key, paused = key_on(mesh, "host-0"), find_upstream_seat(mesh, 0).index
    reader = 4 - paused
    assert "old" == call(mesh, reader, "aget", key)
    mesh.simulator.pause(paused, 3.0)

    _, seconds = timed(mesh, 0, "aset", key, "new")

    assert seconds < THROTTLED_SECONDS + 0.17
    assert "new" == call(mesh, reader, "aget", key)


def test_a_host_that_stays_away_costs_the_timeout_once(world, caplog):
    mesh = fill(world(outage_timeout=2.0))
    key = key_on(mesh, "host-1")
    mesh.simulator.pause(1, 4.5)
    mesh.simulator.advance(2.0)  # By then it is suspected, which begins the wait anew.

    (first, waited), (second, again) = (timed(mesh, 0, "aget", key) for _ in range(2))

    assert (None, None) == (first, second)
    assert 2.0 <= waited < 2.2
    assert again < 0.05
    assert (2, 0) == (count(mesh, 0, "unanswered"), count(mesh, 0, "miss"))
    assert 1 == caplog.text.count("does not answer")


def test_a_write_gives_up_after_the_timeout(world):
    mesh = fill(world(outage_timeout=2.0))
    key, started = key_on(mesh, "host-1"), mesh.simulator.now
    mesh.simulator.pause(1, 3.4)

    with pytest.raises(PeerUnavailable):
        call(mesh, 0, "aset", key, "new", mode="raise")

    assert 2.0 <= mesh.simulator.now - started < 3.1


@pytest.mark.parametrize(
    "arguments", [("aget",), pytest.param(("aset", "new"), marks=pytest.mark.release)]
)
def test_the_retries_for_a_key_without_an_owner_end_with_the_timeout(
    world, monkeypatch, arguments
):
    mesh = world()
    mesh.start(3, hosts=3)
    key = key_on(mesh, "host-1")
    stop_takeovers(monkeypatch)  # Nobody takes over.
    mesh.stop_host("host-1")
    mesh.simulator.advance(15.0)

    (seconds,) = time_calls(mesh, 1.3, arguments[0], key, *arguments[1:])

    assert 1.3 <= seconds < 1.5


def test_a_lock_that_has_timed_out_does_not_wait_again_to_withdraw(world):
    mesh = fill(world(outage_timeout=2.0))
    runtime, longest = mesh.runtime(mesh.simulator.seats[0]), 0.0

    def acquire(seat):
        lock = mesh.cache(seat, "c").lock(started)
        lock._region.rebind(runtime)
        return lock.aacquire()

    for _ in range(4):  # Some of the locks are on the other host.
        started = mesh.simulator.now
        mesh.simulator.pause(1, 5.0)
        with suppress(PeerUnavailable):
            mesh.do(0, acquire)
        longest = max(longest, mesh.simulator.now - started)
        mesh.simulator.advance(6.0)
        runtime.outages.clear()

    assert 2.0 <= longest < 3.5


def test_each_outage_gets_the_whole_timeout(world):
    mesh = fill(world(outage_timeout=3.0))
    for key in [k for k in KEYS if k >= key_on(mesh, "host-1")][:1] * 2:
        mesh.simulator.pause(1, 2.0)
        assert "old" == call(mesh, 0, "aget", key)
        mesh.simulator.advance(1.5)


def test_a_read_of_a_dead_host_ends_when_its_replacement_answers(world):
    mesh = fill(world(), nodes=3, hosts=3)
    key = key_on(mesh, "host-1")
    mesh.stop_host("host-1", silent=True)

    found, seconds = timed(mesh, 0, "aget", key)

    assert (None, 0, 1) == (found, count(mesh, 0, "unanswered"), count(mesh, 0, "miss"))
    assert seconds < mesh.config.outage_timeout


def test_a_read_that_outlasts_an_owner_does_not_undo_its_hosts_write(
    world, monkeypatch
):
    mesh = fill(world(replicas=1))
    mesh.simulator.advance(1.0)
    key = key_on(mesh, "host-1")
    monkeypatch.setattr(BackupSender, "on_write", lambda _: None)
    call(mesh, 0, "aset", key, "new")
    mesh.stop_host("host-1", silent=True)

    assert "new" == call(mesh, 0, "aget", key)


def test_a_read_waits_until_all_hosts_have_restarted(world):
    mesh = fill(world())
    for host in ("host-0", "host-1"):
        mesh.stop_host(host)
    first = mesh.add_worker("host-0")
    mesh.simulator.after(4.0, lambda: mesh.add_worker("host-1"))

    assert len(KEYS) == count_old(mesh, first.index)


def test_no_write_waits_for_a_host_that_has_shut_down(world):
    mesh = fill(world(), nodes=3, hosts=3)
    count_old(mesh, 2)
    mesh.drain_host("host-2")
    mesh.simulator.advance_until(lambda: len(mesh.simulator.running()) == 2, within=5.0)
    mesh.simulator.advance(0.02)
    drops = mesh.requests[DROP]

    done = mesh.begin(0, operation(mesh, "aset_many", dict.fromkeys(KEYS, "new")))
    mesh.simulator.advance(0.1)

    assert done
    assert drops < mesh.requests[DROP]  # The other host still had to be told.
    assert 0 == stats(mesh, 0)["invalidation_waits"]


def test_the_wait_for_a_host_that_died_leaves_time_for_the_next_outage(world):
    mesh = world(outage_timeout=3)
    mesh.start(3, hosts=3)
    call(mesh, 0, "aset_many", dict.fromkeys(KEYS, "old"))
    lost, kept = key_on(mesh, "host-2"), key_on(mesh, "host-1")
    mesh.stop_host("host-2", silent=True)
    for _ in range(100):
        if not mesh.settled():
            call(mesh, 0, "aget", lost)
            mesh.simulator.advance(0.2)
    mesh.simulator.pause(1, 2.0)

    assert "old" == call(mesh, 0, "aget", kept)


def time_calls(mesh, outage_timeout, *arguments, count=1):
    """Return the seconds of each call, in a cache with its own timeout."""

    def start(seat):
        cache = mesh.cache(seat, "c", ttl=None, outage_timeout=outage_timeout)
        return getattr(cache, arguments[0])(*arguments[1:])

    seconds = []
    for _ in range(count):
        started = mesh.simulator.now
        with suppress(PeerUnavailable):
            mesh.do(0, start)
        seconds.append(mesh.simulator.now - started)
        mesh.simulator.advance(0.2)
    return seconds


@pytest.mark.release_unless(outage_timeout=[0], kind=["get", "set"])
@pytest.mark.release_unless(outage_timeout=[0.1], kind=["get_many", "delete"])
@pytest.mark.parametrize("kind", [*READS, "set", "delete", "add", "touch"])
@pytest.mark.parametrize("outage_timeout", [0, 0.1])
def test_a_cache_with_a_short_timeout_gives_up_soon(world, kind, outage_timeout):
    mesh = fill(world())
    arguments, _ = (READS | WRITES)[kind](key_on(mesh, "host-1"))
    mesh.simulator.pause(1, 3.4)

    first, *others = time_calls(mesh, outage_timeout, *arguments, count=8)

    assert first < 1.2
    assert sum(others) < 0.3  # A change of the table renews the timeout.


@pytest.mark.release_unless(kind=["get", "set", "tag"])
@pytest.mark.parametrize("kind", READS | WRITES)
def test_a_cache_can_wait_for_longer_than_its_node(world, kind):
    mesh = fill(world(outage_timeout=0))
    arguments, _ = (READS | WRITES)[kind](key_on(mesh, "host-1"))
    mesh.simulator.pause(1, 2.5)

    (seconds,) = time_calls(mesh, 5, *arguments)

    assert 2.5 <= seconds < 4


def test_a_cache_that_gives_up_leaves_the_others_their_time(world):
    mesh = fill(world(outage_timeout=3.0))
    key = key_on(mesh, "host-1")
    mesh.simulator.pause(1, 1.5)
    time_calls(mesh, 0, "aget", key)
    mesh.simulator.advance(1.2)
    mesh.simulator.pause(1, 2.0)

    assert "old" == call(mesh, 0, "aget", key)
