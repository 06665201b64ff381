"""The protocol page names code and tests that exist, and every transition."""

from __future__ import annotations

import re
from itertools import product
from pathlib import Path

from meshcache.store.partitions import TRANSITIONS

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs/internals/protocol.md").read_text(encoding="utf-8")


def list_definitions(path: Path) -> list[str]:
    return re.findall(r"(?m)(?:^ *def |^class |^(?=\w+:))(\w+)", path.read_text())


def test_the_named_code_exists():
    places = re.findall(r"`([\w/]+\.py):?(\w*)`", PAGE)

    assert places
    for path, name in places:
        assert name in {"", *list_definitions(ROOT / "meshcache" / path)}, path


def test_the_named_tests_exist():
    named = {*re.findall(r"`(test_\w+)`", PAGE)}
    files = (ROOT / "tests/engine").rglob("test_*.py")

    assert named
    assert set() == named.difference(*map(list_definitions, files))


def test_the_table_has_exactly_the_transitions_of_the_store():
    table = PAGE.partition("| from | to | cause |\n")[2].partition("\n\n")[0]
    find_states = re.compile(r"[A-Z]+").findall
    rows = (map(find_states, line.split("|")[1:3]) for line in table.splitlines())

    assert {pair for row in rows for pair in product(*row)} == {
        (old.name, new.name) for (old, _), new in TRANSITIONS.items() if old is not new
    }
