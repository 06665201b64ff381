"""`run` and `arun` execute an operation identically."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import threading

import pytest

from meshcache.errors import LoadTimeout
from meshcache.operations.steps import CallLoader, arun, run
from meshcache.runtime.loading.chain import ActiveLoad, current_chain

place = contextvars.ContextVar("place", default="outside")


@pytest.fixture(params=["sync", "async"])
def perform(request, runner):
    """Run steps, without a node, either way."""
    if request.param == "sync":
        return functools.partial(run, None)
    return lambda steps: runner.run(arun(None, steps))


def steps_of(*loaders, timeout=10.0):
    """Run the loaders one after the other and return what came of each."""
    results = []
    for loader in loaders:
        try:
            results.append((yield CallLoader(loader, ActiveLoad((7,)), timeout)))
        except Exception as error:  # noqa: BLE001 - it is what came of it
            results.append(error)
    return results


def test_an_operation_receives_the_result_of_each_step(perform):
    assert [1, None, []] == perform(steps_of(lambda: 1, lambda: None, list))


def test_an_operation_without_steps_returns_its_result(perform):
    assert [] == perform(steps_of())


def test_an_operation_can_catch_the_error_of_a_step(perform):
    def broken():
        raise error

    error = KeyError("k")

    assert [error, 2] == perform(steps_of(broken, lambda: 2))


def test_an_error_raised_by_the_operation_reaches_its_caller(perform):
    def steps():
        yield CallLoader(int, ActiveLoad(()), 1.0)
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        perform(steps())


def test_a_loader_runs_in_its_load_scope_and_the_callers_context(perform):
    place.set("inside")

    assert [((7,), "inside")] == perform(
        steps_of(lambda: (current_chain(), place.get()))
    )
    assert () == current_chain()


@pytest.mark.parametrize("chained", [StopIteration(3), StopIteration()])
def test_stop_iteration_from_a_loader_does_not_end_the_operation(chained):
    def broken():
        raise chained

    def steps():
        yield CallLoader(broken, ActiveLoad(()), 1.0)

    with pytest.raises(StopIteration) as caught:
        run(None, steps())
    assert chained is caught.value
    with pytest.raises(RuntimeError, match="raised StopIteration"):
        asyncio.run(arun(None, steps()))


def test_runtime_error_from_a_generator_inside_a_loader_is_not_unwrapped():
    def generator():
        yield next(iter(()))

    def steps():
        yield CallLoader(lambda: list(generator()), ActiveLoad(()), 1.0)

    with pytest.raises(RuntimeError, match="generator raised StopIteration"):
        run(None, steps())


async def later():
    return "later"


def hidden():
    return later()


@pytest.mark.parametrize("loader", [later, functools.partial(later), hidden])
def test_an_async_loader_is_awaited_or_refused(loader):
    assert ["later"] == asyncio.run(arun(None, steps_of(loader)))
    [error] = run(None, steps_of(loader))
    assert isinstance(error, TypeError)
    assert "await the async method" in str(error)


def test_a_future_returned_to_a_sync_caller_is_refused():
    loop = asyncio.new_event_loop()
    [error] = run(None, steps_of(loop.create_future))
    loop.close()

    assert isinstance(error, TypeError)


def test_only_coroutine_functions_run_on_the_event_loop():
    async def on_loop():
        return threading.get_ident()

    loaders = (on_loop, functools.partial(on_loop), threading.get_ident)
    one, two, other = asyncio.run(arun(None, steps_of(*loaders)))

    assert threading.get_ident() == one == two
    assert threading.get_ident() != other


def test_a_coroutine_that_times_out_is_cancelled_and_named():
    async def endless():
        await asyncio.Event().wait()

    [error] = asyncio.run(arun(None, steps_of(endless, timeout=0.01)))

    assert isinstance(error, LoadTimeout)
    assert "endless" in str(error)


def test_cancelling_a_task_runs_the_cleanup_of_its_operation():
    cleaned = []

    def steps():
        try:
            yield CallLoader(asyncio.Event().wait, ActiveLoad(()), 10.0)
        except BaseException as error:
            cleaned.append(type(error))
            raise

    async def main():
        task = asyncio.create_task(arun(None, steps()))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())

    assert [asyncio.CancelledError] == cleaned
