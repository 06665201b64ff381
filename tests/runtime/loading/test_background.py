"""Background refreshes: their limits, their threads and loops, and their end."""

from __future__ import annotations

import asyncio
import gc
import threading
from contextvars import ContextVar, copy_context

import pytest

from meshcache.config import Config
from meshcache.runtime.loading.background import Background
from meshcache.runtime.loading.loops import LOOP_STALL_TIMEOUT, PING_AFTER, Loops
from meshcache.testing import time_travel

PATIENCE = 10.0
PAUSE = 1.0

place = ContextVar("place", default="outside")


@pytest.fixture
def time():
    with time_travel() as moving:
        yield moving


@pytest.fixture
def loops():
    """Where tests look, in the place of the I/O thread, which loops do not go on."""
    return Loops()


@pytest.fixture
def make(loops):
    """Make one for a test, at whose end its threads are let go."""
    made = []

    def background(**settings):
        wanted = {"refresh_pause": PAUSE, "loader_threads": 4} | settings
        made.append(Background(Config(cluster="behind", **wanted), loops))
        return made[-1]

    yield background
    for each in made:
        each.close()


@pytest.fixture
def hold():
    """What jobs wait for; it is over at the end of the test."""
    event = threading.Event()
    yield event
    event.set()


def ended(future):
    """Return what a job returned or raised."""
    assert future is not None
    error = future.exception(PATIENCE)
    return future.result() if error is None else error


def broken():
    raise OSError("down")


# --- how many ---------------------------------------------------------------------


def test_one_refresh_runs_per_key_and_callers_share_its_future(make, hold):
    background = make()
    first = background.start(b"k", lambda: hold.wait(PATIENCE) and "first")
    second = background.start(b"k", lambda: "second")
    hold.set()

    assert "first" == ended(first)
    assert first is second
    assert "third" == ended(background.start(b"k", lambda: "third"))
    assert 2 == background.stats()["started"]


def test_refresh_over_the_limit_is_dropped(make, hold):
    background = make(max_refreshes=2)
    flying = [background.start(k, lambda: hold.wait(PATIENCE)) for k in (b"a", b"b")]

    assert None is background.start(b"c", lambda: "c")
    assert {"started": 2, "failed": 0, "refused": 1, "flying": 2} == background.stats()
    hold.set()
    assert [True, True] == [ended(future) for future in flying]
    assert "c" == ended(background.start(b"c", lambda: "c"))


def test_threads_are_limited_to_loader_threads(make, hold):
    background, before = make(loader_threads=2), set(threading.enumerate())
    flying = [
        background.start(k, lambda: hold.wait(PATIENCE)) for k in (b"a", b"b", b"c")
    ]
    started = set(threading.enumerate()) - before
    hold.set()

    assert [True] * 3 == [ended(future) for future in flying]
    assert 2 == len(started)


def test_idle_thread_is_reused(make, until):
    background, seen = make(), set()
    for key in (b"a", b"b", b"c"):
        ended(background.start(key, lambda: seen.add(threading.get_ident())))
        until(lambda: background._idle)

    assert 1 == len(seen)


def test_finished_refresh_is_no_longer_running(make, hold):
    """A listener that hears of the end may begin again at once."""
    background, seen = make(), []
    for key, job in ((b"a", lambda: 1), (b"b", broken)):
        hold.clear()
        waits = threading.Event()
        future = background.start(key, lambda job=job: hold.wait(PATIENCE) and job())
        future.add_done_callback(
            lambda _, w=waits: (seen.append(background.stats()["flying"]), w.set())
        )
        hold.set()
        waits.wait(PATIENCE)

    assert [0, 0] == seen


def test_refresh_runs_in_the_callers_context(make):
    background, here = make(), copy_context()
    here.run(place.set, "inside")

    assert "inside" == ended(here.run(background.start, b"k", place.get))


def test_no_refresh_starts_after_close(make):
    background = make()
    ended(background.start(b"k", lambda: 1))
    background.close()

    assert None is background.start(b"k", lambda: 2)


@pytest.mark.parametrize("has_thread", [True, False])
def test_a_refresh_accepted_just_before_closing_runs_and_leaves_no_thread(
    make, monkeypatch, until, has_thread
):
    background, before = make(), set(threading.enumerate())
    if has_thread:
        ended(background.start(b"other", lambda: 1))

    def close_and_copy():
        background.close()
        return copy_context()

    monkeypatch.setattr(
        "meshcache.runtime.loading.context.copy_context", close_and_copy
    )

    assert 2 == ended(background.start(b"k", lambda: 2))
    until(lambda: set(threading.enumerate()) <= before)


# --- failures ---------------------------------------------------------------------


def test_failure_backs_off_only_its_key(make, time):
    background = make()

    assert isinstance(ended(background.start(b"k", broken)), OSError)
    assert background.is_backing_off(b"k")
    assert not background.is_backing_off(b"other")
    assert None is background.start(b"k", lambda: 1)
    assert {"started": 1, "failed": 1, "refused": 0, "flying": 0} == background.stats()
    time.advance(PAUSE)
    assert not background.is_backing_off(b"k")
    assert 1 == ended(background.start(b"k", lambda: 1))


def test_foreground_failure_starts_a_backoff(make):
    background = make()
    background.record_failure(b"k")

    assert None is background.start(b"k", lambda: 1)
    assert 0 == background.stats()["failed"]


def test_cancellation_does_not_start_a_backoff(make):
    background = make()

    def leaves():
        raise SystemExit

    assert isinstance(ended(background.start(b"k", leaves)), SystemExit)
    assert 0 == background.stats()["failed"]
    assert 1 == ended(background.start(b"k", lambda: 1))


def test_a_full_backoff_table_forgets_its_oldest_key(make, monkeypatch):
    monkeypatch.setattr("meshcache.runtime.loading.background.MAX_BACKOFFS", 2)
    background = make()
    for key in (b"a", b"b", b"c"):
        background.record_failure(key)

    assert [False, True, True] == [
        background.is_backing_off(key) for key in (b"a", b"b", b"c")
    ]


# --- tasks ------------------------------------------------------------------------


def test_refresh_task_survives_garbage_collection(make, runner):
    background, gone = make(), []

    async def job():
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            gone.append("task")

    async def main():
        assert None is not background.start_task(b"k", job)
        await asyncio.sleep(0)
        gc.collect()
        background.close()  # Or it would be done again when this loop ends.
        return list(gone)

    assert [] == runner.run(main())


def job_of(seen, done):
    """Return a job that outlives its first loop, and notes where it ran."""

    async def job():
        seen.append((asyncio.get_running_loop(), place.get()))
        if len(seen) == 1:
            await asyncio.get_running_loop().create_future()
        done.set()
        return "fresh"

    return job


def test_refresh_restarts_on_a_thread_when_its_loop_closes(make):
    background, seen, done = make(), [], threading.Event()

    async def request():
        place.set("request")
        ended = background.start_task(b"k", job_of(seen, done))
        await asyncio.sleep(0)
        return ended

    refresh = asyncio.run(request())

    assert "fresh" == ended(refresh)
    (first, _), (second, _) = seen
    assert first is not second
    assert {"request"} == {context for _, context in seen}
    assert {"started": 1, "failed": 0, "refused": 0, "flying": 0} == background.stats()


@pytest.mark.parametrize("closed", [True, False])
def test_refresh_moves_off_a_stopped_loop(make, time, loops, caplog, closed):
    """`run_until_complete`, and then nothing, or `close`."""
    background, seen, done = make(), [], threading.Event()
    loop = asyncio.new_event_loop()

    async def request():
        refresh = background.start_task(b"k", job_of(seen, done))
        await asyncio.sleep(0)
        return refresh

    refresh = loop.run_until_complete(request())
    if closed:
        loop.close()
    for moment in (PING_AFTER, LOOP_STALL_TIMEOUT):
        loops.check_stalls()
        assert not refresh.done()
        time.advance(moment + 0.1)
    loops.check_stalls()

    assert "fresh" == ended(refresh)
    assert 2 == len(seen)
    loop.close()
    del loop
    seen.clear()
    gc.collect()
    assert "" == caplog.text


def test_refresh_stays_on_a_busy_loop(make, time, loops, runner):
    background = make()

    async def request():
        refresh = background.start_task(b"k", lambda: asyncio.sleep(0, "fresh"))
        for _ in range(3):  # Something synchronous, while the I/O thread looks.
            time.advance(1)
            loops.check_stalls()
        return await asyncio.wrap_future(refresh)

    assert "fresh" == runner.run(request())


def test_refresh_is_not_restarted_after_close(make):
    background, seen, done = make(), [], threading.Event()

    async def request():
        refresh = background.start_task(b"k", job_of(seen, done))
        await asyncio.sleep(0)
        background.close()
        return refresh

    assert asyncio.run(request()).cancelled()
    assert 1 == len(seen)
    assert 0 == background.stats()["flying"]
