"""Classes of the standard library and of numpy that need no registration.

Classes are matched by name, so a module is imported only when a value needs it.
Decoding imports no modules except those named here and in `zones`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshcache.codec.forms import Kind, Known
from meshcache.codec.zones import (
    is_library_zone,
    pack_library_zone,
    unpack_library_zone,
)

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["bring_in", "in_library", "is_immutable", "named_in_library"]

_IMPORTABLE_MODULES: Final = frozenset({"http", "markupsafe"})
"""Modules that decoding may import for their subclasses of built-in types."""


class _Form(NamedTuple):
    """Functions that turn an instance into a payload, and back."""

    take: Callable[[Any], object]
    make: Callable[[type[Any], Any], object]


def _make_constructor_form(take: Callable[[Any], list[object]]) -> _Form:
    return _Form(take, lambda cls, parts: cls(*parts))


_TEXT: Final = _Form(str, lambda cls, text: cls(text))
_ZONE: Final = "datetime:tzinfo"


def _take_ordered(value: Any) -> object:
    if vars(value):
        raise ValueError(f"the attribute {min(vars(value))!r} would be lost")
    return dict(value)


# --- defaultdict -----------------------------------------------------------------

_FACTORIES: Final = {
    each.__name__: each
    for each in (bool, int, float, complex, str, bytes, list, tuple, dict, set)
}


def _take_defaults(value: Any) -> object:
    factory = value.default_factory
    name = getattr(factory, "__name__", "")
    if factory is not None and _FACTORIES.get(name) is not factory:
        raise ValueError(
            f"its factory {name or factory!r} is a function, not a built-in class; "
            "return dict(...) of it"
        )
    return [name if factory else None, dict.copy(value)]


def _make_defaults(cls: type[Any], parts: Any) -> object:
    name, items = parts
    return cls(None if name is None else _FACTORIES[name], items)


# --- numpy -----------------------------------------------------------------------

_ARRAY: Final = "numpy:ndarray"
_NUMBER: Final = "numpy:generic"


def _describe_dtype(dtype: Any) -> object:
    formats = import_module("numpy.lib.format")
    described = formats.dtype_to_descr(dtype)
    if dtype.hasobject or formats.descr_to_dtype(described) != dtype:
        raise ValueError(f"its dtype {dtype} holds Python objects; return .tolist()")
    return described


def _dtype(described: object) -> Any:
    dtype = import_module("numpy.lib.format").descr_to_dtype(described)
    if dtype.hasobject:
        raise ValueError(f"a dtype of objects: {described!r}")
    return dtype


def _take_array(value: Any) -> object:
    columns = value.flags.f_contiguous and not value.flags.c_contiguous
    order = "F" if columns else "C"
    return [
        _describe_dtype(value.dtype),
        list(value.shape),
        order,
        value.tobytes(order),
    ]


def _make_array(cls: type[Any], parts: Any) -> object:
    described, shape, order, data = parts
    value = cls(shape, _dtype(described), data, order=order)
    if value.nbytes != len(data):
        raise ValueError("the data does not match the array's shape")
    return value.copy(order)  # An array backed by bytes is read-only.


def _take_number(value: Any) -> object:
    return [_describe_dtype(value.dtype), value.tobytes()]


def _make_number(_cls: type[Any], parts: Any) -> object:
    described, data = parts
    return import_module("numpy").ndarray((), _dtype(described), data).copy()[()]


# --- the table -------------------------------------------------------------------

_FORMS: Final[dict[str, _Form]] = {
    "builtins:bytearray": _Form(bytes, lambda cls, data: cls(data)),
    "builtins:range": _make_constructor_form(
        lambda value: [value.start, value.stop, value.step]
    ),
    "collections:OrderedDict": _Form(_take_ordered, lambda cls, items: cls(items)),
    "collections:defaultdict": _Form(_take_defaults, _make_defaults),
    "collections:deque": _make_constructor_form(
        lambda value: [list(value), value.maxlen]
    ),
    "fractions:Fraction": _make_constructor_form(
        lambda value: [value.numerator, value.denominator]
    ),
    "time:struct_time": _make_constructor_form(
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
    _ZONE: _Form(pack_library_zone, lambda _cls, data: unpack_library_zone(data)),
    _ARRAY: _Form(_take_array, _make_array),
    _NUMBER: _Form(_take_number, _make_number),
}


def in_library(cls: type[Any]) -> Known | None:
    """Return the encoding of *cls*, if the table has it."""
    module = cls.__module__
    if module == "numpy" and sys.modules[module].generic in cls.__mro__:
        return _bind_form(cls, _NUMBER)
    if is_library_zone(cls):
        return _bind_form(cls, _ZONE)
    # Since 3.13 the classes of pathlib have another module, and they may move again.
    name = f"{module.partition('.')[0]}:{cls.__qualname__}"
    known = _bind_form(cls, name) if name in _FORMS else None
    return known if known is None or _import_class(name) is cls else None


def is_immutable(name: str) -> bool:
    """Return whether *name* is an immutable class of the table, usable in a key."""
    mutable = _ARRAY, "builtins:bytearray", "collections:"
    return name in _FORMS and not name.startswith(mutable)


def named_in_library(name: str) -> Known | None:
    """Return the encoding of a class by its name, importing its module if needed."""
    return _bind_form(_import_class(name), name) if name in _FORMS else None


def bring_in(name: str) -> None:
    """Import the module of the class *name*, if it is on the allow list."""
    module = name.partition(":")[0]
    if module in _IMPORTABLE_MODULES:
        import_module(module)


def _import_class(name: str) -> type[Any]:
    module, _, qualified = name.partition(":")
    cls: type[Any] = getattr(import_module(module), qualified)
    return cls


def _bind_form(cls: type[Any], name: str) -> Known:
    take, make = _FORMS[name]
    return Known(cls, name, Kind.CUSTOM, take, lambda payload: make(cls, payload))
