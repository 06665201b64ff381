"""Tasks wait for times and futures, and resume in a fixed order."""

from __future__ import annotations

import random

import pytest

from meshcache.config import Config
from meshcache.engine.context import Context
from meshcache.engine.tasks import Future, Until, wait_for_any
from tests.engine.stalls import fail_on_lock


@pytest.fixture
def context():
    return Context(None, Config(), random.Random(1), 0.0, 0.0, 0)


def run_timers(context):
    while (due := context.timers.next_deadline()) is not None:
        context.now = due
        for action in context.timers.pop_due(due):
            action(due)


def answer_after(seconds, result):
    yield seconds
    return result


def test_tasks_run_side_by_side_and_return_their_results_in_order(context):
    tasks, results = [answer_after(2.0, "slow"), answer_after(1.0, "fast")], []

    context.run(context.run_all(tasks), results.append)
    run_timers(context)

    assert ([["slow", "fast"]], 2.0) == (results, context.now)


def test_a_blocked_task_blocks_the_one_that_waits_for_it(context):
    tasks, ends = [answer_after(1.0, None), fail_on_lock()], []

    context.run(context.run_all(tasks), ends.append, lambda: ends.append("blocked"))
    run_timers(context)

    assert ["blocked"] == ends


@pytest.mark.parametrize(("second", "ends_at"), [(True, 2.0), (False, 3.0)])
def test_a_wait_for_any_ends_at_the_first_true_result(context, second, ends_at):
    answers, ends = enumerate([False, second, False], 1), []
    futures = [context.start(answer_after(*each)) for each in answers]

    context.run(wait_for_any(futures), lambda found: ends.append((found, context.now)))
    run_timers(context)

    assert [(second, ends_at)] == ends


def test_every_waiter_gets_the_first_result_of_a_future(context):
    future, results = Future(), []
    context.run(future.wait(), results.append)

    future.set("first")
    future.set("second")
    context.run(future.wait(), results.append)

    assert ["first", "first"] == results


def test_a_wait_that_is_no_longer_needed_wakes_nobody(context):
    context.run(answer_after(Until(5.0, lambda: False), None))

    assert None is context.timers.next_deadline()
