from __future__ import annotations

import random
from itertools import pairwise

from meshcache.membership.seeds import MAX_SEEDS, Seeds
from meshcache.model import Member, NodeId, State


def contacts(seeds: Seeds, until: float, *, alone: bool, answers=False) -> list[float]:
    times = []
    while (at := seeds.deadline()) is not None and at <= until:
        for address in seeds.due(at, alone=alone):
            times.append(at)
            if answers:
                seeds.handle_ack(address, at)
    return times


def gaps(times: list[float]) -> list[float]:
    return [later - sooner for sooner, later in pairwise(times)]


def test_a_silent_seed_is_retried_indefinitely_with_backoff():
    seeds = Seeds(15.0, random.Random(1))
    seeds.replace(["a"], 0.0)

    between = gaps(contacts(seeds, 600.0, alone=False))

    expected = [0.25, 0.5, 1, 2, 4, 8] + [15] * 40
    assert 40 <= len(between)
    for want, gap in zip(expected, between, strict=False):
        assert 0.9 * want <= gap <= 1.1 * want


def test_a_node_without_peers_retries_every_second():
    seeds = Seeds(15.0, random.Random(1))
    seeds.replace(["a"], 0.0)

    assert max(gaps(contacts(seeds, 60.0, alone=True))) <= 1.1


def test_a_responsive_seed_is_contacted_again_at_every_interval():
    seeds = Seeds(15.0, random.Random(1))
    seeds.replace(["a"], 0.0)

    between = gaps(contacts(seeds, 600.0, alone=False, answers=True))

    assert 36 <= len(between)
    assert all(13.5 <= gap <= 16.5 for gap in between)


def test_new_seeds_are_due_at_once_and_known_ones_keep_their_schedule():
    seeds = Seeds(15.0, random.Random(1))
    seeds.replace(["a"], 0.0)
    seeds.due(0.0, alone=False)
    seeds.handle_ack("a", 0.0)
    seeds.replace(["a", "b"], 5.0)

    assert ["b"] == seeds.due(5.0, alone=False)


def test_seeds_that_discovery_no_longer_names_are_dropped():
    seeds = Seeds(15.0, random.Random(1))
    seeds.replace(["a"], 0.0)
    seeds.replace([], 1.0)

    assert seeds.deadline() is None


def test_seeds_are_bounded_and_deduplicated():
    seeds = Seeds(15.0, random.Random(1))
    seeds.replace(["a", "a", *map(str, range(1000))], 0.0)

    assert MAX_SEEDS == len(seeds.due(0.0, alone=True))


def test_only_the_seeds_on_the_machine_of_a_member_that_has_gone_are_due_early():
    seeds = Seeds(15.0, random.Random(1))
    seeds.replace(["10.0.0.1:7946", "10.0.0.2:7946"], 0.0)
    for address in seeds.due(0.0, alone=False):
        seeds.handle_ack(address, 0.0)
    gone = Member(NodeId(bytes(16)), 1, 0, State.LEFT, "10.0.0.2:17950", "", "pod", 0)

    seeds.retry(gone, 1.0)

    assert ["10.0.0.2:7946"] == seeds.due(2.0, alone=False)
