"""What reads a *scope*: something that keeps callers apart, such as a tenant.

A load notes each reader that it uses, with the value (`chain.record_scope`). Processes
tell each other about a reader by its name (`memoized.scopes`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, final
from weakref import WeakValueDictionary, ref

from meshcache.codec.keys import encode_key
from meshcache.interrupts import is_interrupt

_PLAIN_TYPES: Final = frozenset({int, str, type(None)})


class Unreadable(NamedTuple):
    """Stands for the value of a scope whose function has raised this *error*."""

    error: str


@final
class Namesakes(set["ref[ScopeReader]"]):
    """The readers of this process that have one name.

    There are several if a cache or a function is defined again, perhaps per request.
    """


_by_name: Final[WeakValueDictionary[str, Namesakes]] = WeakValueDictionary()


@final
class ScopeReader:
    """Reads one scope of the caller. Thread-safe.

    Args:
        name: the same in all processes.
        read: returns the caller's value.
        usual: the few values that a site has unless a request chooses others.
        in_thread: calls a function for a task, in the thread that has the value.

    Attributes:
        is_chosen: returns whether the caller has set a value, if a framework tells.
        read_value: returns that value as `simplify_value` does, or `Unreadable`. It
            raises `KeyRefused` for a value without a stable encoding.
    """

    __slots__ = (
        "__weakref__",
        "_namesakes",
        "in_thread",
        "is_chosen",
        "name",
        "read",
        "read_value",
        "usual",
    )

    def __init__(
        self,
        name: str,
        read: Callable[[], object],
        usual: tuple[str, ...] = (),
        in_thread: Callable[[Callable[[], object]], Awaitable[object]] | None = None,
    ) -> None:
        self.name: Final = name
        self.read: Final = read
        self.read_value: Callable[[], object] = partial(_read_value, read)
        self.usual = usual
        self.is_chosen: Callable[[], bool] = bool
        self.in_thread: Final = in_thread
        self._namesakes = find_namesakes(name)
        self._namesakes.add(ref(self, self._namesakes.discard))

    def __reduce__(self) -> tuple[Any, ...]:
        return ScopeReader, (self.name, self.read, self.usual, self.in_thread)


ScopeValue: TypeAlias = tuple[ScopeReader, object]


def _read_value(read: Callable[[], object]) -> object:
    try:
        value = read()
    except Exception as error:
        if is_interrupt(error):
            raise
        return Unreadable(type(error).__name__)
    return value if type(value) in _PLAIN_TYPES else encode_key(value)


def simplify_value(value: object) -> object:
    """Return an int, a string or None as it is, and the encoding of any other value."""
    return value if type(value) in _PLAIN_TYPES else encode_key(value)


def find_namesakes(name: str) -> Namesakes:
    """Return the readers that have this name, now and from now on."""
    return _by_name.setdefault(name, Namesakes())


def find_first_name(reader: ScopeReader) -> str:
    """Return the first name under which this process reads the same scope."""
    names = [reader.name]
    for entry in _by_name.valuerefs():  # Unlike `copy`, this is atomic.
        namesakes = entry() or Namesakes()
        readers = [each for reference in namesakes.copy() if (each := reference())]
        if readers and all(each.read == reader.read for each in readers):
            names.append(readers[0].name)
    return min(names)


def has_scope_readers() -> bool:
    """Return whether this process has defined any scope."""
    return bool(_by_name)
