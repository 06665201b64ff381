"""Reading application objects without running their code.

A global may be a lazy proxy that connects or raises on any attribute access, even on
`isinstance`. These helpers go by an object's real type and its stored attributes.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from inspect import getattr_static
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType, MethodType
from typing import Any, Final

from meshcache.codec.converters import list_record_fields
from meshcache.codec.types import CONTAINER_TYPES, NATIVE_TYPES

__all__ = [
    "UNKNOWN",
    "describe_scalar",
    "find_settings_variables",
    "find_wrapped",
    "has_base",
    "has_type",
    "is_cache_object",
    "is_code",
    "make_sort_key",
    "name_library_object",
    "read_annotations",
    "read_attribute",
    "read_attributes",
    "read_django_setting",
    "read_fields",
    "read_version",
]

UNKNOWN: Final = object()
"""The value of a name or attribute that cannot be read."""

_SCALARS: Final = (NATIVE_TYPES - CONTAINER_TYPES) | {range}
_WRAPPERS: Final[dict[type, tuple[str, ...]]] = {
    MethodType: ("__func__", "__self__"),
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    property: ("fget", "fset"),
    partial: ("func", "args", "keywords"),
}
_PARSER_FIELDS: Final = "_defaults", "_sections"
_WRAPPER_ATTRIBUTES: Final = "__wrapped__", "real_func", "func", "fget", "dispatcher"


def has_type(value: object, *types: type) -> bool:
    """Return `isinstance(value, types)` without consulting `value.__class__`."""
    return issubclass(type(value), types)


def has_base(cls: type, *names: str) -> bool:
    """Return whether *cls* inherits from a class of one of these names."""
    return any(base.__name__ in names for base in cls.__mro__)


def read_attributes(value: object) -> dict[str, Any]:
    """Return a copy of an object's `__dict__`."""
    if has_type(getattr_static(type(value), "__dict__", None), property):
        return {}
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError, RuntimeError):
        return {}


def read_attribute(value: object, name: str) -> Any:
    """Return a stored attribute; UNKNOWN for a method or a computed attribute."""
    is_class = has_type(value, type)
    declared = getattr_static(value if is_class else type(value), name, None)
    if type(declared) is MemberDescriptorType and not is_class:
        with suppress(AttributeError, TypeError):
            return declared.__get__(value)
    if hasattr(type(declared), "__get__"):
        return UNKNOWN
    return getattr_static(value, name, UNKNOWN)


def read_annotations(value: Any) -> dict[str, Any]:
    """Return a function's or class's annotations, as text if a name is undefined."""
    try:
        return dict(getattr(value, "__annotations__", {}))
    except NameError:
        if sys.version_info >= (3, 14):  # It evaluates them on access.
            from annotationlib import Format, get_annotations  # noqa: PLC0415

            return get_annotations(value, format=Format.STRING)
        raise


def read_fields(value: object) -> dict[str, Any] | None:
    """Return the fields of a dataclass, model, namespace or ConfigParser, else None."""
    if has_base(type(value), "SimpleNamespace", "_AttributeHolder"):
        return read_attributes(value)
    if has_base(type(value), "RawConfigParser"):
        return {name: read_attribute(value, name) for name in _PARSER_FIELDS}
    if has_base(type(value), "SectionProxy"):
        return {name: read_attribute(value, name) for name in ("_parser", "_name")}
    names = list_record_fields(type(value))
    if names is None:
        return None
    return {name: read_attribute(value, name) for name in names}


def describe_scalar(value: Any) -> str | None:
    """Return text that identifies an immutable value; None for other objects."""
    if type(value) is int:
        return hex(value)  # Decimal conversion has a length limit.
    if type(value) in _SCALARS or has_type(value, PurePath):
        return re.sub(r" at 0x\w+>", ">", repr(value))  # A custom tzinfo's address.
    if type(value) is re.Pattern:
        return repr((value.pattern, value.flags))
    return None


def find_wrapped(value: Any) -> list[Any]:
    """Return the callables and arguments inside a decorator's result or descriptor."""
    for cls, names in _WRAPPERS.items():
        if has_type(value, cls):
            return [getattr(value, name) for name in names]
    attributes = read_attributes(value)
    if type(value) is FunctionType and {"registry", "dispatch"} <= attributes.keys():
        return [dict(attributes["registry"])]  # functools.singledispatch
    inner = (attributes.get(name) for name in _WRAPPER_ATTRIBUTES)
    return [function for function in inner if callable(function)]


def read_django_setting(settings: Any, name: str) -> Any:
    """Return a setting of `django.conf.settings`, or None."""
    if settings.configured or os.environ.get("DJANGO_SETTINGS_MODULE"):
        return getattr(settings, name, None)
    return None


def find_settings_variables(cls: Any) -> Iterator[str]:
    """Yield the environment variables that a pydantic-settings class would read."""
    if has_base(cls, "BaseSettings") and (fields := list_record_fields(cls)):
        prefix = cls.model_config.get("env_prefix", "")
        names = {f"{prefix}{name}".lower() for name in fields}
        yield from (key for key in os.environ if key.lower().split("__")[0] in names)


def is_code(value: object) -> bool:
    """Return whether *value* is a function or a class, or wraps one."""
    return has_type(value, FunctionType, type) or bool(find_wrapped(value))


def is_cache_object(value: object) -> bool:
    """Return whether *value* is a cache or a node, whose settings affect no result."""
    return str(type(value).__module__).startswith("meshcache.") and not is_code(value)


def make_sort_key(value: Any) -> str:
    """Return text that orders values alike in every process."""
    if has_type(value, FunctionType, type):
        return str(value.__qualname__)
    if has_type(value, Enum):
        return f"{type(value).__qualname__}.{value._name_}"
    if type(value) is tuple:
        return ",".join(map(make_sort_key, value))
    return describe_scalar(value) or type(value).__qualname__


def name_library_object(value: Any) -> str:
    """Return the qualified name of a library's object, with the library's version."""
    module = str(value.__module__)
    return f"{module}:{value.__qualname__} {read_version(module)}"


def read_version(module: str) -> str:
    """Return a library's `__version__`; meshcache's own does not affect results."""
    package = module.partition(".")[0]
    version = getattr(sys.modules.get(package), "__dict__", {}).get("__version__")
    return version if type(version) is str and package != "meshcache" else ""
