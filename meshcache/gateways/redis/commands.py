"""The command table. Modules register their handlers in it when they are imported."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeAlias

from meshcache.gateways.connection import Response
from meshcache.gateways.parsing import Request

Handler: TypeAlias = Callable[[Any, Request], Response]
"""A command's function. It takes the session and the request, whose
command name is in lowercase."""


class KeySpec(NamedTuple):
    """The positions of a command's keys, as COMMAND reports them to cluster clients."""

    first: int
    last: int
    step: int

    def extract(self, request: Request) -> list[bytes]:
        """Return the keys in *request*."""
        if not self.first:
            return []
        return request[self.first : self.last + 1 or None : self.step]


NO_KEYS: Final = KeySpec(0, 0, 0)
ONE_KEY: Final = KeySpec(1, 1, 1)
ALL_KEYS: Final = KeySpec(1, -1, 1)


class Command(NamedTuple):
    """An entry of the command table.

    Attributes:
        name: in lowercase.
        run: the handler.
        arity: the number of words including the name; if negative, the minimum.
        flags: Redis command flags, such as "readonly".
        keys: the positions of its keys.
        immediate: whether it runs at once inside MULTI, instead of being queued.
    """

    name: bytes
    run: Handler
    arity: int
    flags: tuple[str, ...] = ()
    keys: KeySpec = NO_KEYS
    immediate: bool = False


COMMANDS: Final[dict[bytes, Command]] = {}


def command(
    names: str,
    arity: int,
    flags: str = "",
    keys: KeySpec = NO_KEYS,
    *,
    immediate: bool = False,
) -> Callable[[Handler], Handler]:
    """Return a decorator that registers a handler under space-separated names."""

    def register(run: Handler) -> Handler:
        for name in names.encode().split():
            COMMANDS[name] = Command(
                name, run, arity, (*flags.split(),), keys, immediate
            )
        return run

    return register


def quote(word: bytes) -> str:
    """Quote and escape a client's word for an error message or the log."""
    return repr(word[:64])[1:]
