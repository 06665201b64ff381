import random
from array import array

import pytest

from meshcache.hashing import PARTITIONS
from meshcache.placement.choices import Choices, score

A = b"\x0a" * 16
B = b"\x0b" * 16
C = b"\x0c" * 16


def differences(before, after):
    pairs = zip(before, after, strict=True)
    return [(old, new) for old, new in pairs if old != new]


def equal(nodes):
    return dict.fromkeys(nodes, 1)


def choices_of(*nodes):
    choices = Choices()
    choices.change(equal(nodes))
    return choices


def test_a_score_is_the_same_in_every_process_and_version():
    assert [score(A, 0), score(A, 1), score(B, 16_383)] == [
        1_891_839_035_937_181_350,
        13_453_019_262_578_438_523,
        1_919_839_755_084_078_574,
    ]


def test_a_single_node_wins_with_a_score_of_zero(monkeypatch):
    monkeypatch.setattr("meshcache.placement.choices.score", lambda _node, _p: 0)

    assert [B] * PARTITIONS == choices_of(B).first


def test_the_first_choice_has_the_highest_score():
    nodes = [A, B, C]

    best = [max(nodes, key=lambda n: score(n, p)) for p in range(PARTITIONS)]

    assert best == choices_of(*nodes).first


def test_adding_a_node_moves_partitions_only_to_it():
    choices = choices_of(A, B)
    before = choices.first.copy()

    choices.change(equal({A, B, C}))

    changed = {new for _, new in differences(before, choices.first)}
    assert {C} == changed


def test_removing_a_node_reassigns_only_its_partitions():
    choices = choices_of(A, B, C)
    before = choices.first.copy()

    choices.change(equal({A, B}))

    changed = {old for old, _ in differences(before, choices.first)}
    assert {C} == changed


def test_incremental_changes_equal_a_fresh_computation():
    ids = [random.Random(7).randbytes(16) for _ in range(9)]
    choices = choices_of(*ids[:6])

    choices.change(equal(ids[3:]))

    assert choices_of(*ids[3:]).first == choices.first


def test_choices_are_emptied_and_refilled_with_the_node_set():
    choices = choices_of(A)

    choices.change({})
    assert {b""} == set(choices.first)

    choices.change(equal({B}))
    assert {B} == set(choices.first)


@pytest.mark.parametrize(("sitting", "coming"), [(A, B), (B, A)])
def test_ties_go_to_the_smaller_id_in_any_order(sitting, coming):
    choices = choices_of(sitting)
    choices._best = array("Q", [score(coming, p) for p in range(PARTITIONS)])

    choices.change(equal({sitting, coming}))

    assert {min(sitting, coming)} == set(choices.first)
