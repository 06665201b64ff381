"""What the key of one call has read from its arguments.

A `__cache_key__` is the application's code, and calling it can have effects: after a
commit, an ORM loads the row again and begins a transaction. So a call asks each object
once, and every later step of that call uses the remembered answer.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from types import FunctionType, MemberDescriptorType
from typing import Any, Final, final

from meshcache.model import MISSING

MAX_DEPTH: Final = 3
"""How far the attributes of an object are watched, as in `self.shop.city.name`."""

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})


@final
class Reading(dict[int, tuple[object, object]]):
    """Each object that has a `__cache_key__`, and the result of that, by its id.

    Attributes:
        has_content: whether the key includes a mutable record, an array or a frame.
        is_plain: whether the compiled encoder has made the key, so that the arguments
            are built-in data.
    """

    has_content = is_plain = False
    _watched: list[tuple[object, str, object]] | None = None

    def add(self, value: object, token: object) -> Reading:
        """Remember the result of a `__cache_key__`, unless that is MISSING."""
        if token is not MISSING:
            self[id(value)] = value, token
        return self

    def read_token(self, value: Any) -> object:
        """Return the result of the `__cache_key__` of *value*.

        Raises:
            LookupError: the object has entered the arguments after `close`.
        """
        if id(value) not in self and self._watched is None:
            token = value.__cache_key__
            is_method = callable(token) and not isinstance(token, type)
            self[id(value)] = value, token() if is_method else token
        return self[id(value)][1]

    def close(self) -> None:
        """Ask no further object, and note the attributes that the keys came from."""
        if self._watched is None:
            self._watched = [
                each
                for value, _ in self.values()
                for each in _list_scalars(value, _list_key_names(type(value)), 1)
            ]

    def has_same_objects(self) -> bool:
        """Return whether no attribute that a `__cache_key__` names has another value.

        An attribute that is gone, as that of an expired row is, has not changed.
        """
        for holder, name, before in self._watched or ():
            now = _read_stored(holder, name)
            if (
                now is not MISSING
                and now is not before
                and (type(now) is not type(before) or now != before)
            ):
                return False
        return True


def _list_key_names(cls: type[Any]) -> tuple[str, ...]:
    """Return the names that the code of a class's `__cache_key__` mentions."""
    method = _find_declared(cls, "__cache_key__")
    function = method.fget if type(method) is property else method
    names = function.__code__.co_names if type(function) is FunctionType else ()
    return "__cache_key__", *names


def _list_scalars(
    holder: object, names: tuple[str, ...], depth: int
) -> Iterator[tuple[object, str, object]]:
    for name in names:
        if type(value := _read_stored(holder, name)) in _SCALARS:
            yield holder, name, value
        elif value is not MISSING and depth < MAX_DEPTH:
            yield from _list_scalars(value, names, depth + 1)


def _read_stored(holder: object, name: str) -> object:
    """Return an attribute or MISSING, without running a property or `__getattr__`."""
    declared = _find_declared(type(holder), name)
    with suppress(AttributeError):
        if type(declared) is MemberDescriptorType:
            return declared.__get__(holder)
        if type(_find_declared(type(holder), "__dict__")) is not property:
            return object.__getattribute__(holder, "__dict__").get(name, MISSING)
    return MISSING


def _find_declared(cls: type[Any], name: str) -> Any:
    return next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)
