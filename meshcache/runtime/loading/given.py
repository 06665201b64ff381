"""What a load under `depends_on` has got without a query of its own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, final

MAX_SOURCES: Final = 3


class ObjectCheck(Protocol):
    """What a load has read from the objects of one ORM that it has not fetched."""

    @property
    def is_due(self) -> bool:
        """Whether it has read anything since the last `run`."""

    def run(self) -> None:
        """Give the running load the tags; keep it private if an object is outdated."""

    def call_from_task(self, function: Callable[[], None], /) -> Awaitable[Any]:
        """Call *function* where a task can query."""


@final
@dataclass(slots=True)
class Given:
    """Belongs to one load, and is shared by its parts.

    Attributes:
        created: the ids of the objects that were created while it ran. An older object
            cannot have one of them.
        checks: by their class.
        missed: the tags of the keys that it has found absent, and may fill.
        sources: some of what it follows apart from its queries, for a warning.
    """

    created: set[int] = field(default_factory=set)
    checks: dict[type, ObjectCheck] = field(default_factory=dict)
    missed: set[int] = field(default_factory=set)
    sources: set[str] = field(default_factory=set)

    def add_source(self, description: str) -> None:
        """Note something that can invalidate the result."""
        if len(self.sources) < MAX_SOURCES:
            self.sources.add(description)
