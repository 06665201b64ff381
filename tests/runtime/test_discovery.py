"""The discovery thread rests while nothing changes, and still misses nothing."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from meshcache.config import Config
from meshcache.discovery.directory import Directories
from meshcache.model import NodeId
from meshcache.runtime import discovery

INTERVAL = 0.5


@pytest.fixture
def run_rounds(tmp_path, monkeypatch):
    """Run a minute of rounds on a simulated clock, with an action before some."""
    path, now = tmp_path / "user" / "cluster", 0.0
    monkeypatch.setattr(discovery, "monotonic", lambda: now)
    ours, theirs = Directories([path]), Directories([path])
    ours.register(NodeId(b"a" * 16), 1, "127.0.0.1:1", 1, 9)

    def run(actions, has_work=lambda _now: False):
        log = SimpleNamespace(thorough=[], found=[], died=[])

        def on_scan(is_thorough):
            log.thorough += [now] if is_thorough else []
            return has_work(now)

        def sleep(timeout):
            nonlocal now
            now += timeout
            actions.get(now, id)(theirs)
            thread._stopped = now >= 60

        thread = discovery.DiscoveryThread(
            Config(directory_interval=INTERVAL),
            ours,
            lambda addresses, _: log.found.append((now, addresses)),
            lambda record: log.died.append((now, record.address)),
            on_scan,
        )
        thread._stop, thread._registered = SimpleNamespace(acquire=sleep), True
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
    assert discovery.MAX_THOROUGH_INTERVAL == rounds[-1] - rounds[-2]


def test_a_sibling_that_is_killed_is_noticed_in_the_next_round(run_rounds):
    log = run_rounds({0.5: join, 41.0: Directories.abandon_after_fork})

    assert [(41.0, "127.0.0.1:2")] == log.died


def test_a_new_sibling_is_noticed_in_the_next_round(run_rounds, tmp_path, until):
    def join_in_a_later_tick(directory):
        changed = (tmp_path / "user" / "cluster").stat().st_ctime_ns
        probe = tmp_path / "probe"
        until(lambda: probe.touch() or probe.stat().st_ctime_ns > changed)
        join(directory)

    assert (41.0, ["127.0.0.1:2"]) == run_rounds({41.0: join_in_a_later_tick}).found[-1]


def test_rounds_stay_thorough_while_there_is_work(run_rounds):
    rounds = run_rounds({}, lambda now: now > 50).thorough

    assert INTERVAL == rounds[-1] - rounds[-2]
