"""Decides which functions a commit clears, since a clear costs all hosts their copies.

A function that lists a written table needs no clear, because its results have that
table's tag. There are two exceptions. A result from 0.13's `set` has no such tag. Nor
has one from before the deploy that added `depends_on`, so each process clears once.

A write to a many-to-many table clears each function that lists an end of it, unless the
function has `arguments` and the record of tables shows that it has never read a link. A
load that has not queried the listed end counts as having read them (`TableReader.end`),
and so does a `set`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final, final

from meshcache.integrations.orm.dependencies import Dependency
from meshcache.integrations.orm.invalidations import BatchedWrite
from meshcache.integrations.orm.tables import (
    Reading,
    Record,
    Use,
    open_record,
)
from meshcache.operations.steps import Steps
from meshcache.runtime.runtime import Runtime


@final
class Clears:
    """The clears of one commit.

    Args:
        tables: the written ones, each with the dependencies that list it.
        links: the written many-to-many tables, with the dependencies of their ends.

    Attributes:
        due: the dependencies whose functions must be cleared.
        tagged: those that list a table without `arguments`.
    """

    def __init__(
        self,
        tables: Mapping[str, Collection[Dependency]],
        links: Mapping[str, Collection[Dependency]],
    ) -> None:
        self._links = links
        self._linked = {each for listing in links.values() for each in listing}
        listed = (each for listing in tables.values() for each in listing)
        self.tagged: Final = {each for each in listed if each.arguments is None}
        self.due: Final = self._linked | self.tagged

    def spare_functions(
        self, records: Mapping[Runtime | None, Record | None]
    ) -> Iterator[BatchedWrite]:
        """Yield the writes that remove from `due` what needs no clear."""
        for dependency in [*self.due]:
            source = open_record(dependency.function.region.node_source)
            runtime = source.attach()
            record = records.get(runtime)
            if runtime and record and self._may_spare(dependency, record):
                yield BatchedWrite(runtime, self._spare(dependency, runtime))

    def _may_spare(self, dependency: Dependency, record: Record) -> bool:
        if dependency.arguments is None:
            return dependency.was_cleared and dependency not in self._linked
        name = dependency.function.region.name
        # One that lists the link with `arguments` has its calls queued.
        wanted = (Reading(link, name, Use.TABLE) for link in self._links)
        return name in record.functions and record.readings.isdisjoint(wanted)

    def _spare(self, dependency: Dependency, runtime: Runtime) -> Steps[None]:
        if not (yield from dependency.function.may_have_set_results(runtime)):
            self.due.remove(dependency)

    def note_sent(self) -> None:
        """Note that the functions in `due` have been cleared."""
        for dependency in self.due:
            dependency.was_cleared = True
