"""Converting the arguments of a call to a canonical tuple, and back.

`f(1)`, `f(a=1)` and, with a default of 0, `f(1, b=0)` have the same tuple. A function
compiled for each signature does the binding, so the interpreter applies defaults and
keywords. That is several times faster than `inspect.Signature.bind`.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from inspect import Parameter
from types import UnionType
from typing import (
    Any,
    Final,
    ForwardRef,
    Literal,
    NoReturn,
    TypeAlias,
    Union,
    final,
    get_args,
    get_origin,
)

from meshcache.clock import register_generated
from meshcache.codec.contents import find_state_reader
from meshcache.codec.keys import (
    MAX_KEY_BYTES,
    Detailed,
    encode_argument,
    encode_if_compiled,
    strip_details,
)
from meshcache.codec.readings import Reading
from meshcache.errors import ConfigError, KeyRefused
from meshcache.memoized.return_types import resolve_hint

RESERVED_PREFIX: Final = "_mesh_"
"""The prefix of the names that generated functions use internally."""

Bound: TypeAlias = tuple[Any, ...]

Signature: TypeAlias = tuple[tuple[str, bytes], ...]
"""The parameters in a key, each with its encoded default, which may be empty."""

_DEFINED: Final = f"{RESERVED_PREFIX}defined"
_PAIRS: Final = f"{RESERVED_PREFIX}pairs"
POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_UNRESOLVED: Final = (str, ForwardRef)
"""The types of an annotation whose class is imported only for type checkers."""
RECEIVER_NAMES: Final = frozenset({"self", "cls"})
"""Names of a first argument that may identify itself with `__cache_key__`."""

# The signature assumed for a built-in function that has none, such as `max`.
_ANY_SIGNATURE: Final = inspect.Signature(
    [Parameter("args", _VARIADIC[0]), Parameter("kwargs", _VARIADIC[1])]
)


@final
class _StandIn:
    """An ignored argument that was left out. It must not end up in a key."""

    def __init__(self, name: str) -> None:
        self._name = name

    def _refuse(self, *_: object) -> NoReturn:
        raise KeyRefused(f"key= uses the ignored argument {self._name}; pass it too")

    __repr__ = __bool__ = __eq__ = __hash__ = __getattr__ = _refuse


@final
class Binder:
    """The canonical form of calls of one function. Thread-safe.

    Attributes:
        bind: takes a call's arguments and returns the canonical tuple, without the
            ignored ones; raises the TypeError that the call itself would.
        takes_keywords: whether the tuple ends with the pairs of `**kwargs`.
        is_reversible: whether the call can be rebuilt from its tuple.
        bound, values: Python source for the canonical tuple, and for all arguments.
        is_fixed: whether there are no variadic parameters and no reserved names.
        kept: the names of the parameters in the tuple.
        first: the name of the first argument; None if there is none.
    """

    def __init__(self, function: Callable[..., Any], ignore: Iterable[str]) -> None:
        self._function = function
        parameters = _read_parameters(function)
        self._parameters = list(parameters.values())
        self._ignored = ignored = frozenset(ignore)
        if unknown := ignored - set(parameters):
            raise ConfigError(
                f"ignore={sorted(unknown)} names no argument of "
                f"{_format_name(function)}; its arguments are: "
                f"{', '.join(parameters) or 'none'}"
            )
        self._kept = [p for name, p in parameters.items() if name not in ignored]
        self.is_reversible: Final = not ignored
        self.kept: Final = tuple(p.name for p in self._kept)
        self.first: Final = next(iter(parameters), None)
        self.bound: Final = "".join(f"{_format_canonical(p)}, " for p in self._kept)
        self.values: Final = "".join(f"{name}, " for name in parameters)
        self.has_reserved_names: Final = any(
            n.startswith(RESERVED_PREFIX) for n in parameters
        )
        is_variadic = any(p.kind in _VARIADIC for p in self._parameters)
        self._is_positional = all(p.kind in POSITIONAL for p in self._parameters)
        self.is_fixed: Final = not is_variadic and not self.has_reserved_names
        self.takes_keywords: Final = any(p.kind is p.VAR_KEYWORD for p in self._kept)
        self._parameter_source, self._defaults = _format_parameters(self._parameters)
        self.bind: Final = self.define(f"    return ({self.bound})", {}, is_async=False)

    @cached_property
    def bind_all(self) -> Callable[..., Bound]:
        """Like `bind`, but returns the value of every parameter, for `spread`."""
        return self.define(f"    return ({self.values})", {}, is_async=False)

    def bind_loosely(self, args: Bound, kwargs: dict[str, Any]) -> Bound:
        """Return a canonical tuple for a call that a decorator will complete.

        The parameters of positional arguments are unknown. So the tuple lists the
        values in signature order, and ignores only keywords and a leading `self`.
        """
        if self.first in RECEIVER_NAMES and self.first in self._ignored - kwargs.keys():
            args = args[1:]
        names = [name for name in self.kept if name in kwargs]
        names += sorted(kwargs.keys() - self.kept - self._ignored)
        return *args, *(kwargs[name] for name in names)

    def add_ignored(
        self, args: Bound, kwargs: dict[str, Any]
    ) -> tuple[Bound, dict[str, Any]] | None:
        """Return a call with stand-ins for the ignored arguments that it lacks.

        The result is None if it lacks none, or if it could mean another call.
        """
        if self._is_ambiguous(args, kwargs):
            return None
        filled, named = args, dict(kwargs)
        for index, each in enumerate(self._parameters):
            is_required = each.default is each.empty and each.kind not in _VARIADIC
            is_given = each.kind in POSITIONAL and index < len(args)
            if each.name not in self._ignored or not is_required or is_given:
                continue
            if each.kind is not each.POSITIONAL_ONLY:
                named.setdefault(each.name, _StandIn(each.name))
            elif index == len(filled):
                filled += (_StandIn(each.name),)
        is_complete = len(filled) == len(args) and len(named) == len(kwargs)
        return None if is_complete else (filled, named)

    def insert_ignored(self, args: Bound) -> Bound | None:
        """Return *args* with stand-ins in the places of ignored positional arguments.

        The result is None if they have no such place before their last.
        """
        filled = [*args]
        for index, each in enumerate(self._parameters):
            is_inside = each.kind in POSITIONAL and index < len(filled)
            if is_inside and each.name in self._ignored:
                filled.insert(index, _StandIn(each.name))
        return tuple(filled) if len(filled) > len(args) else None

    def has_placeholders(self, args: Bound) -> bool:
        """Return whether *args* have None in the place of each ignored argument."""
        pairs = zip(self._parameters, args, strict=False)
        return all(value is None for p, value in pairs if p.name in self._ignored)

    def has_optional_after(self, count: int) -> bool:
        """Return whether a call with so many positional arguments could have more."""
        return any(
            (each.default is not each.empty or each.kind in _VARIADIC)
            and (index >= count or each.kind >= each.KEYWORD_ONLY)
            for index, each in enumerate(self._parameters)
            if each.name not in self._ignored
        )

    def _is_ambiguous(self, args: Bound, kwargs: dict[str, Any]) -> bool:
        """Return whether a value in an ignored place may be meant for a later one."""
        places = [p for p in self._parameters if p.kind in POSITIONAL][: len(args)]
        taken = {p.name for p in places}
        return bool((taken - RECEIVER_NAMES) & self._ignored) and any(
            p.kind is p.VAR_POSITIONAL
            or (p.kind in POSITIONAL and p.name not in {*taken, *kwargs})
            for p in self._kept
        )

    def find_ignored(self, place: int, cls: type) -> str | None:
        """Return the name of an ignored parameter at *place* that may take a *cls*."""
        for each, hint in self._positional[place : place + 1]:
            if each.name in self._ignored and _accepts(hint, cls) is not False:
                return each.name
        return None

    def is_in_place(self, place: int, cls: type, count: int) -> bool:
        """Return whether the annotations show that a *cls* is meant for *place*.

        A decorator may shift it to a later parameter, as far as there is room for all
        *count* positional arguments.
        """
        positional = self._positional
        has_limit = positional[-1][0].kind in POSITIONAL
        end = place + len(positional) - count + 1 if has_limit else None
        return bool(_accepts(positional[place][1], cls)) and all(
            _accepts(hint, cls) is False
            for p, hint in positional[place:end]
            if p.name in self.kept
        )

    @cached_property
    def _positional(self) -> list[tuple[Parameter, object]]:
        """Each positional parameter, and its resolved annotation."""
        scope = getattr(inspect.unwrap(self._function), "__globals__", {})
        positional = (p for p in self._parameters if p.kind <= p.VAR_POSITIONAL)
        return [(p, _read_hint(p, scope)) for p in positional]

    def encode(self, bound: Bound, reading: Reading | None = None) -> bytes | Detailed:
        """Return the encoding of a canonical tuple.

        Raises:
            KeyRefused: an argument has no stable encoding. The message names it.
        """
        if encoded := encode_if_compiled(bound):
            if reading is not None:
                reading.is_plain = True
            return encoded
        try:
            return encode_argument(bound, reading=reading)
        except KeyRefused:
            if len(bound) == len(self._kept):
                self._raise_for_argument(bound)
            raise

    def _raise_for_argument(self, bound: Bound) -> None:
        """Raise for the argument that has no stable encoding."""
        for parameter, value in zip(self._kept, bound, strict=True):
            where = f"argument {parameter.name!r} of {_format_name(self._function)}"
            try:
                encode_argument(value, name=where)
            except KeyRefused as error:
                if parameter is self._parameters[0] and _lacks_cache_key(
                    parameter, value
                ):
                    raise KeyRefused(
                        _explain_missing_key(parameter.name, where, value)
                    ) from None
                if parameter.name in RECEIVER_NAMES and not hasattr(
                    type(value), "__cache_key__"
                ):
                    advice = f"Or define __cache_key__ on {type(value).__qualname__}."
                    raise KeyRefused(f"{error} {advice}") from None
                raise

    def describe_signature(self) -> Signature:
        """Return what another release needs to compute this function's keys."""
        return tuple((each.name, _encode_default(each)) for each in self._kept)

    def unbind(self, bound: Bound) -> tuple[Bound, dict[str, Any]]:
        """Return the arguments of a call whose canonical tuple is *bound*.

        Raises:
            ValueError: no call of this function has that tuple.
        """
        if not self.is_reversible or len(bound) != len(self._kept):
            raise ValueError(
                f"the cache key does not fit the parameters of "
                f"{_format_name(self._function)}"
            )
        return self.spread(bound)

    def spread(self, values: Bound) -> tuple[Bound, dict[str, Any]]:
        """Split the values of all parameters into positional and keyword arguments."""
        if self._is_positional:
            return values, {}
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        for parameter, value in zip(self._parameters, values, strict=True):
            if parameter.kind in POSITIONAL:
                args.append(value)
            elif parameter.kind is Parameter.VAR_POSITIONAL:
                args += value
            elif parameter.kind is Parameter.KEYWORD_ONLY:
                kwargs[parameter.name] = value
            else:
                kwargs.update(value)
        return tuple(args), kwargs

    def define(
        self, body: str, scope: Mapping[str, Any], *, is_async: bool
    ) -> Callable[..., Any]:
        """Compile a function that has the memoized function's signature.

        Args:
            body: its source, indented; it may use the parameter names.
            scope: its globals, with names that begin with `RESERVED_PREFIX`.
            is_async: whether it is `async def`.
        """
        keyword = "async def" if is_async else "def"
        source = f"{keyword} {_DEFINED}({self._parameter_source}):\n{body}"
        # The source contains only identifiers, since defaults are passed by name. No
        # application data is executed.
        names = {**self._defaults, _PAIRS: _sorted_pairs, **scope}
        exec(source, names)  # noqa: S102
        defined: Callable[..., Any] = names[_DEFINED]
        # An error about missing arguments names the function.
        defined.__qualname__ = getattr(self._function, "__qualname__", _DEFINED)
        return register_generated(defined)


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature even if its annotations name something undefined."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        from annotationlib import Format  # noqa: PLC0415 - new in 3.14

        options["annotation_format"] = Format.FORWARDREF
    return inspect.signature(function, **options)


def _read_hint(parameter: Parameter, scope: dict[str, Any]) -> object:
    """Return a resolved annotation, or else `float` for a default such as 10."""
    if parameter.annotation is not parameter.empty:
        return resolve_hint(parameter.annotation, scope)
    return float if type(parameter.default) in {int, float} else Any


def _accepts(hint: Any, cls: type) -> bool | None:
    """Return whether an annotation accepts a *cls*, or None if it does not tell."""
    origin = get_origin(hint) or getattr(hint, "__supertype__", hint)
    if origin is Union or origin is UnionType:
        answers = {_accepts(each, cls) for each in get_args(hint)}
        return True in answers or (None if None in answers else False)
    if origin is Literal:
        return False
    if isinstance(hint, _UNRESOLVED):
        names = re.findall(r"\w+", str(hint))
        return any(base.__name__ in names for base in cls.__mro__) or None
    is_numeric = origin is float and hasattr(cls, "__truediv__")  # such as an array
    if origin is not Any and not is_numeric:
        with suppress(TypeError):  # A protocol or a type variable.
            return issubclass(cls, origin)
    return None


def _read_parameters(function: Callable[..., Any]) -> Mapping[str, Parameter]:
    try:
        return signature_of(function).parameters
    except ValueError:
        return _ANY_SIGNATURE.parameters


class _Name(str):
    """A placeholder whose repr is the name of the variable holding a default."""

    __slots__ = ()
    __repr__ = str.__str__


def _format_parameters(parameters: list[Parameter]) -> tuple[str, dict[str, Any]]:
    """Return the source of a parameter list, and the defaults that it names."""
    defaults: dict[str, Any] = {}
    formatted = []
    for parameter in parameters:
        bare = parameter.replace(annotation=Parameter.empty)
        if parameter.default is not Parameter.empty:
            # Use an exact str: any other key type slows down all global lookups.
            name = f"{RESERVED_PREFIX}default_of_{parameter.name}"
            defaults[name] = parameter.default
            bare = bare.replace(default=_Name(name))
        formatted.append(bare)
    return str(inspect.Signature(formatted))[1:-1], defaults


def _format_canonical(parameter: Parameter) -> str:
    """Return the source of an argument's part in the canonical tuple.

    It calls nothing by the name of a builtin: an argument may have that name.
    """
    if parameter.kind is Parameter.VAR_KEYWORD:
        return f"{_PAIRS}({parameter.name})"
    return parameter.name


def _encode_default(parameter: Parameter) -> bytes:
    default = () if parameter.kind in _VARIADIC else parameter.default
    with suppress(Exception):  # No call that uses such a default has a key.
        if default is not Parameter.empty:
            encoded = strip_details(encode_argument(default))
            return encoded if len(encoded) <= MAX_KEY_BYTES else b""
    return b""


def _sorted_pairs(named: dict[str, Any]) -> Bound:
    return tuple(sorted(named.items()))


def _lacks_cache_key(parameter: Parameter, value: object) -> bool:
    """Whether *value* is a `self` or `cls` that has neither a key nor fields."""
    cls: Any = type(value)
    is_keyed = hasattr(cls, "__cache_key__") or find_state_reader(cls) is not None
    return parameter.name in RECEIVER_NAMES and not is_keyed


def _explain_missing_key(name: str, where: str, value: object) -> str:
    """Return the error message for a `self` or `cls` without `__cache_key__`."""
    kind = value.__qualname__ if isinstance(value, type) else type(value).__qualname__
    return (
        f"{where}: this {kind} has no identity that other processes can "
        "compare. Define __cache_key__ on the class, a method or an "
        "attribute that identifies the instance (an id, a name or a tuple); "
        f'or pass ignore=("{name}",) if the result does not depend on it; or '
        "compute the key with key=."
    )


def _format_name(function: Callable[..., Any]) -> str:
    return f"{getattr(function, '__qualname__', function)}()"
