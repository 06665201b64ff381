"""Give the marker `release` to the tests that `release_only.toml` lists."""

from __future__ import annotations

import tomllib
from collections import defaultdict
from pathlib import Path

import pytest

Table = dict[str, dict[str, list[str]]]
"""By file and function, the ids of the variants that run for every change."""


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
