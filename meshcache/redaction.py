"""Keep keys and secrets out of logs, error messages, traces and tracebacks.

Keys, tags and arguments can be credentials, such as session ids and API tokens. They
are shown as a keyed hash: an unkeyed one would let a reader of the log test guesses.
The hash's secret comes from the cluster's key, so all members and the command line
agree on it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial, wraps
from hashlib import blake2b
from traceback import clear_frames
from typing import Any, Final, TypeVar, cast, final

from meshcache.hashing import key_hash

Function = TypeVar("Function", bound=Callable[..., Any])

_MAX_SHOWN_CHARS: Final = 200
_DIGEST_BYTES: Final = 8

_secret = os.urandom(32)
"""Random until a node starts, and then that of the latest node's cluster."""

_keys_shown = False


def show_keys(enabled: bool = True) -> None:  # noqa: FBT001, FBT002 - a switch
    """Show keys and tags in this process's logs, error messages and traces.

    By default they appear as a keyed hash, because a key can be a credential. The hash
    depends on the cluster's secret, so with `insecure=True` a reader can test guesses.
    The text of your own exceptions is logged unchanged, and Sentry's local variables
    and its own Django spans can send keys regardless.
    """
    global _keys_shown  # noqa: PLW0603 - process-wide, as logging is
    _keys_shown = enabled


def are_keys_shown() -> bool:
    """Whether `show_keys` is in effect."""
    return _keys_shown


def use_cluster_key(key: bytes) -> None:
    """Make hashes with the key of the cluster that this process is joining."""
    global _secret  # noqa: PLW0603 - process-wide, as logging is
    _secret = key


def _digest(data: bytes, secret: bytes | None = None) -> str:
    key = secret or _secret
    return blake2b(data, key=key, digest_size=_DIGEST_BYTES, person=b"logs").hexdigest()


def redact_hash(hashed: int, secret: bytes | None = None) -> str:
    """Return what stands for the key with this `hashing.key_hash`."""
    return _digest(hashed.to_bytes(8), secret)


def redact_key(key: object) -> str:
    """Return `#` and the hash of a key or tag, or its repr after `show_keys()`.

    A full key, with its cache's name, has the same hash as in `redact_hash`.
    """
    if _keys_shown:
        return _format_key(key)[:_MAX_SHOWN_CHARS]
    if type(key) is bytes and b"\0" in key:
        return f"#{redact_hash(key_hash(key))}"
    return f"#{_digest(_format_key(key).encode(errors='backslashreplace'))}"


def describe_callable(function: object) -> str:
    """Return the name of a loader. Its repr could include bound arguments."""
    while isinstance(function, partial):
        function = function.func
    return str(getattr(function, "__qualname__", type(function).__qualname__))


def _format_key(key: object) -> str:
    try:
        return repr(key)
    except Exception:  # noqa: BLE001 - a broken repr must not hide the real error
        return f"<{type(key).__qualname__}>"


# --- Keep secrets out of local variables, which error trackers send as their repr ---


@final
class SecretBytes(bytes):
    """Key material whose repr shows nothing."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<secret>"


def hide_locals(function: Function) -> Function:
    """Decorate a function that handles secrets or the environment.

    Its exceptions keep their tracebacks, without local variables from this call down.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        outer = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            del args, kwargs
            _clear_locals(error, {id(outer)})
            raise

    return cast("Function", call)


def _clear_locals(error: BaseException | None, skipped: set[int]) -> None:
    if error is not None and id(error) not in skipped:
        skipped.add(id(error))
        clear_frames(error.__traceback__)
        _clear_locals(error.__cause__, skipped)
        _clear_locals(error.__context__, skipped)
