"""One way to write an operation, two ways to run it.

An operation of the facade is a generator. It yields what it needs done: a question for
another host, a loader to run, or some time to pass. It is sent what came of it. `run`
does these steps by waiting, `arun` by awaiting, and neither knows what the operation is
about; so the sync and the async face cannot differ.

What each load or remote read makes and drops again is a class with slots. A named tuple
takes twice as long to make and to read.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from inspect import isawaitable, iscoroutine, iscoroutinefunction
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

from meshcache.clock import monotonic
from meshcache.codec.messages import Lease
from meshcache.codec.requests import Item
from meshcache.engine.ops import Asked
from meshcache.errors import LoadTimeout
from meshcache.redaction import describe_callable
from meshcache.runtime.chain import loading
from meshcache.runtime.overruns import Overruns
from meshcache.runtime.runtime import Runtime
from meshcache.transport.streams import Part

if TYPE_CHECKING:
    import asyncio

__all__ = [
    "PENDING",
    "AskHosts",
    "Await",
    "Found",
    "Refresh",
    "RunHere",
    "Step",
    "Steps",
    "arun",
    "run",
]

Result = TypeVar("Result")


@dataclass(slots=True)
class RunHere:
    """Run *loader* in the caller's own context, inside *scope*.

    An awaitable is cancelled after *timeout* seconds, or later if it overran before
    (`overruns`); a plain function cannot be. If the caller's event loop stalls,
    *give_up* is called to release the lease, and returns whether it did.
    """

    loader: Callable[[], Any]
    scope: loading
    timeout: float
    give_up: Callable[[], bool] | None = None


class Await(NamedTuple):
    """Wait until somebody's lease has ended, for *seconds* at most.

    Sent back: the port at which this caller is woken. If that is not the one by which
    the lease knows it, nothing was waited for: it is to be found again with that. A
    thread has port 0, and is woken all the same.
    """

    lease: Lease
    hashed: int
    port: int
    seconds: float


@dataclass(slots=True)
class AskHosts:
    """Ask other hosts, all of them at once, for what their stores can answer.

    Sent back: what came of each part, which may end before its last key; None where no
    answer has come by the time *until*.
    """

    parts: list[Part]
    until: float


class Refresh(NamedTuple):
    """Do *steps* as the refresh of *key*, and wait *patience* seconds for their end.

    Sent back: what they return; `PENDING` if they have not ended by then, or were not
    begun because there is no room for them.
    """

    key: bytes
    steps: Callable[[], Generator[Any, Any, Any]]
    patience: float


PENDING: Final = object()
"""What a `Refresh` answers that has not ended."""

Found: TypeAlias = "Iterable[Sequence[Item] | None]"
"""What an `AskHosts` answers. A thread waits for each when it comes to it."""

Step: TypeAlias = Asked | AskHosts | RunHere | Refresh | Await | float
"""A number is seconds to wait, as the store asks where its locks are taken."""

Steps: TypeAlias = Generator[Step, Any, Result]


def run(runtime: Runtime | None, steps: Steps[Result]) -> Result:
    """Do *steps* on the calling thread.

    Raises:
        TypeError: a loader turned out to be asynchronous.
    """
    raised: BaseException | None = None
    try:
        step = next(steps)
        while True:
            try:
                answer = _do(runtime, step)
            except BaseException as error:  # noqa: BLE001 - the operation decides
                raised = error
                step = steps.throw(error)
            else:
                step = steps.send(answer)
    except StopIteration as done:
        result: Result = done.value
        return result
    except RuntimeError as error:
        # What a loader's StopIteration becomes on its way out of a generator (PEP 479).
        stop = error.__cause__
        if isinstance(stop, StopIteration) and error is not raised:
            raise stop from None
        raise


def _do(runtime: Runtime | None, step: Step) -> Any:
    if isinstance(step, AskHosts):
        assert runtime is not None
        return runtime.connections.exchange(step.parts, step.until)
    if isinstance(step, RunHere):
        return _load_here(step)
    if isinstance(step, float):
        time.sleep(step)
        return None
    assert runtime is not None
    if isinstance(step, Refresh):
        return _refresh(runtime, step)
    if isinstance(step, Await):
        runtime.place.sleep(step.lease, step.hashed, step.seconds)
        return 0
    return runtime.ask(step)


def _load_here(step: RunHere) -> Any:
    with step.scope:
        value = step.loader()
    if hasattr(value, "__await__"):
        if iscoroutine(value):
            value.close()
        raise TypeError(
            f"{describe_callable(step.loader)} is async, and this call is not: "
            "await the a-prefixed "
            "twin of this call, or, to memoize it, write it as `async def`"
        )
    return value


def _refresh(runtime: Runtime, step: Refresh) -> Any:
    ended = runtime.background.start(step.key, lambda: run(runtime, step.steps()))
    if ended is None or not step.patience:
        return PENDING
    try:
        return ended.result(step.patience)
    except TimeoutError:
        if ended.done():
            raise
        return PENDING


async def arun(
    runtime: Runtime | None, steps: Steps[Result], step: Step | None = None
) -> Result:
    """Do *steps* on the running loop, of which *step* may have come already."""
    try:
        if step is None:
            step = next(steps)
        while True:
            try:
                answer = await _ado(runtime, step)
            except BaseException as error:  # noqa: BLE001 - the operation decides
                step = steps.throw(error)
            else:
                step = steps.send(answer)
    except StopIteration as done:
        result: Result = done.value
        return result


def _ado(runtime: Runtime | None, step: Step) -> Awaitable[Any]:
    if isinstance(step, AskHosts):
        assert runtime is not None
        return runtime.connections.aexchange(step.parts, step.until)
    if isinstance(step, RunHere):
        return _load_within(runtime, step)
    if isinstance(step, float):
        import asyncio  # noqa: PLC0415 - only tasks need it

        return asyncio.sleep(step)
    assert runtime is not None
    if isinstance(step, Refresh):
        return _arefresh(runtime, step)
    if isinstance(step, Await):
        return runtime.waiters.wait(runtime.store, *step)
    return runtime.aask(step)


async def _arefresh(runtime: Runtime, step: Refresh) -> Any:
    import asyncio  # noqa: PLC0415 - only tasks need it

    background = runtime.background
    ended = background.start_task(step.key, lambda: arun(runtime, step.steps()))
    if ended is None or not step.patience:
        return PENDING
    # Not by `wait_for`: what is given up here goes on for others.
    waiting = asyncio.wrap_future(ended)
    waiting.add_done_callback(_seen)
    done, _ = await asyncio.wait([waiting], timeout=step.patience)
    return done.pop().result() if done else PENDING


def _seen(waiting: asyncio.Future[object]) -> None:
    """Take note of an error that nobody waits for any more: it was told elsewhere."""
    if not waiting.cancelled():
        waiting.exception()


async def _load_within(runtime: Runtime | None, step: RunHere) -> Any:
    import asyncio  # noqa: PLC0415 - only tasks need it

    overruns = Overruns() if runtime is None else runtime.loops.overruns
    hashed = step.scope.hashes[-1] if step.scope.hashes else 0
    factor, started, work = overruns.get_factor(hashed), monotonic(), None
    if runtime is not None and step.give_up is not None:
        work = runtime.loops.begin(asyncio.get_running_loop(), step.give_up)
    try:
        with step.scope:
            async with asyncio.timeout(step.timeout * factor) as limit:
                value = await _load(step.loader)
    except TimeoutError:
        if not limit.expired():
            raise
        overruns.record_cancellation(hashed, factor)
        raise LoadTimeout(
            "LoadTimeout",
            f"{describe_callable(step.loader)} took longer than "
            f"{step.timeout * factor} s and was cancelled; raise load_timeout= if it "
            "needs more time",
        ) from None
    finally:
        if runtime is not None and work is not None:
            runtime.loops.end(work)
    if factor > 1 and monotonic() - started < step.timeout:
        overruns.reset(hashed)
    return value


async def _load(loader: Callable[[], Any]) -> Any:
    if iscoroutinefunction(loader):
        return await loader()
    import asyncio  # noqa: PLC0415 - only tasks need it

    # A plain function may block, so it does so elsewhere, in the caller's context.
    # What it returns may still be for us to await: `lambda: fetch(key)`.
    value = await asyncio.to_thread(_plainly, loader)
    if isawaitable(value):
        awaitable: Awaitable[Any] = value
        return await awaitable
    return value


def _plainly(loader: Callable[[], Any]) -> Any:
    try:
        return loader()
    except StopIteration as error:
        # No future takes this one: its caller would wait for ever.
        raise RuntimeError(
            f"{describe_callable(loader)} raised StopIteration"
        ) from error
