"""Copying an exception between processes without calling its constructor.

Constructors cannot be replayed from `args`: many take other parameters, or format
their message. So the arguments and attributes are copied as data into a bare instance.
The class must already be defined in the receiving process; nothing is imported.
"""

from __future__ import annotations

from contextlib import suppress
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, Final, TypeAlias

State: TypeAlias = tuple[str, tuple[Any, ...], dict[str, Any], dict[str, Any]]
"""Class name, arguments, attributes, and the states of attributes that are errors."""

MAX_NESTING: Final = 3


def class_name(cls: type[BaseException]) -> str:
    """Return the name by which other processes know an exception class."""
    return f"{cls.__module__}:{cls.__qualname__}"


def capture_state(error: BaseException, depth: int = 0) -> State:
    """Return the data that makes up *error*.

    Raises:
        TypeError: its class has state that cannot be read as attributes.
    """
    attributes = dict(vars(error))
    for name, slot in _find_slots(type(error)).items():
        with suppress(AttributeError):
            value = slot.__get__(error)
            # An unset built-in slot reads as None, but prints differently.
            if value is not None or slot.__objclass__.__module__ != "builtins":
                attributes[name] = value
    wrapped = {
        name: capture_state(attributes.pop(name), depth + 1)
        for name, value in list(attributes.items())
        if isinstance(value, Exception) and depth < MAX_NESTING
    }
    return class_name(type(error)), error.args, attributes, wrapped


def restore_state(state: State) -> Exception:
    """Return a new exception with *state*; raise if that is not possible here."""
    name, args, attributes, wrapped = state
    cls = _find_class(name)
    base: Any = cls
    while base.__module__ != "builtins":
        base = base.__base__
    error: Exception = base.__new__(cls)
    object.__setattr__(error, "args", args)
    slots = _find_slots(cls)
    restored = {name: restore_state(inner) for name, inner in wrapped.items()}
    for attribute, value in (attributes | restored).items():
        if attribute in slots:
            slots[attribute].__set__(error, value)
        else:
            vars(error)[attribute] = value
    return error


def _find_slots(cls: type[BaseException]) -> dict[str, MemberDescriptorType]:
    slots = {}
    for base in reversed(cls.__mro__):
        for name, member in vars(base).items():
            if name.startswith("__"):
                continue
            if isinstance(member, MemberDescriptorType):
                slots[name] = member
            elif type(member) is GetSetDescriptorType and base.__module__ != "builtins":
                raise TypeError(f"{class_name(cls)} keeps {name} in compiled code")
    return slots


def _find_class(name: str) -> type[Exception]:
    qualified = name.partition(":")[2]
    found, pending = set(), [Exception]
    while pending:
        cls = pending.pop()
        pending += type.__subclasses__(cls)
        if cls.__qualname__ == qualified and class_name(cls) == name:
            found.add(cls)
    if len(found) != 1:
        raise LookupError(f"{len(found)} exception classes are named {name}")
    return found.pop()
