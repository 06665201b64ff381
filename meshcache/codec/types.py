"""The registry of classes that can be cached.

An instance of a class that is not built in is stored as a name and a payload. Enums,
named tuples, plain subclasses of built-in types and some standard library classes are
found by their name. Any other class must be registered, or appear in a memoized
function's return annotation (`memoized/returned.py`). Data from a peer or from shared
memory therefore cannot instantiate arbitrary classes.

The registry is process-wide. A class is registered under `module:qualname`, or under a
custom name, which has no colon so that the two cannot collide. All processes that share
a cache must register the same classes.
"""

from __future__ import annotations

from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, overload
from uuid import UUID
from zoneinfo import ZoneInfo

from meshcache.codec.classes import find, is_found, is_known_by_name, name_of
from meshcache.codec.forms import Kind, Known, enumeration, like_built_in, structure
from meshcache.codec.library import bring_in, in_library, named_in_library
from meshcache.errors import ConfigError
from meshcache.model import Missing, Unset

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "MAX_NAME",
    "NATIVE",
    "NESTING",
    "SIGNS",
    "Returned",
    "class_named",
    "key_name",
    "no_more_than_content",
    "register",
    "registered",
]

T = TypeVar("T")

MAX_NAME: Final = 255
"""The greatest length of a registered name, in characters."""

NATIVE: Final = frozenset(
    {
        *(type(None), bool, int, float, complex, str, bytes),
        *(list, tuple, dict, set, frozenset),
        *(date, datetime, time, timedelta, timezone, ZoneInfo),
        *(Decimal, UUID),
    }
)
"""The exact classes that are supported without registration."""

NESTING: Final = frozenset({list, tuple, dict, set, frozenset})
"""The containers among `NATIVE`."""

SIGNS: Final = frozenset({Missing, Unset})
"""The types of `MISSING` and `UNSET`, which cannot be stored."""

_by_class: dict[type[Any], Known] = {}
_by_name: dict[str, Known] = {}
_implicit: dict[type[Any], Known] = {}
"""Encodings of the classes seen so far that need no registration."""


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


class Returned(Protocol):
    """The classes that one function may return, besides the registered ones."""

    def known(self, cls: type[Any]) -> Known | None:
        """Return the encoding of exactly this class, or None."""

    def named(self, name: object) -> Known | None:
        """Return the encoding of the class with this name, or None."""


def registered(cls: type[Any]) -> Known | None:
    """Return the encoding of exactly this class; None if it is not supported."""
    return _by_class.get(cls) or _implicit.get(cls) or _find_implicit(cls)


def class_named(name: str) -> Known | None:
    """Return the encoding of the class with this name, or None.

    Imports nothing but a few modules that are named in `library`.
    """
    known = _by_name.get(name) or named_in_library(name)
    if known is not None:
        return known
    bring_in(name)
    cls = find(name)
    return None if cls is None else registered(cls)


def _find_implicit(cls: type[Any]) -> Known | None:
    """Find and cache the encoding of a class that needs no registration."""
    known = in_library(cls)
    if known is None and is_found(cls):
        known = no_more_than_content(cls)
    if known is not None:
        _implicit[cls] = known
    return known


def no_more_than_content(cls: type[Any]) -> Known | None:
    """Return the encoding of an Enum or of a subclass of a built-in class."""
    if cls in SIGNS:
        return None
    if issubclass(cls, Enum):
        return enumeration(cls, name_of(cls))
    return like_built_in(cls, name_of(cls))


def key_name(cls: type[Any]) -> str | None:
    """Return the name of *cls* in keys; None if it has no unique name.

    An importable class always uses `module:qualname`, so registering it later does not
    change any key. Other classes use their registered name.
    """
    if is_known_by_name(cls):
        return name_of(cls)
    known = _by_class.get(cls)
    if known is not None:
        return known.name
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
        raise ConfigError(f"register() takes a class, not {cls!r}.")
    if cls in NATIVE:
        raise ConfigError(
            f"{cls.__qualname__} is already supported; do not register it."
        )
    if (encode is None) != (decode is None):
        raise ConfigError(
            f"Registering {cls.__qualname__} takes both encode= and decode=, or neither"
        )
    name = _checked_name(cls, name)
    if encode is not None and decode is not None:
        known = _make_custom_form(cls, name, encode, decode)
    elif issubclass(cls, Enum):
        known = enumeration(cls, name)
    else:
        known = _make_field_form(cls, name)
    _add_to_registry(known)
    return cls


def _checked_name(cls: type[Any], name: str | None) -> str:
    if name is None:
        if not is_known_by_name(cls):
            raise ConfigError(
                f"{name_of(cls)} has no unique name that other processes can "
                "import. Give it one: "
                f'register(name="{cls.__name__.lower()}").'
            )
        return name_of(cls)
    if not name or len(name) > MAX_NAME or ":" in name:
        raise ConfigError(
            f"name={name!r} must have 1 to {MAX_NAME} characters and no colon "
            "(the colon marks the default, module:qualname)."
        )
    return name


def _add_to_registry(known: Known) -> None:
    """Add *known* to both tables, replacing an earlier registration of the class."""
    mine = _by_class.get(known.cls)
    if mine is not None and mine.name != known.name:
        raise ConfigError(
            f"{name_of(known.cls)} is registered as {mine.name!r} already; "
            f"it cannot be {known.name!r} as well."
        )
    # Keys use the qualified name of an importable class, not its custom name.
    names = {known.name}
    if is_known_by_name(known.cls):
        names.add(name_of(known.cls))
    holders = [_by_name[name] for name in names if name in _by_name]
    for holder in holders:
        if name_of(holder.cls) != name_of(known.cls):
            raise ConfigError(
                f"The name {holder.name!r} belongs to {name_of(holder.cls)}; "
                f"register {name_of(known.cls)} under another name=."
            )
    for holder in holders:
        _by_class.pop(holder.cls, None)
    _by_class[known.cls] = known
    _by_name.update(dict.fromkeys(names, known))


def _make_field_form(cls: type[Any], name: str) -> Known:
    try:
        known = structure(cls, name)
    except TypeError as error:
        raise ConfigError(
            f"{name_of(cls)} cannot be made from its fields alone ({error}). "
            "Register it with encode=... and decode=..."
        ) from error
    if known is None:
        raise ConfigError(
            f"{name_of(cls)} is not an Enum, dataclass, attrs class or "
            "pydantic model (@register goes above @dataclass). Provide "
            "conversion functions: register(cls, encode=..., decode=...)."
        )
    return known


def _make_custom_form(
    cls: type[T],
    name: str,
    encode: Callable[[T], object],
    decode: Callable[[Any], T],
) -> Known:
    def make(payload: Any) -> object:
        instance = decode(payload)
        if type(instance) is not cls:
            raise ValueError(f"decode= made a {type(instance)}, not a {cls}")
        return instance

    return Known(cls, name, Kind.CUSTOM, encode, make)
