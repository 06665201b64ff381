"""Compiled operations on all partitions, compared with their Python references."""

from __future__ import annotations

import random
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache import sets
from meshcache.engine.partitions.sets import read_flags
from meshcache.hashing import PARTITIONS
from meshcache.placement.choices import contest
from meshcache.sets import differing, held_by, members, tally
from meshcache.store.partitions import expand, pack

NODES = st.binary(min_size=4, max_size=16)


def plain(function):
    """Return the function in Python, whichever is in use."""
    return getattr(function, "__wrapped__", function)


@given(st.lists(NODES, min_size=1, max_size=4), st.randoms())
@pytest.mark.slow
def test_compiled_contest_matches_python(compiled, nodes, rng):
    made = compiled.contest(plain(contest))
    both = [([b""] * PARTITIONS, array("Q", bytes(8 * PARTITIONS))) for _ in "ab"]
    for node in nodes:
        some = sorted(rng.sample(range(PARTITIONS), 200))
        weight = rng.choice([0, 0, 0, 3])
        for function, (first, best) in zip((made, plain(contest)), both, strict=True):
            assert function(node, some, first, best, weight) is None

    assert both[0] == both[1]


def test_contest_scores_all_partitions_in_one_call(compiled):
    made, first = compiled.contest(plain(contest)), [b""] * 1000
    made(b"eightof8", range(1000), first, array("Q", bytes(8000)), 0)

    assert [b"eightof8"] * 1000 == first


@pytest.mark.parametrize("partitions", [[-1], [5], ["x"]])
def test_an_out_of_range_partition_is_rejected(compiled, partitions):
    made = compiled.contest(plain(contest))
    with pytest.raises((IndexError, TypeError)):
        made(b"eightof8", partitions, [b""] * 5, array("Q", bytes(40)), 0)


def test_no_reference_or_memory_leaks(compiled, check_leaks):
    contested = compiled.contest(plain(contest))
    first, best = [b""] * 100, array("Q", bytes(800))

    def work():
        contested(b"a node", range(100), first, best, 0)

    check_leaks(work, first, best)


@given(st.sampled_from([1, 3, 600]), st.integers(0, 2000), st.integers())
def test_compiled_partition_sets_match_python(compiled, hosts, size, seed):
    rng = random.Random(seed)
    # Equal hosts that are not one object, and more of them than are remembered.
    names = [b"", *(b"host %d" % (number // 2) for number in range(hosts))]
    old, new = rng.choices(names, k=size), rng.choices(names, k=size)
    for function, *arguments in (
        (held_by, old, {*names[::3]}),
        (held_by, [*old, None], frozenset(names)),
        (differing, old, new),
        (differing, tuple(old), new),
        (differing, old, new[1:]),
        (tally, old),
    ):
        made = getattr(compiled, plain(function).__name__)(plain(function))

        assert plain(function)(*arguments) == made(*arguments)
    assert [p for p in range(size) if old[p] != new[p]] == members(differing(old, new))


def test_members_ignores_bytes_beyond_the_last_partition():
    assert [*range(PARTITIONS)] == members(sets.ALL + b"\1")


def test_lists_of_members_share_their_numbers():
    """The sender of backups keeps several sets, with about 40,000 numbers in all."""
    assert members(sets.ALL)[-1] is members(sets.ALL)[-1]


@pytest.mark.slow
def test_partition_sets_do_not_leak(compiled, check_leaks):
    host_ids = [b"host %d" % (number % 300) for number in range(600)]

    def work():
        members(held_by(host_ids, {host_ids[0]}))
        differing(host_ids, host_ids)
        tally(host_ids)

    check_leaks(work, host_ids, host_ids[0], sets.EVERY[300])


@pytest.mark.parametrize("kind", "BHIQ")
def test_compiled_set_operations_match_python(compiled, kind):
    rng, top = random.Random(kind), 256 ** array(kind).itemsize - 1
    old, new = (
        array(kind, rng.choices([0, 1, top // 2, top], k=PARTITIONS)).tobytes()
        for _ in range(2)
    )
    some, others = sets.find_words(old, (0,)), sets.find_changed(old, new)
    for function, *arguments in [
        (sets.find_words, old, (1, top)),
        (sets.find_words, old, ()),
        (sets.find_changed, old, new),
        (read_flags, old),
        (sets.both, some, others),
        (sets.without, some, others),
        (pack, members(some)),
        (expand, pack(members(others))),
    ]:
        assert plain(function)(*arguments) == function(*arguments)
    with pytest.raises(IndexError):
        pack([PARTITIONS])
