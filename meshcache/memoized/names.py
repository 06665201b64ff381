"""The name under which all processes know a memoized function.

Functions with the same name and `identity` share their results. The name comes from the
file, so a script and its import are one function, and an invalidation by name reaches
every version. State besides the arguments (a closure, the object of a bound method)
must be part of the key, unless `name=` declares that it does not matter.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import cached_property, partial
from importlib.machinery import EXTENSION_SUFFIXES
from inspect import isasyncgenfunction, isgeneratorfunction
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, TypeGuard

from meshcache.codec.keys import encode_key
from meshcache.errors import ConfigError, KeyRefused, ValueTooLarge
from meshcache.memoized.arguments import Binder
from meshcache.memoized.identity.project import locate_module
from meshcache.memoized.methods import Wrapped
from meshcache.operations.options import Settings

MAX_NAME: Final = 400
_COMPILED: Final = tuple(EXTENSION_SUFFIXES)


def get_call_target(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function that a call runs: for an object, its `__call__`."""
    if isinstance(function, FunctionType | MethodType | partial | type):
        return function
    called: Callable[..., Any] = type(function).__call__
    return called


def should_unwrap(function: object, settings: Settings) -> TypeGuard[Wrapped]:
    """Return whether to memoize the function inside a method or descriptor.

    A bound method is unwrapped only if its instance can be a key argument.
    """
    if not isinstance(function, MethodType):
        return isinstance(function, classmethod | staticmethod)
    if settings.key is not None:
        return False
    first = Binder(function.__func__, ()).first
    if first not in settings.ignore:
        try:
            encode_key(function.__self__)
        except (KeyRefused, ValueTooLarge):
            return False
    return True


def check_memoizable(function: object) -> None:
    """Raise ConfigError if *function* cannot be memoized."""
    if isinstance(function, property | cached_property):
        kind = type(function).__name__
        raise ConfigError(f"cannot memoize a {kind}; put @{kind} above @memoize")
    if not callable(function):
        raise ConfigError(
            f"{function!r} is not a function; pass options as keywords, as "
            "in @cache.memoize(ttl=60)"
        )
    code = get_call_target(function)
    if isgeneratorfunction(code) or isasyncgenfunction(code):
        raise ConfigError(
            f"{code.__qualname__} is a generator, which can be consumed only "
            "once; memoize a function that returns a list"
        )


def loader_name(function: Callable[..., Any], name: object) -> str:
    """Return the name of *function*, which is the same in every process."""
    if name is not None:
        if not isinstance(name, str) or not name.isprintable() or "|" in name:
            raise ConfigError(f"name={name!r:.80} must be printable text without '|'")
        if not 1 <= len(name) <= MAX_NAME:
            raise ConfigError(f"name={name!r:.80} must have 1 to {MAX_NAME} characters")
        return str.__str__(name)  # A subclass may format differently.
    qualified = getattr(function, "__qualname__", "<unnamed>")
    if "<lambda>" in qualified or "<unnamed>" in qualified:
        raise ConfigError(f"cannot memoize {function!r}: it has no name; pass name=")
    if _has_bound_state(function):
        raise ConfigError(
            f"{function!r} is bound to an object or arguments that are not "
            "part of the key; pass name= if all functions of that name may "
            "share results, or define __cache_key__ on the object's class"
        )
    if getattr(function, "__closure__", None) and "<locals>" in qualified:
        raise ConfigError(
            f"{qualified} is a closure, and its captured variables are not "
            "part of the key; pass name= if all functions of that name may "
            "share results, or define it at the top of a module"
        )
    file = _file_of(function)
    module = function.__module__ if file is None else locate_module(file).module
    return f"{module}:{qualified}"


def _file_of(function: object) -> Path | None:
    """Return the source file of a function's module; None at a prompt."""
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    file = getattr(module, "__file__", None)
    if file is None or file.endswith(_COMPILED):
        return None
    # Symbolic links stay unresolved, so `current/` is one place across releases.
    return Path(os.path.abspath(file))  # noqa: PTH100


def _has_bound_state(function: Callable[..., Any]) -> bool:
    """Return whether *function* is bound to state that is not part of the key."""
    # The `__self__` of a builtin function is its module.
    holder = getattr(function, "__self__", None)
    held = holder is not None and not isinstance(holder, ModuleType)
    return held or isinstance(function, partial)
