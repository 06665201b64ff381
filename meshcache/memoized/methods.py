"""Descriptors that bind a memoized method and its helpers to an instance.

Python's own method binding is faster, but does not bind a function's attributes:
`shop.price.invalidate("tea")` would treat "tea" as the instance. Both classes here
extend `functools.partial`, which is cheap to call and lets `inspect` detect an `async
def` inside.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial, update_wrapper
from types import MethodType
from typing import Any, Final, TypeAlias, final
from weakref import WeakValueDictionary

from meshcache.memoized.arguments import POSITIONAL, RECEIVER_NAMES, signature_of

CALL_HELPERS: Final = frozenset(
    {"ainvalidate", "apeek", "invalidate", "key_for", "peek", "refresh", "uncached"}
)
"""The helper methods that take the arguments of a call."""

SETTER_HELPERS: Final = frozenset({"aset", "set"})
"""The helper methods that take a value followed by the arguments of a call."""

_FORWARDED_ATTRIBUTES: Final = frozenset({"__doc__", "__module__"})

Function: TypeAlias = Callable[..., Any]
Wrapped: TypeAlias = "classmethod[Any, Any, Any] | staticmethod[Any, Any] | MethodType"
"""A wrapper whose inner function is memoized."""


@final
class Bound(partial[Any]):
    """A memoized method bound to an instance, such as `shop.price`. Thread-safe."""

    def __getattribute__(self, name: str) -> Any:
        # Every class has these two, so `__getattr__` is never called for them.
        if name in _FORWARDED_ATTRIBUTES:
            return getattr(self.func, name)
        return super().__getattribute__(name)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self.func, name)
        if name in CALL_HELPERS:
            return partial(found, *self.args)
        if name in SETTER_HELPERS:
            return _bind_setter(found, self.args[0])
        return found

    def __get__(self, instance: object, owner: type | None = None) -> Bound:
        return self

    @property
    def __self__(self) -> Any:
        return self.args[0]

    @property
    def __func__(self) -> Function:
        return self.func

    @property
    def __signature__(self) -> inspect.Signature:
        signature = signature_of(self.func)
        parameters = list(signature.parameters.values())
        if parameters and parameters[0].kind in POSITIONAL:
            del parameters[0]
        return signature.replace(parameters=parameters)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Bound):
            return NotImplemented
        return self.func is other.func and self.__self__ is other.__self__

    def __hash__(self) -> int:
        return hash((self.func, id(self.__self__)))

    def __repr__(self) -> str:
        return f"<bound memoized {self.func.__qualname__} of {self.__self__!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self.__self__, self.func.__name__)


@final
class Method(partial[Any]):
    """A memoized function in the body of a class: `Shop.price`. Thread-safe."""

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Pass for a class of `functools`, or pydantic would take this for a field."""
        return partial

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self
        if instance is owner:
            # `classmethod` calls this only up to Python 3.12. Return the plain method
            # that later versions create, so that all behave alike.
            return MethodType(self, instance)
        return Bound(self.func, instance)

    def __repr__(self) -> str:
        return f"<memoized {self.func.__qualname__}>"

    def __reduce__(self) -> tuple[Any, ...]:
        # pickle stores this function by name. cloudpickle copies it by value whenever
        # it copies the class, which the receiver could not look up.
        return _restore_method, (vars(self)["_get_function"],)


_methods: Final[WeakValueDictionary[int, Method]] = WeakValueDictionary()
"""Each method by the id of its function."""


def _restore_method(get_function: Callable[[], Function]) -> Function:
    function = get_function()
    return _methods.get(id(function)) or wrap_if_method(function, "self")


def wrap_if_method(function: Function, first: str | None) -> Function:
    """Wrap a memoized function in `Method` if it may be used as a method.

    Args:
        function: the memoizing wrapper, which has the original function's name.
        first: the name of its first parameter. With `self` or `cls`, a function outside
            a class also counts, since it may be assigned to one later.
    """
    scope = function.__qualname__.rpartition(".")[0]
    if first not in RECEIVER_NAMES and (not scope or scope.endswith("<locals>")):
        return function
    descriptor = Method(function)
    update_wrapper(descriptor, function)
    # Make `__wrapped__` point to the original function, not to the wrapper.
    vars(descriptor).update(vars(function))

    def get_function() -> Function:
        return function

    get_function.__module__ = function.__module__
    get_function.__qualname__ = f"{function.__qualname__}._get_function"
    vars(descriptor)["_get_function"] = get_function
    _methods[id(function)] = descriptor
    return descriptor


def rewrap(wrapped: Wrapped, memoized: Function) -> Any:
    """Wrap *memoized* in the same kind of descriptor as *wrapped*."""
    if isinstance(wrapped, classmethod):
        return type(wrapped)(memoized)
    # These need no further binding, so skip the `Method` layer.
    plain = memoized.func if isinstance(memoized, Method) else memoized
    if isinstance(wrapped, MethodType):
        return Bound(plain, wrapped.__self__)
    return staticmethod(plain)


def _bind_setter(found: Function, first: object) -> Function:
    def setter(value: Any, /, *args: Any, **kwargs: Any) -> Any:
        return found(value, first, *args, **kwargs)

    return setter
