"""Classes of the standard library and of numpy that need no registration.

Classes are matched by name, so a module is imported only when a value needs it.
Decoding imports no modules except those named here and in `zones`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshcache.codec.converters import Converter, Kind
from meshcache.codec.zones import (
    is_library_zone,
    pack_library_zone,
    unpack_library_zone,
)

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "find_library_converter",
    "find_library_converter_by_name",
    "import_allowed_module",
    "is_immutable",
]

_IMPORTABLE_MODULES: Final = frozenset({"http", "markupsafe"})
"""Modules that decoding may import for their subclasses of built-in types."""


class _Conversion(NamedTuple):
    """Functions that turn an instance into a payload, and back."""

    to_payload: Callable[[Any], object]
    from_payload: Callable[[type[Any], Any], object]


def _convert_by_constructor(to_payload: Callable[[Any], list[object]]) -> _Conversion:
    return _Conversion(to_payload, lambda cls, parts: cls(*parts))


_TEXT: Final = _Conversion(str, lambda cls, text: cls(text))
_ZONE: Final = "datetime:tzinfo"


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
    return cls(None if name is None else _FACTORIES[name], items)


# --- numpy -----------------------------------------------------------------------

_ARRAY: Final = "numpy:ndarray"
_NUMBER: Final = "numpy:generic"


def _describe_dtype(dtype: Any) -> object:
    formats = import_module("numpy.lib.format")
    described = formats.dtype_to_descr(dtype)
    if dtype.hasobject or formats.descr_to_dtype(described) != dtype:
        raise ValueError(f"the numpy dtype {dtype} holds Python objects; use .tolist()")
    return described


def _parse_dtype(described: object) -> Any:
    dtype = import_module("numpy.lib.format").descr_to_dtype(described)
    if dtype.hasobject:
        raise ValueError(f"the stored dtype {described!r} holds Python objects")
    return dtype


def _dump_array(value: Any) -> object:
    columns = value.flags.f_contiguous and not value.flags.c_contiguous
    order = "F" if columns else "C"
    return [
        _describe_dtype(value.dtype),
        list(value.shape),
        order,
        value.tobytes(order),
    ]


def _load_array(cls: type[Any], parts: Any) -> object:
    described, shape, order, data = parts
    value = cls(shape, _parse_dtype(described), data, order=order)
    if value.nbytes != len(data):
        raise ValueError("the stored numpy data does not match the array's shape")
    return value.copy(order)  # An array backed by bytes is read-only.


def _dump_number(value: Any) -> object:
    if isinstance(value, str | bytes) and value[-1:] in {"\0", b"\0"}:
        raise ValueError("numpy drops trailing NUL characters; use str or bytes")
    return [_describe_dtype(value.dtype), value.tobytes()]


def _load_number(_cls: type[Any], parts: Any) -> object:
    described, data = parts
    return import_module("numpy").ndarray((), _parse_dtype(described), data).copy()[()]


# --- the table -------------------------------------------------------------------

_CONVERSIONS: Final[dict[str, _Conversion]] = {
    "builtins:bytearray": _Conversion(bytes, lambda cls, data: cls(data)),
    "builtins:range": _convert_by_constructor(
        lambda value: [value.start, value.stop, value.step]
    ),
    "collections:OrderedDict": _Conversion(
        _dump_ordered_dict, lambda cls, items: cls(items)
    ),
    "collections:defaultdict": _Conversion(_dump_defaultdict, _load_defaultdict),
    "collections:deque": _convert_by_constructor(
        lambda value: [list(value), value.maxlen]
    ),
    "fractions:Fraction": _convert_by_constructor(
        lambda value: [value.numerator, value.denominator]
    ),
    "time:struct_time": _convert_by_constructor(
        lambda value: list(value.__reduce__()[1])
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
    _ARRAY: _Conversion(_dump_array, _load_array),
    _NUMBER: _Conversion(_dump_number, _load_number),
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


def is_immutable(name: str) -> bool:
    """Return whether *name* is an immutable library class, usable in a key."""
    mutable = _ARRAY, "builtins:bytearray", "collections:"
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
    cls: type[Any] = getattr(import_module(module), qualified)
    return cls


def _make_converter(cls: type[Any], name: str) -> Converter:
    to_payload, from_payload = _CONVERSIONS[name]
    return Converter(
        cls, name, Kind.CUSTOM, to_payload, lambda payload: from_payload(cls, payload)
    )
