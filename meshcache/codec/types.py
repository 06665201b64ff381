"""The registry of classes that can be cached.

An instance of a class that is not built in is stored as a name and a payload. Enums,
named tuples, plain subclasses of built-in types and some standard library classes are
found by their name. Any other class must be registered, or appear in a memoized
function's return annotation (`memoized.return_types`). Data from a peer or from shared
memory therefore cannot instantiate arbitrary classes.

The registry is process-wide. A class is registered under `module:qualname`, or under a
custom name, which has no colon so that the two cannot collide. All processes that share
a cache must register the same classes.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, overload

from meshcache.codec.classes import (
    find_class,
    get_class_name,
    has_unique_name,
    is_resolvable,
)
from meshcache.codec.converters import (
    Converter,
    Kind,
    keep_attributes,
    make_enum_converter,
    make_record_converter,
    make_subclass_converter,
)
from meshcache.codec.drivers import BYTEA, find_driver_converter
from meshcache.codec.field_types import (
    format_secret_registration,
    make_field_type_converter,
)
from meshcache.codec.library import (
    find_library_converter,
    find_library_converter_by_name,
    import_allowed_module,
)
from meshcache.codec.scalars import SCALARS
from meshcache.errors import ConfigError
from meshcache.model import Missing, Unset

if TYPE_CHECKING:
    from collections.abc import Callable


T = TypeVar("T")

MAX_NAME: Final = 255
"""The maximum length of a registered name, in characters."""

NATIVE_TYPES: Final = frozenset(
    {
        *(type(None), bool, int, float, str, bytes),
        *(list, tuple, dict, set, frozenset),
        *(scalar.cls for scalar in SCALARS),
    }
)
"""The exact classes that are supported without registration."""

CONTAINER_TYPES: Final = frozenset({list, tuple, dict, set, frozenset})
"""The containers among `NATIVE_TYPES`."""

SENTINEL_TYPES: Final = frozenset({Missing, Unset})
"""The types of `MISSING` and `UNSET`, which cannot be stored."""

_by_class: dict[type[Any], Converter] = {}
_by_name: dict[str, Converter] = {BYTEA.name: BYTEA}
_implicit: dict[type[Any], Converter | None] = {}
"""Converters for the classes seen so far, or None if one needs a registration."""


@overload
def register(cls: type[T], *, name: str | None = None) -> type[T]: ...
@overload
def register(
    cls: type[T],
    *,
    encode: Callable[[T], object],
    decode: Callable[[Any], T],
    name: str | None = None,
) -> type[T]: ...
@overload
def register(
    cls: None = None, *, name: str | None = None
) -> Callable[[type[T]], type[T]]: ...
@overload
def register(
    cls: None = None,
    *,
    encode: Callable[[T], object],
    decode: Callable[[Any], T],
    name: str | None = None,
) -> Callable[[type[T]], type[T]]: ...
def register(
    cls: type[T] | None = None,
    *,
    name: str | None = None,
    encode: Callable[[T], object] | None = None,
    decode: Callable[[Any], T] | None = None,
) -> type[T] | Callable[[type[T]], type[T]]:
    """Allow instances of *cls* as cached values. Also works as a decorator.

    An Enum is stored by member name and a Flag by number. A dataclass, attrs class or
    pydantic model is stored by its fields, and decoding runs neither `__init__` nor
    `__post_init__`. Any other class needs *encode* and *decode*.

    Register a class at import time, where it is defined. Registering it again is
    allowed. After a module reload, the new class replaces the old one, whose instances
    are then rejected.

    Args:
        cls: the class.
        name: the stored name, at most 255 characters without a colon; by default
            `module:qualname`. Required for a class defined at a prompt or inside a
            function.
        encode: converts an instance to a value of supported types.
        decode: builds an equal instance of exactly *cls* from the result of *encode*.

    Raises:
        ConfigError: the class is not supported, or the name is taken. Nothing was
            registered.
    """
    if cls is None:
        return lambda cls: _register(cls, name, encode, decode)
    return _register(cls, name, encode, decode)


class ReturnTypes(Protocol):
    """The classes that one function may return, besides the registered ones."""

    def find_by_class(self, cls: type[Any]) -> Converter | None:
        """Return the converter for exactly this class, or None."""

    def find_by_name(self, name: object) -> Converter | None:
        """Return the converter for the class with this name, or None."""


def find_converter(cls: type[Any]) -> Converter | None:
    """Return the converter for exactly this class; None if it is not supported."""
    return _by_class.get(cls) or (
        _implicit[cls] if cls in _implicit else _find_implicit(cls)
    )


def find_converter_by_name(name: str) -> Converter | None:
    """Return the converter for the class with this name, or None.

    Only the few modules listed in `library` may be imported for it.
    """
    converter = _by_name.get(name) or find_library_converter_by_name(name)
    if converter is not None:
        return converter
    import_allowed_module(name)
    cls = find_class(name)
    return None if cls is None else find_converter(cls)


def _find_implicit(cls: type[Any]) -> Converter | None:
    """Find and cache the converter for a class that needs no registration."""
    converter = find_library_converter(cls) or find_driver_converter(cls)
    if converter is None and not is_resolvable(cls):
        return None  # Its module may still be importing.
    return _implicit.setdefault(cls, converter or make_implicit_converter(cls))


def make_implicit_converter(cls: type[Any]) -> Converter | None:
    """Return the converter for an Enum, a field type or a built-in's subclass."""
    if cls in SENTINEL_TYPES or format_secret_registration(cls):
        return None
    if issubclass(cls, Enum):
        return make_enum_converter(cls, get_class_name(cls))
    if (converter := make_field_type_converter(cls)) is not None:
        return converter
    converter = make_subclass_converter(cls, get_class_name(cls))
    return converter and keep_attributes(converter)


def key_name(cls: type[Any]) -> str | None:
    """Return the name of *cls* in keys; None if it has no unique name.

    An importable class always uses `module:qualname`, so registering it later does not
    change any key. Other classes use their registered name.
    """
    if has_unique_name(cls):
        return get_class_name(cls)
    converter = _by_class.get(cls)
    if converter is not None:
        return converter.name
    # Classes defined in a function share a qualified name, so keys would collide.
    return None if "<locals>" in cls.__qualname__ else f"__main__:{cls.__qualname__}"


# --- registering -----------------------------------------------------------------


def _register(
    cls: type[T],
    name: str | None,
    encode: Callable[[T], object] | None,
    decode: Callable[[Any], T] | None,
) -> type[T]:
    if not isinstance(cls, type):
        raise ConfigError(f"register() got {cls!r}; pass a class, not an instance.")
    if cls in NATIVE_TYPES:
        raise ConfigError(
            f"{cls.__qualname__} is already supported; do not register it."
        )
    if (encode is None) != (decode is None):
        raise ConfigError(
            f"To register {cls.__qualname__}, pass both encode= and decode=, or neither"
        )
    name = _check_name(cls, name)
    if encode is not None and decode is not None:
        converter = _make_custom_converter(cls, name, encode, decode)
    elif issubclass(cls, Enum):
        converter = make_enum_converter(cls, name)
    else:
        converter = _make_field_converter(cls, name)
    _add_to_registry(converter)
    return cls


def _check_name(cls: type[Any], name: str | None) -> str:
    if name is None:
        if not has_unique_name(cls):
            raise ConfigError(
                f"{get_class_name(cls)} has no unique name that other processes can "
                "import. Give it one: "
                f'register(name="{cls.__name__.lower()}").'
            )
        return get_class_name(cls)
    if not name or len(name) > MAX_NAME or ":" in name:
        raise ConfigError(
            f"name={name!r} must have 1 to {MAX_NAME} characters and no colon "
            "(the colon marks the default, module:qualname)."
        )
    return name


def _add_to_registry(converter: Converter) -> None:
    """Register a converter, replacing any earlier one for the same class."""
    previous = _by_class.get(converter.cls)
    if previous is not None and previous.name != converter.name:
        raise ConfigError(
            f"{get_class_name(converter.cls)} is already registered as "
            f"{previous.name!r} and cannot also be {converter.name!r}; use one name."
        )
    # Keys use the qualified name of an importable class, not its custom name.
    names = {converter.name}
    if has_unique_name(converter.cls):
        names.add(get_class_name(converter.cls))
    holders = [_by_name[name] for name in names if name in _by_name]
    for holder in holders:
        if get_class_name(holder.cls) != get_class_name(converter.cls):
            raise ConfigError(
                f"The name {holder.name!r} belongs to {get_class_name(holder.cls)}; "
                f"register {get_class_name(converter.cls)} under another name=."
            )
    for holder in holders:
        _by_class.pop(holder.cls, None)
    _by_class[converter.cls] = converter
    _by_name.update(dict.fromkeys(names, converter))


def _make_field_converter(cls: type[Any], name: str) -> Converter:
    try:
        converter = make_record_converter(cls, name)
    except TypeError as error:
        raise ConfigError(
            f"{get_class_name(cls)} cannot be rebuilt from its fields ({error}). "
            "Register it with encode=... and decode=..."
        ) from error
    if converter is None:
        raise ConfigError(
            f"{get_class_name(cls)} is not an Enum, dataclass, attrs class or "
            "pydantic model (@register goes above @dataclass). Provide "
            "conversion functions: register(cls, encode=..., decode=...)."
        )
    return converter


def _make_custom_converter(
    cls: type[T],
    name: str,
    encode: Callable[[T], object],
    decode: Callable[[Any], T],
) -> Converter:
    def from_payload(payload: Any) -> object:
        instance = decode(payload)
        if type(instance) is not cls:
            raise ValueError(
                f"the decode= function returned a {type(instance)}, not a {cls}"
            )
        return instance

    return Converter(cls, name, Kind.CUSTOM, encode, from_payload)
