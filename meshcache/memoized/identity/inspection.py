"""Reading application objects without running their code.

A global may be a lazy proxy that connects or raises on any attribute access, even on
`isinstance`. These helpers go by an object's real type and its stored attributes.
"""

from __future__ import annotations

import os
import re
import sys
import types
from contextlib import suppress
from enum import Enum
from functools import partial
from inspect import getattr_static
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final

from meshcache.codec.converters import list_record_fields
from meshcache.codec.types import CONTAINER_TYPES, NATIVE_TYPES
from meshcache.memoized.identity import variables
from meshcache.memoized.identity.project import Namespace

UNKNOWN: Final = object()
"""The value of a name or attribute that cannot be read."""

_SCALARS: Final = (NATIVE_TYPES - CONTAINER_TYPES) | {range, type(NotImplemented)}
_WRAPPERS: Final[dict[type, tuple[str, ...]]] = {
    MethodType: ("__func__", "__self__"),
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    property: ("fget", "fset"),
    partial: ("func", "args", "keywords"),
}
_LAZY_IMPORT: Final = getattr(types, "LazyImportType", None)  # Python 3.15
_PARSER_FIELDS: Final = "_defaults", "_sections"
_WRAPPER_ATTRIBUTES: Final = "__wrapped__", "func", "fget", "dispatcher"


def has_type(value: object, *types: type) -> bool:
    """Return `isinstance(value, types)` without consulting `value.__class__`."""
    return issubclass(type(value), types)


def has_base(cls: type, *names: str) -> bool:
    """Return whether *cls* inherits from a class of one of these names."""
    return any(base.__name__ in names for base in cls.__mro__)


def is_compiled(value: object) -> bool:
    """Return whether Nuitka or Cython has compiled a function, leaving no bytecode."""
    return type(value).__name__ in {"compiled_function", "cython_function_or_method"}


def has_file(namespace: Namespace) -> bool:
    """Return whether a module comes from a file, and not from a prompt or a pipe."""
    return not str(namespace.get("__file__") or "<prompt>").startswith("<")


def get_namespace(value: Any) -> Namespace:
    """Return the globals of a module, or of the one that defines *value*."""
    if type(value) is FunctionType or is_compiled(value):
        namespace: Namespace = value.__globals__
        return namespace
    if not has_type(value, ModuleType):
        cls = value if has_type(value, type) else type(value)
        value = sys.modules.get(str(cls.__module__))
    is_module = has_type(value, ModuleType)
    return object.__getattribute__(value, "__dict__") if is_module else {}


def read_global(namespace: Namespace, name: str) -> Any:
    """Return a global, or UNKNOWN.

    A lazy import is resolved, or the result would depend on what has run before.
    """
    value: Any = namespace.get(name, UNKNOWN)
    if type(value) is _LAZY_IMPORT:
        with suppress(Exception):  # The function may never need the module.
            return value.resolve()
        return UNKNOWN
    return value


def read_item(value: Any, key: str | int) -> Any:
    """Return an item of a built-in container; NotImplemented for an absent key."""
    cls = type(value)
    if cls in {list, tuple}:
        with suppress(LookupError, TypeError):
            return value[key]
    elif has_type(value, dict) and cls.__getitem__ is dict.__getitem__:
        absent = UNKNOWN if hasattr(cls, "__missing__") else NotImplemented
        return dict.get(value, key, absent) if cls.get is dict.get else UNKNOWN
    return UNKNOWN


def read_attributes(value: object) -> dict[str, Any]:
    """Return a copy of an object's `__dict__`."""
    if any(has_type(vars(c).get("__dict__"), property) for c in type(value).__mro__):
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
    if has_type(value, *_WRAPPERS):
        names = next(v for cls, v in _WRAPPERS.items() if has_type(value, cls))
        return [getattr(value, name) for name in names]
    attributes = read_attributes(value)
    if type(value) is FunctionType and {"registry", "dispatch"} <= attributes.keys():
        return [dict(attributes["registry"])]  # functools.singledispatch
    inner = (attributes.get(name) for name in _WRAPPER_ATTRIBUTES)
    return [function for function in inner if callable(function)]


def read_django_setting(name: str) -> Any:
    """Return a setting of `django.conf.settings`, or None."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None:
        return None
    is_available = settings.configured or os.environ.get("DJANGO_SETTINGS_MODULE")
    return getattr(settings, name, None) if is_available else None


def find_settings_variables(cls: Any) -> list[str]:
    """Return the environment variables that a pydantic-settings class would read."""
    if not has_base(cls, "BaseSettings"):
        return []
    prefix = cls.model_config.get("env_prefix", "")
    fields = list_record_fields(cls) or ()
    return variables.match_release({f"{prefix}{name}".upper() for name in fields})


def is_code(value: object) -> bool:
    """Return whether *value* is a function or a class, or wraps one."""
    return has_type(value, FunctionType, type) or bool(find_wrapped(value))


def make_sort_key(value: Any) -> str:
    """Return text that orders values alike in every process."""
    if has_type(value, FunctionType, type):
        return str(value.__qualname__)
    if has_type(value, Enum):
        return f"{type(value).__qualname__}.{value._name_}"
    if type(value) is tuple:
        return ",".join(map(make_sort_key, value))
    return describe_scalar(value) or type(value).__qualname__


def is_transparent(wrapper: object) -> bool:
    """Return whether a wrapper is of Python or meshcache, which hide no settings."""
    package = str(get_namespace(wrapper).get("__name__", "meshcache")).split(".")[0]
    return package == "meshcache" or package in sys.stdlib_module_names


def hides_arguments(value: Any) -> bool:
    """Return whether a library's function is a closure, which may hold settings."""
    if type(value) is not FunctionType or "<locals>" not in value.__code__.co_qualname:
        return False
    return not (find_wrapped(value) and is_transparent(value))


def name_library_object(value: Any) -> str:
    """Return the qualified name of a library's function or class, with its version."""
    module = name_library_module(str(get_namespace(value).get("__name__")))
    if module.startswith(("meshcache", "None")):
        return ""  # Its own structure and version do not affect results.
    return f"{module}:{value.__qualname__}"


def name_library_module(module: str) -> str:
    """Return a module's name, with the `__version__` of its library."""
    package = module.partition(".")[0]
    version = getattr(sys.modules.get(package), "__dict__", {}).get("__version__")
    has_version = type(version) is str and package != "meshcache"
    return f"{module} {version}" if has_version else module
