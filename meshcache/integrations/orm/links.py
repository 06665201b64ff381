"""Decides which functions a write to a many-to-many table clears.

It clears each that lists an end of that table, unless the function has `arguments` and
the record of tables shows that it has never read a link. A load that has not queried
the listed end counts as having read them (`TableReader.end`), and so does a `set`.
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
class LinkWrite:
    """The many-to-many tables that one commit has written, with their dependencies.

    Attributes:
        due: those whose functions must be cleared.
    """

    def __init__(self, links: Mapping[str, Collection[Dependency]]) -> None:
        self._links = links
        self.due: Final = {each for listing in links.values() for each in listing}

    def spare_functions(
        self, records: Mapping[Runtime | None, Record | None]
    ) -> Iterator[BatchedWrite]:
        """Yield the writes that remove from `due` what has read none of the links."""
        for dependency in [each for each in self.due if each.arguments is not None]:
            source = open_record(dependency.function.region.node_source)
            runtime = source.attach()
            record = records.get(runtime)
            if runtime and record and not self._may_have_read(dependency, record):
                yield BatchedWrite(runtime, self._spare(dependency, runtime))

    def _may_have_read(self, dependency: Dependency, record: Record) -> bool:
        name = dependency.function.region.name
        # One that lists the link with `arguments` has its calls queued.
        wanted = (Reading(link, name, Use.TABLE) for link in self._links)
        return name not in record.functions or not record.readings.isdisjoint(wanted)

    def _spare(self, dependency: Dependency, runtime: Runtime) -> Steps[None]:
        if not (yield from dependency.function.may_have_set_results(runtime)):
            self.due.remove(dependency)
