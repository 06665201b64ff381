"""Finds the databases among which an application chooses at random, or in turn.

It takes them for copies of each other, so its callers can share their results. That
holds for one model only: each tenant's database may have a copy of the countries.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

MAX_CHOICES: Final = 65_536
SAMPLES: Final = 24
"""Of three replicas, that many choices miss one in fewer than two of 10,000 cases."""


@final
class Equivalents:
    """One name for each group of interchangeable databases. Thread-safe."""

    def __init__(self) -> None:
        self._names: dict[tuple[str, str], str] = {}

    def choose(self, model: str, ask: Callable[[], str]) -> str:
        """Return the group of the database that *ask* chooses for the caller."""
        name = ask()
        if (group := self._names.get((model, name))) is not None:
            return group
        chosen = {name, *(ask() for _ in range(SAMPLES))}
        group = min(self._names.get((model, each), each) for each in chosen)
        if len(self._names) >= MAX_CHOICES:
            self._names = {}
        self._names |= {(model, each): group for each in chosen}
        return group
