"""Passing a loader's exception to the callers that waited for the load.

A `Failure` holds the class name, the message, the traceback and the encoded arguments.
The traceback's last line also carries the load's tags and the exception's state
(`exception_state`). Earlier releases ignore that line, and do not send it.
"""

from __future__ import annotations

import builtins
import traceback
from binascii import a2b_base64, b2a_base64
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from types import MappingProxyType
from typing import Any, Final

from meshcache.codec.failure import Failure
from meshcache.codec.values import MsgpackCodec
from meshcache.errors import LoadError, LoadTimeout, MeshCacheError, RecursiveLoad
from meshcache.runtime.loading.exception_state import (
    capture_state,
    class_name,
    restore_state,
)
from meshcache.wire.fields import MAX_TAGS

MAX_MESSAGE: Final = 4_096
MAX_TRACEBACK: Final = 16_384
MAX_ARGS: Final = 4_096
MAX_STATE_BYTES: Final = 16_384
MAX_FRAMES: Final = 32
MAX_CAUSES: Final = 3

_DETAILS_MARK: Final = "\nmeshcache-details: "
_codec: Final = MsgpackCodec()


def index_by_name(
    classes: Iterable[type[BaseException]],
) -> Mapping[str, type[Exception]]:
    """Return *classes* by the names that other processes use for them."""
    return {class_name(cls): cls for cls in classes if issubclass(cls, Exception)}


BUILTIN: Final[Mapping[str, type[Exception]]] = MappingProxyType(
    index_by_name(value for value in vars(builtins).values() if isinstance(value, type))
)


def failure_of(error: BaseException, tags: Iterable[int] = ()) -> Failure:
    """Return *error*, raised by a load with *tags*, in a form of bounded size."""
    state = b""
    with suppress(TypeError):
        state = _encode_within(capture_state(error), MAX_STATE_BYTES)
    details = _codec.encode((list(islice(tags, MAX_TAGS + 1)), state))
    text = _format_traceback(error)[-MAX_TRACEBACK:]
    return Failure(
        class_name(type(error)),
        _format_message(error),
        text + _DETAILS_MARK + b2a_base64(details, newline=False).decode(),
        _encode_within(error.args, MAX_ARGS),
    )


def _format_traceback(error: BaseException, causes: int = MAX_CAUSES) -> str:
    """Format the innermost frames; `format_exception` parses every frame's source."""
    frames = deque(traceback.walk_tb(error.__traceback__), MAX_FRAMES)
    lines = "".join(traceback.StackSummary.extract(iter(frames)).format())
    text = (
        f"Traceback (most recent call last):\n{lines}"
        f"{type(error).__qualname__}: {_format_message(error)}\n"
    )
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    if cause is None or not causes:
        return text
    return f"{_format_traceback(cause, causes - 1)}\nThat led to:\n\n{text}"


def _format_message(error: BaseException) -> str:
    try:
        return str(error)[:MAX_MESSAGE].encode(errors="replace").decode()
    except Exception as broken:  # noqa: BLE001 - an error's own __str__ may be broken
        return f"<no message: its __str__ raised {type(broken).__name__}>"


def _encode_within(value: object, max_bytes: int) -> bytes:
    try:
        encoded = _codec.encode(value)
    except MeshCacheError:
        return b""
    return encoded if len(encoded) <= max_bytes else b""


def _split_details(failure: Failure) -> tuple[str, list[int], bytes]:
    """Return the readable traceback, the tags and the encoded state."""
    text, mark, line = failure.traceback.rpartition(_DETAILS_MARK)
    with suppress(ValueError, MeshCacheError):
        match _codec.decode(a2b_base64(line)) if mark else None:
            case (list(tags), bytes(state)):
                return text, [t for t in tags if type(t) is int and not t >> 64], state
    return failure.traceback, [], b""


def tags_of_failure(failure: Failure) -> list[int]:
    """Return the hashes of the tags that the failed load had collected."""
    return _split_details(failure)[1]


def error_of(
    failure: Failure, classes: Mapping[str, type[Exception]] = BUILTIN
) -> Exception:
    """Return a copy of the loader's exception, or a plain `LoadError` if that fails.

    The copy's `__cause__` is a `LoadError` with the original traceback.

    Args:
        failure: the outcome of the load.
        classes: classes whose constructor may be called if the state is missing.
    """
    name, message = failure.type_name, failure.message
    text, _, state = _split_details(failure)
    for special in (RecursiveLoad, LoadTimeout):
        if name == class_name(special):
            return special(name, message, text)
    cause = LoadError(name, message, text)
    error = _restore(state, message)
    if error is None:
        error = _construct(classes.get(name, BUILTIN.get(name)), failure.args)
    if error is None:
        return cause
    object.__setattr__(error, "__cause__", cause)  # It may be a frozen dataclass.
    return error


def _restore(encoded: bytes, message: str) -> Exception | None:
    with suppress(Exception):  # The state may be missing, or not fit this class.
        state: Any = _codec.decode(encoded)
        error = restore_state(state)
        if _format_message(error) == message:
            return error
    return None


def _construct(cls: type[Exception] | None, encoded: bytes) -> Exception | None:
    if cls is not None and encoded:
        with suppress(Exception):  # A constructor may reject its own `args`.
            args = _codec.decode(encoded)
            return cls(*args) if isinstance(args, tuple) else None
    return None
