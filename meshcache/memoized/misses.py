"""Say why a function never hits, if a part of its arguments differs in every call.

Distinct ids and texts are what any cold cache gets. So only the values that a caller
need not have chosen are compared: those of default factories, private attributes, and
fields that the constructor does not take.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final, final

from meshcache.codec.contents import find_state_reader
from meshcache.codec.converters import get_model_fields
from meshcache.codec.keys import encode_key
from meshcache.codec.types import CONTAINER_TYPES, NATIVE_TYPES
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
        self._samples: list[dict[str, bytes]] = []

    def add(self, region: Region, names: Iterable[str], values: Iterable[Any]) -> None:
        """Count a call that may have to load. Threads may lose a count."""
        self._misses += 1
        if not MAX_MISSES - SAMPLES < self._misses <= MAX_MISSES:
            return
        counts = region.counters.as_dict()
        has_hit = any(counts[name] for name in ("near", "host", "peer"))
        if has_hit or counts["unstored"] > MAX_MISSES // 2:
            return
        sample: dict[str, bytes] = {}
        for name, argument in zip(names, values, strict=False):
            for path, part in islice(_list_parts(name, argument, 0), MAX_PARTS):
                with suppress(MeshCacheError):  # It is long.
                    sample[path] = encode_key(part)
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
    """Yield the generated values of the records in an argument, with their paths."""
    cls: Any = type(value)
    if depth > MAX_DEPTH or hasattr(cls, "__cache_key__"):
        return
    if cls in {list, tuple} and value:
        yield from _list_parts(f"{path}[-1]", value[-1], depth + 1)
    elif read_state := find_state_reader(cls):
        state = read_state(value)
        for name, item in (state | (state.get("__pydantic_private__") or {})).items():
            if type(item) not in NATIVE_TYPES - CONTAINER_TYPES:
                yield from _list_parts(f"{path}.{name}", item, depth + 1)
            elif _may_be_generated(value, name):
                yield f"{path}.{name}", item


def _may_be_generated(record: Any, name: str) -> bool:
    cls = type(record)
    fields = (
        get_model_fields(cls)
        or getattr(cls, "__dataclass_fields__", None)
        or {field.name: field for field in getattr(cls, "__attrs_attrs__", ())}
    )
    if name not in fields or name.startswith("_"):
        return bool(fields)
    default = fields[name].default
    factory = getattr(
        fields[name], "default_factory", getattr(default, "factory", None)
    )
    if callable(factory):  # Only pydantic records whether the caller has passed it.
        return name not in getattr(record, "__pydantic_fields_set__", ())
    return getattr(fields[name], "init", None) is False
