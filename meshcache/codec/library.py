"""Classes of the standard library and of data libraries that need no registration.

Classes are matched by name, so a module is imported only when a value needs it.
Decoding imports no modules except those named here and in `zones`, and never pandas,
polars or pyarrow.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshcache.codec import arrays, arrow, dataframes
from meshcache.codec.classes import get_imported
from meshcache.codec.converters import Converter, Kind
from meshcache.codec.zones import (
    is_library_zone,
    pack_library_zone,
    unpack_library_zone,
)

if TYPE_CHECKING:
    from collections.abc import Callable


_IMPORTABLE_MODULES: Final = frozenset({"http", "markupsafe"})
"""Modules that decoding may import for their subclasses of built-in types."""

_NEVER_IMPORTED: Final = frozenset({"pandas", "polars", "pyarrow"})
"""Libraries whose values are misses until the application has imported them."""


class _Conversion(NamedTuple):
    """Functions that turn an instance into a payload, and back."""

    to_payload: Callable[[Any], object]
    from_payload: Callable[[type[Any], Any], object]


def _construct(cls: type[Any], parts: Any, *types: Any) -> object:
    """Call *cls* with stored arguments, if they have these *types*.

    Others can make a constructor allocate without bound, as `bytearray(2**40)` does.
    """
    if type(parts) is not list or len(parts) != len(types):
        raise ValueError(f"the stored {cls.__name__} is malformed")
    if not all(map(isinstance, parts, types)):
        raise ValueError(f"the stored {cls.__name__} has parts of the wrong type")
    return cls(*parts)


def _convert_as(to_payload: Callable[[Any], object], kind: type[Any]) -> _Conversion:
    return _Conversion(to_payload, lambda cls, part: _construct(cls, [part], kind))


def _convert_by_constructor(
    to_payload: Callable[[Any], list[object]], *types: object
) -> _Conversion:
    return _Conversion(to_payload, lambda cls, parts: _construct(cls, parts, *types))


def _convert_singleton(module: str, name: str) -> _Conversion:
    return _Conversion(lambda _: None, lambda *_: getattr(get_imported(module), name))


_TEXT: Final = _convert_as(str, str)
_ZONE: Final = "datetime:tzinfo"
_NUMBER: Final = "numpy:generic"


def _dump_ordered_dict(value: Any) -> object:
    if vars(value):
        raise ValueError(
            f"the OrderedDict's attribute {min(vars(value))!r} would be lost"
        )
    return dict(value)


# --- defaultdict -----------------------------------------------------------------

_FACTORIES: Final = {
    each.__name__: each
    for each in (bool, int, float, complex, str, bytes, list, tuple, dict, set)
}


def _dump_defaultdict(value: Any) -> object:
    factory = value.default_factory
    name = getattr(factory, "__name__", "")
    if factory is not None and _FACTORIES.get(name) is not factory:
        raise ValueError(
            f"the defaultdict's factory {name or factory!r} is not a built-in class; "
            "convert the value with dict()"
        )
    return [name if factory else None, dict.copy(value)]


def _load_defaultdict(cls: type[Any], parts: Any) -> object:
    name, items = parts
    factory = None if name is None else _FACTORIES[name]
    return _construct(cls, [factory, items], object, dict)


# --- the table -------------------------------------------------------------------

_ARRAYS: Final[dict[str, _Conversion]] = {
    "numpy:ndarray": _Conversion(arrays.dump_array, arrays.load_array),
    "pandas:DataFrame": _Conversion(dataframes.dump_frame, dataframes.load_frame),
    "pandas:Series": _Conversion(dataframes.dump_series, dataframes.load_series),
    "pandas:RangeIndex": _Conversion(
        dataframes.dump_range_index, dataframes.load_range_index
    ),
    "pandas:MultiIndex": _Conversion(
        dataframes.dump_multi_index, dataframes.load_multi_index
    ),
    **{
        f"pandas:{kind}Index": _Conversion(dataframes.dump_index, dataframes.load_index)
        for kind in ("", "Categorical", "Datetime", "Interval", "Period", "Timedelta")
    },
    "polars:DataFrame": _Conversion(arrow.dump_polars_frame, arrow.load_polars_frame),
    "polars:Series": _Conversion(arrow.dump_polars_series, arrow.load_polars_series),
    "pyarrow:Table": _Conversion(arrow.dump_table, arrow.load_table),
    "pyarrow:RecordBatch": _Conversion(arrow.dump_table, arrow.load_table),
}

_CONVERSIONS: Final[dict[str, _Conversion]] = {
    "builtins:bytearray": _convert_as(bytes, bytes),
    "builtins:range": _convert_by_constructor(
        lambda value: [value.start, value.stop, value.step], int, int, int
    ),
    "collections:OrderedDict": _convert_as(_dump_ordered_dict, dict),
    "collections:defaultdict": _Conversion(_dump_defaultdict, _load_defaultdict),
    "collections:deque": _convert_by_constructor(
        lambda value: [list(value), value.maxlen], list, int | None
    ),
    "fractions:Fraction": _convert_by_constructor(
        lambda value: [value.numerator, value.denominator], int, int
    ),
    "time:struct_time": _convert_by_constructor(
        lambda value: list(value.__reduce__()[1]), tuple, dict
    ),
    **dict.fromkeys(
        [
            f"pathlib:{pure}{system}Path"
            for pure in ("", "Pure")
            for system in ("Posix", "Windows")
        ],
        _TEXT,
    ),
    **dict.fromkeys(
        [
            f"ipaddress:IPv{version}{kind}"
            for version in (4, 6)
            for kind in ("Address", "Interface", "Network")
        ],
        _TEXT,
    ),
    _ZONE: _Conversion(pack_library_zone, lambda _cls, data: unpack_library_zone(data)),
    _NUMBER: _Conversion(arrays.dump_scalar, arrays.load_scalar),
    "pandas:Timestamp": _Conversion(
        dataframes.dump_timestamp, dataframes.load_timestamp
    ),
    "pandas:Timedelta": _Conversion(
        dataframes.dump_timedelta, dataframes.load_timedelta
    ),
    "pandas:Period": _Conversion(dataframes.dump_period, dataframes.load_period),
    "pandas:Interval": _convert_by_constructor(
        lambda value: [value.left, value.right, value.closed], object, object, str
    ),
    "pandas:NaTType": _convert_singleton("pandas", "NaT"),
    "pandas:NAType": _convert_singleton("pandas", "NA"),
    **_ARRAYS,
}


def find_library_converter(cls: type[Any]) -> Converter | None:
    """Return the converter for *cls*, if it is a supported library class."""
    module = cls.__module__
    if module == "numpy" and sys.modules[module].generic in cls.__mro__:
        return _make_converter(cls, _NUMBER)
    if is_library_zone(cls):
        return _make_converter(cls, _ZONE)
    # Since 3.13 the classes of pathlib have another module, and they may move again.
    name = f"{module.partition('.')[0]}:{cls.__qualname__}"
    converter = _make_converter(cls, name) if name in _CONVERSIONS else None
    return converter if converter is None or _import_class(name) is cls else None


def is_array(name: str) -> bool:
    """Return whether *name* is a class of arrays, frames or indexes."""
    return name in _ARRAYS


def is_immutable(name: str) -> bool:
    """Return whether *name* is an immutable library class, usable in a key."""
    mutable = *_ARRAYS, "builtins:bytearray", "collections:"
    return name in _CONVERSIONS and not name.startswith(mutable)


def find_library_converter_by_name(name: str) -> Converter | None:
    """Return the converter for a class by its name, importing its module if needed."""
    return _make_converter(_import_class(name), name) if name in _CONVERSIONS else None


def import_allowed_module(name: str) -> None:
    """Import the module of the class *name*, if it is on the allow list."""
    module = name.partition(":")[0]
    if module in _IMPORTABLE_MODULES:
        import_module(module)


def _import_class(name: str) -> type[Any]:
    module, _, qualified = name.partition(":")
    library = (
        get_imported(module) if module in _NEVER_IMPORTED else import_module(module)
    )
    cls: type[Any] = (
        type(getattr(library, qualified.removesuffix("Type")))  # NA or NaT
        if qualified.endswith("Type")
        else getattr(library, qualified)
    )
    return cls


def _make_converter(cls: type[Any], name: str) -> Converter:
    to_payload, from_payload = _CONVERSIONS[name]
    return Converter(
        cls, name, Kind.CUSTOM, to_payload, lambda payload: from_payload(cls, payload)
    )
