"""The table in which a module registers its single-key commands."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from meshcache.atomic.record import Record, Reply

Request: TypeAlias = list[bytes]
"""The lowercase command name, the key and the arguments."""

Handler: TypeAlias = Callable[[Record, Request], Reply]


class KeyCommand(NamedTuple):
    """A command's implementation, its arity, and whether it only reads."""

    run: Handler
    arity: int
    readonly: bool


def matches_arity(arity: int, request: Request) -> bool:
    """Whether *request* has *arity* words. A negative arity is a minimum."""
    return len(request) == arity if arity > 0 else len(request) >= -arity


class CommandTable(dict[bytes, KeyCommand]):
    """Commands by lowercase name."""

    def register(
        self, names: str, arity: int, *, readonly: bool = False
    ) -> Callable[[Handler], Handler]:
        """Return a decorator that registers a function under space-separated names."""

        def decorate(run: Handler) -> Handler:
            for name in names.split():
                self[name.encode()] = KeyCommand(run, arity, readonly)
            return run

        return decorate
