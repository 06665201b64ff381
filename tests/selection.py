"""Tell the quick tests, the slow ones and those for a release apart."""

from __future__ import annotations

import re
from collections import defaultdict
from pathlib import Path

import pytest

_SLOW_MODULE = re.compile(
    rb"^pytestmark = (\[[^]]*)?pytest\.mark\.slow\b", re.MULTILINE
)


def has_only_slow_tests(path: Path) -> bool:
    """Return whether a file marks all of its tests as slow, without importing it."""
    return path.match("test_*.py") and bool(_SLOW_MODULE.search(path.read_bytes()))


def check_slow_marks(items: list[pytest.Item]) -> None:
    """Refuse a test that neither the quick run nor the long ones would select."""
    for path in {item.path for item in items if not item.get_closest_marker("slow")}:
        if has_only_slow_tests(path):
            raise pytest.UsageError(f"a second pytestmark in {path} hides its slow one")


def mark_release_tests(items: list[pytest.Item]) -> None:
    """Mark as `release` each slow variant that no `release_unless` mark keeps."""
    functions = defaultdict(list)
    for item in items:
        if item.get_closest_marker("release_unless"):
            functions[item.parent, item.originalname].append(item)
    for variants in functions.values():
        rules = [mark.kwargs for mark in variants[0].iter_markers("release_unless")]
        # If a kept variant was renamed, running all is better than running none.
        if not all(_has_all_values(variants, rule) for rule in rules):
            continue
        for item in variants:
            is_kept = any(_matches(item, rule) for rule in rules)
            if not is_kept and item.get_closest_marker("slow"):
                item.add_marker(pytest.mark.release)


def _matches(item: pytest.Function, rule: dict[str, list]) -> bool:
    return all(item.callspec.params[name] in values for name, values in rule.items())


def _has_all_values(variants: list[pytest.Function], rule: dict[str, list]) -> bool:
    return all(
        any(_matches(item, rule | {name: [value]}) for item in variants)
        for name, values in rule.items()
        for value in values
    )
