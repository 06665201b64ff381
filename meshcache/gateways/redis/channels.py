"""Channels: PUBLISH and SUBSCRIBE, by which Celery tells that a result is there."""

from __future__ import annotations

import re
from typing import Final, Protocol, final

from meshcache.gateways.redis.replies import bulk, push
from meshcache.patterns import compile_glob

__all__ = ["MAX_CHANNELS", "Channels", "Listener"]

MAX_CHANNELS: Final = 100_000
"""Channels and patterns of one client."""


class Listener(Protocol):
    """A client: what it listens to, and how it is told."""

    resp3: bool
    channels: set[bytes]
    patterns: set[bytes]

    def push(self, message: bytes) -> None:
        """Send what was not asked for."""


@final
class Channels:
    """Who listens to what, among the clients of one gateway."""

    def __init__(self) -> None:
        self._listeners: dict[bytes, set[Listener]] = {}
        self._patterns: dict[bytes, tuple[re.Pattern[bytes], set[Listener]]] = {}

    def join(self, session: Listener, name: bytes, *, pattern: bool) -> None:
        """Have a client hear what is said on a channel, or on all that match."""
        if not pattern:
            session.channels.add(name)
            self._listeners.setdefault(name, set()).add(session)
            return
        session.patterns.add(name)
        if name not in self._patterns:
            self._patterns[name] = compile_glob(name), set()
        self._patterns[name][1].add(session)

    def part(self, session: Listener, name: bytes, *, pattern: bool) -> None:
        """End that."""
        if pattern:
            session.patterns.discard(name)
            _, listeners = self._patterns.get(name, (None, set()))
        else:
            session.channels.discard(name)
            listeners = self._listeners.get(name, set())
        listeners.discard(session)
        if not listeners:
            (self._patterns if pattern else self._listeners).pop(name, None)

    def leave(self, session: Listener) -> None:
        """End all that a client listens to."""
        for name in list(session.channels):
            self.part(session, name, pattern=False)
        for name in list(session.patterns):
            self.part(session, name, pattern=True)

    def say(self, name: bytes, message: bytes) -> int:
        """Send a message to all who listen; return how many those are."""
        said = bulk(name), bulk(message)
        told = 0
        for session in list(self._listeners.get(name, ())):
            session.push(push([bulk(b"message"), *said], resp3=session.resp3))
            told += 1
        for pattern, (compiled, listeners) in list(self._patterns.items()):
            if not compiled.fullmatch(name):
                continue
            head = bulk(b"pmessage"), bulk(pattern)
            for session in list(listeners):
                session.push(push([*head, *said], resp3=session.resp3))
                told += 1
        return told

    def named(self) -> dict[bytes, int]:
        """Return how many listen to each channel."""
        return {name: len(listeners) for name, listeners in self._listeners.items()}

    @property
    def patterns(self) -> int:
        """How many patterns somebody listens to."""
        return len(self._patterns)
