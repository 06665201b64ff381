"""`meshcache.Lock` behind the interface of the lock that django-redis returns."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from types import SimpleNamespace
from typing import Self, final

from meshcache import native
from meshcache.errors import LockError, LockNotHeld, LockTimeout, MeshCacheError
from meshcache.model import UNSET
from meshcache.operations.lock import Lock, assign_holder


class _Local(threading.local):
    token: object = None


def _encode_token(token: object) -> bytes:
    return (
        bytes(token) if isinstance(token, bytes | memoryview) else str(token).encode()
    )


@final
class RedisStyleLock:
    """A lock with the methods of `redis.lock.Lock`. Thread-safe.

    As in redis-py, the lock belongs to whoever has its token, so another process can
    release it with `do_release(token)`, or take it over by setting `local.token`.

    Args:
        make_lock: returns a new `Lock` for each operation.
        thread_local: whether each thread has its own `local.token`.
    """

    def __init__(
        self,
        make_lock: Callable[[], Lock],
        *,
        blocking: bool,
        thread_local: bool,
        name: str = "",
        timeout: float | None = None,
    ) -> None:
        self._make_lock = make_lock
        self.name = name
        self.timeout = timeout
        self.blocking = blocking
        self.local = _Local() if thread_local else SimpleNamespace(token=None)
        self._acquired = _Local()  # A shared `local` may have the next holder's token.

    def _open(self, token: object, *, is_held: bool = True) -> Lock:
        lock = self._make_lock()
        if token is not None:
            assign_holder(lock, _encode_token(token), is_held=is_held)
        return lock

    @property
    def _lock(self) -> Lock:
        return self._open(self.local.token)

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,  # noqa: FBT001 - positional in redis-py
        blocking_timeout: float | None = None,
        token: object = None,
    ) -> bool:
        """Acquire the lock and return whether that worked; *sleep* is ignored."""
        token = _encode_token(os.urandom(16).hex() if token is None else token)
        acquired = self._open(token, is_held=False).acquire(
            blocking=self.blocking if blocking is None else blocking,
            timeout=UNSET if blocking_timeout is None else blocking_timeout,
        )
        if acquired:
            self.local.token = self._acquired.token = token
        return acquired

    def do_release(self, expected_token: object) -> None:
        """Release the lock if it was acquired with this token, in any process."""
        with _raise_as_redis_errors():
            self._open(expected_token).release()

    def release(self, *, force: bool = False) -> None:
        """Release the lock. With *force*, release it for any holder."""
        token = self.local.token
        with _raise_as_redis_errors():
            self._open(token).release(force=force)
        if self.local.token == token:  # Another thread may have acquired it by now.
            self.local.token = None

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:  # noqa: FBT001, FBT002
        """Add seconds to the lock's remaining time, or replace that time."""
        with _raise_as_redis_errors():
            left = self._lock.remaining()
            if left is None:
                raise LockError(
                    "cannot extend a lock without a timeout; pass timeout= to lock()"
                )
            self._lock.extend(additional_time + (0 if replace_ttl else left))
        return True

    def reacquire(self) -> bool:
        """Reset the remaining time to the lock's timeout."""
        with _raise_as_redis_errors():
            self._lock.extend()
        return True

    def locked(self) -> bool:
        """Return whether any caller holds the lock."""
        return self._lock.locked()

    def owned(self) -> bool:
        """Return whether this caller holds the lock."""
        return self._lock.remaining() != 0

    def __enter__(self) -> Self:
        if not self.acquire():
            with _raise_as_redis_errors():
                raise LockTimeout(
                    f"{self._lock!r} is held by another caller; try again later, or "
                    "pass a longer blocking_timeout"
                )
        return self

    def _undo_block(self) -> None:
        """Release this thread's lock after an interrupt, unless that was done."""
        if (token := self._acquired.token) is not None:
            with suppress(MeshCacheError):
                self.do_release(token)

    @native.cleanup(_undo_block)
    def __exit__(self, *_: object) -> None:
        try:
            self.release()
        except MeshCacheError:
            self._acquired.token = None
            raise


@contextmanager
def _raise_as_redis_errors() -> Iterator[None]:
    """Keep `except redis.exceptions.LockError` working where redis-py is imported."""
    try:
        yield
    except LockError as error:
        redis = sys.modules.get("redis.exceptions")
        if redis is None:
            raise
        lost = isinstance(error, LockNotHeld)
        theirs = redis.LockNotOwnedError if lost else redis.LockError
        ours: type = type(error)
        raise _combine_errors(ours, theirs)(str(error)) from None


@lru_cache(maxsize=8)
def _combine_errors(ours: type, theirs: type) -> type[Exception]:
    return type(ours.__name__, (theirs, ours), {"__module__": ours.__module__})
