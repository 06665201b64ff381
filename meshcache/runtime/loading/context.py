"""Carry a caller's state into a load that runs on another thread or task.

A copy of the context variables is not enough:

- asgiref's `Local`, which has Django's language and time zone, hides its data from
  other threads, or shares it with the caller, who goes on changing it;
- Flask's `g` is one object, which the request changes and then tears down;
- a plain thread-local needs the application's help (`carry_state`).

Frameworks are found in `sys.modules`, so this needs no setup and imports none. If the
state cannot be carried, the load fails and nothing is stored.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import copy_context
from copy import copy
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, TypeAlias, TypeVar, final

T = TypeVar("T")
Restore: TypeAlias = Callable[[], AbstractContextManager[Any]]

_MUTABLE: Final = {dict, list, set, SimpleNamespace}

_carriers: tuple[tuple[Callable[[], Any], Callable[[Any], Any]], ...] = ()


def carry_state(
    get: Callable[[], T], use: Callable[[T], AbstractContextManager[Any]]
) -> None:
    """Give background loads some of their caller's state, such as a thread-local.

        meshcache.carry_state(lambda: connection.schema_name, schema_context)

    Context variables, asgiref's locals and Flask's `g` are carried without this. If
    either function raises, the load fails. Registering a pair twice has no effect.

    Args:
        get: returns the state. It is called in the caller's thread.
        use: takes that state, and returns a context manager that applies it. The load
            runs inside it.
    """
    global _carriers  # noqa: PLW0603 - they apply to the whole process
    if (get, use) not in _carriers:
        _carriers = (*_carriers, (get, use))


@final
class CallerState:
    """A snapshot of the calling thread's state.

    Args:
        outlives_caller: whether the load may still run when the request has ended.
    """

    def __init__(self, *, outlives_caller: bool) -> None:
        self.context: Final = copy_context()
        self._restores: list[Restore] = []
        self._error: Exception | None = None
        try:
            if outlives_caller:
                self.context.run(_detach_asgiref_locals)
                self._restores += _capture_flask()
            self._restores += (partial(use, get()) for get, use in _carriers)
        except Exception as error:  # noqa: BLE001 - the load fails, not its caller
            self._error = error

    @contextmanager
    def apply(self) -> Iterator[None]:
        """Apply the state. The block must run in `context`, or in a copy of it."""
        if self._error is not None:
            raise self._error
        _adopt_asgiref_locals()
        with ExitStack() as stack:
            for restore in self._restores:
                stack.enter_context(restore())
            yield

    def run(self, job: Callable[[], T]) -> T:
        """Call *job* with the state, on the current thread."""
        return self.context.copy().run(self.apply()(job))


def _detach_asgiref_locals() -> None:
    """Copy the data of the locals, which asgiref 3.8 changes in place."""
    local = sys.modules.get("asgiref.local")
    if local is None:
        return
    if not hasattr(local, "_CVar") and "django.conf" in sys.modules:
        raise RuntimeError("carrying Django's language and time zone needs asgiref 3.8")
    for variable, value in copy_context().items():
        if variable.name == "asgiref.local" and type(value) is dict:
            variable.set(value.copy())


def _adopt_asgiref_locals() -> None:
    """Make the locals visible to this thread, as `sync_to_async` does."""
    if "asgiref.local" in sys.modules:
        from asgiref.sync import _restore_context  # noqa: PLC0415 - it is loaded

        _restore_context(copy_context())


def _capture_flask() -> list[Restore]:
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_app_context():
        return []
    # Connections and sessions belong to the request; the load opens its own.
    values = {
        name: copy(value) if type(value) in _MUTABLE else value
        for name, value in vars(flask.g._get_current_object()).items()  # noqa: SLF001
        if not hasattr(type(value), "close")
    }
    return [partial(_push_flask_context, flask, values)]


@contextmanager
def _push_flask_context(flask: Any, values: dict[str, Any]) -> Iterator[None]:
    had_request = flask.has_request_context()
    with flask.current_app.app_context() as context:
        if had_request and not flask.has_request_context():
            raise RuntimeError("this version of Flask cannot carry the request")
        attributes = vars(context.g)
        attributes.update(values)
        try:
            yield
        finally:
            # Teardown handlers must release only what the load has opened.
            for name, value in values.items():
                if attributes.get(name) is value:
                    attributes.pop(name, None)
