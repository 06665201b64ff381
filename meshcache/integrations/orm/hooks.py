"""Wraps the methods of an ORM: all of them, or none."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import update_wrapper
from inspect import ismethod, signature
from typing import Any, NamedTuple, TypeAlias

Method: TypeAlias = Callable[..., Any]


class Hook(NamedTuple):
    """A method of a class, and the function that returns its replacement."""

    owner: type
    name: str
    wrap: Callable[[Method], Method]


def install_hooks(hooks: Iterable[Hook]) -> None:
    """Replace the methods.

    Raises:
        AttributeError: one is missing. Nothing has been changed then.
    """
    listed = [*hooks]
    for hook in listed:
        require_names(hook.owner, hook.name)
    for hook in listed:  # Several may wrap one method.
        original = getattr(hook.owner, hook.name)
        wrapper = update_wrapper(hook.wrap(original), original)
        is_bound = ismethod(original)  # It is a class method.
        setattr(hook.owner, hook.name, staticmethod(wrapper) if is_bound else wrapper)


def require_names(owner: object, *names: str) -> None:
    """Look up private attributes that the hooks will use.

    Raises:
        AttributeError: one is missing.
    """
    for name in names:
        getattr(owner, name)


def require_parameters(owner: type, name: str, parameters: str) -> None:
    """Check the parameters of a method whose hook spells them out, for speed.

    Raises:
        AttributeError: it is missing, or has others.
    """
    found = signature(getattr(owner, name)).parameters
    is_generic = any(each.kind is each.VAR_KEYWORD for each in found.values())
    if not is_generic and [*found] != parameters.split():
        raise AttributeError(f"{owner.__name__}.{name} has other parameters")


def call_after(hook: Callable[[Any], object]) -> Callable[[Method], Method]:
    """Return a `Hook.wrap` that passes the method's object to *hook* afterwards."""

    def wrap(original: Method) -> Method:
        def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            result = original(self, *args, **kwargs)
            hook(self)
            return result

        return call

    return wrap
