"""Dispatch the requests that the TCP server passes to the engine because they wait."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import partial
from typing import Final, final

from meshcache.engine.core import Core
from meshcache.engine.effects import Respond
from meshcache.engine.loads.server import LoadServer
from meshcache.engine.requests.waiting import WaitingRequests
from meshcache.wire.outgoing import Route
from meshcache.wire.requests import (
    LOAD,
    PENDING,
    READ_WAIT,
    Item,
    Request,
    check_key,
    decode_load,
    decode_write,
    encode_reply,
)

__all__ = ["Dispatcher"]

KEEPALIVES_PER_FRAME: Final = 1024


@final
class Dispatcher:
    """Decodes waiting requests and encodes replies. Confined to the I/O thread."""

    def __init__(self, core: Core, waiting: WaitingRequests, loads: LoadServer) -> None:
        self._core = core
        self._waiting = waiting
        self._loads = loads

    def serve(self, route: Route, request: Request) -> None:
        """Start a request. One that is refused or malformed gets an empty reply."""
        core, (kind, number, epoch, strings) = self._core, request
        done = partial(self.reply, route, number)
        if core.leaving or epoch != core.me.epoch:
            done([])
            return
        try:
            if kind == LOAD:
                load = decode_load(strings)
                start = partial(self._loads.serve, self, route, number, load)
            elif kind == READ_WAIT:
                start = partial(self._waiting.read, [*map(check_key, strings)], done)
            else:
                start = partial(self._waiting.write, *decode_write(strings), done)
        except (struct.error, ValueError):
            done([])
        else:
            start()

    def reply(self, route: Route, number: int, items: Sequence[Item]) -> None:
        """Send the reply to request *number*."""
        core = self._core
        core.out.append(
            Respond(route, number, encode_reply(number, core.me.epoch, items))
        )

    def keep_alive(self, route: Route, numbers: Sequence[int]) -> None:
        """Extend the deadlines of requests that wait for a load."""
        seconds = self._core.config.request_timeout
        for start in range(0, len(numbers), KEEPALIVES_PER_FRAME):
            batch = numbers[start : start + KEEPALIVES_PER_FRAME]
            self.reply(route, batch[0], [(PENDING, b"", n, 0, seconds) for n in batch])
