"""The classes that a memoized function says it returns, and those that they hold.

    @users.memoize
    def load_user(user_id: int) -> User | None: ...

A `User` may travel in the values of this function, and so may what the annotations of
its fields name, and subclasses. In every process the same function says the same, so a
name that arrives is looked up among these classes, and nowhere else.

Annotations are read when the first value holds a class that nothing else knows: until
then they may name what is not defined yet, and reading them takes long.
"""

from __future__ import annotations

import builtins
import re
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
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

from meshcache.codec.classes import find, is_found, name_of
from meshcache.codec.forms import Known, structure, structured
from meshcache.codec.retry import comes_again
from meshcache.codec.types import no_more_than_content
from meshcache.codec.values import Codec, MsgpackCodec
from meshcache.memoized.inspection import read_annotations

__all__ = ["Returned", "codec_for"]

_WORD: Final = re.compile(r"[^\W\d]\w*")


def codec_for(function: Callable[..., Any], codec: Codec) -> Codec:
    """Return *codec* with the classes beside that *function* says it returns."""
    if type(codec) is not MsgpackCodec:
        return codec
    return MsgpackCodec(Returned(function))


@final
class Returned:
    """The classes that a function's return annotation comes to. Thread-safe."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function: Final = function
        self._modules = 0
        self._classes: dict[str, type[Any]] = {}
        self._known: dict[type[Any], Known | None] = {}

    def known(self, cls: type[Any]) -> Known | None:
        """Return how instances of *cls* travel, if the function may return them."""
        name = name_of(cls)
        if self._named(name) is not cls:
            return None
        if cls not in self._known:
            self._known[cls] = _form(cls, name)
        return self._known[cls]

    def named(self, name: object) -> Known | None:
        """Return the same for the class of that name."""
        cls = self._named(name) if isinstance(name, str) else None
        return None if cls is None else self.known(cls)

    def _named(self, name: str) -> type[Any] | None:
        # What is not there yet can only have come with a module.
        if name not in self._classes and self._modules != len(sys.modules):
            modules = len(sys.modules)
            self._classes = _reached(_returned_by(self._function))
            self._modules = modules
        return self._classes.get(name)


def _form(cls: type[Any], name: str) -> Known | None:
    with suppress(TypeError):  # A dataclass upon a built-in class has more than fields.
        return structure(cls, name) or no_more_than_content(cls)
    return None


def _returned_by(function: Any) -> list[object]:
    """Return what a function says it returns, or nothing."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return [function]
    if not hasattr(function, "__qualname__"):
        function = type(function).__call__
    hint = _hints(function).get("return")
    if hint is Self:
        around = function.__qualname__.rpartition(".")[0]
        return [find(f"{function.__module__}:{around}")]
    return [hint]


def _hints(thing: Any) -> dict[str, Any]:
    """Return the annotations of *thing*; those without a meaning here as text."""
    try:
        return get_type_hints(thing)
    except Exception as error:  # annotations are any code
        if not comes_again(error, get_type_hints, thing):
            raise
        module = sys.modules.get(thing.__module__)
        scope = getattr(thing, "__globals__", None) or vars(module)
    return {name: _hint(hint, scope) for name, hint in read_annotations(thing).items()}


def _hint(written: object, scope: dict[str, Any]) -> object:
    alone = SimpleNamespace(__annotations__={"it": written})
    try:
        return get_type_hints(alone, scope)["it"]
    except Exception as error:  # as above
        if not comes_again(error, get_type_hints, alone, scope):
            raise
        return written


def _reached(hints: Iterable[object]) -> dict[str, type[Any]]:
    """Return the classes in *hints*, their subclasses, and what their fields hold."""
    found: dict[str, type[Any]] = {}
    seen: dict[int, object] = {}
    todo = list(hints)
    while todo:
        hint = todo.pop()
        if id(hint) in seen:
            continue
        seen[id(hint)] = hint  # Kept, so that no other has its id.
        if not isinstance(hint, type):
            todo += _inside(hint)
        elif hint.__module__.partition(".")[0] not in sys.stdlib_module_names:
            name = name_of(hint)
            if name not in found or is_found(hint):
                found[name] = hint
            todo += type.__subclasses__(hint)
            todo += _held(hint)
        else:
            todo += get_args(hint)  # list[User] is a class as well
    return found


def _inside(hint: Any) -> Iterable[object]:
    """Return what a hint that is no class is made of."""
    if isinstance(hint, str):
        return _called(hint)
    if get_origin(hint) is Literal:
        return ()
    # Of a TypeVar, a NewType, a `type` statement and a text that has no meaning here.
    names = "__bound__", "__supertype__", "__value__", "__forward_arg__"
    return get_origin(hint), *get_args(hint), *(getattr(hint, n, None) for n in names)


def _called(text: str) -> Iterable[object]:
    """Return the classes that *text* may mean, which has a name that is not known here.

    It is imported for type checkers only; the process that made the value has it.
    """
    words = set(_WORD.findall(text)) - vars(builtins).keys()
    modules = [getattr(module, "__dict__", {}) for module in [*sys.modules.values()]]
    found = (module.get(word) for module in modules for word in words)
    return [one for one in found if isinstance(one, type)]


def _held(cls: type[Any]) -> Iterable[object]:
    """Return what the fields of *cls* may hold, if it says that."""
    models = getattr(cls, "__pydantic_fields__", None)
    if models is not None:
        return [field.annotation for field in models.values()]
    if (
        structured(cls) is None
        and not is_typeddict(cls)
        and not hasattr(cls, "_fields")
    ):
        return ()
    return _hints(cls).values()
