"""Time zones of pydantic, pytz and dateutil, as a class name and its arguments.

A zone is decoded as an instance of the same class, since the classes differ in their
arithmetic and their methods. A library is imported only to decode one of its zones.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import tzinfo
from importlib import import_module
from typing import Any, Final

ZONE_NAME: Final = re.compile(r"(?=.{1,255}\Z)[A-Za-z0-9_+-]+(/[A-Za-z0-9_+-]+)*")
"""An IANA zone name. Libraries open a file of that name, so it must have no dots."""

_LIBRARIES: Final = frozenset({"pydantic_core", "pytz", "dateutil"})


def is_library_zone(cls: type) -> bool:
    """Return whether *cls* is a time zone class of one of the supported libraries."""
    return issubclass(cls, tzinfo) and cls.__module__.partition(".")[0] in _LIBRARIES


def pack_library_zone(zone: tzinfo) -> bytes:
    """Encode a zone; raise ValueError if it would decode to a different zone."""
    if type(zone).__name__ == "TzInfo":  # pydantic makes one for each datetime.
        return b'["TzInfo",%d]' % _offset_seconds(zone)
    kind, *arguments = description = _describe_zone(zone)
    try:
        rebuilt = _BUILDERS[kind](*arguments)
    except LookupError:
        rebuilt = None
    if type(rebuilt) is not type(zone) or (rebuilt is not zone and rebuilt != zone):
        raise ValueError(
            f"other processes cannot rebuild the time zone {zone!r}; convert it to "
            "zoneinfo.ZoneInfo"
        )
    return json.dumps(description, separators=(",", ":")).encode()


def unpack_library_zone(data: bytes) -> tzinfo:
    """Decode a zone; raise if it is malformed or unknown on this host."""
    kind, *arguments = json.loads(data)
    zone = _BUILDERS[kind](*arguments)
    if not isinstance(zone, tzinfo):
        raise ValueError("the time zone is unknown on this host")  # noqa: TRY004
    return zone


def _describe_zone(zone: Any) -> list[Any]:
    cls = type(zone)
    if cls.__module__ == "pytz.tzfile":
        # A zone has one instance for each offset in its history.
        return ["pytz", *zone.__reduce__()[1]]
    read_arguments = _ARGUMENTS.get(cls.__name__, lambda _: [])
    return [cls.__name__, *read_arguments(zone)]


def _offset_seconds(zone: Any) -> int:
    return int(zone.utcoffset(None).total_seconds())


def _describe_local_zone(zone: Any) -> list[Any]:
    state = vars(zone)
    offsets = state["_std_offset"], state["_dst_offset"]
    return [*state["_tznames"], *(offset.total_seconds() for offset in offsets)]


def _build_local_zone(*description: object) -> object:
    """Return dateutil's local zone, if this host is in the zone of the writer."""
    zone = _dateutil().tzlocal()
    return zone if _describe_local_zone(zone) == list(description) else None


def _check_name(name: str) -> str:
    if not ZONE_NAME.fullmatch(name):
        raise LookupError("the time zone name is not an IANA zone name")
    return name


def _dateutil() -> Any:
    return import_module("dateutil.tz")


_ARGUMENTS: Final[dict[str, Callable[[Any], list[Any]]]] = {
    "_FixedOffset": lambda zone: [_offset_seconds(zone) // 60],
    "tzoffset": lambda zone: [zone.tzname(None), _offset_seconds(zone)],
    "tzfile": lambda zone: [vars(zone)["_filename"].rpartition("zoneinfo/")[2]],
    "tzstr": lambda zone: [vars(zone)["_s"]],
    "tzlocal": _describe_local_zone,
}
_BUILDERS: Final[dict[str, Callable[..., object]]] = {
    "TzInfo": lambda seconds: import_module("pydantic_core").TzInfo(seconds),
    "UTC": lambda: import_module("pytz").UTC,
    "_FixedOffset": lambda minutes: import_module("pytz").FixedOffset(minutes),
    "pytz": lambda name, *offset: import_module("pytz.tzinfo").unpickler(
        _check_name(name), *offset
    ),
    "tzutc": lambda: _dateutil().UTC,
    "tzoffset": lambda name, seconds: _dateutil().tzoffset(name, seconds),
    "tzfile": lambda name: _dateutil().gettz(_check_name(name)),
    "tzstr": lambda rule: _dateutil().tzstr(rule),
    "tzlocal": _build_local_zone,
}
