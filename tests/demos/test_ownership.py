from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from launcher.ownership import NOBODY, Moved, moved, sample, translate

OWNERS = st.text(alphabet="012", min_size=1, max_size=64)


def test_partitions_of_a_dead_host_are_counted_by_new_owner():
    assert Moved({"0": 2, "1": 1}, 0) == moved("012122", "010110", "2")


def test_partitions_still_on_a_dead_host_are_not_counted():
    assert Moved({"0": 1}, 0) == moved("0122", "0120", "2")


def test_a_partition_that_moved_between_survivors_is_a_bystander():
    assert Moved({"0": 1}, 1) == moved("0012", "0110", "2")


@given(OWNERS, st.integers(1, 100))
def test_sample_has_the_requested_size_and_only_known_owners(owners, cells):
    taken = sample(owners, cells)

    assert cells == len(taken)
    assert set(taken) <= set(owners)


@given(OWNERS)
def test_full_size_sample_equals_the_map(owners):
    assert owners == sample(owners, len(owners))


def test_empty_map_gives_unowned_cells():
    assert NOBODY * 3 == sample("", 3)


def test_unknown_letters_translate_to_unowned():
    assert f"21{NOBODY}" == translate("012", {"0": "2", "1": "1"})
