"""The keys of Django's backend: which are sessions, and how a task makes them."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any, Final

from django.core.cache.backends.base import BaseCache
from django.core.exceptions import ImproperlyConfigured

from meshcache.integrations.backends.django_threads import (
    has_request_thread,
    read_for_task,
)
from meshcache.logs import Logger

_SESSION_PREFIX: Final = "django.contrib.sessions.cache"
"""The start of the keys of both the `cache` and the `cached_db` session engines."""

_REMEDY: Final = (
    "KEY_FUNCTION finds a tenant in the event loop's thread that the ORM's thread does "
    "not have. Keep the tenant in a context variable, or reset it after each job and "
    "warm-up, and set that of a request in sync code."
)

_log: Final = Logger("meshcache.integrations")


class MadeKeys(dict[int, str]):
    """Stands for a `version`, and has the stored forms of some keys by their ids."""


class UnknownTenant(ImproperlyConfigured):
    """A task has one of two tenants. Its *keys* are the stored forms for both."""

    def __init__(self, message: str, keys: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.keys: Final = keys


def is_session(key: object) -> bool:
    """Return whether *key* is that of a session."""
    return isinstance(key, str) and key.startswith(_SESSION_PREFIX)


def is_only_copy(key: Any) -> bool:
    """Return whether *key* is that of a session which the database does not have."""
    return is_session(key) and not key.startswith(f"{_SESSION_PREFIX}d_db")


def make_keys_for_task(
    backend: BaseCache, keys: Sequence[Any], version: int | None
) -> Awaitable[MadeKeys]:
    """Make the stored forms of *keys* for the tenant that this task has now.

    Raises:
        UnknownTenant: when awaited, if either of two threads may have that.
    """

    def make_keys() -> MadeKeys:
        make = backend.make_and_validate_key
        return MadeKeys({id(key): make(key, version) for key in keys})

    def make_sample() -> tuple[int, str]:
        return id(backend.key_func), backend.make_key("meshcache")

    def resolve(theirs: MadeKeys | None, own: MadeKeys) -> MadeKeys:
        if all(map(is_session, keys)):  # A miss would end a login.
            # Django's middleware saves them in the request's thread.
            return theirs if theirs and has_request_thread() else own
        _log.warn_once("Django's async methods run without the cache: %s", _REMEDY)
        raise UnknownTenant(_REMEDY, [*own.values(), *(theirs or {}).values()])

    return read_for_task(make_keys, make_sample, resolve)
