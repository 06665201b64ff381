"""The classes that a memoized function's return annotation allows in its results.

    @users.memoize
    def load_user(user_id: int) -> User | None: ...

This function may return a `User`, its subclasses, and the classes in its field
annotations, without registering them. A stored class name is looked up only among those
classes.

Annotations are resolved when a value first contains an unknown class, because that is
slow and forward references may be undefined earlier.
"""

from __future__ import annotations

import builtins
import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from inspect import unwrap
from types import SimpleNamespace
from typing import (
    Any,
    Final,
    Literal,
    Self,
    final,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)
from weakref import WeakSet

from meshcache.codec.classes import (
    find_class,
    get_class_name,
    is_generated,
    is_resolvable,
)
from meshcache.codec.converters import (
    Converter,
    get_model_fields,
    list_cached_properties,
    list_record_fields,
    make_record_converter,
)
from meshcache.codec.definitions import distinguish_class
from meshcache.codec.retry import is_reproducible
from meshcache.codec.rows import list_related_classes
from meshcache.codec.types import make_implicit_converter
from meshcache.codec.values import Codec, MsgpackCodec

_WORD: Final = re.compile(r"[^\W\d]\w*")

_searched: Final[WeakSet[AnnotatedTypes]] = WeakSet()


def forget_classes() -> None:
    """Resolve all annotations again, since classes may have been redefined."""
    for types in [*_searched]:
        types.reset()


def codec_for(function: Callable[..., Any], codec: Codec) -> Codec:
    """Return *codec*, extended by the classes in the function's return annotation."""
    if type(codec) is not MsgpackCodec:
        return codec
    return MsgpackCodec(AnnotatedTypes(function))


@final
class AnnotatedTypes:
    """The classes reachable from a function's return annotation. Thread-safe."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function: Final = function
        self.reset()

    def reset(self) -> None:
        """Forget the classes that were found."""
        self._modules = 0
        self._classes: dict[str, type[Any]] = {}
        self._named: set[type[Any]] = set()
        self._known: dict[type[Any], Converter | None] = {}

    def find_by_class(self, cls: Any) -> Converter | None:
        """Return the converter for *cls*, if the function may return it."""
        name = get_class_name(cls)
        found: Any = self._find_class(name)
        if found is None and (origin := _get_generic_origin(cls)) is not None:
            # pydantic creates `Page[User]` at its first use, perhaps after the search.
            is_allowed = self._find_class(get_class_name(origin)) is origin
            found = self._classes.setdefault(name, cls) if is_allowed else None
        if found is not cls:
            return None
        if cls not in (known := self._known):
            if is_generated(cls) and cls not in self._named:
                # In another process, its name may have another definition.
                name += f"#{distinguish_class(cls, name).hex()[:32]}"
            known[cls] = _make_converter(cls, name)
        converter = known[cls]
        is_ambiguous = converter and "#" in converter.name and _has_duplicate_name(cls)
        return None if is_ambiguous else converter

    def find_by_name(self, name: object) -> Converter | None:
        """Return the converter for the class with this name, or None."""
        if not isinstance(name, str):
            return None
        cls = self._find_class(name.partition("#")[0])
        converter = None if cls is None else self.find_by_class(cls)
        return (
            None if converter and "#" in name and converter.name != name else converter
        )

    def _find_class(self, name: str) -> type[Any] | None:
        if name not in self._classes and self._may_be_new(name):
            modules = len(sys.modules)
            scope = getattr(unwrap(self._function), "__globals__", {})
            hints = _read_return_hint(self._function)
            self._named, self._classes = _collect_classes(hints, scope)
            _searched.add(self)
            self._modules = modules
        return self._classes.get(name)

    def _may_be_new(self, name: str) -> bool:
        """Return whether a module or this subclass has come since the last search."""
        if self._modules != len(sys.modules):
            return True
        cls = find_class(name)
        bases = () if cls is None or get_class_name(cls) != name else cls.__mro__
        return any(self._classes.get(get_class_name(base)) is base for base in bases)


def _has_duplicate_name(cls: type[Any]) -> bool:
    """Return whether a factory has made a second class with the name of *cls*."""
    name = cls.__qualname__
    siblings: list[type] = type.__subclasses__(cls.__bases__[0])
    return any(
        other.__qualname__ == name and other.__module__ == cls.__module__
        for other in siblings
        if other is not cls
    )


def _get_generic_origin(cls: type[Any]) -> Any:
    """Return `Page` for a pydantic model such as `Page[User]`, else None."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin")


def _make_converter(cls: type[Any], name: str) -> Converter | None:
    with suppress(TypeError):  # A dataclass with a built-in base has more state.
        return make_record_converter(cls, name) or make_implicit_converter(cls)
    return None


def _read_return_hint(function: Any) -> list[object]:
    """Return a function's return annotation, in a list."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return [function]
    if not hasattr(function, "__qualname__"):
        function = type(function).__call__
    hint = _resolve_hints(function).get("return")
    if hint is Self:
        class_name = function.__qualname__.rpartition(".")[0]
        return [find_class(f"{function.__module__}:{class_name}")]
    return [hint]


def _resolve_hints(target: Any) -> dict[str, Any]:
    """Return resolved annotations, leaving those that do not resolve as text."""
    try:
        return get_type_hints(target)
    except Exception as error:  # Annotations can run any code.
        if not is_reproducible(error, get_type_hints, target):
            raise
        module = sys.modules.get(target.__module__)
        scope = getattr(target, "__globals__", None) or vars(module)
    return {
        name: resolve_hint(hint, scope)
        for name, hint in _read_annotations(target).items()
    }


def _read_annotations(value: Any) -> dict[str, Any]:
    """Return a function's or class's annotations, as text if a name is undefined."""
    try:
        return dict(getattr(value, "__annotations__", {}))
    except NameError:
        if sys.version_info >= (3, 14):  # It evaluates them on access.
            from annotationlib import Format, get_annotations  # noqa: PLC0415

            return get_annotations(value, format=Format.STRING)
        raise


def resolve_hint(annotation: object, scope: dict[str, Any]) -> object:
    """Return what an annotation means, or itself if it names something undefined."""
    holder = SimpleNamespace(__annotations__={"it": annotation})
    try:
        return get_type_hints(holder, scope)["it"]
    except Exception as error:  # as above
        if not is_reproducible(error, get_type_hints, holder, scope):
            raise
        return annotation


def _collect_classes(
    hints: Iterable[object], scope: dict[str, Any]
) -> tuple[set[type[Any]], dict[str, type[Any]]]:
    """Return the classes in *hints* and their fields, without and with subclasses.

    A class that was defined again gives way to the one in the function's globals.
    """
    found: dict[str, type[Any]] = {}
    seen: dict[int, object] = {}
    named: set[type[Any]] = set()
    todo, subclasses = list(hints), list[object]()
    while pending := todo or subclasses:
        hint = _find_redefined(pending.pop(), scope)
        if pending is todo and isinstance(hint, type):
            named.add(hint)
        if id(hint) in seen:
            continue
        seen[id(hint)] = hint  # The reference prevents reuse of the id.
        if not isinstance(hint, type):
            todo += _split_hint(hint)
        elif hint.__module__.partition(".")[0] not in sys.stdlib_module_names:
            name = get_class_name(hint)
            if name not in found or is_resolvable(hint):
                found[name] = hint
            subclasses += type.__subclasses__(hint)
            todo += _get_generic_origin(hint), *_read_field_hints(hint)
            for function in list_cached_properties(hint).values():
                todo += _read_return_hint(function)
        else:
            todo += get_args(hint)  # list[User] is a class as well
    return named, found


def _find_redefined(hint: object, scope: dict[str, Any]) -> object:
    if not isinstance(hint, type):
        return hint
    found: Any = scope.get(hint.__qualname__)
    is_class = issubclass(type(found), type)
    return found if is_class and get_class_name(found) == get_class_name(hint) else hint


def _split_hint(hint: Any) -> Iterable[object]:
    """Return the components of a type hint that is not a class."""
    if isinstance(hint, str):
        return _search_modules(hint)
    if get_origin(hint) is Literal:
        return ()
    # These cover TypeVar, NewType, the `type` statement and ForwardRef.
    names = "__bound__", "__supertype__", "__value__", "__forward_arg__"
    return get_origin(hint), *get_args(hint), *(getattr(hint, n, None) for n in names)


def _search_modules(text: str) -> Iterable[object]:
    """Search all loaded modules for the classes in an unresolved annotation.

    Such a class is usually imported under TYPE_CHECKING, and loaded elsewhere.
    """
    words = set(_WORD.findall(text)) - vars(builtins).keys()
    modules = [getattr(module, "__dict__", {}) for module in [*sys.modules.values()]]
    found = (module.get(word) for module in modules for word in words)
    return [one for one in found if isinstance(one, type)]


def _read_field_hints(cls: type[Any]) -> Iterable[object]:
    """Return the field annotations of *cls*."""
    if models := get_model_fields(cls):
        return [*(f.annotation for f in models.values()), *list_related_classes(cls)]
    if (
        list_record_fields(cls) is None
        and not is_typeddict(cls)
        and not hasattr(cls, "_fields")
    ):
        return ()
    return _resolve_hints(cls).values()
