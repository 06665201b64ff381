"""Tell an async function's own changes to its arguments from those of other tasks."""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import wraps
from types import coroutine
from typing import Any, Final, final

from meshcache.codec.keys import encode_key

MAX_CHECKS: Final = 100
"""After so many suspensions, the rest of a call counts as one."""


@final
class SuspensionWatch:
    """Notices if *arguments* may have changed while one call was suspended.

    One that has no encoding counts as changed if the watch *is_strict*.
    """

    def __init__(self, arguments: list[object], *, is_strict: bool) -> None:
        self.is_undisturbed = True
        self._arguments, self._is_strict = arguments, is_strict

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return an async *function* that runs under this watch."""

        @wraps(function)
        async def watched(*args: Any, **kwargs: Any) -> Any:
            return await self._run(function(*args, **kwargs).__await__())

        return watched

    @coroutine
    def _run(self, steps: Generator[Any, Any, Any]) -> Generator[Any, Any, Any]:
        resume: Callable[[Any], Any] = steps.send
        sent, before, count = None, None, 0
        try:
            while True:
                awaited = resume(sent)
                if (count := count + 1) <= MAX_CHECKS:
                    before = self._encode()
                try:
                    resume, sent = steps.send, (yield awaited)
                except BaseException as error:  # noqa: BLE001 - passed on, as by `await`
                    resume, sent = steps.throw, error
                if count < MAX_CHECKS and before != self._encode():
                    self.is_undisturbed = False
        except StopIteration as end:
            return end.value
        finally:
            if count >= MAX_CHECKS and before != self._encode():
                self.is_undisturbed = False

    def _encode(self) -> object:
        return self.is_undisturbed and [*map(self._encode_argument, self._arguments)]

    def _encode_argument(self, argument: object) -> object:
        try:
            return encode_key(argument)
        except Exception:  # noqa: BLE001 - the function may have put anything into it
            return object() if self._is_strict else None
