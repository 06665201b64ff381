"""A cluster-wide lock with a TTL and a fencing token.

A held lock is an entry in a reserved cache that the store does not evict. Its value is
a random id of the holder, so extending and releasing are conditional writes. The
entry's version at acquisition is the fencing token.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from typing import Final, NamedTuple, Self, final

from meshcache import native
from meshcache.clock import NEVER, ChosenDelay, monotonic, time_ns, version_at
from meshcache.codec.values import codec
from meshcache.errors import (
    ConfigError,
    LockNotHeld,
    LockTimeout,
    MeshCacheError,
    PeerTimeout,
    PeerUnavailable,
)
from meshcache.forks import watch_forks
from meshcache.model import UNSET, Unset
from meshcache.operations.entry import CacheEntry, read_entry
from meshcache.operations.outages import get_outage_timeout
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, arun, run
from meshcache.operations.ttl import Seconds, Ttl, checked_ttl
from meshcache.operations.writes import WriteOne, undo_later, write_blocking, write_one
from meshcache.redaction import are_keys_shown, redact_key
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import DONE
from meshcache.wire.messages import Change, Status, Verb, When

LOCK_CACHE: Final = "meshcache.locks"
FIRST_RETRY_DELAY: Final = 0.002
MAX_RETRY_DELAY: Final = 0.1
"""Seconds between attempts to acquire a held lock; the delay doubles up to this."""


class _Grant(NamedTuple):
    holder: bytes
    token: int
    call: object = None
    """Identifies the call that has acquired the lock, which ran on `thread`."""
    thread: int = 0


def make_lock_region(cache: Region, timeout: float | None = None) -> Region:
    """Return the reserved region for locks, on the node that *cache* uses.

    A *timeout* replaces the cache's `outage_timeout`.
    """
    region = Region(
        LOCK_CACHE,
        codec=codec("msgpack"),
        ttl=None,
        near_ttl=0.0,
        jitter=0.0,
        copy=False,
        node_source=lambda: cache.node,
        outage_timeout=cache.outage_timeout if timeout is None else timeout,
    )
    region.origin = cache.origin
    return region


@final
class Lock:
    """A lock shared by the whole cluster; create one with `Cache.lock`.

    Use it in `with` or `async with`, or call `acquire` and `release`. It is not
    reentrant. Threads and tasks may share one object, which then admits the next caller
    only after `release`, even if the TTL has passed. Waiters poll, at least ten times a
    second, and are not served in order.

    Methods that change the lock raise `PeerUnavailable` if its host cannot be reached.
    """

    def __init__(
        self, region: Region, key: object, ttl: Seconds | None, timeout: Seconds | None
    ) -> None:
        self._full_key = region.locate_key(None, key)[0]  # Rejects an unusable name.
        self._region = region
        self._key = key
        self._ttl = _check_ttl(ttl)
        self._timeout = checked_ttl(timeout, "timeout")
        self._holder: bytes | None = None
        self._in_use = threading.Lock()
        self._grant: _Grant | None = None
        self._unreleased: _Grant | None = None
        watch_forks(self)

    def after_fork_in_child(self) -> None:
        """Leave the lock to the parent, so the child competes like any other caller."""
        self._in_use = threading.Lock()
        self._grant = self._unreleased = None

    def __repr__(self) -> str:
        return f"<Lock {redact_key(self._key if are_keys_shown() else self._full_key)}>"

    @property
    def token(self) -> int | None:
        """The fencing token, greater for each new holder; None unless acquired."""
        grant = self._grant
        return None if grant is None else grant.token

    def acquire(self, *, blocking: bool = True, timeout: Ttl = UNSET) -> bool:
        """Acquire the lock; return False if another caller still holds it.

        Args:
            blocking: whether to wait for the current holder.
            timeout: seconds to wait, or None for no limit. Defaults to the lock's.
        """
        call, delays = object(), self._retry_delays(timeout if blocking else 0)
        try:
            for delay in delays:
                runtime = self._region.attached()
                if run(
                    runtime, self._try_acquire(runtime, delay, call, write_blocking)
                ):
                    return True
        except BaseException:
            self._undo_call(call)
            raise
        return False

    async def aacquire(self, *, blocking: bool = True, timeout: Ttl = UNSET) -> bool:  # noqa: ASYNC109
        """Async version of `acquire`. A cancelled call leaves the lock free."""
        call, delays = object(), self._retry_delays(timeout if blocking else 0)
        try:
            for delay in delays:
                runtime = self._region.attached()
                if await arun(
                    runtime, self._try_acquire(runtime, delay, call, write_one)
                ):
                    return True
        except BaseException:
            self._undo_call(call)
            raise
        return False

    def extend(self, ttl: Ttl = UNSET) -> None:
        """Set the remaining time to *ttl* seconds, by default the lock's own TTL.

        Raises:
            LockNotHeld: the lock was not acquired, has expired or was lost.
        """
        runtime = self._region.attached()
        run(runtime, self._extend(runtime, ttl))

    async def aextend(self, ttl: Ttl = UNSET) -> None:
        """Async version of `extend`."""
        runtime = self._region.attached()
        await arun(runtime, self._extend(runtime, ttl))

    def release(self, *, force: bool = False) -> None:
        """Release the lock. With *force*, release it for any holder.

        After `PeerUnavailable`, the call can be repeated.

        Raises:
            LockNotHeld: the lock was not acquired, has expired or was lost.
        """
        grant = self._grant
        try:
            runtime = self._region.attached()
            run(runtime, self._release(runtime, write_blocking, force=force))
        except BaseException as error:
            if grant and not isinstance(error, MeshCacheError | GeneratorExit):
                self._give_up(grant)
            raise

    async def arelease(self, *, force: bool = False) -> None:
        """Async version of `release`."""
        grant = self._grant
        try:
            runtime = self._region.attached()
            await arun(runtime, self._release(runtime, write_one, force=force))
        except BaseException as error:
            if grant and not isinstance(error, MeshCacheError | GeneratorExit):
                self._give_up(grant)
            raise

    def locked(self) -> bool:
        """Return whether any caller holds the lock; False if its host is down."""
        runtime = self._region.attached()
        return run(runtime, self._read(runtime)) is not None

    async def alocked(self) -> bool:
        """Async version of `locked`."""
        runtime = self._region.attached()
        return await arun(runtime, self._read(runtime)) is not None

    def remaining(self) -> float | None:
        """Return the seconds left: 0 unless this object holds it, None without TTL."""
        runtime = self._region.attached()
        return self._time_left(run(runtime, self._read(runtime)))

    async def aremaining(self) -> float | None:
        """Async version of `remaining`."""
        runtime = self._region.attached()
        return self._time_left(await arun(runtime, self._read(runtime)))

    def __enter__(self) -> Self:
        if not self.acquire():
            raise self._timeout_error()
        return self

    async def __aenter__(self) -> Self:
        if not await self.aacquire():
            raise self._timeout_error()
        return self

    def _undo_block(self) -> None:
        if (grant := self._grant) and grant.thread == threading.get_ident():
            self._give_up(grant)

    @native.cleanup(_undo_block)
    def __exit__(self, kind: object, *_: object) -> None:
        # A failed release must not replace the exception that the body raised.
        with suppress(MeshCacheError) if kind else nullcontext():
            self.release()

    async def __aexit__(self, kind: object, *_: object) -> None:
        grant = self._grant
        try:
            with suppress(MeshCacheError) if kind else nullcontext():
                await self.arelease()
        finally:
            if grant and grant is self._grant:  # An interrupt came before the release.
                self._give_up(grant)

    def _undo_call(self, call: object) -> None:
        if (grant := self._grant) and grant.call is call:
            self._give_up(grant)

    def _give_up(self, grant: _Grant) -> None:
        """Release the lock in the background, for a caller that was interrupted."""
        if self._grant is grant:
            self._grant = None
            self._in_use.release()
        if runtime := self._region.attached():
            item = self._make_item(runtime, When.SAME, grant.holder, 0)
            undo_later(self._region, runtime, item)

    def _timeout_error(self) -> LockTimeout:
        return LockTimeout(
            f"{self!r} is still held by another caller after {self._timeout} s; "
            "try again later, or pass a longer timeout"
        )

    def _time_left(self, found: CacheEntry | None) -> float | None:
        grant = self._grant
        return found.ttl if found and grant and found.value == grant.holder else 0.0

    def _retry_delays(self, timeout: Ttl) -> Iterator[float]:
        """Yield the seconds to wait before each attempt."""
        if isinstance(timeout, Unset):
            timeout = self._timeout
        seconds = checked_ttl(timeout, "timeout")
        deadline = NEVER if seconds is None else monotonic() + seconds
        yield 0.0
        delay = FIRST_RETRY_DELAY
        while (left := deadline - monotonic()) > 0:
            yield min(left, random.uniform(delay / 2, delay))
            delay = min(2 * delay, MAX_RETRY_DELAY)

    def _try_acquire(
        self, runtime: Runtime | None, delay: float, call: object, write: WriteOne
    ) -> Steps[bool]:
        if delay:
            yield ChosenDelay(delay)
        holder, grant = os.urandom(16) if self._holder is None else self._holder, None
        started = monotonic()
        (is_admitted,) = map(self._in_use.acquire, (False,))  # See `interrupts`.
        if not is_admitted:
            return False
        try:
            request = self._request_grant(runtime, holder, call, write)
            self._grant = grant = yield from request
        except PeerTimeout:  # The entry may have been written.
            assert runtime is not None
            with suppress(MeshCacheError):
                yield from self._withdraw(runtime, holder, monotonic() - started)
            raise
        except BaseException as error:
            if runtime and not isinstance(error, GeneratorExit | PeerUnavailable):
                item = self._make_item(runtime, When.SAME, holder, 0)
                undo_later(self._region, runtime, item)
            raise
        finally:
            if grant is None:
                self._in_use.release()
        return grant is not None

    def _withdraw(self, runtime: Runtime, holder: bytes, waited: float) -> Steps[None]:
        """Delete the entry. The seconds *waited* count towards `outage_timeout`."""
        timeout = get_outage_timeout(runtime, self._region.outage_timeout)
        region = make_lock_region(self._region, max(timeout - int(waited), 0))
        item = self._make_item(runtime, When.SAME, holder, 0)
        yield from write_one(region, runtime, Verb.DELETE, item)

    def _request_grant(
        self, runtime: Runtime | None, holder: bytes, call: object, write: WriteOne
    ) -> Steps[_Grant | None]:
        item = self._make_item(runtime, When.NOTHING, holder, self._ttl)
        add = write(self._region, runtime, Verb.SET, item)
        if (result := (yield from add)).status is not Status.HIT:
            return None
        # Without a runtime, MESHCACHE_DISABLE is set.
        token = version_at(time_ns()) if runtime is None else result.version
        return _Grant(holder, token, call, threading.get_ident())

    def _extend(self, runtime: Runtime | None, ttl: Ttl) -> Steps[None]:
        seconds = self._ttl if isinstance(ttl, Unset) else _check_ttl(ttl)
        return self._write_if_held(runtime, self._grant, Verb.TOUCH, seconds, write_one)

    def _release(
        self, runtime: Runtime | None, write: WriteOne, *, force: bool
    ) -> Steps[None]:
        grant, self._grant = self._grant, None
        if grant is not None:
            self._in_use.release()
        if force:
            # Conditional, or the outbox could deliver it late, to the next holder.
            item = self._make_item(runtime, When.SOMETHING, b"", 0)
            yield from write(self._region, runtime, Verb.DELETE, item)
            return
        grant, self._unreleased = grant or self._unreleased, None
        try:
            yield from self._write_if_held(runtime, grant, Verb.DELETE, 0, write)
        except PeerUnavailable:
            self._unreleased = grant
            raise

    def _write_if_held(
        self,
        runtime: Runtime | None,
        grant: _Grant | None,
        verb: Verb,
        ttl: float | None,
        write: WriteOne,
    ) -> Steps[None]:
        if grant is None:
            raise LockNotHeld(f"{self!r} is not acquired; call acquire() first")
        item = self._make_item(runtime, When.SAME, grant.holder, ttl)
        held = yield from write(self._region, runtime, verb, item)
        if held != DONE and runtime is not None:
            raise LockNotHeld(
                f"{self!r} expired or was lost with its host, and another caller may "
                "have acquired it; use a longer ttl, or call extend() sooner"
            )

    def _read(self, runtime: Runtime | None) -> Steps[CacheEntry | None]:
        return read_entry(self._region, runtime, self._key)

    def _make_item(
        self, runtime: Runtime | None, when: int, holder: bytes, ttl: float | None
    ) -> Change:
        region = self._region
        value = region.codec.encode(holder)
        item = region.make_item(runtime, self._key, value, region.ttl_ms(ttl))
        return item._replace(when=when)


def assign_holder(lock: Lock, holder: bytes, *, is_held: bool) -> None:
    """Make a new *lock* act for *holder*, who may have acquired it in any process."""
    lock._holder = holder  # noqa: SLF001
    if is_held:
        lock._in_use.acquire()  # noqa: SLF001
        lock._grant = _Grant(holder, 0)  # noqa: SLF001


def _check_ttl(ttl: Seconds | None) -> float | None:
    seconds = checked_ttl(ttl, "ttl")
    if seconds == 0:
        raise ConfigError("a lock's ttl must be above 0 seconds, or None for no expiry")
    return seconds
