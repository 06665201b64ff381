from __future__ import annotations

from dataclasses import replace

import pytest
from launcher.checks import broken, check
from launcher.summary import Summary

GOOD = Summary(
    nodes=4,
    hosts=2,
    seconds=20.0,
    trace=None,
    requests=1000,
    distinct_keys=120,
    loads_before_kill=120,
    loads=120,
    slowest_read_s=0.2,
    slowest_load_s=0.05,
    converged_s=1.0,
    detected_s=2.0,
    requests_while_down=50,
    moved_by_process=0,
    loads_by_process=0,
    partitions_moved=4096,
    partitions_orphaned=0,
    bystanders_moved=0,
    cached_before_invalidation=4,
    fresh_after_invalidation=4,
    keys_read_after_kill=120,
    loads_by_host=0,
    rejoined_s=1.0,
)


def names(run):
    return [promise.name for promise in broken(check(run))]


def test_good_run_passes_all_checks():
    assert [] == names(GOOD)


def test_run_without_a_kill_skips_the_failure_checks():
    run = replace(
        GOOD, kill=False, detected_s=None, partitions_moved=None, rejoined_s=None
    )

    assert [] == names(run)
    assert len(check(run)) == len(check(GOOD)) - 5


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"converged_s": None}, "all 4 processes find each other"),
        ({"converged_s": 20.1}, "all 4 processes find each other"),
        ({"loads_before_kill": 121}, "every key is loaded once"),
        ({"loads_before_kill": 119}, "every key is loaded once"),
        ({"loads_before_kill": None}, "every key is loaded once"),
        ({"not_once": ["a x2", "b x0"]}, "every key is loaded once"),
        (
            {"loads_before_kill": 0, "distinct_keys": 0, "keys_read_after_kill": 0},
            "every key is loaded once",
        ),
        ({"failed": 1}, "every read succeeds"),
        ({"wrong": 1}, "every read succeeds"),
        ({"requests": 0}, "every read succeeds"),
        ({"slowest_read_s": 1.6}, "slowest read"),
        ({"moved_by_process": 1}, "a killed process costs no key"),
        ({"loads_by_process": 1}, "a killed process costs no key"),
        ({"loads_by_process": None}, "a killed process costs no key"),
        ({"fresh_after_invalidation": 3}, "an invalidation reaches every host"),
        ({"fresh_after_invalidation": None}, "an invalidation reaches every host"),
        ({"cached_before_invalidation": 3}, "an invalidation reaches every host"),
        ({"loads_by_host": 1}, "a killed host costs no key"),
        ({"loads_by_host": None}, "a killed host costs no key"),
        ({"keys_read_after_kill": 119}, "a killed host costs no key"),
        ({"detected_s": None}, "a killed host is noticed by all"),
        ({"detected_s": 15.1}, "a killed host is noticed by all"),
        ({"partitions_moved": None}, "its partitions move to other hosts"),
        ({"partitions_moved": 0}, "its partitions move to other hosts"),
        ({"partitions_orphaned": 1}, "its partitions move to other hosts"),
        ({"rejoined_s": None}, "restarted processes rejoin"),
        ({"rejoined_s": 20.1}, "restarted processes rejoin"),
        ({"crashed": ["w1"]}, "every process shuts down"),
        ({"forced": ["w1"]}, "every process shuts down"),
        ({"left_behind": [4711]}, "every process shuts down"),
    ],
)
def test_failed_check_is_named(change, name):
    assert [name] == names(replace(GOOD, **change))


def test_failed_check_names_the_keys_and_the_process():
    run = replace(GOOD, not_once=["within:CDG:100 x2"], crashed=["w3"])
    details = " ".join(promise.detail for promise in broken(check(run)))

    assert "within:CDG:100 x2" in details
    assert "w3 ended too early" in details
