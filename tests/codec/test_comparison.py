"""Values are compared by content, whatever their `==` says."""

from __future__ import annotations

from collections import deque
from copy import deepcopy
from datetime import UTC, datetime
from decimal import Decimal
from itertools import product

from meshcache.operations.loads.audit import have_same_content


class Model:
    __hash__ = None

    def __init__(self, name):
        self.name, self.cycle = name, self

    def __eq__(self, other):
        return True


def test_each_value_matches_only_its_copy():
    values = [
        None,
        1,
        True,
        1.0,
        "1",
        b"1",
        [1],
        (1,),
        [1, 2],
        {1},
        {2},
        {1: 1},
        {1: 2},
    ]
    values += [{2: 1}, Model("a"), Model("b"), deque([1]), deque([2]), int, str]
    values += [Decimal(1), Decimal(2), *(datetime(y, 1, 1, tzinfo=UTC) for y in (1, 2))]

    for left, right in product(values, repeat=2):
        assert (left is right) == have_same_content([left], deepcopy([right]))


def test_order_and_nan_make_no_difference():
    assert have_same_content({1: float("nan"), 2: {0, 8}}, {2: {8, 0}, 1: float("nan")})
