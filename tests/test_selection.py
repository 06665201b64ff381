"""The table of the tests that only a release must pass."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.selection import read_table, select_release_tests

KILL, PAUSE = "a.py::test_fault[kill]", "a.py::test_fault[pause]"


@pytest.mark.parametrize(
    ("kept", "expected"),
    [(["kill"], {PAUSE}), ([], {KILL, PAUSE}), (["renamed"], set())],
)
def test_only_the_other_variants_of_a_listed_test_are_selected(kept, expected):
    collected = [KILL, PAUSE, "a.py::test_faults", "b.py::test_fault[pause]"]

    assert expected == select_release_tests(collected, {"a.py": {"test_fault": kept}})


def test_every_listed_test_exists():
    for path, functions in read_table().items():
        source = (Path(__file__).parents[1] / path).read_text()
        missing = [name for name in functions if f"def {name}(" not in source]

        assert not missing, f"{path} has changed: update tests/release_only.toml"
