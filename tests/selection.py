"""Tell the quick tests, the slow ones and those of `release_only.toml` apart."""

from __future__ import annotations

import re
import tomllib
from collections import defaultdict
from pathlib import Path

import pytest

Table = dict[str, dict[str, list[str]]]
"""By file and function, the ids of the variants that run for every change."""

_SLOW_MODULE = re.compile(
    rb"^pytestmark = (\[[^]]*)?pytest\.mark\.slow\b", re.MULTILINE
)


def has_only_slow_tests(path: Path) -> bool:
    """Return whether a file marks all of its tests as slow, without importing it."""
    return path.match("test_*.py") and bool(_SLOW_MODULE.search(path.read_bytes()))


def read_table() -> Table:
    return tomllib.loads(Path(__file__).with_name("release_only.toml").read_text())


def select_release_tests(node_ids: list[str], table: Table) -> set[str]:
    """Return those of the collected tests that only a release must pass."""
    variants = defaultdict(set)
    for node_id in node_ids:
        variants[node_id.partition("[")[0]].add(node_id)
    selected = set()
    for path, functions in table.items():
        for function, ids in functions.items():
            name = f"{path}::{function}"
            kept = {f"{name}[{each}]" for each in ids}
            # If a kept variant was renamed, running all is better than running none.
            if kept <= variants[name]:
                selected |= variants[name] - kept
    return selected


def mark_release_tests(items: list[pytest.Item]) -> None:
    selected = select_release_tests([item.nodeid for item in items], read_table())
    for item in items:
        if item.nodeid in selected and item.get_closest_marker("slow"):
            item.add_marker(pytest.mark.release)
