"""The discovery thread rests while nothing changes, and still misses nothing."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from meshcache.config import Config
from meshcache.discovery.directory import Directories
from meshcache.lifecycle import discovery
from meshcache.model import NodeId

INTERVAL = 0.5


@pytest.fixture
def run_rounds(tmp_path, monkeypatch):
    """Run a minute of rounds on a simulated clock, with an action before some."""
    path, now = tmp_path / "user" / "cluster", 0.0
    monkeypatch.setattr(discovery, "monotonic", lambda: now)
    ours, theirs = Directories([path]), Directories([path])
    ours.register(NodeId(b"a" * 16), 1, "127.0.0.1:1", 1, 9)

    def run(actions, has_work=lambda _now: False, *, stirs=True, seeds=()):
        log = SimpleNamespace(thorough=[], found=[], died=[])

        def on_scan(is_thorough):
            log.thorough += [now] if is_thorough else []
            return has_work(now)

        def sleep(timeout):
            nonlocal now
            end = now + timeout
            for at in sorted(at for at in actions if now < at <= end):
                now = at
                actions[at](theirs)
                if stirs:  # As the link to that sibling is made or lost.
                    thread.stir()
                    end = at
                    break
            now = end
            thread._stopped = now >= 60

        thread = discovery.DiscoveryThread(
            Config(directory_interval=INTERVAL, seeds=seeds),
            ours,
            lambda addresses, _: log.found.append((now, addresses)),
            lambda record: log.died.append((now, record.address)),
            on_scan,
        )
        thread._alarm = SimpleNamespace(acquire=sleep, release=lambda: None)
        thread._registered = True
        thread._run()
        return log

    yield run
    ours.unregister()
    theirs.unregister()


def join(directory):
    directory.register(NodeId(b"b" * 16), 2, "127.0.0.1:2", 2, 9)


def test_thorough_rounds_become_rare_but_go_on(run_rounds):
    rounds = run_rounds({}).thorough

    assert [0.0, 0.5, 1.0] == rounds[:3]
    assert discovery.DOZE_SECONDS == rounds[-1] - rounds[-2]


def test_a_sibling_that_is_killed_is_noticed_in_the_next_round(run_rounds):
    log = run_rounds({0.5: join, 41.0: Directories.abandon_after_fork})

    assert [(41.0, "127.0.0.1:2")] == log.died


def test_a_death_that_nothing_reports_is_noticed_after_the_doze(run_rounds):
    log = run_rounds({0.5: join, 41.0: Directories.abandon_after_fork}, stirs=False)

    ((at, _),) = log.died
    assert 41.0 < at <= 41.0 + discovery.DOZE_SECONDS


def test_a_doze_delays_no_lookup_of_the_seeds(run_rounds, monkeypatch):
    lookups = []

    def look_up(_seed):
        lookups.append(discovery.monotonic())
        return ["127.0.0.9:1"]

    monkeypatch.setattr(discovery, "addresses_of", look_up)
    monkeypatch.setattr(discovery, "STALE_ANSWER_TIMEOUT", 0.0)
    run_rounds({}, seeds="dns://peers:7946")

    assert [0.0, 15.0, 30.0, 45.0] == lookups


def test_a_new_sibling_is_noticed_in_the_next_round(run_rounds, tmp_path, until):
    def join_in_a_later_tick(directory):
        changed = (tmp_path / "user" / "cluster").stat().st_ctime_ns
        probe = tmp_path / "probe"
        until(lambda: probe.touch() or probe.stat().st_ctime_ns > changed)
        join(directory)

    assert (41.0, ["127.0.0.1:2"]) == run_rounds({41.0: join_in_a_later_tick}).found[-1]


def test_rounds_stay_thorough_while_there_is_work(run_rounds):
    rounds = run_rounds({}, lambda now: now > 45).thorough

    assert INTERVAL == rounds[-1] - rounds[-2]
