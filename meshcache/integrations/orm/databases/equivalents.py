"""Finds the databases among which an application chooses at random, or in turn.

It takes them for copies of each other, so its callers can share their results.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

MAX_DATABASES: Final = 4096
SAMPLES: Final = 24
"""Of three replicas, that many choices miss one in fewer than two of 10,000 cases."""


@final
class Equivalents:
    """One name for each group of interchangeable databases. Thread-safe."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def choose(self, ask: Callable[[], str]) -> str:
        """Return the group of the database that *ask* chooses for the caller."""
        name = ask()
        if (group := self._names.get(name)) is not None:
            return group
        chosen = {name, *(ask() for _ in range(SAMPLES))}
        group = min(self._names.get(each, each) for each in chosen)
        if len(self._names) >= MAX_DATABASES:
            self._names = {}
        self._names |= dict.fromkeys(chosen, group)
        return group
