"""Tell apart classes that have one name, such as those from `create_model`.

Such a class is identified by a digest of its definition: its bases and attributes, with
the code and the closures of its functions. So a schema that is built again for each
request, or in another process, is the same argument. If a part of the definition cannot
be read, the digest is random, and the class shares results with no other.
"""

from __future__ import annotations

import copyreg
import os
import sys
from collections.abc import Iterator
from enum import Enum
from functools import cached_property, lru_cache
from inspect import getattr_static
from types import (
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    ModuleType,
)
from typing import Any, Final, TypeVar, final

from meshcache.codec.classes import find_class, get_class_name, is_resolvable
from meshcache.codec.contents import compute_digest
from meshcache.codec.converters import is_python_class
from meshcache.interrupts import is_interrupt

MAX_NAMES: Final = 4096
MAX_PARTS: Final = 100_000
"""The most objects in one definition. A closure can lead to any amount of data."""

_LITERALS: Final = frozenset({type(None), bool, int, float, complex, str, bytes})
_DERIVED: Final = frozenset(
    {
        *("__pydantic_core_schema__", "__pydantic_parent_namespace__"),
        *("__pydantic_serializer__", "__pydantic_setattr_handlers__"),
        *("__pydantic_validator__", "__signature__", "__slotnames__"),
        *("_abc_impl", "_value2member_map_"),
    }
)
"""The attributes that libraries compute from the rest of a class."""
_ATTRIBUTES: Final[dict[type[Any], tuple[str, ...]]] = {
    CodeType: ("co_code", "co_consts", "co_names", "co_varnames", "co_exceptiontable"),
    GetSetDescriptorType: ("__name__",),
    ModuleType: ("__name__",),
    TypeVar: ("__name__", "__bound__", "__constraints__"),
    cached_property: ("func",),
    classmethod: ("__func__",),
    property: ("fget", "fset", "fdel"),
    staticmethod: ("__func__",),
}
"""The state of the objects that cannot be pickled."""

_first_classes: Final[dict[str, type[Any]]] = {}
"""The first class that each name has led to. A loop or a notebook can rebind it."""


@lru_cache(maxsize=256)
def distinguish_class(cls: Any, name: str) -> bytes:
    """Return what a key needs besides the *name* of a class; empty for most."""
    if not is_python_class(cls):
        return b""
    is_registered = ":" not in name
    is_global = is_resolvable(cls) or find_class(name) is cls or _is_decorated(cls)
    if is_registered or is_global:
        first = _find_first(cls, name)
        for base in filter(is_resolvable, cls.__mro__[1:]):
            _find_first(base, get_class_name(base))  # A reload rebinds these too.
        if first is cls or (
            first is not None and _digest_class(first) == _digest_class(cls)
        ):
            return b""
    return _digest_class(cls)


def _is_decorated(cls: type[Any]) -> bool:
    """Return whether its name leads to its instance or wrapper, as a singleton's."""
    found = getattr_static(sys.modules.get(cls.__module__), cls.__qualname__, None)
    return type(found) is cls or getattr_static(found, "__wrapped__", None) is cls


def _find_first(cls: type[Any], name: str) -> Any:
    if len(_first_classes) < MAX_NAMES:
        _first_classes.setdefault(name, cls)
    return _first_classes.get(name)


@lru_cache(maxsize=256)
def _digest_class(cls: type[Any]) -> bytes:
    try:
        return compute_digest([ascii(_Definition(cls).describe(cls)).encode()])
    except Exception as error:  # An attribute's `__reduce__` may raise anything.
        if is_interrupt(error):
            raise
        return os.urandom(32)


@final
class _Definition:
    """Converts one class to nested literals."""

    def __init__(self, cls: type[Any]) -> None:
        self._cls = cls
        self._path: list[int] = []
        self._parts = 0

    def describe(self, value: Any) -> object:
        """Return the literals for a part of the class."""
        self._parts += 1
        if self._parts > MAX_PARTS or type(value) is object:
            raise ValueError("the definition cannot be compared")
        if type(value) in _LITERALS:
            return value
        if id(value) in self._path:
            return "cycle", self._path.index(id(value))
        self._path.append(id(value))
        parts = [*map(self.describe, self._list_parts(value))]
        self._path.pop()
        if type(value) in {set, frozenset}:
            parts.sort(key=ascii)
        return type(value).__name__, parts

    def _list_parts(self, value: Any) -> list[Any]:
        cls = type(value)
        if cls in {tuple, list, set, frozenset}:
            return [*value]
        if cls in {dict, MappingProxyType}:
            return [part for pair in value.items() for part in pair]
        if issubclass(cls, type):
            return self._list_class_parts(value)
        if cls is FunctionType:
            return _list_function_parts(value)
        if cls in _ATTRIBUTES:
            return [getattr(value, name) for name in _ATTRIBUTES[cls]]
        return _list_object_parts(value)

    def _list_class_parts(self, cls: type[Any]) -> list[Any]:
        name = get_class_name(cls)
        is_named = cls is not self._cls and is_resolvable(cls)
        if not is_python_class(cls) or (is_named and _find_first(cls, name) is cls):
            return [name]
        own = {k: v for k, v in sorted(vars(cls).items()) if k not in _DERIVED}
        return [name, type(cls), cls.__bases__, own]


def _list_function_parts(function: FunctionType) -> list[Any]:
    scope, code = function.__globals__, function.__code__
    module = sys.modules.get(scope.get("__name__", ""))
    # The globals of a module belong to the release, but those of `exec` do not.
    names = () if getattr(module, "__dict__", None) is scope else _list_names(code)
    return [
        *(function.__module__, function.__qualname__, function.__doc__, code),
        *(function.__defaults__, function.__kwdefaults__, vars(function)),
        [cell.cell_contents for cell in function.__closure__ or ()],
        {name: scope[name] for name in names if name in scope},
    ]


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _list_names(constant)


def _list_object_parts(value: Any) -> list[Any]:
    cls = type(value)
    if issubclass(cls, Enum):
        return [cls, {k: v for k, v in vars(value).items() if k != "_inverted_"}]
    if get_class_name(cls) == "pydantic._internal._decorators:Decorator":
        return [value.cls_var_name, value.func, value.info]  # The rest has an address.
    reduce = copyreg.dispatch_table.get(cls)
    reduced: Any = reduce(value) if reduce else value.__reduce_ex__(4)
    if isinstance(reduced, str):  # The name of a global, if it really is one.
        module = getattr(value, "__module__", None) or cls.__module__
        if getattr(sys.modules[module], reduced) is not value:
            raise ValueError("the name does not identify the object")
        return [module, reduced]
    return [[*part] if isinstance(part, Iterator) else part for part in reduced]
