"""The detection of stalled event loops, and the release of their loads."""

from __future__ import annotations

import asyncio

import pytest

from meshcache.runtime.loading.loops import LOOP_STALL_TIMEOUT, PING_AFTER, Loops
from meshcache.testing import time_travel


@pytest.fixture
def time():
    with time_travel() as moving:
        yield moving


def look_for_long(loops, time):
    """Look as the I/O thread does, until every loop would have been given up."""
    for moment in (0, PING_AFTER, LOOP_STALL_TIMEOUT):
        time.advance(moment + 0.01)
        loops.check_stalls()


def test_responsive_loop_keeps_its_work(time, runner):
    loops, given_up = Loops(), []

    async def main():
        work = loops.begin(asyncio.get_running_loop(), lambda: given_up.append(1))
        for _ in range(20):
            time.advance(PING_AFTER + 0.01)
            loops.check_stalls()
            await asyncio.sleep(0)
        return work.given_up

    assert not runner.run(main())
    assert [] == given_up


def test_work_of_a_stalled_loop_is_released_once(time, runner):
    loops, given_up = Loops(), []

    async def main():
        loop = asyncio.get_running_loop()
        work = loops.begin(loop, lambda: given_up.append(1) or True)
        look_for_long(loops, time)
        look_for_long(loops, time)
        stood = work.given_up, loops.busy, loops.is_stalled(loop)
        await asyncio.sleep(0)
        return *stood, loops.is_stalled(loop)

    assert (True, False, True, False) == runner.run(main())
    assert [1] == given_up


def test_work_without_waiters_is_kept_until_one_arrives(time, runner):
    loops, wanted = Loops(), []

    async def main():
        work = loops.begin(asyncio.get_running_loop(), lambda: bool(wanted))
        look_for_long(loops, time)
        before = work.given_up
        wanted.append(1)
        loops.check_stalls()
        return before, work.given_up

    assert (False, True) == runner.run(main())


def test_finished_work_is_not_released(time, runner):
    loops, given_up = Loops(), []

    async def main():
        loops.end(loops.begin(asyncio.get_running_loop(), lambda: given_up.append(1)))
        look_for_long(loops, time)

    runner.run(main())

    assert [] == given_up


def test_closed_loop_is_detected_immediately(time):
    loops, loop = Loops(), asyncio.new_event_loop()
    work = loops.begin(loop, lambda: True)
    loop.close()
    time.advance(PING_AFTER + 0.01)
    loops.check_stalls()

    assert work.given_up
