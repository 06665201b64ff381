# The expected value stands on the left here.

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshcache.hashing import PARTITIONS
from meshcache.placement.choices import Choices, score
from meshcache.placement.placement import MAX_HOSTS, balance, capacity


def seated(choices, seats):
    """Seat all partitions where each node has so many seats."""
    return balance(choices, dict.fromkeys(choices.hosts, seats))


def choices_of(nodes):
    choices = Choices()
    choices.change(dict.fromkeys(nodes, 1))
    return choices


def ids(seed, n):
    rng = random.Random(seed)
    return [rng.randbytes(16) for _ in range(n)]


def greedy(nodes, seats):
    """The same seats by another road: the best-matched pair of all goes first."""
    owners = [None] * PARTITIONS
    free = dict.fromkeys(nodes, seats)
    pairs = ((score(node, p), p, node) for node in nodes for p in range(PARTITIONS))
    for _, partition, node in sorted(pairs, reverse=True):
        if owners[partition] is None and free[node]:
            owners[partition] = node
            free[node] -= 1
    return owners


@pytest.mark.parametrize("nodes", range(1, 65))
def test_up_to_64_nodes_the_limit_is_a_tenth_above_the_mean(nodes):
    assert 10 * nodes * capacity(nodes) <= 11 * PARTITIONS


def test_the_total_capacity_always_covers_all_partitions():
    short = [n for n in range(1, MAX_HOSTS + 1) if n * capacity(n) < PARTITIONS]

    assert [] == short


def test_adding_a_node_never_raises_the_capacity_of_another():
    seats = [capacity(nodes) for nodes in range(1, MAX_HOSTS + 1)]

    assert sorted(seats, reverse=True) == seats


def test_beyond_64_nodes_the_limit_is_in_standard_deviations():
    assert [281, 146, 76, 22, 4] == [capacity(n) for n in (64, 128, 256, 1024, 8192)]


def test_too_many_nodes_are_refused():
    with pytest.raises(AssertionError):
        capacity(MAX_HOSTS + 1)


def test_with_enough_capacity_every_partition_gets_its_first_choice():
    choices = choices_of(ids(1, 4))

    assert choices.first == seated(choices, PARTITIONS)


def test_insufficient_capacity_is_refused():
    with pytest.raises(AssertionError):
        seated(choices_of(ids(1, 4)), PARTITIONS // 4 - 1)


def test_an_exact_capacity_is_used_completely():
    counts = Counter(seated(choices_of(ids(2, 4)), PARTITIONS // 4))

    assert [PARTITIONS // 4] * 4 == list(counts.values())


@pytest.mark.slow
@settings(max_examples=6, deadline=None, derandomize=True)
@given(st.integers(2, 5), st.integers(0, 40), st.integers(0, 2**32))
def test_the_highest_scoring_pair_is_assigned_first(nodes, spare, seed):
    names = ids(seed, nodes)
    seats = -(-PARTITIONS // nodes) + spare

    assert greedy(names, seats) == seated(choices_of(names), seats)
