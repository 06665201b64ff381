"""Text that stands for a key in logs, error messages and traces.

Keys, tags and arguments can be credentials, such as session ids and API tokens. They
are shown as a keyed hash: an unkeyed one would let a reader of the log test guesses.
"""

from __future__ import annotations

import os
from functools import partial
from typing import Final

_MAX_SHOWN_CHARS: Final = 200
_DIGEST_BYTES: Final = 8
_SECRET: Final = os.urandom(32)
"""Forked workers inherit it, so they agree on every hash."""

_keys_shown = False


def show_keys(enabled: bool = True) -> None:  # noqa: FBT001, FBT002 - a switch
    """Show keys and tags in this process's logs, error messages and traces.

    By default they appear as a keyed hash, because a key can be a credential.
    """
    global _keys_shown  # noqa: PLW0603 - process-wide, as logging is
    _keys_shown = enabled


def are_keys_shown() -> bool:
    """Whether `show_keys` is in effect."""
    return _keys_shown


def _hash_key(key: object) -> str:
    """Return a keyed hash of *key*, which is stable for the life of this process."""
    from hashlib import blake2b  # noqa: PLC0415 - slow to import, and rarely needed

    text = _format_key(key).encode(errors="backslashreplace")
    return blake2b(text, key=_SECRET, digest_size=_DIGEST_BYTES).hexdigest()


def redact_key(key: object) -> str:
    """Return `#` and the hash of a key or tag, or its repr after `show_keys()`."""
    return _format_key(key)[:_MAX_SHOWN_CHARS] if _keys_shown else f"#{_hash_key(key)}"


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
