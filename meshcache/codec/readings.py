"""What the key of one call has read from its arguments.

A `__cache_key__` is the application's code, and calling it can have effects: after a
commit, an ORM loads the row again and begins a transaction. So a call asks each object
once, and every later step of that call uses the remembered answer. It asks again only
if the object may have changed, and its attributes do not show that it has expired.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, TypeAlias, final

from meshcache.model import MISSING

MAX_WATCHED: Final = 24
"""How many parts of an object are watched, for a key such as `self.shop.city`."""
MAX_ITEMS: Final = 100

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_CONTAINERS: Final = frozenset({dict, list, set})

_State: TypeAlias = dict[object, object]


@final
class Reading(dict[int, tuple[object, object]]):
    """Each object that has a `__cache_key__`, and the result of that, by its id.

    Attributes:
        has_content: whether the key includes a mutable record, an array or a frame.
        is_plain: whether the compiled encoder has made the key, so that the arguments
            are built-in data.
    """

    has_content = is_plain = False
    _watched: list[tuple[object, object, list[tuple[object, _State]]]] | None = None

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

    def close(self, encode: Callable[[object, Reading], object]) -> None:
        """Ask no further object, and note the attributes of those that were asked.

        Their tokens are encoded, because a token may contain the object's own lists.
        """
        if self._watched is None:
            self._watched = [
                (value, encode(token, self), _read_parts(value))
                for value, token in self.values()
            ]

    def list_changed(self) -> Iterator[tuple[object, object]]:
        """Yield each object that has changed since `close`, with its encoded token.

        That includes one with more parts or items than are watched. But one that has
        lost an attribute, as an expired row has, is not asked again.
        """
        for value, token, parts in self._watched or ():
            has_changed, has_expired = len(parts) >= MAX_WATCHED, False
            for part, before in parts:
                now = _read_state(part)
                has_changed |= _has_unread_items(part)
                has_changed |= len(now) != len(before) or any(
                    now.get(name, MISSING) is not item for name, item in before.items()
                )
                if type(part) not in _CONTAINERS:
                    has_expired |= any(
                        type(getattr(type(part), str(name), 0)) is not cached_property
                        for name in before.keys() - now.keys()
                    )
            if has_changed and not has_expired:
                yield value, token


def _has_unread_items(part: Any) -> bool:
    """Return whether *part* has items that can change unseen by `_read_state`."""
    if (cls := type(part)) in _CONTAINERS:
        return len(part) > MAX_ITEMS
    if issubclass(cls, tuple):
        return not _SCALARS.issuperset(map(type, tuple.__iter__(part)))
    return hasattr(cls, "__setitem__") or issubclass(cls, set)


def _read_parts(value: object) -> list[tuple[object, _State]]:
    """Return an object and its nearest parts, each with its state."""
    parts, seen = [(value, _read_state(value))], {id(value)}
    for _, state in parts:
        for item in state.values():
            if (
                len(parts) < MAX_WATCHED
                and type(item) not in _SCALARS
                and id(item) not in seen
            ):
                seen.add(id(item))
                if not issubclass(type(item), type | ModuleType | FunctionType):
                    parts.append((item, _read_state(item)))
    return parts


def _read_state(value: Any) -> _State:
    """Return attributes or items, without running a property or `__getattr__`."""
    cls = type(value)
    if cls in _CONTAINERS:
        items = [*value] if len(value) <= MAX_ITEMS else []
        return dict(
            enumerate([*items, *value.values()] if items and cls is dict else items)
        )
    state: _State = {}
    is_proxy = False
    for base in cls.__mro__:
        members = vars(base)
        is_proxy |= type(members.get("__dict__")) is property
        for name, member in members.items() if "__slots__" in members else ():
            if type(member) is MemberDescriptorType:
                with suppress(AttributeError):
                    state[name] = member.__get__(value)
    with suppress(AttributeError):
        state.update({} if is_proxy else object.__getattribute__(value, "__dict__"))
    return state
