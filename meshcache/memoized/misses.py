"""Say why a function never hits, if a part of its arguments differs in every call.

Distinct ids or texts are what a cold cache gets, so a whole argument is named only if
it is of a type that clocks and generators make, and the call has other arguments too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from itertools import islice
from typing import Any, Final, final
from uuid import UUID

from meshcache.codec.contents import find_state_reader
from meshcache.codec.keys import encode_in_call
from meshcache.codec.readings import Reading
from meshcache.errors import MeshCacheError
from meshcache.logs import Logger
from meshcache.operations.region import Region

MAX_MISSES: Final = 100
SAMPLES: Final = 10
"""The last of those misses, whose arguments are compared."""
MAX_PARTS: Final = 200
MAX_DEPTH: Final = 4

_log: Final = Logger("meshcache.values")


@final
class MissWatch:
    """Compares the arguments of a function's misses, until its first hit."""

    def __init__(self) -> None:
        self._misses = 0
        self._samples: list[dict[str, int]] = []

    def add(
        self,
        region: Region,
        named: Iterable[tuple[str, object]],
        reading: Reading | None,
    ) -> None:
        """Count a call that may have to load. Threads may lose a count."""
        self._misses += 1
        if not MAX_MISSES - SAMPLES < self._misses <= MAX_MISSES:
            return
        counts = region.counters.as_dict()
        if any(counts[name] for name in ("near", "host", "peer", "unstored")):
            return
        arguments, sample = dict(named), dict[str, int]()
        for name, argument in arguments.items():
            for path, part in islice(_list_parts(name, argument, 0), MAX_PARTS):
                is_suspect = len(arguments) > 1 and isinstance(
                    part, float | datetime | UUID | type
                )
                if path != name or is_suspect or id(part) in (reading or ()):
                    with suppress(MeshCacheError, LookupError):  # It is not in the key.
                        sample[path] = hash(encode_in_call(part, reading))
        self._samples.append(sample)
        if len(self._samples) == SAMPLES:
            self._report(region.label)

    def _report(self, label: str) -> None:
        samples = self._samples
        paths = [
            p for p in samples[0] if len({s.get(p) for s in samples}) == len(samples)
        ]
        if paths:
            _log.warning(
                "%s has had no hit in %d calls, and %s differed in each of the last "
                "%d; if that does not affect the result, leave it out with key= or "
                "ignore=",
                *(label, MAX_MISSES, ", ".join(paths[:5]), SAMPLES),
            )


def _list_parts(path: str, value: Any, depth: int) -> Iterator[tuple[str, object]]:
    """Yield the fields of the records in an argument, or else the argument itself."""
    cls: Any = type(value)
    items: Iterable[tuple[str, object]] = ()
    if depth < MAX_DEPTH and not hasattr(cls, "__cache_key__"):
        if read_state := find_state_reader(cls):
            items = [(f".{name}", item) for name, item in read_state(value).items()]
        elif cls is dict:  # Other keys than identifiers may be private data.
            names = (key for key in value if type(key) is str and key.isidentifier())
            items = [(f"[{key!r}]", value[key]) for key in islice(names, MAX_PARTS)]
        elif (
            cls in {list, tuple} and value and type(value[-1]) not in {int, float, str}
        ):
            items = [("[-1]", value[-1])]
    if not items:
        yield path, value
    for step, item in items:
        yield from _list_parts(path + step, item, depth + 1)
