"""Threads and tasks wait for a batch of tags, and are woken when it ends."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from time import monotonic, sleep

from meshcache.runtime.batches import TagBatch
from meshcache.store.store import TAG_BATCH

HOUR = 3600.0


def test_the_end_of_a_batch_wakes_threads_and_tasks():
    batch, until = TagBatch((1,), monotonic()), monotonic() + 40
    with ThreadPoolExecutor() as pool:
        thread = pool.submit(batch.wait, until)
        task = pool.submit(asyncio.run, batch.await_end(until))
        asyncio.run(batch.await_end(monotonic()))  # Its loop is closed by the end.
        sleep(0.05)
        assert (False, False) == (thread.done(), task.done())

        batch.end()

        assert (None, None) == (thread.result(20), task.result(20))


def test_a_sync_call_on_an_event_loop_does_not_wait_for_a_task():
    batch = TagBatch((1,), monotonic())

    async def wait():
        batch.wait(monotonic() + HOUR)
        return batch.has_ended

    assert asyncio.run(wait()) is False


def test_a_batch_sends_exactly_the_tags_that_it_has_accepted():
    batch = TagBatch((0,), 0.0)
    accepted = [tag for tag in range(1, 100) if batch.add((tag,))]

    sent = [tag for record in batch.close(0.0) for tag in record]

    assert [*range(TAG_BATCH)] == [0, *accepted] == sorted(sent)
