"""`release_unless` leaves the other variants of a test to a release."""

from __future__ import annotations

from itertools import product
from types import SimpleNamespace

import pytest

from tests.selection import mark_release_tests

unless = pytest.mark.release_unless
ALL = ["kill-0", "kill-1", "pause-0", "pause-1"]


def list_kept_variants(parent: pytest.Collector, marks: list) -> list[str]:
    items = []
    for fault, seed in product(["kill", "pause"], [0, 1]):
        item = pytest.Function.from_parent(
            parent, name=f"{fault}-{seed}", originalname="test", callobj=lambda: None
        )
        item.callspec = SimpleNamespace(params={"fault": fault, "seed": seed})
        for mark in marks:
            item.add_marker(mark)
        items.append(item)
    mark_release_tests(items)
    return [item.name for item in items if not item.get_closest_marker("release")]


@pytest.mark.parametrize(
    ("marks", "kept"),
    [
        ([], ALL),
        ([unless(fault=["kill"])], ["kill-0", "kill-1"]),
        ([unless(fault=["kill"], seed=[1])], ["kill-1"]),
        ([unless(fault=["kill"]), unless(seed=[1])], ["kill-0", "kill-1", "pause-1"]),
        ([unless(fault=["kill", "renamed"])], ALL),
    ],
)
def test_the_named_variants_run_for_every_change(request, marks, kept):
    assert kept == list_kept_variants(request.node.parent, [pytest.mark.slow, *marks])


def test_a_quick_variant_runs_for_every_change(request):
    assert ALL == list_kept_variants(request.node.parent, [unless(fault=["kill"])])
