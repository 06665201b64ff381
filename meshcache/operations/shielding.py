"""Finish a write whose caller has stopped waiting.

A cancellation, a gevent timeout or a signal's exception reaches an operation at the
step that it waits for. `shield` lets that exception pass to the caller, and *detaches*
the write: a thread, or a greenlet under gevent, goes on from the same step. It reads
the replies to the requests that were sent, so nothing is executed twice. Any other step
is simply repeated.

Once a detached write has met a silent owner, it drops the items that store or extend a
value (`outbox.is_dropped`), and goes on with its removals. Otherwise:

    1. A request saves a session, and times out while the owner stalls.
    2. The visitor logs out on another host, and that delete waits for the owner too.
    3. The owner returns, confirms the delete, and then gets the save.

The process's next write of the same key waits for a detached one, because the two can
take different ways to the owner. If a write cannot be detached, its generator is
closed, and that leaves it to the outbox.
"""

from __future__ import annotations

import _thread
from collections.abc import Iterable, Sequence
from contextlib import closing
from types import GeneratorType
from typing import Any, Final, TypeVar

from meshcache.clock import monotonic
from meshcache.errors import MeshCacheError
from meshcache.hashing import key_hash, split_region
from meshcache.logs import Logger
from meshcache.operations.outages import get_outage_timeout
from meshcache.operations.region import Region
from meshcache.operations.steps import SendRequests, Step, Steps, arun, run
from meshcache.operations.timing import Subject
from meshcache.runtime.detached import DetachedWrite, record_silence
from meshcache.runtime.runtime import Runtime
from meshcache.threads import is_patched
from meshcache.wire.messages import Verb

Result = TypeVar("Result")

MIN_POLL_DELAY: Final = 0.0005
MAX_POLL_DELAY: Final = 0.25

_log = Logger("meshcache.cache", defer=True)


def shield(
    region: Region,
    runtime: Runtime,
    steps: Steps[Result],
    verb: Verb | None = None,
    items: Iterable[Sequence[Any]] = (),
) -> Steps[Result]:
    """Run *steps* to their end, even if the caller leaves.

    Each of the *items* starts with a full key and its value. Later writes of those keys
    wait for *steps*, which therefore must not begin such a write themselves.
    """
    answer = step = None
    try:
        while True:
            step = None
            step = steps.send(answer)
            if type(step) is SendRequests:
                for part in step.parts:
                    part.is_resumable = True
            answer = yield step
            if type(answer) is GeneratorType:  # A thread waits while it iterates.
                answer = [*answer]
    except StopIteration as done:
        result: Result = done.value
        return result
    except BaseException as error:
        if step is None:  # They have raised, or an interrupt has lost their next step.
            steps.close()
        elif isinstance(error, GeneratorExit):
            # The garbage collector may come so late that the value is outdated.
            resume(runtime, steps, step).close()
        else:
            detach(region, runtime, resume(runtime, steps, step), verb, items)
        raise


def resume(runtime: Runtime, steps: Steps[object], step: Step) -> Steps[None]:
    """Return the rest of *steps*, which were interrupted at *step*."""

    def continue_steps() -> Steps[None]:
        with closing(steps):
            try:
                yield 0.0  # A generator that has not started would not clean up.
                if isinstance(step, SendRequests):
                    answer = yield from runtime.connections.resume(
                        step.parts, step.until
                    )
                else:
                    answer = yield step
            finally:
                if isinstance(step, SendRequests):
                    runtime.connections.abandon(step.parts)
            try:
                while True:
                    answer = yield steps.send(answer)
            except StopIteration:
                return

    next(rest := continue_steps())
    return rest


def detach(
    region: Region,
    runtime: Runtime,
    steps: Steps[object],
    verb: Verb | None,
    items: Iterable[Sequence[Any]],
    *,
    is_cleanup: bool = False,
) -> None:
    """Run *steps* in the background, or else close them; see `DetachedWrites.add`."""
    sizes = {key_hash(item[0]): len(item[0]) + len(item[1] or b"") for item in items}
    write = DetachedWrite(
        steps, _get_cache(region), [*sizes], sum(sizes.values()), verb is Verb.INCR
    )
    if not runtime.detached.add(write, is_cleanup=is_cleanup):
        steps.close()
        return
    try:
        _start(runtime, _finish(runtime, write))
    except (OSError, RuntimeError):  # The process is out of threads, or is exiting.
        runtime.detached.end(write)


def _start(runtime: Runtime, steps: Steps[None]) -> None:
    if is_patched("threading"):  # Unlike `Thread.start`, this switches to no greenlet.
        _thread.start_new_thread(run, (runtime, steps))
    else:
        runtime.detached.start_task(lambda: arun(runtime, steps))


def _finish(runtime: Runtime, write: DetachedWrite) -> Steps[None]:
    try:
        answer = yield Subject("write", write.cache)
        while True:
            answer = yield write.advance(answer)
    except (StopIteration, MeshCacheError):
        pass  # The outbox has whatever was not confirmed.
    except Exception:  # noqa: BLE001 - there is no caller to raise it to
        if not runtime.store.closed:
            _log.exception("a cancelled write in cache %r has failed", write.cache)
    finally:
        runtime.detached.end(write)


def await_detached(
    region: Region,
    runtime: Runtime,
    verb: Verb | None = None,
    keys: Iterable[bytes] | None = None,
) -> Steps[None]:
    """Wait for the writes of *keys*, or of the cache, that are detached by now."""
    if keys is None:
        earlier = runtime.detached.find_by_cache(_get_cache(region))
    else:
        earlier = runtime.detached.find_by_keys(map(key_hash, keys))
    if verb is Verb.INCR:
        earlier = {write for write in earlier if not write.is_increment}
    # Without a limit, the cancelled writes of a popular key could queue up for ever.
    outage = 0 if region.lenient else get_outage_timeout(runtime, region.outage_timeout)
    return _await_writes([*earlier], outage + runtime.config.request_timeout)


def _await_writes(writes: list[DetachedWrite], timeout: float) -> Steps[None]:
    started = monotonic()
    while writes and (waited := monotonic() - started) < timeout:
        if writes[-1].is_done:
            if writes.pop().has_met_silence:
                record_silence()
        else:
            yield min(max(waited / 2, MIN_POLL_DELAY), MAX_POLL_DELAY)
    if writes:
        record_silence()


def _get_cache(region: Region) -> str:
    return split_region(region.name)[0]
