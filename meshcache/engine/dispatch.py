"""How inputs reach the parts of the engine, and how the parts notify each other."""

from __future__ import annotations

from collections.abc import Callable
from types import GeneratorType
from typing import Any, Generic, ParamSpec, TypeVar, final

from meshcache.engine.context import Context
from meshcache.engine.ops import Ticket
from meshcache.wire.messages import Reason, Refused
from meshcache.wire.outgoing import Route

Arguments = ParamSpec("Arguments")
Input = TypeVar("Input")


@final
class Signal(Generic[Arguments]):
    """An event of one part, to which the parts above it connect."""

    def __init__(self) -> None:
        self._receivers: list[Callable[Arguments, object]] = []

    def connect(self, receiver: Callable[Arguments, object]) -> None:
        """Call *receiver* at each `emit`, after those that were connected earlier."""
        self._receivers.append(receiver)

    def emit(self, *args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        """Call all receivers."""
        for receiver in self._receivers:
            receiver(*args, **kwargs)


@final
class Dispatch:
    """The handler of each type of message and operation. It may be a task."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._messages: dict[type, Callable[[Route, Any], object]] = {}
        self._operations: dict[type, Callable[[Ticket, Any], object]] = {}

    def on_message(
        self, kind: type[Input], handler: Callable[[Route, Input], object]
    ) -> None:
        """Register the handler of a message."""
        self._messages[kind] = handler

    def on_request(
        self, kind: type[Input], handler: Callable[[Route, Input], object]
    ) -> None:
        """Register a request, which is refused if meant for an earlier process."""
        context = self._context

        def serve(route: Route, request: Any) -> None:
            is_misaddressed = request.epoch != context.me.epoch
            if is_misaddressed or context.leaving:
                context.counters.wrong_epoch += is_misaddressed
                reason = Reason.LEAVING if context.leaving else Reason.WRONG_EPOCH
                context.reply(route, Refused(request.rid, reason))
            else:
                self._run(handler(route, request))

        self._messages[kind] = serve

    def on_operation(
        self, kind: type[Input], handler: Callable[[Ticket, Input], object]
    ) -> None:
        """Register the handler of an operation of this process."""
        self._operations[kind] = handler

    def receive(self, route: Route, message: object) -> None:
        """Pass a message to its handler. One without a handler is ignored."""
        if handler := self._messages.get(type(message)):
            self._run(handler(route, message))

    def start(self, ticket: Ticket, operation: object) -> None:
        """Pass an operation to its handler, if it has one."""
        if handler := self._operations.get(type(operation)):
            self._run(handler(ticket, operation))

    def _run(self, returned: object) -> None:
        if isinstance(returned, GeneratorType):
            self._context.run(returned)
